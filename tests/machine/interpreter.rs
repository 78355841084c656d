//! The interpreter of the golden scripts. A line is a machine command, a clock step or a query.
//! `tests/machine/scripts/README.md` lists them.
//!
//! Scripts name packages instead of fences. Like a real worker, each simulated one remembers the fence of every
//! delivery, even after the lease has ended.

mod commands;
mod groups;
mod queries;
mod scheduling;
mod simulation;
mod steps;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;

use wharf_machine::command::{ApplyTopology, Lease, Op, OpenSession, Reply};
use wharf_machine::effect::VerdictKind;
use wharf_machine::{Applied, Effect};

use crate::harness::Harness;
use crate::parse::Args;
use crate::render;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// A simulated worker's view of its session.
#[derive(Default)]
struct Worker {
    epoch: u64,
    received: u64,
    concurrency: usize,
    /// In the order of delivery.
    held: Vec<Lease>,
    /// The last fence of each package that it has received, even if it no longer holds it.
    remembered: BTreeMap<(String, String), u64>,
    hello: OpenSession,
}

/// A command that waits for its batch, and the package ids that label its results.
struct Pending {
    op: Op,
    ids: Vec<String>,
}

/// Runs one script.
pub struct Runner {
    harness: Harness,
    workers: BTreeMap<String, Worker>,
    pending: Vec<Pending>,
    /// The queue that `submit p1` means, set by `create` and `use`.
    queue: String,
    attach: u64,
    /// The cursor and end position of the last `list`.
    list: Option<(u64, u64)>,
    /// What the `declare` lines have collected for `apply`.
    declared: ApplyTopology,
    /// The state at the last `note_backup`.
    backup: Vec<u8>,
}

impl Runner {
    pub fn new() -> Self {
        Self {
            harness: Harness::at(wharf_machine::version::CURRENT),
            workers: BTreeMap::new(),
            pending: Vec::new(),
            queue: String::new(),
            attach: 0,
            list: None,
            declared: ApplyTopology::default(),
            backup: Vec::new(),
        }
    }

    /// Applies the pending commands as one batch. `sent` is false if the leader dies before it sends the effects.
    fn flush(&mut self, sent: bool) -> Result<String> {
        let pending = std::mem::take(&mut self.pending);
        let ops = pending.iter().map(|command| command.op.clone()).collect();
        let applied = self.harness.apply(ops)?;
        let mut out = String::new();
        for (outcome, command) in applied.outcomes.iter().zip(&pending) {
            writeln!(out, "{}", render::outcome(outcome, &command.ids))?;
        }
        for publication in &applied.publications {
            writeln!(out, "-> listeners: {} {}", publication.subject, publication.package.id)?;
        }
        for line in render::effects(&applied.effects) {
            writeln!(out, "{line}{}", if sent { "" } else { " (not sent)" })?;
        }
        self.update_workers(&pending, &applied, sent);
        Ok(out)
    }

    /// Updates the workers with the effects and outcomes that reach them.
    fn update_workers(&mut self, pending: &[Pending], applied: &Applied, sent: bool) {
        for effect in applied.effects.iter().filter(|_| sent) {
            match effect {
                Effect::SessionOpened { session, epoch, verdicts, .. } => {
                    let worker = self.workers.entry(session.to_string()).or_default();
                    worker.epoch = epoch.0;
                    for verdict in verdicts {
                        if !matches!(verdict.kind, VerdictKind::Keep) {
                            worker.forget(verdict.fence.0);
                        }
                    }
                }
                Effect::Deliver { session, deliveries, .. } => {
                    let worker = self.workers.entry(session.to_string()).or_default();
                    for delivery in deliveries {
                        worker.take(Lease {
                            queue: delivery.body.queue().to_string(),
                            id: delivery.body.id().to_string(),
                            fence: delivery.fence.0,
                        });
                    }
                }
                Effect::Revoke { session, leases, .. } => {
                    let worker = self.workers.entry(session.to_string()).or_default();
                    for lease in leases {
                        worker.forget(lease.fence.0);
                    }
                }
                _ => {}
            }
        }
        for (command, outcome) in pending.iter().zip(&applied.outcomes) {
            let fences: Vec<u64> = match &command.op {
                Op::Complete(op) => op.completions.iter().map(|part| part.fence).collect(),
                Op::Fail(op) => op.failed.iter().map(|part| part.fence).collect(),
                Op::Release(op) => op.leases.iter().map(|part| part.fence).collect(),
                Op::ReleaseAndPause(op) => op.lease.iter().map(|lease| lease.fence).collect(),
                _ => continue,
            };
            let Ok(Reply::Settled(_) | Reply::Failed(_) | Reply::Done) = &outcome.result else { continue };
            if sent {
                for fence in fences {
                    self.workers.values_mut().for_each(|worker| worker.forget(fence));
                }
            }
        }
    }

    fn split(&self, word: &str) -> (String, String) {
        match word.rsplit_once('/') {
            Some((queue, id)) => (queue.to_owned(), id.to_owned()),
            None => (self.queue.clone(), word.to_owned()),
        }
    }
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &goldenscript::Command, context: &goldenscript::Context) -> Result<String> {
        let mut args = Args::of(line)?;
        let and = context.tags.contains("and");
        let sent = !context.tags.contains("unsent");
        if let Some(tag) = context.tags.iter().find(|tag| !matches!(tag.as_str(), "and" | "unsent")) {
            return Err(format!("unknown tag [{tag}]").into());
        }
        if let Some(pending) = self.command(&line.name, &mut args)? {
            args.end()?;
            self.pending.push(pending);
            return if and { Ok(String::new()) } else { self.flush(sent) };
        }
        if !self.pending.is_empty() {
            return Err("[and] must be followed by a command".into());
        }
        let out = match self.query(&line.name, &mut args)? {
            Some(out) => out,
            None if line.name == "version" && self.harness.steps() == 0 => {
                self.harness = Harness::at(args.word("version")?.parse()?);
                String::new()
            }
            None if line.name == "groups" => self.groups(&mut args)?,
            None if line.name == "steps" => self.steps(&mut args)?,
            None => self.drive(&line.name, &mut args)?.ok_or_else(|| format!("unknown command `{}`", line.name))?,
        };
        args.end()?;
        Ok(out)
    }

    fn end_script(&mut self) -> Result<()> {
        if !self.pending.is_empty() {
            return Err("[and] must be followed by a command".into());
        }
        Ok(self.harness.check_replay()?)
    }
}

impl Worker {
    fn take(&mut self, lease: Lease) {
        self.received = self.received.max(lease.fence);
        self.remembered.insert((lease.queue.clone(), lease.id.clone()), lease.fence);
        if !self.held.iter().any(|held| held.fence == lease.fence) {
            self.held.push(lease);
        }
    }

    fn forget(&mut self, fence: u64) {
        self.held.retain(|held| held.fence != fence);
    }
}
