//! Alerts: what happens is noted while commands run, and told by packages once the batch is matched.
//!
//! Invariants: an alert fires at most once in [`limits::ALERT_PAUSE_MS`] of cluster time, and so does one whose queue has
//! no room: what happens meanwhile is counted, or, where it is a state, compared with what was told last. What is not told
//! yet is in the state, with a timer armed. A package that an alert made never makes one fire by its death. What an alert
//! costs a batch depends on the number of rules and of kinds of packages, not of packages.

mod firing;

use std::collections::BTreeMap;
use std::sync::Arc;

use wharf_base::proto::internal;
use wharf_base::proto::internal::alert::When;
use wharf_base::types::{QueueName, limits};

use super::Machine;
pub(super) use super::index::watches::targets;
pub use super::index::watches::{Event, WEBHOOKS, Watches, Word};
use super::index::watches::{means, watched};
use super::life::cut;
use super::settings::Settings;
use super::state::{Alert, Happening, QueueNo, SessionNo, Slot};
use super::view::AlertView;
use crate::{Reject, Result};

/// The kind of the packages that alerts make.
pub const KIND: &str = "wharf.alert";
/// The label that names their alert.
pub const ALERT: &str = "wharf.alert";
const EVENT: &str = "wharf.event";
/// The session that calls webhooks, whoever leads: the next leader takes it up.
pub const NOTIFIER: &str = "wharf-notifier";

/// Past the threshold; once it is, until a tenth below it.
fn is_past(value: u64, above: u64, raised: bool) -> bool {
    value > if raised { above - above / 10 } else { above }
}

/// Settings of the queue of webhooks: a package is tried for about a day. Fixed.
pub(super) fn webhook_settings() -> Settings {
    Settings {
        lease_ms: limits::WEBHOOK_LEASE_MS,
        max_attempts: limits::WEBHOOK_ATTEMPTS,
        max_packages: limits::WEBHOOKS_WAITING,
        keep_finished_count: limits::WEBHOOKS_KEPT,
        ..Settings::default()
    }
}

/// Events of a batch that are alike: so many, and the latest.
pub(super) type Tallies = BTreeMap<(Event, String, String), (u64, Happening)>;

impl Machine {
    /// Notes that a package is dead.
    pub(super) fn note_death(&mut self, slot: Slot) {
        if !self.index.watches.wants(Event::PackageDied) {
            return;
        }
        let package = self.state.packages.at(slot);
        let kind = package.body.kind().to_string();
        if kind == KIND {
            return;
        }
        let failure = package.carried().and_then(|carried| carried.failure.as_ref());
        let happening = Happening {
            queue: package.body.queue().to_string(),
            id: package.body.id().to_string(),
            detail: failure.map_or_else(String::new, |failure| detail(&failure.message)),
        };
        self.tally(Event::PackageDied, &kind, 1, happening);
    }

    /// Notes that a worker did not come back. One that works by single calls is not missed: it says no goodbye.
    pub(super) fn note_loss(&mut self, number: SessionNo) {
        let session = self.state.sessions.at(number);
        if !self.index.watches.wants(Event::WorkerLost) || session.unary || *session.id == *NOTIFIER {
            return;
        }
        let (id, worker) = (session.id.to_string(), detail(&session.worker));
        let queues = session.queues.iter().map(|queue| self.state.queues.at(*queue).name.to_string());
        let queues: Vec<String> = queues.collect();
        // Who asks for any queue hears of the worker once.
        let first = queues.first().cloned().unwrap_or_default();
        self.tally_for(
            "",
            Event::WorkerLost,
            "",
            1,
            Happening { queue: first, id: id.clone(), detail: worker.clone() },
        );
        for queue in queues {
            let happening = Happening { queue: queue.clone(), id: id.clone(), detail: worker.clone() };
            self.tally_for(&queue, Event::WorkerLost, "", 1, happening);
        }
    }

    /// Notes so many events of a queue; of none, if a submit named none.
    pub(super) fn tally(&mut self, event: Event, kind: &str, count: u64, happening: Happening) {
        self.tally_for("", event, kind, count, happening.clone());
        if !happening.queue.is_empty() {
            let queue = happening.queue.clone();
            self.tally_for(&queue, event, kind, count, happening);
        }
    }

    fn tally_for(&mut self, meant: &str, event: Event, kind: &str, count: u64, happening: Happening) {
        if self.index.watches.of(event, meant).next().is_none() {
            return;
        }
        let key = (event, meant.to_owned(), kind.to_owned());
        let (total, latest) = self.now.events.entry(key).or_default();
        *total = total.saturating_add(count);
        *latest = happening;
    }

    /// A queue of this name came or went, or somebody begins to watch it.
    pub(super) fn rewatch(&mut self, queue: &QueueName) {
        let watched = self.index.watches.watches(queue.as_str());
        if let Some(number) = self.index.queue_by_name.get(queue).copied() {
            self.index.line_mut(number).watched = watched;
        }
        if watched {
            self.now.looks.insert(queue.to_string());
        }
    }

    /// Adds an alert to those who want to hear.
    pub(super) fn watch_for(&mut self, name: &QueueName, alert: Alert) {
        self.index.watches.insert(name, &alert);
        let queue = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok());
        self.state.alerts.insert(name.clone(), Arc::new(alert));
        if let Some(queue) = queue {
            self.rewatch(&queue);
        }
        // An alarm may stand already.
        self.now.alarmed.insert(name.clone());
    }

    /// Takes an alert away.
    pub(super) fn unwatch(&mut self, name: &QueueName) -> Option<Arc<Alert>> {
        let alert = self.state.alerts.remove(name)?;
        self.index.watches.remove(name, &alert);
        self.index.disarm(alert.revision.0);
        if let Some(queue) = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok()) {
            self.rewatch(&queue);
        }
        Some(alert)
    }

    /// An alert's pause is over.
    pub(super) fn pause_over(&mut self, number: u64) {
        self.index.watches.pauses.remove(&number);
        self.now.alarmed.extend(self.index.watches.named(number).cloned());
    }

    /// A queue's oldest package has waited for too long.
    pub(super) fn age_due(&mut self, number: u64) {
        self.index.watches.ages.remove(&number);
        let alert = self.index.watches.named(number).and_then(|name| self.state.alerts.get(name));
        self.now.looks.extend(alert.and_then(|alert| watched(&alert.stored)).map(str::to_owned));
    }

    /// A node's alarm was raised or is over. Nobody who wants to know: it is not kept.
    pub(super) fn note_node_alarm(&mut self, name: &str, raised: bool, what: &str) {
        if !self.index.watches.wants(Event::NodeAlarm) || self.state.node_alarms.contains_key(name) == raised {
            return;
        }
        if !raised {
            self.state.node_alarms.remove(name);
        } else if self.state.node_alarms.len() < limits::MAX_NODE_ALARMS {
            self.state.node_alarms.insert(name.to_owned(), detail(what));
        }
        self.now.alarmed.extend(self.index.watches.of(Event::NodeAlarm, "").cloned());
    }

    /// Looks at what the batch changed, and fires what is to fire. True: packages came.
    pub(super) fn alert(&mut self) -> bool {
        self.look_at_queues();
        for ((event, queue, kind), (count, happening)) in std::mem::take(&mut self.now.events) {
            let names: Vec<QueueName> = self.index.watches.of(event, &queue).cloned().collect();
            for name in names {
                let Some(alert) = self.state.alerts.get_mut(&name) else { continue };
                let takes = match &alert.stored.when {
                    Some(When::PackageDied(when)) => means(&when.kinds, &kind),
                    _ => true,
                };
                if takes {
                    let alert = Arc::make_mut(alert);
                    alert.waiting = alert.waiting.saturating_add(count);
                    alert.latest = happening.clone();
                    self.now.alarmed.insert(name);
                }
            }
        }
        let mut fired = false;
        for name in std::mem::take(&mut self.now.alarmed) {
            fired |= self.fire_if_due(&name);
            self.arm_alert(&name);
        }
        fired
    }

    /// The same where nothing may fire any more in this batch.
    pub(super) fn alert_later(&mut self) {
        if !self.index.watches.wants(Event::NodeAlarm) {
            self.state.node_alarms.clear();
        }
        self.look_at_queues();
        for name in std::mem::take(&mut self.now.alarmed) {
            self.arm_alert(&name);
        }
    }

    fn arm_alert(&mut self, name: &QueueName) {
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_pause(&self.state, alert);
        }
    }

    fn look_at_queues(&mut self) {
        let mut looks = std::mem::take(&mut self.now.looks);
        for number in std::mem::take(&mut self.index.touched) {
            self.index.line_mut(number).touched = false;
            looks.extend(self.state.queues.get(number).map(|queue| queue.name.to_string()));
        }
        for queue in looks {
            let rules = [Event::QueueDepth, Event::QueueAge].into_iter();
            let names: Vec<QueueName> = rules.flat_map(|event| self.index.watches.of(event, &queue)).cloned().collect();
            for name in names {
                self.look_at(&name);
            }
        }
    }

    /// Whether the alert's queue is past its threshold now.
    fn look_at(&mut self, name: &QueueName) {
        let Some(alert) = self.state.alerts.get(name) else { return };
        let raised = self.measure(&alert.stored).is_some_and(|(value, above, _)| is_past(value, above, alert.raised));
        if raised != alert.raised {
            if let Some(alert) = self.state.alerts.get_mut(name) {
                Arc::make_mut(alert).raised = raised;
            }
            self.now.alarmed.insert(name.clone());
        }
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_age(&self.state, alert);
        }
    }

    /// Value and threshold of an alert that has some, and their unit.
    fn measure(&self, alert: &internal::Alert) -> Option<(u64, u64, &'static str)> {
        match alert.when.as_ref()? {
            When::QueueDepth(when) => {
                let number = self.index.queue_by_name.get(when.queue.as_str());
                Some((number.map_or(0, |number| self.index.line(*number).ready), when.above, "packages"))
            }
            When::QueueAge(when) => {
                let since = self.index.ready_since(&self.state, &when.queue);
                Some((since.map_or(0, |since| self.state.wall.since(since)), when.above_ms, "ms"))
            }
            _ => None,
        }
    }

    fn fire_if_due(&mut self, name: &QueueName) -> bool {
        let Some(alert) = self.state.alerts.get_mut(name) else { return false };
        if alert.next > self.state.ticks {
            return false;
        }
        let alert = alert.clone();
        let Some(word) = self.state.unsaid(&alert) else { return false };
        let next = self.state.ticks.plus(limits::ALERT_PAUSE_MS);
        if let Some(alert) = self.state.alerts.get_mut(name) {
            Arc::make_mut(alert).next = next;
        }
        self.fire(name, word).is_ok()
    }

    pub fn alert_named(&self, name: &str) -> Result<AlertView> {
        let alert = QueueName::parse(name).ok().and_then(|name| self.state.alerts.get(&name));
        alert.map(|alert| self.alert_view(alert)).ok_or_else(|| Reject::AlertNotFound { alert: name.to_owned() })
    }

    /// In the order of their names; at most so many, from after a name on, which need not be that of an alert any more.
    pub fn alerts_after(&self, prefix: &str, after: Option<&str>, most: usize) -> Vec<AlertView> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let alerts = self.state.alerts.range::<str, _>((from, Unbounded));
        let meant = alerts.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(most);
        meant.map(|(_, alert)| self.alert_view(alert)).collect()
    }

    pub(super) fn alert_view(&self, alert: &Alert) -> AlertView {
        let stands = match &alert.stored.when {
            Some(When::NodeAlarm(when)) => self.state.node_alarms.keys().any(|name| means(&when.names, name)),
            _ => alert.raised,
        };
        AlertView {
            alert: alert.stored.clone(),
            revision: alert.revision,
            raised: stands,
            fired: alert.fired,
            last: alert.last,
            waiting: alert.waiting,
        }
    }

    /// Some alert wants to hear of submits into this queue that are refused.
    pub fn minds_refusals(&self, queue: &str) -> bool {
        let watches = &self.index.watches;
        ["", queue].iter().any(|meant| watches.of(Event::SubmitRefused, meant).next().is_some())
    }

    /// The nodes' alarms as they were last reported; none: nobody wants to hear of them.
    pub fn node_alarms(&self) -> Option<Vec<String>> {
        let wanted = self.index.watches.wants(Event::NodeAlarm);
        wanted.then(|| self.state.node_alarms.keys().cloned().collect())
    }

    /// Webhooks are to be called, or may be soon.
    pub fn calls_webhooks(&self) -> bool {
        let waits = |number: &QueueNo| self.index.line(*number).live() > 0;
        self.index.queue_by_name.get(WEBHOOKS).is_some_and(waits)
            || self.state.alerts.values().any(|alert| !alert.stored.webhook.is_empty())
    }
}

/// Cut, so that what nobody chose has a bound.
pub fn detail(text: &str) -> String {
    cut(text, limits::MAX_ALERT_DETAIL_BYTES).to_owned()
}
