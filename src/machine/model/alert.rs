//! Stored alerts and their pending notifications.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::proto::internal;
use wharf_base::proto::internal::alert::When;
use wharf_base::types::{Revision, Ticks, Wall, limits};

use crate::model::settings::Settings;
use crate::model::state::State;
use crate::model::truncate;

/// A rule that turns events into packages.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// The definition, with names in canonical form.
    pub stored: internal::Alert,
    /// The creation revision, which uniquely identifies the alert.
    pub revision: Revision,
    /// How often it fired.
    pub fired: u64,
    pub last: Option<Wall>,
    /// The earliest time at which it may fire again.
    pub next: Ticks,
    /// Its queue is past the threshold.
    pub raised: bool,
    /// The queues or node alarms that were reported as raised, and not yet as cleared.
    pub notified: BTreeSet<String>,
    /// The number of unreported events. `latest` is the last of them.
    pub waiting: u64,
    pub latest: EventDetail,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventDetail {
    pub queue: String,
    /// The package or session id, or empty.
    pub id: String,
    pub detail: String,
}

/// The queue of pending webhook calls. It is created with the first webhook alert.
pub const WEBHOOKS: &str = "wharf/alerts";

/// What triggers an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    PackageDied,
    QueueDepth,
    QueueAge,
    WorkerLost,
    SubmitRefused,
    NodeAlarm,
}

impl Event {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::PackageDied => "package_died",
            Self::QueueDepth => "queue_depth",
            Self::QueueAge => "queue_age",
            Self::WorkerLost => "worker_lost",
            Self::SubmitRefused => "submit_refused",
            Self::NodeAlarm => "node_alarm",
        }
    }

    /// A condition's event and queue. An empty name means any queue.
    pub fn of(when: &When) -> (Self, &str) {
        match when {
            When::PackageDied(when) => (Self::PackageDied, &when.queue),
            When::QueueDepth(when) => (Self::QueueDepth, &when.queue),
            When::QueueAge(when) => (Self::QueueAge, &when.queue),
            When::WorkerLost(when) => (Self::WorkerLost, &when.queue),
            When::SubmitRefused(when) => (Self::SubmitRefused, &when.queue),
            When::NodeAlarm(_) => (Self::NodeAlarm, ""),
        }
    }
}

/// What an alert reports.
#[derive(Clone, Debug, PartialEq)]
pub enum Notification {
    /// The number of events, and the latest one.
    Events(u64, EventDetail),
    /// This queue crossed the threshold, or this node alarm became active.
    Raised(String),
    /// This queue or node alarm is back to normal.
    Cleared(String),
    Test,
}

impl State {
    /// The alert's next unsent notification.
    pub(crate) fn next_notification(&self, alert: &Alert) -> Option<Notification> {
        let compared = |active: &mut dyn Iterator<Item = &String>| {
            let active: BTreeSet<&String> = active.collect();
            let raised = active.iter().find(|subject| !alert.notified.contains(**subject));
            let raised = raised.map(|subject| Notification::Raised((*subject).clone()));
            let cleared = || alert.notified.iter().find(|subject| !active.contains(subject)).cloned();
            raised.or_else(|| cleared().map(Notification::Cleared))
        };
        match alert.stored.when.as_ref()? {
            When::QueueDepth(internal::alert::QueueDepth { queue, .. })
            | When::QueueAge(internal::alert::QueueAge { queue, .. }) => {
                compared(&mut std::iter::once(queue).filter(|_| alert.raised))
            }
            When::NodeAlarm(when) => {
                compared(&mut self.node_alarms.keys().filter(|name| list_matches(&when.names, name)))
            }
            _ => (alert.waiting > 0).then(|| Notification::Events(alert.waiting, alert.latest.clone())),
        }
    }
}

/// An empty list matches every name.
pub(crate) fn list_matches(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|selected| selected == name)
}

/// The queue that a threshold alert monitors.
pub(crate) fn watched(alert: &internal::Alert) -> Option<&str> {
    match alert.when.as_ref()? {
        When::QueueDepth(when) => Some(&when.queue),
        When::QueueAge(when) => Some(&when.queue),
        _ => None,
    }
}

/// The queues that receive an alert's notifications.
pub(crate) fn targets(alert: &internal::Alert) -> impl Iterator<Item = &str> {
    let webhooks = (!alert.webhook.is_empty()).then_some(WEBHOOKS);
    Some(alert.queue.as_str()).filter(|queue| !queue.is_empty()).into_iter().chain(webhooks)
}

/// The kind of the packages that alerts make.
pub const KIND: &str = "wharf.alert";
/// The label that names their alert.
pub const ALERT: &str = "wharf.alert";
pub(crate) const EVENT: &str = "wharf.event";

/// The session that calls webhooks. Each new leader resumes it.
pub const NOTIFIER: &str = "wharf-notifier";

/// The webhook queue retries a call for about a day. Part of the machine version.
pub(crate) fn webhook_settings(version: u32) -> Settings {
    Settings {
        group_concurrency: if version >= crate::model::version::OWNER_PAYS { CALLS_PER_WEBHOOK } else { 1 },
        lease_ms: limits::WEBHOOK_LEASE_MS,
        max_attempts: limits::WEBHOOK_ATTEMPTS,
        max_packages: limits::WEBHOOKS_WAITING,
        keep_finished_count: limits::WEBHOOKS_KEPT,
        ..Settings::default()
    }
}

/// With 1, a call that keeps failing would block the later ones. Part of the machine version.
pub(crate) const CALLS_PER_WEBHOOK: u32 = 2;

/// The count and the latest of each group of similar events in a log entry.
pub(crate) type Tallies = BTreeMap<(Event, String, String), (u64, EventDetail)>;

/// Truncates an event's detail, which would otherwise be unbounded.
pub fn detail(text: &str) -> String {
    truncate(text, limits::MAX_ALERT_DETAIL_BYTES).to_owned()
}
