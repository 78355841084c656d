//! The stored values of groups, dependencies, batches and schedules.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal::{AwaitedChild, Successor, TimeSpan};
use wharf_base::types::{Blob, QueueName, Revision, Ticks, Wall, limits};

use crate::model::command::{Flow, NewPackage, Schedule};
use crate::model::options::cost;
use crate::model::run::Mark;

/// `None` for the empty string.
pub fn key(text: &str) -> Option<Arc<str>> {
    (!text.is_empty()).then(|| text.into())
}

/// What a package's flow will count against budgets, before any result arrives.
pub fn flow_bytes(flow: &Flow) -> usize {
    let after = flow.after.iter().map(|after| Input::OVERHEAD_BYTES + after.id.len());
    Relations::OVERHEAD_BYTES + flow.group.len() + flow.unique.len() + flow.batch.len() + after.sum::<usize>()
}

/// A copy that does not keep the whole log entry in memory.
pub(crate) fn owned(package: &NewPackage) -> NewPackage {
    NewPackage { payload: Bytes::copy_from_slice(&package.payload), ..package.clone() }
}

/// A package's unique key, with what decides which other packages share it.
#[derive(Clone, Copy)]
pub(crate) struct KeyClaim<'a> {
    pub key: &'a str,
    pub kind: &'a str,
    pub per_kind: bool,
}

/// A unique key, and the kind to which it is limited. All claims of one scope conflict.
pub(crate) type Scope<'a> = (&'a str, Option<&'a str>);

impl<'a> KeyClaim<'a> {
    pub fn new(kind: &'a str, flow: &'a Flow) -> Option<Self> {
        (!flow.unique.is_empty()).then_some(Self { key: &flow.unique, kind, per_kind: flow.unique_per_kind })
    }

    pub fn conflicts(self, other: KeyClaim<'_>) -> bool {
        self.key == other.key && (self.kind == other.kind || !(self.per_kind || other.per_kind))
    }

    pub fn scope(self) -> Scope<'a> {
        (self.key, self.per_kind.then_some(self.kind))
    }

    /// The scopes that can have conflicting claims.
    pub fn scopes(self) -> [Scope<'a>; 2] {
        [(self.key, None), (self.key, Some(self.kind))]
    }

    pub fn to_flow(self) -> Flow {
        Flow { unique: self.key.to_owned(), unique_per_kind: self.per_kind, ..Flow::default() }
    }
}

/// How a package relates to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Relations {
    pub group: Option<Arc<str>>,
    pub unique: Option<Arc<str>>,
    pub unique_per_kind: bool,
    /// Replacements cannot postpone a debounced package beyond this time.
    pub deadline: Option<Wall>,
    pub batch: Option<Arc<str>>,
}

impl Relations {
    /// Part of the machine version.
    pub(crate) const OVERHEAD_BYTES: usize = 256;

    pub(crate) fn of(flow: &Flow) -> Self {
        Self {
            group: key(&flow.group),
            unique: key(&flow.unique),
            unique_per_kind: flow.unique_per_kind,
            deadline: None,
            batch: key(&flow.batch),
        }
    }

    pub(crate) fn is_of(&self, flow: &Flow) -> bool {
        self.deadline.is_none()
            && self.unique_per_kind == flow.unique_per_kind
            && self.keys() == [&flow.group, &flow.unique, &flow.batch]
    }

    /// The group, the unique key and the batch. Each is empty if it is unset.
    pub fn keys(&self) -> [&str; 3] {
        [&self.group, &self.unique, &self.batch].map(|key| key.as_deref().unwrap_or_default())
    }

    pub(crate) fn bytes(&self) -> usize {
        Self::OVERHEAD_BYTES + self.keys().map(str::len).iter().sum::<usize>()
    }
}

/// Never an empty list.
pub type Inputs = Option<Arc<Vec<Input>>>;

/// A package that another one waits for, or has waited for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    pub queue: QueueName,
    pub id: Arc<str>,
    /// Its creation revision, until it has been completed. Then 0.
    pub awaits: u64,
    /// It is the previous holder of a debounced package's key, and may finish in any state.
    pub is_predecessor: bool,
    pub result: Blob,
    pub content_type: Option<Arc<str>>,
    pub omitted: bool,
}

impl Input {
    /// Part of the machine version.
    pub(crate) const OVERHEAD_BYTES: usize = 128;

    pub fn bytes_of(inputs: &Inputs) -> usize {
        let bytes = |input: &Self| Self::OVERHEAD_BYTES + input.id.len() + input.result.len();
        inputs.as_ref().map_or(0, |inputs| inputs.iter().map(bytes).sum())
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct ScheduleView {
    pub stored: Arc<Schedule>,
    /// The revision of the last change to `stored` or `paused`.
    pub revision: Revision,
    pub paused: bool,
    /// Occurrences up to this time have been dealt with.
    pub handled: Wall,
    /// When the leader must look at it next.
    pub due: Wall,
    /// Before machine version 6: the ids of its latest unfinished packages.
    pub running: Vec<String>,
    pub last_id: String,
    /// The queue of `last_id`, if the schedule's queue has changed since. Otherwise empty.
    pub former_queue: String,
    /// 0: never.
    pub last: Wall,
    pub fired: u64,
    pub skipped: u64,
    pub missed: u64,
    pub failed: u64,
    pub last_error: String,
    /// The periods whose occurrences must not fire again if the clock is set back, in order.
    pub handled_spans: Vec<TimeSpan>,
}

impl ScheduleView {
    pub fn queue(&self) -> &str {
        self.stored.package.as_ref().map_or("", |package| &package.queue)
    }

    pub fn bytes(&self) -> u64 {
        schedule_bytes(&self.stored)
    }
}

pub(crate) fn schedule_bytes(schedule: &Schedule) -> u64 {
    schedule.package.as_ref().map_or(0, |package| cost(&package.into()))
        + (schedule.name.len() + schedule.cron.len()) as u64
}

/// The numbers are those of the API, and are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchStatus {
    Open = 1,
    Sealed = 2,
    Finished = 3,
    Expired = 4,
}

#[derive(Clone, Debug, PartialEq)]
pub struct BatchView {
    pub name: Arc<str>,
    /// Once the batch has ended, only its queue, id and content hash.
    pub callback: Arc<NewPackage>,
    pub idle_ms: u64,
    /// The creation revision. Its packages are newer, unlike those of an earlier batch with the same name.
    pub revision: Revision,
    pub status: BatchStatus,
    pub pending: u64,
    /// Completed, dead, cancelled and expired packages.
    pub outcomes: [u64; 4],
    /// How many of the finished packages can still be retried. None: the callback does not wait for those.
    pub awaited_dead: Option<u64>,
    pub create: Wall,
    /// 0: it has not ended.
    pub finish: Wall,
    /// When a package last joined it, or when it ended.
    pub since: Ticks,
    pub callback_id: String,
}

impl BatchView {
    pub fn is_active(&self) -> bool {
        matches!(self.status, BatchStatus::Open | BatchStatus::Sealed)
    }

    /// Whether the callback has no package left to wait for.
    pub(crate) fn is_settled(&self) -> bool {
        self.pending == 0 && self.awaited_dead.unwrap_or(0) == 0
    }

    pub fn total(&self) -> u64 {
        self.pending + self.outcomes.iter().sum::<u64>()
    }

    /// When it expires, or is forgotten.
    pub(crate) fn due(&self) -> Option<Ticks> {
        match self.status {
            BatchStatus::Open => Some(self.since.plus(self.idle_ms)),
            BatchStatus::Sealed => None,
            BatchStatus::Finished | BatchStatus::Expired => Some(self.since.plus(limits::KEEP_BATCH_MS)),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        if self.is_active() { cost(&(&*self.callback).into()) } else { 0 }
    }
}

/// The outcome of a package whose dependents have not all been updated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cascade {
    pub create_revision: u64,
    /// Dependents that are younger than this wait for a retry of the package.
    pub revision: u64,
    /// Why its dependents are cancelled. None: it was completed.
    pub failure: Option<Arc<str>>,
    pub result: Blob,
    pub content_type: Option<Arc<str>>,
    /// If set, no dependent is updated. This child is cancelled instead, with `failure` as the reason.
    pub orphan: Option<Box<AwaitedChild>>,
    /// If set, the orphan is cancelled gracefully.
    pub deadline: Option<Wall>,
    /// The code of an awaited child's failure.
    pub code: Option<Arc<str>>,
    /// With `failure`, the package has died and can return. Without, it has been retried.
    pub successor: Option<Box<Successor>>,
    /// The outcome is that of a dead letter, and not of its job.
    pub of_letter: bool,
    /// Up to machine version 9: the orphan is rolled back if it has an undo.
    pub is_unwanted: bool,
    /// From machine version 10: the mark that the orphan gets, unless it is ended by force.
    pub mark: Mark,
    pub is_forced: bool,
}

/// The failure code of a package that was cancelled because a dependency did not complete.
pub const DEPENDENCY_FAILED: &str = "DEPENDENCY_FAILED";

/// A result that is stored and counted once for all dependents in a queue. It is identified by its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedResult(pub Blob);

impl SharedResult {
    /// A smaller result is not worth an index entry. Part of the machine version.
    pub const MIN_BYTES: usize = 1024;

    pub fn of(result: &Blob) -> Option<Self> {
        (result.len() >= Self::MIN_BYTES).then(|| Self(result.clone()))
    }
}

impl Ord for SharedResult {
    fn cmp(&self, other: &Self) -> Ordering {
        let (one, other) = (&*self.0, &*other.0);
        if std::ptr::eq(one, other) { Ordering::Equal } else { (one.len(), one).cmp(&(other.len(), other)) }
    }
}

impl PartialOrd for SharedResult {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
