//! The index of alert rules: which alerts each event concerns, and their timers.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::proto::internal::alert::When;
use wharf_base::types::mutant::Mutant;
use wharf_base::types::{QueueName, Ticks, Wall, mutant};

use crate::index::{Alarm, Index, Timer, rearm};
use crate::model::alert::{Alert, Event, watched};
use crate::model::state::State;

const EVENTS: usize = 6;
/// How many packages per priority are scanned for a queue's oldest. Part of the machine version.
const MAX_SCANNED: usize = 1_000;

/// Alerts by event, with their timers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Watches {
    /// Alerts by number, which is the revision of their creation.
    names: BTreeMap<u64, QueueName>,
    /// Alerts by event, then by monitored queue. An empty name means any queue.
    rules: [BTreeMap<String, BTreeSet<QueueName>>; EVENTS],
    /// When each alert with a pending notification may fire again.
    pub(crate) cooldowns: BTreeMap<u64, Ticks>,
    /// When each age alert will cross its threshold.
    pub(crate) ages: BTreeMap<u64, Wall>,
}

impl Watches {
    pub(crate) fn insert(&mut self, name: &QueueName, alert: &Alert) {
        self.names.insert(alert.revision.0, name.clone());
        if let Some(when) = &alert.stored.when {
            let (event, queue) = Event::of(when);
            self.rules[event as usize].entry(queue.to_owned()).or_default().insert(name.clone());
        }
    }

    pub(crate) fn remove(&mut self, name: &QueueName, alert: &Alert) {
        self.names.remove(&alert.revision.0);
        let Some(when) = &alert.stored.when else { return };
        let (event, queue) = Event::of(when);
        let rules = &mut self.rules[event as usize];
        if let Some(names) = rules.get_mut(queue) {
            names.remove(name);
            if names.is_empty() {
                rules.remove(queue);
            }
        }
    }

    pub(crate) fn wants(&self, event: Event) -> bool {
        !self.rules[event as usize].is_empty()
    }

    pub(crate) fn of(&self, event: Event, queue: &str) -> impl Iterator<Item = &QueueName> {
        self.rules[event as usize].get(queue).into_iter().flatten()
    }

    /// Whether an alert monitors the queue's depth or age.
    pub fn watches(&self, queue: &str) -> bool {
        [Event::QueueDepth, Event::QueueAge].iter().any(|event| self.rules[*event as usize].contains_key(queue))
    }

    pub(crate) fn named(&self, number: u64) -> Option<&QueueName> {
        self.names.get(&number)
    }
}

impl Index {
    /// Indexes all alerts. Queues and packages must be indexed first.
    pub(crate) fn watch_all(&mut self, state: &State) {
        for (name, alert) in &state.alerts {
            self.watches.insert(name, alert);
        }
        for alert in state.alerts.values() {
            self.arm_pause(state, alert);
            self.arm_age(state, alert);
            if let Some(number) = watched(&alert.stored).and_then(|queue| self.queue_by_name.get(queue).copied()) {
                self.of_queue_mut(number).watched = true;
            }
        }
    }

    pub(crate) fn arm_pause(&mut self, state: &State, alert: &Alert) {
        let due = state.next_notification(alert).map(|_| alert.next).filter(|_| !mutant::is(Mutant::ForgetFiring));
        let number = alert.revision.0;
        let before = match due {
            Some(due) => self.watches.cooldowns.insert(number, due),
            None => self.watches.cooldowns.remove(&number),
        };
        rearm(&mut self.timers, Timer::Alert(number), before, due);
    }

    /// Arms the timer that raises an age alert, unless it is already raised.
    pub(crate) fn arm_age(&mut self, state: &State, alert: &Alert) {
        let Some(When::QueueAge(when)) = &alert.stored.when else { return };
        let oldest = self.ready_since(state, &when.queue).filter(|_| !alert.raised);
        let due = oldest.map(|since| since.plus(when.above_ms).plus(1));
        let number = alert.revision.0;
        let before = match due {
            Some(due) => self.watches.ages.insert(number, due),
            None => self.watches.ages.remove(&number),
        };
        rearm(&mut self.alarms, Alarm::Age(number), before, due);
    }

    pub(crate) fn disarm(&mut self, number: u64) {
        let (pause, age) = (self.watches.cooldowns.remove(&number), self.watches.ages.remove(&number));
        rearm(&mut self.timers, Timer::Alert(number), pause, None);
        rearm(&mut self.alarms, Alarm::Age(number), age, None);
    }

    /// When the queue's oldest ready package became available. It need not be first in the queue: a delayed package can
    /// become ready after others that were submitted later.
    pub(crate) fn ready_since(&self, state: &State, queue: &str) -> Option<Wall> {
        let queue_index = self.of_queue(*self.queue_by_name.get(queue)?);
        let mut oldest: Option<Wall> = None;
        for level in
            queue_index.all.plain.levels().chain(queue_index.all.suspects.levels()).chain([&queue_index.grouped])
        {
            for slot in level.slots().take(MAX_SCANNED) {
                let package = state.packages.at(slot);
                let body = &package.body;
                if oldest.is_some_and(|oldest| body.create() >= oldest) {
                    // All later packages are newer too, except redriven ones.
                    break;
                }
                let since = body
                    .create()
                    .max(body.not_before().unwrap_or_default())
                    .max(package.run().map_or(Wall(0), |run| run.woke));
                oldest = Some(oldest.map_or(since, |oldest| oldest.min(since)));
            }
        }
        oldest
    }
}
