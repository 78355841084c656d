//! Script lines that advance the clock, or simulate workers and the leader in a loop.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use wharf_base::types::limits;
use wharf_machine::command::{Advance, Complete, Completion, DetachSession, Lease, Op, OpenSession, Speaker, Tick};

use super::{Pending, Result, Runner};
use crate::parse::{self, Args};
use crate::render;

/// The most consecutive `Advance` commands. More than this means that a sweep never ends.
const MAX_ADVANCES: usize = 10_000;

impl Runner {
    /// Runs such a line, or returns `None` if it is not one.
    pub(super) fn drive(&mut self, name: &str, args: &mut Args) -> Result<Option<String>> {
        match name {
            "use" => self.queue = args.word("queue")?,
            // Moves the timestamps of the next batch without applying anything.
            "pass" => {
                if let Some(both) = args.next() {
                    self.harness.ticks += parse::millis(&both)?;
                    self.harness.wall += parse::millis(&both)?;
                }
                self.harness.ticks += args.millis("ticks")?.unwrap_or(0);
                self.harness.wall += args.millis("wall")?.unwrap_or(0);
                self.harness.wall -= args.millis("wall_back")?.unwrap_or(0);
            }
            "wait" => {
                let time = parse::millis(&args.word("time")?)?;
                return self.wait(time).map(Some);
            }
            "settle" => return self.advance_until_idle().map(Some),
            "work" => return self.work(args).map(Some),
            _ => return Ok(None),
        }
        Ok(Some(String::new()))
    }

    /// Advances time as a leader does: a `Tick` every 500 ms, and `Advance` while it is needed.
    fn wait(&mut self, time_ms: u64) -> Result<String> {
        let end = self.harness.ticks + time_ms;
        let mut out = String::new();
        while self.harness.ticks < end {
            let step = limits::TICK_EVERY_MS.min(end - self.harness.ticks);
            self.harness.ticks += step;
            self.harness.wall += step;
            let mut op = Op::Tick(Tick {});
            for _ in 0..MAX_ADVANCES {
                let applied = self.harness.apply(vec![op])?;
                for line in render::effects(&applied.effects) {
                    writeln!(out, "{}.{:03}s {line}", self.harness.ticks / 1000, self.harness.ticks % 1000)?;
                }
                self.update_workers(&[], &applied, true);
                if !self.harness.machine.summary().needs_advance {
                    break;
                }
                op = Op::Advance(Advance {});
            }
        }
        Ok(out)
    }

    /// Applies `Advance` until no deferred work is left.
    fn advance_until_idle(&mut self) -> Result<String> {
        let mut out = String::new();
        let mut advances = 0;
        while self.harness.machine.summary().needs_advance {
            advances += 1;
            if advances > MAX_ADVANCES {
                return Err("the deferred work does not end".into());
            }
            let applied = self.harness.apply(vec![Op::Advance(Advance {})])?;
            for line in render::effects(&applied.effects) {
                writeln!(out, "{line}")?;
            }
            self.update_workers(&[], &applied, true);
        }
        writeln!(out, "{advances} advances")?;
        Ok(out)
    }

    /// Runs the named workers, or all, in rounds. Each completes the oldest `take` of its running packages. A worker
    /// that runs `poison` crashes instead, and returns with a new session.
    fn work(&mut self, args: &mut Args) -> Result<String> {
        let mut names = args.rest();
        if names.is_empty() {
            names.extend(self.harness.machine.sessions(None).iter().map(|view| view.session.to_string()));
        }
        let rounds: usize = args.number("rounds")?.unwrap_or(usize::MAX);
        let take: usize = args.number("take")?.unwrap_or(1);
        let poison = args.text("poison");
        let mut done: BTreeMap<String, usize> = names.iter().map(|name| (name.clone(), 0)).collect();
        let mut out = String::new();
        for _ in 0..rounds {
            let mut idle = true;
            for name in &mut names {
                let Some(worker) = self.workers.get(name) else { return Err(format!("no worker {name}").into()) };
                let concurrency_limit = if worker.concurrency == 0 { usize::MAX } else { worker.concurrency };
                let running: Vec<Lease> = worker.held.iter().take(concurrency_limit).cloned().collect();
                if running.is_empty() {
                    continue;
                }
                idle = false;
                if running.iter().any(|lease| Some(&lease.id) == poison.as_ref()) {
                    let ids: Vec<&str> = running.iter().map(|lease| lease.id.as_str()).collect();
                    writeln!(out, "{name} dies while running {}", ids.join(" "))?;
                    *name = self.die(name)?;
                    done.insert(name.clone(), 0);
                    continue;
                }
                let completions = running.into_iter().take(take);
                let completions: Vec<Completion> = completions
                    .map(|lease| Completion { queue: lease.queue, id: lease.id, fence: lease.fence, ..<_>::default() })
                    .collect();
                *done.entry(name.clone()).or_default() += completions.len();
                let ids = completions.iter().map(|part| part.id.clone()).collect();
                let speaker =
                    Some(Speaker { session: name.clone(), epoch: worker.epoch, received_fence: worker.received });
                self.pending.push(Pending { op: Op::Complete(Complete { speaker, completions }), ids });
                let lines = self.flush(true)?;
                if lines.contains("refused") {
                    return Err(lines.into());
                }
            }
            if idle {
                break;
            }
        }
        let counts: Vec<String> = done.iter().map(|(name, count)| format!("{name} did {count}")).collect();
        writeln!(out, "{}", counts.join(", "))?;
        Ok(out)
    }

    /// Kills a worker: detaches its session, waits out the grace period and opens a new session, whose name it returns.
    fn die(&mut self, name: &str) -> Result<String> {
        let Some(worker) = self.workers.get(name) else { return Err(format!("no worker {name}").into()) };
        let hello = worker.hello.clone();
        let speaker = Some(Speaker { session: name.into(), epoch: worker.epoch, received_fence: worker.received });
        self.pending.push(Pending { op: Op::DetachSession(DetachSession { speaker }), ids: Vec::new() });
        self.flush(true)?;
        let grace = self.harness.machine.cluster_settings().session_grace_ms.unwrap_or(0);
        self.wait(grace + limits::TICK_EVERY_MS)?;
        let next = match name.rsplit_once('.') {
            Some((stem, life)) => format!("{stem}.{}", life.parse::<u64>()? + 1),
            None => format!("{name}.2"),
        };
        self.attach += 1;
        let hello =
            OpenSession { session: next.clone(), held: Vec::new(), received_fence: 0, attach: self.attach, ..hello };
        let worker = self.workers.entry(next.clone()).or_default();
        worker.concurrency = hello.concurrency as usize;
        worker.hello = hello.clone();
        self.pending.push(Pending { op: Op::OpenSession(hello), ids: Vec::new() });
        self.flush(true)?;
        Ok(next)
    }
}
