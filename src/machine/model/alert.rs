//! Stored alerts, and the notifications that they owe.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::proto::internal;
use wharf_base::proto::internal::alert::When;
use wharf_base::types::{Revision, Ticks, Wall, limits};

use crate::model::settings::Settings;
use crate::model::state::State;
use crate::model::truncate;

/// A rule that turns what happens into packages.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// As it was created, names in canonical form.
    pub stored: internal::Alert,
    /// Of its creation; no other alert ever has it.
    pub revision: Revision,
    /// How often it fired.
    pub fired: u64,
    pub last: Option<Wall>,
    /// It does not fire before.
    pub next: Ticks,
    /// Its queue is past the threshold.
    pub raised: bool,
    /// What was told to be past its threshold, or to stand, and not yet to be over.
    pub notified: BTreeSet<String>,
    /// Events that are not told yet, and the latest of them.
    pub waiting: u64,
    pub latest: EventDetail,
}

/// One event.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventDetail {
    pub queue: String,
    /// Of the package or session; empty: none.
    pub id: String,
    pub detail: String,
}

/// Where the packages wait whose webhooks are to be called; made with the first such alert.
pub const WEBHOOKS: &str = "wharf/alerts";

/// What an alert waits for.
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

    /// With the queue that is meant; empty: any.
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

/// What an alert has to say.
#[derive(Clone, Debug, PartialEq)]
pub enum Notification {
    /// So many events; the latest of them.
    Events(u64, EventDetail),
    /// This crossed the threshold, or stands.
    Raised(String),
    /// And came back, or is over.
    Cleared(String),
    Test,
}

impl State {
    /// What the alert has not told yet.
    pub(crate) fn next_notification(&self, alert: &Alert) -> Option<Notification> {
        let compared = |standing: &mut dyn Iterator<Item = &String>| {
            let standing: BTreeSet<&String> = standing.collect();
            let raised = standing.iter().find(|subject| !alert.notified.contains(**subject));
            let raised = raised.map(|subject| Notification::Raised((*subject).clone()));
            let cleared = || alert.notified.iter().find(|subject| !standing.contains(subject)).cloned();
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

/// Is it in the list, or does the list mean everything?
pub(crate) fn list_matches(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|selected| selected == name)
}

/// The queue whose threshold it is about.
pub(crate) fn watched(alert: &internal::Alert) -> Option<&str> {
    match alert.when.as_ref()? {
        When::QueueDepth(when) => Some(&when.queue),
        When::QueueAge(when) => Some(&when.queue),
        _ => None,
    }
}

/// The queues where an alert's firings go.
pub(crate) fn targets(alert: &internal::Alert) -> impl Iterator<Item = &str> {
    let webhooks = (!alert.webhook.is_empty()).then_some(WEBHOOKS);
    Some(alert.queue.as_str()).filter(|queue| !queue.is_empty()).into_iter().chain(webhooks)
}

/// The kind of the packages that alerts make.
pub const KIND: &str = "wharf.alert";
/// The label that names their alert.
pub const ALERT: &str = "wharf.alert";
pub(crate) const EVENT: &str = "wharf.event";

/// The session that calls webhooks, whoever leads: the next leader takes it up.
pub const NOTIFIER: &str = "wharf-notifier";

/// Settings of the queue of webhooks: a package is tried for about a day. Fixed.
pub(crate) fn webhook_settings() -> Settings {
    Settings {
        lease_ms: limits::WEBHOOK_LEASE_MS,
        max_attempts: limits::WEBHOOK_ATTEMPTS,
        max_packages: limits::WEBHOOKS_WAITING,
        keep_finished_count: limits::WEBHOOKS_KEPT,
        ..Settings::default()
    }
}

/// Events of a batch that are alike: so many, and the latest.
pub(crate) type Tallies = BTreeMap<(Event, String, String), (u64, EventDetail)>;

/// Cut, so that what nobody chose has a bound.
pub fn detail(text: &str) -> String {
    truncate(text, limits::MAX_ALERT_DETAIL_BYTES).to_owned()
}
