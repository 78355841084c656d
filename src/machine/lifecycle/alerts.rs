//! Alerts: what happens is noted while commands run, and told by packages once the batch is matched.
//!
//! Invariants: an alert fires at most once in [`limits::ALERT_PAUSE_MS`] of cluster time, and so does one whose queue has
//! no room: what happens meanwhile is counted, or, where it is a state, compared with what was told last. What is not told
//! yet is in the state, with a timer armed. A package that an alert made never makes one fire by its death. What an alert
//! costs a batch depends on the number of rules and of kinds of packages, not of packages.

use std::sync::Arc;

use wharf_base::proto::internal;
use wharf_base::proto::internal::alert::When;
use wharf_base::types::{QueueName, limits};

use crate::machine::Machine;
use crate::model::alert::{Alert, Event, EventDetail, KIND, NOTIFIER, detail, list_matches, watched};
use crate::model::{SessionNo, Slot};

/// Past the threshold; once it is, until a tenth below it.
fn is_past(value: u64, above: u64, raised: bool) -> bool {
    value > if raised { above - above / 10 } else { above }
}

impl Machine {
    /// Notes that a package is dead.
    pub(crate) fn note_death(&mut self, slot: Slot) {
        if !self.index.watches.wants(Event::PackageDied) {
            return;
        }
        let package = self.state.packages.at(slot);
        let kind = package.body.kind().to_string();
        if kind == KIND {
            return;
        }
        let failure = package.carried().and_then(|carried| carried.failure.as_ref());
        let occurrence = EventDetail {
            queue: package.body.queue().to_string(),
            id: package.body.id().to_string(),
            detail: failure.map_or_else(String::new, |failure| detail(&failure.message)),
        };
        self.tally(Event::PackageDied, &kind, 1, occurrence);
    }

    /// Notes that a worker did not come back. One that works by single calls is not missed: it says no goodbye.
    pub(crate) fn note_loss(&mut self, number: SessionNo) {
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
            EventDetail { queue: first, id: id.clone(), detail: worker.clone() },
        );
        for queue in queues {
            let occurrence = EventDetail { queue: queue.clone(), id: id.clone(), detail: worker.clone() };
            self.tally_for(&queue, Event::WorkerLost, "", 1, occurrence);
        }
    }

    /// Notes so many events of a queue; of none, if a submit named none.
    pub(crate) fn tally(&mut self, event: Event, kind: &str, count: u64, occurrence: EventDetail) {
        self.tally_for("", event, kind, count, occurrence.clone());
        if !occurrence.queue.is_empty() {
            let queue = occurrence.queue.clone();
            self.tally_for(&queue, event, kind, count, occurrence);
        }
    }

    fn tally_for(&mut self, selected: &str, event: Event, kind: &str, count: u64, occurrence: EventDetail) {
        if self.index.watches.of(event, selected).next().is_none() {
            return;
        }
        let key = (event, selected.to_owned(), kind.to_owned());
        let (total, latest) = self.pending.events.entry(key).or_default();
        *total = total.saturating_add(count);
        *latest = occurrence;
    }

    /// A queue of this name came or went, or somebody begins to watch it.
    pub(crate) fn rewatch(&mut self, queue: &QueueName) {
        let watched = self.index.watches.watches(queue.as_str());
        if let Some(number) = self.index.queue_by_name.get(queue).copied() {
            self.index.of_queue_mut(number).watched = watched;
        }
        if watched {
            self.pending.looks.insert(queue.to_string());
        }
    }

    /// Adds an alert to those who want to hear.
    pub(crate) fn watch_for(&mut self, name: &QueueName, alert: Alert) {
        self.index.watches.insert(name, &alert);
        let queue = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok());
        self.state.alerts.insert(name.clone(), Arc::new(alert));
        if let Some(queue) = queue {
            self.rewatch(&queue);
        }
        // An alarm may stand already.
        self.pending.alarmed.insert(name.clone());
    }

    /// Takes an alert away.
    pub(crate) fn unwatch(&mut self, name: &QueueName) -> Option<Arc<Alert>> {
        let alert = self.state.alerts.remove(name)?;
        self.index.watches.remove(name, &alert);
        self.index.disarm(alert.revision.0);
        if let Some(queue) = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok()) {
            self.rewatch(&queue);
        }
        Some(alert)
    }

    /// An alert's pause is over.
    pub(crate) fn pause_over(&mut self, number: u64) {
        self.index.watches.pauses.remove(&number);
        self.pending.alarmed.extend(self.index.watches.named(number).cloned());
    }

    /// A queue's oldest package has waited for too long.
    pub(crate) fn age_due(&mut self, number: u64) {
        self.index.watches.ages.remove(&number);
        let alert = self.index.watches.named(number).and_then(|name| self.state.alerts.get(name));
        self.pending.looks.extend(alert.and_then(|alert| watched(&alert.stored)).map(str::to_owned));
    }

    /// A node's alarm was raised or is over. Nobody who wants to know: it is not kept.
    pub(crate) fn note_node_alarm(&mut self, name: &str, raised: bool, what: &str) {
        if !self.index.watches.wants(Event::NodeAlarm) || self.state.node_alarms.contains_key(name) == raised {
            return;
        }
        if !raised {
            self.state.node_alarms.remove(name);
        } else if self.state.node_alarms.len() < limits::MAX_NODE_ALARMS {
            self.state.node_alarms.insert(name.to_owned(), detail(what));
        }
        self.pending.alarmed.extend(self.index.watches.of(Event::NodeAlarm, "").cloned());
    }

    /// Looks at what the batch changed, and fires what is to fire. True: packages came.
    pub(crate) fn alert(&mut self) -> bool {
        self.evaluate_thresholds();
        for ((event, queue, kind), (count, occurrence)) in std::mem::take(&mut self.pending.events) {
            let names: Vec<QueueName> = self.index.watches.of(event, &queue).cloned().collect();
            for name in names {
                let Some(alert) = self.state.alerts.get_mut(&name) else { continue };
                let takes = match &alert.stored.when {
                    Some(When::PackageDied(when)) => list_matches(&when.kinds, &kind),
                    _ => true,
                };
                if takes {
                    let alert = Arc::make_mut(alert);
                    alert.waiting = alert.waiting.saturating_add(count);
                    alert.latest = occurrence.clone();
                    self.pending.alarmed.insert(name);
                }
            }
        }
        let mut fired = false;
        for name in std::mem::take(&mut self.pending.alarmed) {
            fired |= self.fire_if_due(&name);
            self.arm_alert(&name);
        }
        fired
    }

    /// The same where nothing may fire any more in this batch.
    pub(crate) fn arm_alerts(&mut self) {
        if !self.index.watches.wants(Event::NodeAlarm) {
            self.state.node_alarms.clear();
        }
        self.evaluate_thresholds();
        for name in std::mem::take(&mut self.pending.alarmed) {
            self.arm_alert(&name);
        }
    }

    fn arm_alert(&mut self, name: &QueueName) {
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_pause(&self.state, alert);
        }
    }

    fn evaluate_thresholds(&mut self) {
        let mut looks = std::mem::take(&mut self.pending.looks);
        for number in std::mem::take(&mut self.index.touched) {
            self.index.of_queue_mut(number).touched = false;
            looks.extend(self.state.queues.get(number).map(|queue| queue.name.to_string()));
        }
        for queue in looks {
            let rules = [Event::QueueDepth, Event::QueueAge].into_iter();
            let names: Vec<QueueName> = rules.flat_map(|event| self.index.watches.of(event, &queue)).cloned().collect();
            for name in names {
                self.evaluate_threshold(&name);
            }
        }
    }

    /// Whether the alert's queue is past its threshold now.
    fn evaluate_threshold(&mut self, name: &QueueName) {
        let Some(alert) = self.state.alerts.get(name) else { return };
        let raised = self.measure(&alert.stored).is_some_and(|(value, above, _)| is_past(value, above, alert.raised));
        if raised != alert.raised {
            if let Some(alert) = self.state.alerts.get_mut(name) {
                Arc::make_mut(alert).raised = raised;
            }
            self.pending.alarmed.insert(name.clone());
        }
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_age(&self.state, alert);
        }
    }

    /// Value and threshold of an alert that has some, and their unit.
    pub(crate) fn measure(&self, alert: &internal::Alert) -> Option<(u64, u64, &'static str)> {
        match alert.when.as_ref()? {
            When::QueueDepth(when) => {
                let number = self.index.queue_by_name.get(when.queue.as_str());
                Some((number.map_or(0, |number| self.index.of_queue(*number).ready), when.above, "packages"))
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
        let Some(notification) = self.state.next_notification(&alert) else { return false };
        let next = self.state.ticks.plus(limits::ALERT_PAUSE_MS);
        if let Some(alert) = self.state.alerts.get_mut(name) {
            Arc::make_mut(alert).next = next;
        }
        self.fire(name, notification).is_ok()
    }
}
