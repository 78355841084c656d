//! What the scheduling workload records about its packages and queues.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wharf_base::proto::v1::Cause;
use wharf_client::{GroupLimits, Package, Queue, RateLimit};

use super::Key;

/// Label: when the client first sent the package, on the clock of `at_us`.
pub const SENT_US: &str = "sent-us";
/// Label: the package's position among those given to the bulk submitter.
pub const SEQUENCE: &str = "sequence";
/// Label: the package was submitted with a debounce.
pub const DEBOUNCED: &str = "debounced";
/// Label: the package was submitted with `unique_per_kind`.
pub const PER_KIND: &str = "per-kind";
/// Label: the package was restored from a backup.
pub const RESTORED: &str = "restored";
/// The name of the worker with a batch handler.
pub const BATCH_WORKER: &str = "batches";

/// A package after a state change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transition {
    pub queue: String,
    pub id: String,
    pub revision: u64,
    pub create_revision: u64,
    pub state: String,
    pub fence: u64,
    pub kind: String,
    pub group: String,
    pub unique_key: String,
    pub batch: String,
    /// It was moved to another queue.
    pub moved: bool,
    /// The holder of its lease.
    pub worker: String,
    /// Its worker has released it.
    pub released: bool,
    pub after: Vec<Key>,
    pub labels: BTreeMap<String, String>,
}

impl Transition {
    pub fn new(package: Package, cause: Cause) -> Self {
        Self {
            released: matches!(cause, Cause::Released | Cause::Drained),
            state: package.state().as_str_name().to_owned(),
            queue: package.queue,
            id: package.id,
            revision: package.revision,
            create_revision: package.create_revision,
            fence: package.fence,
            worker: package.worker,
            kind: package.kind,
            group: package.group_key,
            unique_key: package.unique_key,
            batch: package.batch,
            moved: !package.moved_to.is_empty(),
            after: package.inputs.into_iter().map(|input| Key::new(input.queue, input.id)).collect(),
            labels: package.labels.into_iter().collect(),
        }
    }
}

/// A queue's settings from `revision` on. A limit of 0 means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowSettings {
    pub queue: String,
    pub revision: u64,
    pub group_concurrency: u32,
    pub dead_blocks_group: bool,
    /// Starts per second, and the burst.
    pub rate: (u32, u32),
    pub group_rate: (u32, u32),
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kind_concurrency: BTreeMap<String, u32>,
    /// The concurrency and the rate of each group that has a limit of its own.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, (u32, (u32, u32))>,
}

impl FlowSettings {
    /// A group's concurrency and rate.
    pub fn of_group(&self, key: &str) -> (u32, (u32, u32)) {
        self.groups.get(key).copied().unwrap_or((self.group_concurrency, self.group_rate))
    }
}

impl From<Queue> for FlowSettings {
    /// The rate limits must have a period of one second.
    fn from(queue: Queue) -> Self {
        let settings = queue.settings.unwrap_or_default();
        let group_concurrency = settings.group_concurrency.unwrap_or(1);
        let rate = |limit: Option<RateLimit>| limit.map_or((0, 0), |limit| (limit.count, limit.burst));
        let effective = |(key, own): (String, GroupLimits)| {
            (key, (own.concurrency.unwrap_or(group_concurrency), rate(own.rate_limit.or(settings.group_rate_limit))))
        };
        Self {
            queue: queue.name,
            revision: queue.revision,
            group_concurrency,
            dead_blocks_group: settings.dead_blocks_group.unwrap_or_default(),
            rate: rate(settings.rate_limit),
            group_rate: rate(settings.group_rate_limit),
            kind_concurrency: settings.kind_concurrency.unwrap_or_default().limits,
            groups: settings.groups.unwrap_or_default().limits.into_iter().map(effective).collect(),
        }
    }
}
