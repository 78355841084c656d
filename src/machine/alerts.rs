//! Alerts: what happens is noted while commands run, and told by packages once the batch is matched.
//!
//! Invariants: an alert fires at most once in [`limits::ALERT_PAUSE_MS`] of cluster time, and so does one whose queue has
//! no room: what happens meanwhile is counted, or, where it is a state, compared with what was told last. What is not told
//! yet is in the state, with a timer armed. A package that an alert made never makes one fire by its death. What an alert
//! costs a batch depends on the number of rules and of kinds of packages, not of packages.

mod firing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Machine;
use super::index::{Alarm, Index, Timer, rearm};
use super::life::cut;
use super::settings::Settings;
use super::state::{Alert, Happening, QueueNo, SessionNo, Slot, State};
use super::view::AlertView;
use crate::machine::{Reject, Result};
use crate::proto::internal;
use crate::proto::internal::alert::When;
use crate::types::mutant::{self, Mutant};
use crate::types::{QueueName, Ticks, Wall, limits};

/// The kind of the packages that alerts make.
pub const KIND: &str = "wharf.alert";
/// The label that names their alert.
pub const ALERT: &str = "wharf.alert";
const EVENT: &str = "wharf.event";
/// Where the packages wait whose webhooks are to be called; made with the first such alert.
pub const WEBHOOKS: &str = "wharf/alerts";
/// The session that calls webhooks, whoever leads: the next leader takes it up.
pub const NOTIFIER: &str = "wharf-notifier";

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

const EVENTS: usize = 6;

/// Packages of each priority among which the oldest of a queue is looked for. Fixed.
const LOOKS: usize = 1_000;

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

/// Who wants to hear of what, and the timers of those who wait. Part of the index.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Watches {
    /// Alerts by number, which is the revision of their creation.
    names: BTreeMap<u64, QueueName>,
    /// Alerts by event, then by the queue that they mean; empty: any.
    rules: [BTreeMap<String, BTreeSet<QueueName>>; EVENTS],
    /// When they may fire again, of those that have something to tell.
    pauses: BTreeMap<u64, Ticks>,
    /// When their queue's oldest package will have waited for too long.
    ages: BTreeMap<u64, Wall>,
}

impl Watches {
    fn insert(&mut self, name: &QueueName, alert: &Alert) {
        self.names.insert(alert.revision.0, name.clone());
        if let Some(when) = &alert.stored.when {
            let (event, queue) = Event::of(when);
            self.rules[event as usize].entry(queue.to_owned()).or_default().insert(name.clone());
        }
    }

    fn remove(&mut self, name: &QueueName, alert: &Alert) {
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

    fn wants(&self, event: Event) -> bool {
        !self.rules[event as usize].is_empty()
    }

    fn of(&self, event: Event, queue: &str) -> impl Iterator<Item = &QueueName> {
        self.rules[event as usize].get(queue).into_iter().flatten()
    }

    /// The queue's depth or age matters to some alert.
    pub fn watches(&self, queue: &str) -> bool {
        [Event::QueueDepth, Event::QueueAge].iter().any(|event| self.rules[*event as usize].contains_key(queue))
    }

    fn named(&self, number: u64) -> Option<&QueueName> {
        self.names.get(&number)
    }
}

impl Index {
    /// Enters all alerts; queues and packages are there.
    pub(super) fn watch_all(&mut self, state: &State) {
        for (name, alert) in &state.alerts {
            self.watches.insert(name, alert);
        }
        for alert in state.alerts.values() {
            self.arm_pause(state, alert);
            self.arm_age(state, alert);
            if let Some(number) = watched(&alert.stored).and_then(|queue| self.queue_by_name.get(queue).copied()) {
                self.line_mut(number).watched = true;
            }
        }
    }

    fn arm_pause(&mut self, state: &State, alert: &Alert) {
        let due = state.unsaid(alert).map(|_| alert.next).filter(|_| !mutant::is(Mutant::ForgetFiring));
        let number = alert.revision.0;
        let before = match due {
            Some(due) => self.watches.pauses.insert(number, due),
            None => self.watches.pauses.remove(&number),
        };
        rearm(&mut self.timers, Timer::Alert(number), before, due);
    }

    /// While it is not raised, time alone may raise it.
    fn arm_age(&mut self, state: &State, alert: &Alert) {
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

    fn disarm(&mut self, number: u64) {
        let (pause, age) = (self.watches.pauses.remove(&number), self.watches.ages.remove(&number));
        rearm(&mut self.timers, Timer::Alert(number), pause, None);
        rearm(&mut self.alarms, Alarm::Age(number), age, None);
    }

    /// Since when the queue's oldest ready package could have been worked on. That need not be the first in line: one
    /// that was to wait may have become ready after others that were submitted later.
    pub(super) fn ready_since(&self, state: &State, queue: &str) -> Option<Wall> {
        let line = self.line(*self.queue_by_name.get(queue)?);
        let mut oldest: Option<Wall> = None;
        for level in line.all.plain.levels().iter().chain(line.all.suspects.levels()) {
            for slot in level.slots().take(LOOKS) {
                let body = &state.packages.at(slot).body;
                if oldest.is_some_and(|oldest| body.create() >= oldest) {
                    // So is what came after it, but for what was redriven.
                    break;
                }
                let since = body.create().max(body.not_before().unwrap_or_default());
                oldest = Some(oldest.map_or(since, |oldest| oldest.min(since)));
            }
        }
        oldest
    }
}

/// What an alert has to say.
#[derive(Clone, Debug, PartialEq)]
pub enum Word {
    /// So many events; the latest of them.
    Events(u64, Happening),
    /// This crossed the threshold, or stands.
    Raised(String),
    /// And came back, or is over.
    Cleared(String),
    Test,
}

impl State {
    /// What the alert has not told yet.
    fn unsaid(&self, alert: &Alert) -> Option<Word> {
        let compared = |standing: &mut dyn Iterator<Item = &String>| {
            let standing: BTreeSet<&String> = standing.collect();
            let raised = standing.iter().find(|subject| !alert.told.contains(**subject));
            let raised = raised.map(|subject| Word::Raised((*subject).clone()));
            let cleared = || alert.told.iter().find(|subject| !standing.contains(subject)).cloned();
            raised.or_else(|| cleared().map(Word::Cleared))
        };
        match alert.stored.when.as_ref()? {
            When::QueueDepth(internal::alert::QueueDepth { queue, .. })
            | When::QueueAge(internal::alert::QueueAge { queue, .. }) => {
                compared(&mut std::iter::once(queue).filter(|_| alert.raised))
            }
            When::NodeAlarm(when) => compared(&mut self.node_alarms.keys().filter(|name| means(&when.names, name))),
            _ => (alert.waiting > 0).then(|| Word::Events(alert.waiting, alert.latest.clone())),
        }
    }
}

/// Is it in the list, or does the list mean everything?
fn means(list: &[String], name: &str) -> bool {
    list.is_empty() || list.iter().any(|meant| meant == name)
}

/// The queue whose threshold it is about.
fn watched(alert: &internal::Alert) -> Option<&str> {
    match alert.when.as_ref()? {
        When::QueueDepth(when) => Some(&when.queue),
        When::QueueAge(when) => Some(&when.queue),
        _ => None,
    }
}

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

/// The queues where an alert's firings go.
pub(super) fn targets(alert: &internal::Alert) -> impl Iterator<Item = &str> {
    let webhooks = (!alert.webhook.is_empty()).then_some(WEBHOOKS);
    Some(alert.queue.as_str()).filter(|queue| !queue.is_empty()).into_iter().chain(webhooks)
}

/// Cut, so that what nobody chose has a bound.
pub fn detail(text: &str) -> String {
    cut(text, limits::MAX_ALERT_DETAIL_BYTES).to_owned()
}
