//! Evaluates alerts. Commands record events, and alerts fire at the end of the log entry, after matching.
//!
//! An alert fires at most once per [`limits::ALERT_PAUSE_MS`] of cluster time, and retries at that rate if its queue is
//! full. Meanwhile, events are counted, and conditions are compared with the last notification. Unsent notifications
//! are part of the state and have a timer.
//!
//! The death of an alert's own package never fires an alert. The cost per entry depends on the number of alerts and
//! package kinds, not on the number of packages.

use std::sync::Arc;

use wharf_base::proto::internal;
use wharf_base::proto::internal::alert::When;
use wharf_base::types::{QueueName, limits};

use crate::machine::Machine;
use crate::model::alert::{Alert, Event, EventDetail, KIND, NOTIFIER, detail, list_matches, watched};
use crate::model::{SessionNo, Slot};

/// Compares with hysteresis: a raised alert clears only 10% below its threshold.
fn is_past(value: u64, above: u64, raised: bool) -> bool {
    value > if raised { above - above / 10 } else { above }
}

impl Machine {
    /// Records a `PackageDied` event.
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
        self.record_event(Event::PackageDied, &kind, 1, occurrence);
    }

    /// Records a `WorkerLost` event. Unary workers are ignored, because they never close their sessions.
    pub(crate) fn note_loss(&mut self, number: SessionNo) {
        let session = self.state.sessions.at(number);
        if !self.index.watches.wants(Event::WorkerLost) || session.unary || *session.id == *NOTIFIER {
            return;
        }
        let (id, worker) = (session.id.to_string(), detail(&session.worker));
        let queues = session.queues.iter().map(|queue| self.state.queues.at(*queue).name.to_string());
        let queues: Vec<String> = queues.collect();
        // An alert on all queues counts the worker only once.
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

    /// Records `count` events. The queue is empty if a submit named none.
    pub(crate) fn record_event(&mut self, event: Event, kind: &str, count: u64, occurrence: EventDetail) {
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

    /// Updates a queue's `watched` flag after the queue, or an alert on it, was created or deleted.
    pub(crate) fn rewatch(&mut self, queue: &QueueName) {
        let watched = self.index.watches.watches(queue.as_str());
        if let Some(number) = self.index.queue_by_name.get(queue).copied() {
            self.index.of_queue_mut(number).watched = watched;
        }
        if watched {
            self.pending.queues_to_evaluate.insert(queue.to_string());
        }
    }

    /// Stores and indexes an alert.
    pub(crate) fn add_alert(&mut self, name: &QueueName, alert: Alert) {
        self.index.watches.insert(name, &alert);
        let queue = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok());
        self.state.alerts.insert(name.clone(), Arc::new(alert));
        if let Some(queue) = queue {
            self.rewatch(&queue);
        }
        // A node alarm may already be raised.
        self.pending.alerts_to_evaluate.insert(name.clone());
    }

    /// Removes an alert and its timers.
    pub(crate) fn remove_alert(&mut self, name: &QueueName) -> Option<Arc<Alert>> {
        let alert = self.state.alerts.remove(name)?;
        self.index.watches.remove(name, &alert);
        self.index.disarm(alert.revision.0);
        if let Some(queue) = watched(&alert.stored).and_then(|queue| QueueName::parse(queue).ok()) {
            self.rewatch(&queue);
        }
        Some(alert)
    }

    /// Handles the timer that ends an alert's pause between firings.
    pub(crate) fn pause_over(&mut self, number: u64) {
        self.index.watches.cooldowns.remove(&number);
        self.pending.alerts_to_evaluate.extend(self.index.watches.named(number).cloned());
    }

    /// Handles the timer at which a queue's oldest package exceeds an alert's age threshold.
    pub(crate) fn age_due(&mut self, number: u64) {
        self.index.watches.ages.remove(&number);
        let alert = self.index.watches.named(number).and_then(|name| self.state.alerts.get(name));
        self.pending.queues_to_evaluate.extend(alert.and_then(|alert| watched(&alert.stored)).map(str::to_owned));
    }

    /// Records that a node alarm was raised or cleared, if any alert watches node alarms.
    pub(crate) fn note_node_alarm(&mut self, name: &str, raised: bool, what: &str) {
        if !self.index.watches.wants(Event::NodeAlarm) || self.state.node_alarms.contains_key(name) == raised {
            return;
        }
        if !raised {
            self.state.node_alarms.remove(name);
        } else if self.state.node_alarms.len() < limits::MAX_NODE_ALARMS {
            self.state.node_alarms.insert(name.to_owned(), detail(what));
        }
        self.pending.alerts_to_evaluate.extend(self.index.watches.of(Event::NodeAlarm, "").cloned());
    }

    /// Evaluates the log entry's events and fires the alerts that are due. Returns whether any fired.
    pub(crate) fn fire_due_alerts(&mut self) -> bool {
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
                    self.pending.alerts_to_evaluate.insert(name);
                }
            }
        }
        let mut fired = false;
        for name in std::mem::take(&mut self.pending.alerts_to_evaluate) {
            fired |= self.fire_if_due(&name);
            self.arm_alert(&name);
        }
        fired
    }

    /// Evaluates thresholds and arms timers without firing. Runs after the log entry's last matching pass.
    pub(crate) fn arm_alerts(&mut self) {
        if !self.index.watches.wants(Event::NodeAlarm) {
            self.state.node_alarms.clear();
        }
        self.evaluate_thresholds();
        for name in std::mem::take(&mut self.pending.alerts_to_evaluate) {
            self.arm_alert(&name);
        }
    }

    fn arm_alert(&mut self, name: &QueueName) {
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_pause(&self.state, alert);
        }
    }

    fn evaluate_thresholds(&mut self) {
        let mut queues = std::mem::take(&mut self.pending.queues_to_evaluate);
        for number in std::mem::take(&mut self.index.touched) {
            self.index.of_queue_mut(number).touched = false;
            queues.extend(self.state.queues.get(number).map(|queue| queue.name.to_string()));
        }
        for queue in queues {
            let rules = [Event::QueueDepth, Event::QueueAge].into_iter();
            let names: Vec<QueueName> = rules.flat_map(|event| self.index.watches.of(event, &queue)).cloned().collect();
            for name in names {
                self.evaluate_threshold(&name);
            }
        }
    }

    /// Raises or clears a threshold alert.
    fn evaluate_threshold(&mut self, name: &QueueName) {
        let Some(alert) = self.state.alerts.get(name) else { return };
        let raised = self.measure(&alert.stored).is_some_and(|(value, above, _)| is_past(value, above, alert.raised));
        if raised != alert.raised {
            if let Some(alert) = self.state.alerts.get_mut(name) {
                Arc::make_mut(alert).raised = raised;
            }
            self.pending.alerts_to_evaluate.insert(name.clone());
        }
        if let Some(alert) = self.state.alerts.get(name) {
            self.index.arm_age(&self.state, alert);
        }
    }

    /// A threshold alert's current value, threshold and unit.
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
