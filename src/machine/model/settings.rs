//! Queue and cluster settings: defaults, validation and merging.

mod flow;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal;
use wharf_base::proto::internal::{GroupLimits, KindConcurrency, LimitsByGroup, Names, RateLimit};
use wharf_base::types::limits;

use crate::model::reject::Reject;
use crate::model::version;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The maximum of any duration setting. Part of the machine version.
const MAX_DURATION_MS: u64 = 3650 * DAY_MS;

/// A queue's effective settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub lease_ms: u64,
    /// 0: no cap.
    pub max_run_ms: u64,
    pub max_attempts: u32,
    pub backoff_initial_ms: u64,
    pub backoff_max_ms: u64,
    pub backoff_multiplier_milli: u32,
    /// Empty: none.
    pub dead_letter_queue: String,
    pub max_packages: u64,
    pub max_bytes: u64,
    pub max_payload: u64,
    pub max_result: u64,
    /// 0: no cap.
    pub max_in_flight: u32,
    pub keep_finished_ms: u64,
    pub keep_finished_count: u64,
    pub keep_finished_bytes: u64,
    pub dedup_window_ms: u64,
    pub history: u32,
    pub default_priority: u32,
    /// 0: never.
    pub expire_after_idle_ms: u64,
    /// Empty: none. Only the API layer reads it.
    pub payload_schema: Bytes,
    /// Empty: all.
    pub allowed_kinds: Names,
    pub allowed_content_types: Names,
    pub required_labels: Names,
    /// 0: no cap.
    pub group_concurrency: u32,
    pub dead_blocks_group: bool,
    /// With a count of 0: none.
    pub rate_limit: RateLimit,
    pub group_rate_limit: RateLimit,
    pub kind_concurrency: BTreeMap<String, u32>,
    /// By group key. Each has at least one limit.
    pub groups: Arc<BTreeMap<String, GroupLimits>>,
    pub park_backlog: bool,
    /// 0: for ever.
    pub keep_dead_ms: u64,
    pub history_details: bool,
    /// Whether the queue was created with `version::SAFE_DEFAULTS`. It keeps those defaults, so that an upgrade does not change
    /// what its declaration means.
    pub has_safe_defaults: bool,
}

/// The defaults before `version::SAFE_DEFAULTS`.
impl Default for Settings {
    fn default() -> Self {
        Self {
            lease_ms: 60_000,
            max_run_ms: 0,
            max_attempts: 5,
            backoff_initial_ms: 1_000,
            backoff_max_ms: 300_000,
            backoff_multiplier_milli: 2_000,
            dead_letter_queue: String::new(),
            max_packages: u64::MAX,
            max_bytes: u64::MAX,
            max_payload: 1 << 20,
            max_result: 1 << 20,
            max_in_flight: 0,
            keep_finished_ms: 3_600_000,
            keep_finished_count: 10_000,
            keep_finished_bytes: 64 << 20,
            dedup_window_ms: 60_000,
            history: 2,
            default_priority: 4,
            expire_after_idle_ms: 0,
            payload_schema: Bytes::new(),
            allowed_kinds: Names::default(),
            allowed_content_types: Names::default(),
            required_labels: Names::default(),
            group_concurrency: 1,
            dead_blocks_group: false,
            rate_limit: RateLimit::default(),
            group_rate_limit: RateLimit::default(),
            kind_concurrency: BTreeMap::new(),
            groups: Arc::default(),
            park_backlog: false,
            keep_dead_ms: 0,
            history_details: false,
            has_safe_defaults: false,
        }
    }
}

/// The list of fields that `merged` and `to_proto` share.
macro_rules! fields {
    ($apply:ident) => {
        $apply!(
            lease_ms,
            max_run_ms,
            max_attempts,
            backoff_initial_ms,
            backoff_max_ms,
            backoff_multiplier_milli,
            dead_letter_queue,
            max_packages,
            max_bytes,
            max_payload,
            max_result,
            max_in_flight,
            keep_finished_ms,
            keep_finished_count,
            keep_finished_bytes,
            dedup_window_ms,
            history,
            default_priority,
            expire_after_idle_ms,
            payload_schema,
            allowed_kinds,
            allowed_content_types,
            required_labels
        )
    };
}

impl Settings {
    /// The settings of a queue that is created without any, at this machine version.
    pub(crate) fn of_new_queue(in_force: u32) -> Self {
        Self::defaults(in_force >= version::SAFE_DEFAULTS)
    }

    fn defaults(has_safe_defaults: bool) -> Self {
        match has_safe_defaults {
            // With the default backoff, the attempts last about an hour.
            true => {
                Self { max_attempts: 20, keep_finished_count: limits::HIGHEST, has_safe_defaults, ..Self::default() }
            }
            false => Self::default(),
        }
    }

    /// The inverse of [`Self::to_proto`].
    pub(crate) fn from_snapshot(stored: &internal::QueueSettings) -> Result<Self, Reject> {
        Self::defaults(stored.has_safe_defaults()).merged(stored)
    }

    /// Returns these settings with `change` applied and validated.
    pub fn merged(&self, change: &internal::QueueSettings) -> Result<Self, Reject> {
        let mut merged = self.clone();
        macro_rules! take {
            ($($field:ident),*) => {
                $(if let Some(value) = &change.$field { merged.$field = value.clone(); })*
            };
        }
        fields!(take);
        take!(group_concurrency, dead_blocks_group, rate_limit, group_rate_limit);
        take!(park_backlog, keep_dead_ms, history_details);
        if let Some(schema) = &change.payload_schema {
            // A slice of a message would keep the whole message in memory.
            merged.payload_schema = Bytes::copy_from_slice(schema);
        }
        if let Some(kinds) = &change.kind_concurrency {
            merged.kind_concurrency.clone_from(&kinds.limits);
        }
        if let Some(LimitsByGroup { mut limits }) = change.groups.clone() {
            limits.retain(|_, limits| *limits != GroupLimits::default());
            merged.groups = limits.into();
        }
        merged.validate()?;
        Ok(merged)
    }

    /// The settings of a queue that is created or declared. Applications set the limits of their customers' groups at run time,
    /// so a declaration without any keeps the `current` ones.
    pub fn declared(wanted: &internal::QueueSettings, current: Option<&Self>, in_force: u32) -> Result<Self, Reject> {
        let omitted = match current {
            Some(current) => Self { groups: current.groups.clone(), ..Self::defaults(current.has_safe_defaults) },
            None if wanted.has_safe_defaults == Some(false) => Self::defaults(false),
            None => Self::of_new_queue(in_force),
        };
        omitted.merged(wanted)
    }

    /// The duration of a lease that is not extended.
    pub fn first_lease_ms(&self) -> u64 {
        if self.max_run_ms == 0 { self.lease_ms } else { self.lease_ms.min(self.max_run_ms) }
    }

    pub fn has_schema(&self) -> bool {
        !self.payload_schema.is_empty()
    }

    /// Every field set. Those that later releases added are set only if they differ from their defaults, so that older
    /// members agree on the hash.
    pub fn to_proto(&self) -> internal::QueueSettings {
        macro_rules! give {
            ($($field:ident),*) => {
                internal::QueueSettings {
                    $($field: Some(self.$field.clone()),)*
                    group_concurrency: Some(self.group_concurrency).filter(|max| *max != 1),
                    dead_blocks_group: self.dead_blocks_group.then_some(true),
                    rate_limit: Some(self.rate_limit).filter(|limit| limit.count > 0),
                    group_rate_limit: Some(self.group_rate_limit).filter(|limit| limit.count > 0),
                    kind_concurrency: (!self.kind_concurrency.is_empty())
                        .then(|| KindConcurrency { limits: self.kind_concurrency.clone() }),
                    groups: (!self.groups.is_empty()).then(|| LimitsByGroup { limits: (*self.groups).clone() }),
                    park_backlog: self.park_backlog.then_some(true),
                    keep_dead_ms: Some(self.keep_dead_ms).filter(|ms| *ms > 0),
                    history_details: self.history_details.then_some(true),
                    has_safe_defaults: self.has_safe_defaults.then_some(true),
                }
            };
        }
        fields!(give)
    }

    fn validate(&self) -> Result<(), Reject> {
        within_ms("lease", self.lease_ms, 1, DAY_MS)?;
        within_ms("max_run", self.max_run_ms, 0, MAX_DURATION_MS)?;
        within("max_attempts", u64::from(self.max_attempts), 1, 1_000_000)?;
        within_ms("backoff.initial", self.backoff_initial_ms, 0, MAX_DURATION_MS)?;
        within_ms("backoff.max", self.backoff_max_ms, self.backoff_initial_ms, MAX_DURATION_MS)?;
        within("backoff.multiplier", u64::from(self.backoff_multiplier_milli), 1_000, 16_000)?;
        within("max_payload", self.max_payload, 0, limits::MAX_PAYLOAD_CEILING_BYTES)?;
        within("max_result", self.max_result, 0, limits::MAX_PAYLOAD_CEILING_BYTES)?;
        within_ms("keep_finished", self.keep_finished_ms, 0, MAX_DURATION_MS)?;
        within_ms("keep_dead", self.keep_dead_ms, 0, MAX_DURATION_MS)?;
        within_ms("dedup_window", self.dedup_window_ms, 0, 30 * DAY_MS)?;
        within("history", u64::from(self.history), 1, 3)?;
        within_ms("expire_after_idle", self.expire_after_idle_ms, 0, MAX_DURATION_MS)?;
        within("default_priority", u64::from(self.default_priority), 0, u64::from(limits::MAX_PRIORITY))?;
        self.validate_flow()?;
        self.validate_rules()
    }

    /// Validates the admission rules.
    fn validate_rules(&self) -> Result<(), Reject> {
        let schema = self.payload_schema.len();
        if schema > limits::MAX_SCHEMA_BYTES {
            return bad("payload_schema", format!("is {schema} bytes; the limit is {}", limits::MAX_SCHEMA_BYTES));
        }
        for (field, Names { names }, longest) in [
            ("allowed_kinds", &self.allowed_kinds, limits::MAX_IDENTIFIER_BYTES),
            ("allowed_content_types", &self.allowed_content_types, limits::MAX_IDENTIFIER_BYTES),
            ("required_labels", &self.required_labels, limits::MAX_LABEL_KEY_BYTES),
        ] {
            if names.len() > limits::MAX_NAMES_PER_RULE {
                return bad(field, format!("has {} items; the limit is {}", names.len(), limits::MAX_NAMES_PER_RULE));
            }
            if let Some(name) = names.iter().find(|name| name.len() > longest) {
                return bad(field, format!("has an item of {} bytes; the limit is {longest}", name.len()));
            }
        }
        Ok(())
    }

    /// The retry delay after `attempts` attempts. It is exponential, with ±10% jitter from `noise` so that packages
    /// that failed together do not retry together.
    pub fn backoff_ms(&self, attempts: u32, noise: u64) -> u64 {
        let mut delay = self.backoff_initial_ms;
        for _ in 1..attempts {
            if delay >= self.backoff_max_ms {
                break;
            }
            delay = delay.saturating_mul(u64::from(self.backoff_multiplier_milli)) / 1_000;
        }
        let delay = delay.min(self.backoff_max_ms);
        delay.saturating_mul(9_000 + noise % 2_001) / 10_000
    }
}

fn bad(field: &str, problem: String) -> Result<(), Reject> {
    Err(Reject::BadField { field: format!("settings.{field}"), problem })
}

fn within(field: &str, value: u64, low: u64, high: u64) -> Result<(), Reject> {
    if (low..=high).contains(&value) { Ok(()) } else { bad(field, format!("must be {low} to {high}, got {value}")) }
}

fn within_ms(field: &str, value: u64, low: u64, high: u64) -> Result<(), Reject> {
    if (low..=high).contains(&value) {
        return Ok(());
    }
    let [low, high, value] = [low, high, value].map(with_unit);
    bad(field, format!("must be {low} to {high}, got {value}"))
}

/// A duration in the largest unit that divides it.
fn with_unit(ms: u64) -> String {
    let units = [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (size, unit) = units.into_iter().find(|(size, _)| ms > 0 && ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / size)
}

/// The effective cluster settings that `apply` reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub session_grace_ms: u64,
    pub failover_grace_ms: u64,
    pub auto_create_queues: bool,
    pub memory_budget_bytes: u64,
    pub dedup_budget: u64,
    pub max_queues: u32,
    pub max_sessions: u32,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            session_grace_ms: limits::DEFAULT_SESSION_GRACE_MS,
            failover_grace_ms: limits::DEFAULT_FAILOVER_GRACE_MS,
            auto_create_queues: false,
            memory_budget_bytes: limits::DEFAULT_MEMORY_BUDGET_BYTES,
            dedup_budget: limits::DEFAULT_DEDUP_BUDGET,
            max_queues: limits::DEFAULT_MAX_QUEUES,
            max_sessions: limits::DEFAULT_MAX_SESSIONS,
        }
    }
}

impl Cluster {
    pub fn merged(&self, change: &internal::ClusterSettings) -> Result<Self, Reject> {
        let merged = Self {
            session_grace_ms: change.session_grace_ms.unwrap_or(self.session_grace_ms),
            failover_grace_ms: change.failover_grace_ms.unwrap_or(self.failover_grace_ms),
            auto_create_queues: change.auto_create_queues.unwrap_or(self.auto_create_queues),
            memory_budget_bytes: change.memory_budget_bytes.unwrap_or(self.memory_budget_bytes),
            dedup_budget: change.dedup_budget.unwrap_or(self.dedup_budget),
            max_queues: change.max_queues.unwrap_or(self.max_queues),
            max_sessions: change.max_sessions.unwrap_or(self.max_sessions),
        };
        for (field, value) in [("session_grace", merged.session_grace_ms), ("failover_grace", merged.failover_grace_ms)]
        {
            within_ms(field, value, 1, DAY_MS)?;
        }
        Ok(merged)
    }

    /// Every field set.
    pub fn to_proto(&self) -> internal::ClusterSettings {
        internal::ClusterSettings {
            session_grace_ms: Some(self.session_grace_ms),
            failover_grace_ms: Some(self.failover_grace_ms),
            auto_create_queues: Some(self.auto_create_queues),
            memory_budget_bytes: Some(self.memory_budget_bytes),
            dedup_budget: Some(self.dedup_budget),
            max_queues: Some(self.max_queues),
            max_sessions: Some(self.max_sessions),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_its_cap_within_ten_percent() {
        let settings = Settings::default();
        for (attempts, middle) in [(1, 1_000), (2, 2_000), (3, 4_000), (10, 300_000), (1_000_000, 300_000)] {
            for noise in [0, 1_000, 2_000, u64::MAX] {
                let delay = settings.backoff_ms(attempts, noise);
                assert!(delay >= middle * 9 / 10 && delay <= middle * 11 / 10, "{attempts} {noise}: {delay}");
            }
        }
    }
}
