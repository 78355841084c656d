//! The truth. A pure state machine: `apply(state, meta, batch) -> replies + effects + changes`.
//!
//! [`state`] is what is stored, [`index`] what is computed from it. `on/` has one room for each
//! family of commands, [`lease`] what they share, [`matching`] decides who gets what.
//!
//! Invariants: no clock, randomness, IO, environment, threads, async, floats or logging; every
//! number that `apply` reads is in the state or fixed by the machine version; hash maps only for
//! point look-ups, so that their [`salt`] shows in nothing. A refusal ([`Reject`]) is data and changes
//! nothing. The same log gives the same state, replies, effects and changes on every node, also on one
//! that began from a snapshot.
//! `check` lists what else holds after each step.
//!
//! Absent on purpose: who is leader, which streams live. `apply` never depends on where a payload is ([`payloads`]).

pub mod access;
pub mod alerts;
mod backup;
mod budget;
pub mod change;
mod check;
pub mod command;
mod dead;
pub mod effect;
pub mod entry;
pub mod explain;
mod index;
mod lease;
mod letters;
mod life;
mod list;
mod matching;
mod on;
mod overhead;
pub mod pattern;
pub mod payloads;
mod read;
pub mod reject;
pub mod rows;
mod scheduling;
mod settings;
mod snapshot;
mod state;
mod sweep;
mod tables;
#[cfg(test)]
mod tests;
mod timers;
mod tombstones;
pub mod version;
pub mod view;
mod warm;

use std::collections::BTreeSet;

pub use change::{AttributeChange, Change, ChangeList, Publication};
use command::{Batch, Op};
pub use command::{Outcome, Reply};
pub use dead::Dead;
pub use effect::Effect;
use entry::Step;
use index::Index;
pub use letters::{result_of, under};
pub use list::{Listed, Wanted};
pub use on::route::check_expressions;
pub use reject::Reject;
pub use snapshot::{Frozen, Stretch};
use state::{QueueNo, State};
pub use tables::ids::salt;
use wharf_base::types::{QueueName, Ticks, Wall, limits};

/// Where in the log a batch stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The log index.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
}

/// What one batch gave.
#[derive(Debug, Default)]
pub struct Applied {
    /// One for each command, in order.
    pub outcomes: Vec<Outcome>,
    /// In the order in which they must leave. Only the leader acts on them.
    pub effects: Vec<Effect>,
    /// What happened to packages, in the order of revisions. The same on every node.
    pub changes: ChangeList,
    /// What happened to attributes, in the order of revisions. The same on every node.
    pub attributes: Vec<AttributeChange>,
    /// What was published, if somebody listens.
    pub publications: Vec<Publication>,
    /// Packages that are left ready in the queues of which the batch completed some. None: it completed none.
    pub backlog: Option<u64>,
}

/// The machine cannot go on: a broken invariant, or bytes of a later version. Halts the node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    #[error("the batch needs machine version {needs}, but this binary supports up to {knows}: upgrade the node")]
    NewerVersion { needs: u32, knows: u32 },
    #[error("unknown command in the batch: upgrade the node")]
    UnknownCommand,
    #[error("invariant broken: {0}")]
    Invariant(String),
    #[error("unreadable snapshot: {0}")]
    Snapshot(String),
}

/// The state machine. Made empty, or restored from a snapshot; changed only by [`Machine::apply`].
pub struct Machine {
    state: State,
    index: Index,
    now: Now,
    /// The highest machine version that this program applies. No part of the state.
    knows: u32,
    /// Somebody will deliver what is granted. No part of the state.
    delivers: bool,
    /// Somebody hears what is published. No part of the state.
    listens: bool,
    /// How many queues got what was published last: the next mostly goes to as many. No part of the state.
    spread: usize,
}

/// What the batch under way gathers. Empty between batches.
#[derive(Default)]
struct Now {
    effects: Vec<Effect>,
    told: ChangeList,
    attributes: Vec<AttributeChange>,
    publications: Vec<Publication>,
    /// New packages whose time is over, of the command under way.
    overdue: Vec<state::Slot>,
    /// Queues whose last live package went: perhaps ended.
    emptied: Vec<QueueNo>,
    /// Queues of which completions of the command under way ended packages, and sessions that held those.
    ended_in: BTreeSet<QueueNo>,
    ended_by: BTreeSet<state::SessionNo>,
    /// Those queues, of the whole batch.
    worked: BTreeSet<QueueNo>,
    /// What the last package got that ended with nothing rare of its own.
    ending: Option<triomphe::Arc<state::Rare>>,
    /// Packages changed by the command under way.
    changes: usize,
    /// What happened that alerts want to hear of.
    events: alerts::Tallies,
    /// Queues, by name, that alerts watch and that came, went, or are old now.
    looks: BTreeSet<String>,
    /// Alerts that may have something to tell.
    alarmed: BTreeSet<QueueName>,
    /// The package whose children are being added.
    parent: Option<state::Slot>,
    /// While a debounced package is replaced, its reply is put off until the end of the command.
    is_replacing: bool,
    replies: Vec<state::Package>,
    fan_out: Option<payloads::FanOut>,
    /// Batches that may have finished.
    batches: Vec<std::sync::Arc<str>>,
}

type Result<T> = std::result::Result<T, Reject>;

/// About how many changes a command makes, with those of what is leased for it; `spread`: see [`Machine`].
fn expected(step: &Step<'_>, spread: usize) -> usize {
    match step {
        Step::Submit { packages, .. } => packages.len(),
        Step::Complete(_, completions) => completions.iter().map(|one| 2 + one.children.len()).sum(),
        Step::Other(Op::Publish(_)) => spread,
        Step::Other(_) => 0,
    }
}

/// How many packages a command submitted or settled.
fn packages(outcome: &Outcome) -> usize {
    match &outcome.result {
        Ok(Reply::Submitted(all)) => all.len(),
        Ok(Reply::Settled(all)) => all.len(),
        _ => 0,
    }
}

impl Default for Machine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine {
    /// The empty state, as every cluster begins.
    pub fn new() -> Self {
        Self::of(State::new())
    }

    fn of(state: State) -> Self {
        Self {
            index: Index::rebuild(&state),
            state,
            now: Now::default(),
            knows: version::CURRENT,
            delivers: true,
            listens: true,
            spread: 0,
        }
    }

    /// The same for a program that applies versions up to `knows`.
    pub fn knowing(self, knows: u32) -> Self {
        Self { knows, ..self }
    }

    /// The version of the rules in force.
    pub fn version(&self) -> u32 {
        self.state.version
    }

    /// Without `Deliver` effects, for a node that would throw them away; or with them again.
    pub fn deliver(&mut self, delivers: bool) {
        self.delivers = delivers;
    }

    /// Without [`Applied::publications`], where nobody hears them; or with them again.
    pub fn listen(&mut self, listens: bool) {
        self.listens = listens;
    }

    /// Applies one log entry. Total: refusals are outcomes; an error halts the node.
    pub fn apply(&mut self, meta: Meta, batch: &Batch) -> std::result::Result<Applied, Broken> {
        version::check(batch, self.knows)?;
        // All are read before any is applied.
        let steps = batch.commands.iter().map(Step::read).collect::<std::result::Result<Vec<_>, _>>()?;
        self.stamp(meta, batch);

        // Room at once: growing would copy what is there again and again. A guess asks for no more than is ever kept.
        let changes: usize = steps.iter().map(|step| expected(step, self.spread)).sum();
        self.now.told.reserve(changes.min(limits::CHANGES_KEPT));

        // Whatever a worker or client said by now beats the passing of time.
        let mut outcomes: Vec<Option<Outcome>> = Vec::new();
        outcomes.resize_with(steps.len(), || None);
        for ticks in [false, true] {
            for (step, outcome) in steps.iter().zip(&mut outcomes) {
                if matches!(step, Step::Other(Op::Tick(_))) == ticks {
                    *outcome = Some(self.take(meta, step));
                }
            }
        }
        self.match_packages(outcomes.iter().flatten().map(packages).sum());
        if self.alert() {
            self.match_packages(0);
        }
        self.alert_later();
        // Last, for one command may end a queue and the next bring it work again.
        self.announce_ends();
        let outcomes = outcomes.into_iter().flatten().collect();
        let now = &mut self.now;
        let ready = std::iter::from_fn(|| now.worked.pop_first()).map(|queue| self.index.line(queue).backlog());
        Ok(Applied {
            backlog: ready.reduce(|sum, ready| sum + ready),
            outcomes,
            effects: std::mem::take(&mut now.effects),
            changes: std::mem::take(&mut now.told),
            attributes: std::mem::take(&mut now.attributes),
            publications: std::mem::take(&mut now.publications),
        })
    }

    /// Notes an entry without commands (blank, membership).
    pub fn skip(&mut self, meta: Meta) {
        self.state.index = meta.index;
        self.state.term = meta.term;
    }

    /// Ticks advance by at most one step per batch. The wall clock goes back only with `RewindClock`.
    fn stamp(&mut self, meta: Meta, batch: &Batch) {
        let latest = self.state.ticks.plus(limits::MAX_TICK_STEP_MS);
        self.state.ticks = Ticks(batch.ticks).clamp(self.state.ticks, latest);
        let rewinds = batch.commands.iter().any(|command| matches!(command.op, Some(Op::RewindClock(_))));
        self.state.wall = if rewinds { Wall(batch.wall) } else { self.state.wall.max(Wall(batch.wall)) };
        self.skip(meta);
    }

    fn take(&mut self, meta: Meta, step: &Step<'_>) -> Outcome {
        self.now.changes = 0;
        let result = match step {
            Step::Submit { packages, atomic } => self.on_submit(packages, *atomic),
            Step::Complete(speaker, completions) => self.on_complete(*speaker, completions),
            Step::Other(op) => self.run(meta, op),
        };
        self.expire_overdue();
        self.follow_up();
        Outcome { revision: self.state.revision, result }
    }

    fn run(&mut self, meta: Meta, op: &Op) -> Result<Reply> {
        match op {
            Op::Submit(_) | Op::SubmitRows(_) | Op::Complete(_) | Op::CompleteRows(_) => {
                unreachable!("each has its own step")
            }
            Op::Fail(op) => self.on_fail(op),
            Op::Extend(op) => self.on_extend(op),
            Op::Release(op) => self.on_release(op),
            Op::SetCredit(op) => self.on_set_credit(op),
            Op::OpenSession(op) => self.on_open_session(meta, op),
            Op::DetachSession(op) => self.on_detach_session(op),
            Op::DrainSession(op) => self.on_drain_session(op),
            Op::CloseSession(op) => self.on_close_session(op),
            Op::Reclaim(op) => self.on_reclaim(op),
            Op::Heard(op) => self.on_heard(op),
            Op::Cancel(op) => self.on_cancel(op),
            Op::Retry(op) => self.on_retry(op),
            Op::Purge(op) => self.on_purge(op),
            Op::Redrive(op) => self.on_redrive(op),
            Op::ResolveDead(op) => self.on_resolve_dead(op),
            Op::CreateQueue(op) => self.on_create_queue(op),
            Op::UpdateQueue(op) => self.on_update_queue(op),
            Op::DeleteQueue(op) => self.on_delete_queue(op),
            Op::PauseQueue(op) => self.on_pause_queue(op),
            Op::SealQueue(op) => self.on_seal_queue(op),
            Op::SetCluster(op) => self.on_set_cluster(op),
            Op::RaiseVersion(op) => self.on_raise_version(op),
            Op::LeaderStarted(op) => self.on_leader_started(meta, op),
            Op::Tick(_) => self.on_tick(),
            Op::Advance(_) => self.on_advance(),
            Op::CreateRoute(op) => self.on_create_route(op),
            Op::DeleteRoute(op) => self.on_delete_route(op),
            Op::Publish(op) => self.on_publish(op),
            Op::ApplyTopology(op) => self.on_apply_topology(op),
            Op::SetAttribute(op) => self.on_set_attribute(op),
            Op::DeleteAttribute(op) => self.on_delete_attribute(op),
            Op::CreateAlert(op) => self.on_create_alert(op),
            Op::DeleteAlert(op) => self.on_delete_alert(op),
            Op::Report(op) => self.on_report(op),
            Op::ChangeAccess(op) => self.on_change_access(op),
            Op::Restore(op) => self.on_restore(&entry::written(&op.packages)),
            Op::NoteBackup(_) => {
                self.state.last_backup = self.state.wall;
                Ok(Reply::Done)
            }
            Op::SetNodeMemory(op) => {
                self.state.node_memory = op.bytes;
                Ok(Reply::Done)
            }
            Op::ChangeSchedule(op) => self.on_change_schedule(op),
            Op::FireSchedules(op) => self.on_fire_schedules(op),
            Op::ChangeBatch(op) => self.on_change_batch(op),
            // The batch's stamp has set the clock already.
            Op::RewindClock(_) => self.rewind_schedules(),
            // It acts on the batch as a whole.
            Op::CheckState(_) => Ok(Reply::Done),
            Op::Fingerprint(_) => {
                self.now.effects.push(Effect::Fingerprint);
                Ok(Reply::Done)
            }
        }
    }
}
