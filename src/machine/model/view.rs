//! Owned views of the state, returned by queries and commands.

use std::sync::Arc;

use wharf_base::proto::internal::{Alert, Attribute, QueueSettings, Route, Schedule};
use wharf_base::proto::v1::History;
use wharf_base::types::{Blob, Cause, Epoch, Fence, PackageId, QueueName, Revision, State, Wall};

use crate::model::body::PackageBody;
use crate::model::run::Run;
use crate::model::scheduling::Inputs;

/// A package. For a tombstone, only `queue`, `id`, `state` and `fence` are set.
#[derive(Clone, Debug)]
pub struct PackageView {
    /// None: only a tombstone is left.
    pub body: Option<PackageBody>,
    pub queue: QueueName,
    pub id: PackageId,
    pub state: State,
    pub priority: u32,
    pub max_attempts: u32,
    pub attempts: u32,
    pub fence: Fence,
    pub worker: Option<Arc<str>>,
    pub session: Option<Arc<str>>,
    /// While running: when its lease ends, converted from ticks using the state's latest clocks.
    pub lease_expire: Option<Wall>,
    /// SCHEDULED: when it is due.
    pub due: Option<Wall>,
    pub finish: Option<Wall>,
    pub checkpoint: Blob,
    pub result: Blob,
    pub result_content_type: Arc<str>,
    pub result_evicted: bool,
    pub moved_to: Option<Arc<str>>,
    pub last_failure: Option<FailureView>,
    pub inputs: Inputs,
    /// None in a change.
    pub run: Option<Arc<Run>>,
    /// Its permanent position in submit order. 0 for a tombstone and in a change.
    pub seq: u64,
    pub create_revision: Revision,
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureView {
    pub cause: Cause,
    pub message: Arc<str>,
    pub code: Arc<str>,
    pub time: Wall,
    pub worker: Arc<str>,
}

#[derive(Clone, Debug)]
pub struct QueueView {
    pub name: QueueName,
    /// The effective settings.
    pub settings: QueueSettings,
    pub paused: bool,
    pub sealed: bool,
    pub ended: bool,
    pub revision: Revision,
    pub scheduled: u64,
    pub ready: u64,
    pub leased: u64,
    /// Lifetime count.
    pub completed: u64,
    pub dead: u64,
    /// Lifetime count.
    pub cancelled: u64,
    /// Lifetime count.
    pub expired: u64,
    /// Lifetime count, for computing rates.
    pub submitted: u64,
    pub bytes: u64,
    /// How long the oldest ready package has been available to workers.
    pub oldest_ready_age_ms: u64,
    pub workers: u64,
    /// Lifetime counts, indexed by cause.
    pub lease_ends: [u64; 7],
    /// Groups with unfinished or DEAD packages.
    pub groups: u64,
    /// Its rate limit allows no start now.
    pub throttled: bool,
    /// The parts of `scheduled` that are in a backoff, and suspended.
    pub retrying: u64,
    pub suspended: u64,
}

impl QueueView {
    /// Whether it is deleted when idle and records no history, as a reply queue is.
    pub fn is_temporary(&self) -> bool {
        self.settings.expire_after_idle_ms() > 0 && self.settings.history() == History::None as u32
    }
}

#[derive(Clone, Debug)]
pub struct RouteView {
    pub route: Route,
    pub revision: Revision,
}

/// A change made by applying a topology. `before` is `None` for a creation, and `after` for a deletion.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "it exists only while a topology is applied")]
pub enum Difference {
    Queue { name: QueueName, before: Option<QueueSettings>, after: Option<QueueSettings> },
    Route { name: QueueName, before: Option<Route>, after: Option<Route> },
    Alert { name: QueueName, before: Option<Alert>, after: Option<Alert> },
    Schedule { name: QueueName, before: Option<Schedule>, after: Option<Schedule> },
}

/// An attribute, as it was set.
#[derive(Clone, Debug, PartialEq)]
pub struct AttributeView {
    pub attribute: Attribute,
    pub create_revision: Revision,
    pub revision: Revision,
    pub update: Wall,
    /// When its TTL ends.
    pub expire: Option<wharf_base::types::Ticks>,
}

#[derive(Clone, Debug)]
pub struct AlertView {
    pub alert: Alert,
    pub revision: Revision,
    /// Its threshold is crossed, or a matching node alarm is active.
    pub raised: bool,
    pub fired: u64,
    pub last: Option<Wall>,
    /// Events that the next notification will report.
    pub waiting: u64,
}

#[derive(Clone, Debug)]
pub struct SessionView {
    pub session: Arc<str>,
    pub worker: Arc<str>,
    pub epoch: Epoch,
    pub status: SessionStatus,
    pub queues: Vec<QueueName>,
    pub kinds: Vec<Arc<str>>,
    pub labels: Vec<(String, String)>,
    pub max_in_flight: u32,
    pub max_in_flight_bytes: u64,
    pub concurrency: u32,
    pub leased: u32,
    pub leased_bytes: u64,
    /// Leased but not yet running.
    pub prefetched: u32,
    pub open: Wall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionStatus {
    Attached,
    Detached,
    Draining,
    /// One of its leases timed out. It gets no more until the worker sends a message.
    Silent,
    /// Handlers that should have stopped hold all of the worker's slots.
    Stuck,
}

/// The state at a glance.
#[derive(Clone, Debug)]
pub struct Summary {
    pub revision: Revision,
    pub applied_index: u64,
    pub ticks: wharf_base::types::Ticks,
    pub wall: Wall,
    pub machine_version: u32,
    pub queues: u64,
    pub packages: u64,
    /// What counts against the memory budget.
    pub packages_bytes: u64,
    /// Payloads that do not count against it, because they can move to disk.
    pub payload_bytes: u64,
    pub tombstones: u64,
    pub sessions: u64,
    pub leases: u64,
    /// Sweeps or matching are unfinished, so the leader should propose `Advance`.
    pub needs_advance: bool,
    /// The time from the last applied entry to the next timer, if any. 0: overdue.
    pub next_timer_ms: Option<u64>,
    /// For how long the first timer has been due.
    pub overdue_ms: u64,
    /// The earliest wall-clock timer.
    pub next_alarm: Option<Wall>,
}

impl AttributeView {
    /// The size that counts against the total limit for attributes.
    pub fn bytes(&self) -> usize {
        attribute_bytes(&self.attribute)
    }
}

pub(crate) fn attribute_bytes(attribute: &Attribute) -> usize {
    let labels: usize = attribute.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    attribute.name.len() + attribute.value.len() + attribute.content_type.len() + labels
}

/// The code of the failure that a snooze for another release records.
pub const UNRUNNABLE: &str = "UNRUNNABLE";

impl FailureView {
    /// A handler can fail with the same code, but not with this cause.
    pub fn is_unrunnable(&self) -> bool {
        self.cause == Cause::Released && *self.code == *UNRUNNABLE
    }
}
