//! What may be read of the state, as owned values that outlive the look.

use std::sync::Arc;

use wharf_base::proto::internal::{Alert, Attribute, QueueSettings, Route, Schedule};
use wharf_base::types::{Blob, Cause, Epoch, Fence, PackageId, QueueName, Revision, State, Wall};

use crate::model::body::PackageBody;
use crate::model::scheduling::Inputs;

/// One package, whole. A tombstone gives only `queue`, `id`, `state` and `fence`.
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
    /// In hand: when its lease ends, converted from ticks at the state's last stamps.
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
    /// Its place in the order of submit, for ever; 0 of a tombstone and in a change.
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
    /// Every field set: what is in force.
    pub settings: QueueSettings,
    pub paused: bool,
    pub sealed: bool,
    pub ended: bool,
    pub revision: Revision,
    pub scheduled: u64,
    pub ready: u64,
    pub leased: u64,
    /// Lifetime.
    pub completed: u64,
    pub dead: u64,
    /// Lifetime.
    pub cancelled: u64,
    /// Lifetime.
    pub expired: u64,
    /// Lifetime; for rates.
    pub submitted: u64,
    pub bytes: u64,
    /// For how long a package that is ready could have been worked on.
    pub oldest_ready_age_ms: u64,
    pub workers: u64,
    /// Lifetime, by cause (index = number of the cause).
    pub lease_ends: [u64; 7],
    /// Groups with unfinished or DEAD packages.
    pub groups: u64,
    /// Its rate limit allows no start now.
    pub throttled: bool,
}

#[derive(Clone, Debug)]
pub struct RouteView {
    pub route: Route,
    pub revision: Revision,
}

/// What a declared topology changes. Absent before: it is new; absent after: it goes.
#[derive(Clone, Debug, PartialEq)]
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
    /// Its threshold is crossed, or an alarm stands that it means.
    pub raised: bool,
    pub fired: u64,
    pub last: Option<Wall>,
    /// Events that the next firing will tell.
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
    /// Held beyond those in hand.
    pub prefetched: u32,
    pub open: Wall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionStatus {
    Attached,
    Detached,
    Draining,
    /// A lease timed out in its hands: nothing new until it is heard from.
    Silent,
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
    /// Sweeps or match debt: the leader should propose `Advance`.
    pub needs_advance: bool,
    /// When the next timer is due, if any is armed: in ticks from the last stamp (0: overdue).
    pub next_timer_ms: Option<u64>,
    /// For how long the first timer has been due.
    pub overdue_ms: u64,
    /// The earliest time of the calendar that something waits for.
    pub next_alarm: Option<Wall>,
}

impl AttributeView {
    /// What counts against the limit of all.
    pub fn bytes(&self) -> usize {
        attribute_bytes(&self.attribute)
    }
}

pub(crate) fn attribute_bytes(attribute: &Attribute) -> usize {
    let labels: usize = attribute.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    attribute.name.len() + attribute.value.len() + attribute.content_type.len() + labels
}
