//! The steps, signals and messages of one delivery, and the records that the handler adds to them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::observation::Action;
use wharf_base::proto::v1::step::{Status, Type};
use wharf_base::proto::v1::wait::Target;
use wharf_base::proto::v1::{Inbox, Observation, Step, StepRecord, Wait};

use super::StepValue;
use super::failure::{self, CANCEL_REQUESTED, misuse};
use crate::Failure;

pub(super) const MAX_NAME_BYTES: usize = 256;

/// The outcome of a step.
pub(super) type Outcome = Result<StepValue, Failure>;

/// When an outcome came about, and its position in the delivery.
pub(super) type Arrival = ((i64, i32), usize);

/// What the journal has for a call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Found {
    /// An outcome with this order.
    Ordered(u32),
    /// No outcome, and its function may start.
    Runnable,
    /// An outcome without an order.
    Unordered(Arrival),
    /// A signal or message for which no stored step has waited. A deploy may have added the call.
    Unexpected(Arrival),
    /// No outcome before a suspension.
    Nothing,
}

/// What the cluster reports about the package when it commits records.
#[derive(Default)]
pub(in crate::worker) struct News {
    /// A graceful cancellation waits for the next suspension.
    pub cancelling: bool,
    pub inbox: Option<Arc<Inbox>>,
}

/// What a name is used for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Forward,
    Undo,
}

#[derive(Default)]
struct Entry {
    step: Step,
    position: usize,
}

#[derive(Default)]
pub(super) struct Journal {
    /// Includes the records of this run, committed or not.
    steps: BTreeMap<String, Entry>,
    signals: BTreeMap<String, Entry>,
    messages: BTreeMap<String, VecDeque<Entry>>,
    pub cancel_reason: String,
    pub news: News,
    /// The rollback has started, so only undos can run.
    pub is_rolling_back: bool,
    /// An undo is stored, or was registered in this run.
    pub has_undo: bool,
    /// The number of undos that are stored or were added in this run.
    pub undo_count: usize,
    /// The name of the package's first undo, from its registration until the next function starts.
    first_undo: Option<String>,
    pub read_signals: BTreeSet<String>,
    /// The waits that have read a signal without a record. A rollback cannot replay those, so an undo makes them get one.
    unrecorded: Vec<Wait>,
    used: BTreeSet<String>,
    /// The `won_races` of the delivered steps that no call has used yet.
    unclaimed_wins: BTreeMap<String, u32>,
    last_order: u32,
    /// Unsent outcomes, orders, wins and undos, oldest first.
    outcomes: Vec<StepRecord>,
    /// `outcomes` has a function's outcome or takes a message, so a call is waiting for the commit.
    is_awaited: bool,
    /// Unsent handled failures. Like `abandoned`, they count only if the handler goes on.
    handled: Vec<StepRecord>,
    abandoned: BTreeSet<String>,
}

pub(super) fn step_type(wait: &Wait) -> Type {
    match wait.target {
        Some(Target::Sleep(_) | Target::SleepUntil(_)) => Type::Sleep,
        Some(Target::Signal(_)) => Type::Wait,
        Some(Target::Message(_)) => Type::Receive,
        Some(Target::Child(_)) => Type::Call,
        Some(Target::Resume(_)) | None => Type::Run,
    }
}

pub(super) fn sortable(time: Option<Timestamp>) -> (i64, i32) {
    time.map_or((0, 0), |time| (time.seconds, time.nanos))
}

/// Copies the outcome of a function into its step.
pub(super) fn apply(record: StepRecord, step: &mut Step) {
    let StepRecord { name, status, value, content_type, error, error_code, order, attempts, .. } = record;
    let kept = Step { r#type: Type::Run.into(), undo: step.undo, won_races: step.won_races, ..Step::default() };
    *step = Step { name, status, value, content_type, error, error_code, order, attempts, ..kept };
}

fn observation(name: &str, order: u32, action: Action) -> StepRecord {
    let observation = Some(Observation { action: Some(action) });
    StepRecord { name: name.to_owned(), order, observation, ..Default::default() }
}

fn win(step: &Step) -> StepRecord {
    StepRecord { won_races: step.won_races, ..observation(&step.name, step.order, Action::Seen(true)) }
}

pub(super) fn registers_undo(record: &StepRecord) -> bool {
    matches!(record.observation, Some(Observation { action: Some(Action::Undo(_)) }))
}

/// A function's failure that is not final.
fn is_open_failure(step: &Step) -> bool {
    step.r#type() == Type::Run && step.status() == Status::Pending && step.order > 0
}

impl Journal {
    pub fn new(steps: &[Step]) -> Self {
        let mut journal = Self::default();
        for (position, step) in steps.iter().enumerate() {
            journal.last_order = journal.last_order.max(step.order);
            journal.has_undo |= step.undo;
            journal.undo_count += usize::from(step.undo);
            if step.won_races != 0 {
                journal.unclaimed_wins.insert(step.name.clone(), step.won_races);
            }
            let (name, entry) = (step.name.clone(), Entry { step: step.clone(), position });
            match step.r#type() {
                Type::Signal => drop(journal.signals.insert(name, entry)),
                Type::Message => journal.messages.entry(name).or_default().push_back(entry),
                Type::Cancellation => {
                    journal.news.cancelling = step.status() == Status::Pending;
                    journal.cancel_reason = entry.step.error;
                }
                Type::Rollback => {
                    journal.is_rolling_back = true;
                    if journal.cancel_reason.is_empty() {
                        journal.cancel_reason = entry.step.error;
                    }
                }
                _ => drop(journal.steps.insert(name, entry)),
            }
        }
        journal
    }

    pub fn step(&self, name: &str) -> Option<&Step> {
        self.steps.get(name).map(|entry| &entry.step)
    }

    fn step_mut(&mut self, name: &str) -> &mut Step {
        &mut self.steps.entry(name.to_owned()).or_default().step
    }

    /// Marks the name as used.
    pub fn claim(&mut self, wait: &Wait, purpose: Purpose) -> Result<(), Failure> {
        let (name, wanted) = (&wait.name, step_type(wait));
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(|c: char| c.is_ascii_control()) {
            let rule = format!("1 to {MAX_NAME_BYTES} bytes and no control characters");
            return Err(misuse(format!("a step name must have {rule}, unlike {name:?}")));
        }
        if !self.used.insert(name.clone()) {
            let message = format!("step `{name}` was used twice in one run; number the names");
            return Err(misuse(message).with_code("STEP_REPEATED"));
        }
        if let Some(step) = self.step(name) {
            let describe = |is_undo, r#type: Type| if is_undo { "an undo" } else { r#type.as_str_name() };
            // A deploy may turn a compensating step into an undo. If the step has completed, so has the undo.
            let is_undo = purpose == Purpose::Undo && (step.undo || step.status() != Status::Completed);
            let (was, is) = (describe(step.undo, step.r#type()), describe(is_undo, wanted));
            if was != is {
                let message = format!("step `{name}` was recorded as {was} and is now {is}; rename it");
                return Err(misuse(message).with_code("STEP_CONFLICT"));
            }
        }
        self.abandoned.remove(name);
        self.unclaimed_wins.remove(name);
        Ok(())
    }

    /// Adds an undo whose name has been claimed. Its record is sent with the next request.
    pub fn register_undo(&mut self, name: &str) {
        self.has_undo = true;
        for wait in std::mem::take(&mut self.unrecorded) {
            self.observe(&[wait]);
        }
        if self.step(name).is_none() {
            if self.undo_count == 0 {
                self.first_undo = Some(name.to_owned());
            }
            self.undo_count += 1;
            let (r#type, status) = (Type::Run.into(), Status::Pending.into());
            *self.step_mut(name) = Step { name: name.to_owned(), r#type, status, undo: true, ..Step::default() };
            self.outcomes.push(observation(name, 0, Action::Undo(true)));
        }
    }

    /// Whether an undo with this name is stored, and this run has not registered it.
    pub fn has_unclaimed_undo(&self, name: &str) -> bool {
        self.step(name).is_some_and(|step| step.undo) && !self.used.contains(name)
    }

    /// An undo that has yet to complete, and that this run has not registered.
    pub fn missing_undo(&self) -> Option<&str> {
        let mut undos = self.steps.values().map(|entry| &entry.step).filter(|step| step.undo);
        Some(&undos.find(|step| step.status() != Status::Completed && !self.used.contains(&step.name))?.name)
    }

    /// Whether the delivery has the winner of a race at this depth, and no call has reached it yet.
    pub fn has_unclaimed_win(&self, bit: u32) -> bool {
        self.unclaimed_wins.values().any(|wins| wins & bit != 0)
    }

    /// Records that a step with an order is in the branch that has won a race. For a failure that is not final, that happens
    /// once it is handled.
    pub fn mark_won(&mut self, name: &str, bit: u32) {
        let step = self.step_mut(name);
        if bit & !step.won_races != 0 {
            step.won_races |= bit;
            if step.status() != Status::Pending {
                let record = win(step);
                let is_unsent = self.handled.iter().any(|record| record.name == name);
                if is_unsent { &mut self.handled } else { &mut self.outcomes }.push(record);
            }
        }
    }

    /// Whether the cluster has reported a signal or message for `wait` that the delivery did not have.
    pub fn has_news(&self, wait: &Wait) -> bool {
        self.news.inbox.as_ref().is_some_and(|inbox| match &wait.target {
            Some(Target::Signal(name)) => inbox.signals.contains(name) && !self.signals.contains_key(name),
            Some(Target::Message(name)) => {
                inbox.messages.contains(name) && self.messages.get(name).is_none_or(VecDeque::is_empty)
            }
            _ => false,
        })
    }

    /// Lets the handler use the name again. Unless it does so at once, the step's running or dead child is cancelled.
    pub fn release(&mut self, name: &str) {
        self.used.remove(name);
        self.abandon_child(name);
    }

    /// Does nothing unless the step has a child that is running or dead.
    pub fn abandon_child(&mut self, name: &str) {
        if self.step(name).is_some_and(|step| step.r#type() == Type::Call && step.status() != Status::Completed) {
            self.abandoned.insert(name.to_owned());
        }
    }

    pub fn has_child_result(&self, name: &str) -> bool {
        self.step(name).is_some_and(|step| step.r#type() == Type::Call && step.status() == Status::Completed)
    }

    pub fn has_open_failure(&self, name: &str) -> bool {
        self.step(name).is_some_and(is_open_failure)
    }

    /// Lets a failed function run again.
    pub fn forget_failure(&mut self, name: &str) {
        if self.has_open_failure(name) {
            let step = self.step_mut(name);
            (step.order, step.won_races) = (0, 0);
        }
    }

    fn has_failed(&self, name: &str) -> bool {
        self.step(name).is_some_and(|step| step.status() == Status::Failed)
    }

    /// Whether a graceful cancellation has interrupted the step.
    pub fn was_cancelled(&self, name: &str) -> bool {
        self.step(name).is_some_and(|step| step.status() == Status::Failed && step.error_code == CANCEL_REQUESTED)
    }

    /// Whether the cluster has the step as FAILED.
    pub fn is_final_failure(&self, name: &str) -> bool {
        self.has_failed(name) && !self.handled.iter().any(|record| record.name == name)
    }

    /// The entry that has the outcome of `wait`: its step, a signal or a message.
    fn source(&self, wait: &Wait) -> Option<&Entry> {
        let own = self.steps.get(&wait.name);
        if let Some(Entry { step, .. }) = own {
            match step.status() {
                Status::Completed if step.r#type() == Type::Wait => return self.signals.get(&step.signal).or(own),
                Status::Completed | Status::Failed => return own,
                _ if is_open_failure(step) => return own,
                _ => {}
            }
        }
        let sent = match &wait.target {
            _ if self.is_rolling_back => return None,
            Some(Target::Signal(name)) => self.signals.get(name)?,
            Some(Target::Message(name)) if !self.news.cancelling => self.messages.get(name)?.front()?,
            _ => return None,
        };
        let due = own.and_then(|own| own.step.due_time);
        (due.is_none() || sortable(sent.step.create_time) <= sortable(due)).then_some(sent)
    }

    pub fn has_outcome(&self, wait: &Wait) -> bool {
        self.source(wait).is_some()
    }

    /// The steps that store the order of a call: those that failed, or else the last.
    fn order_holders<'a>(&self, waits: &'a [Wait]) -> Vec<&'a Wait> {
        let failed: Vec<_> = waits.iter().filter(|wait| self.has_failed(&wait.name)).collect();
        if failed.is_empty() { waits.last().into_iter().collect() } else { failed }
    }

    fn may_run(&self, wait: &Wait) -> bool {
        let step = self.step(&wait.name);
        let is_allowed = if self.is_rolling_back { step.is_some_and(|step| step.undo) } else { !self.news.cancelling };
        is_allowed && step_type(wait) == Type::Run && step.is_none_or(|step| step.due_time.is_none())
    }

    /// Looks up a call, which has an outcome once all of its steps have one.
    pub fn find(&self, waits: &[Wait]) -> Found {
        let mut latest = Arrival::default();
        for wait in waits {
            let Some(Entry { step, position }) = self.source(wait) else {
                return if self.may_run(wait) { Found::Runnable } else { Found::Nothing };
            };
            let was_sent = matches!(step.r#type(), Type::Signal | Type::Message);
            latest = latest.max((sortable(if was_sent { step.create_time } else { step.finish_time }), *position));
            if self.step(&wait.name).is_none() {
                return Found::Unexpected(latest);
            }
        }
        let order = |wait: &Wait| self.step(&wait.name).map(|step| step.order).filter(|order| *order > 0);
        let highest =
            self.order_holders(waits).into_iter().try_fold(0, |highest, wait| Some(order(wait)?.max(highest)));
        highest.map_or(Found::Unordered(latest), Found::Ordered)
    }

    /// Returns the outcome for the handler.
    pub fn read(&mut self, wait: &Wait) -> Option<Outcome> {
        let step = &self.source(wait)?.step;
        if step.status() == Status::Failed || is_open_failure(step) {
            return Some(Err(failure::replayed(step, &self.cancel_reason)));
        }
        let value = StepValue::of(step);
        if step.r#type() == Type::Signal {
            self.read_signals.insert(step.name.clone());
        }
        Some(Ok(value))
    }

    fn next_order(&mut self) -> u32 {
        self.last_order = self.last_order.saturating_add(1);
        self.last_order
    }

    /// Whether the cluster has failed one of these steps, and so must learn that the handler saw it.
    fn has_failed_wait(&self, waits: &[Wait]) -> bool {
        let mut failed =
            waits.iter().filter_map(|wait| self.step(&wait.name)).filter(|step| step.status() == Status::Failed);
        failed.any(|step| step.r#type() != Type::Run || step.error_code == CANCEL_REQUESTED)
    }

    /// Like [`Self::observe`] for the only blocked call, whose success needs no order.
    pub fn observe_alone(&mut self, waits: &[Wait]) {
        let is_recorded = |wait: &&Wait| self.step(&wait.name).is_some_and(|step| step.status() != Status::Pending);
        let unrecorded = waits.first().filter(|wait| !is_recorded(wait));
        if self.has_failed_wait(waits) || self.has_undo && unrecorded.is_some() {
            self.observe(waits);
        } else {
            self.unrecorded.extend(unrecorded.cloned());
        }
    }

    /// Gives the outcome of a call the next order.
    pub fn observe(&mut self, waits: &[Wait]) {
        let order = self.next_order();
        for wait in self.order_holders(waits) {
            let finished = self.steps.get_mut(&wait.name).filter(|entry| entry.step.status() != Status::Pending);
            let action = match (finished, &wait.target) {
                (Some(entry), _) => {
                    entry.step.order = order;
                    Action::Seen(true)
                }
                (None, Some(Target::Signal(signal))) => {
                    let (name, r#type, status) = (wait.name.clone(), Type::Wait.into(), Status::Completed.into());
                    *self.step_mut(&wait.name) =
                        Step { name, r#type, status, signal: signal.clone(), order, ..Step::default() };
                    Action::Signal(signal.clone())
                }
                (None, _) => continue,
            };
            self.outcomes.push(observation(&wait.name, order, action));
        }
    }

    /// The name of the unread message that would complete `wait`.
    pub fn unread_message(&self, wait: &Wait) -> Option<String> {
        self.source(wait).filter(|entry| entry.step.r#type() == Type::Message).map(|entry| entry.step.name.clone())
    }

    /// Completes the step `name` with the oldest such message.
    pub fn take_message(&mut self, name: &str, message: String) {
        let Some(Entry { step, .. }) = self.messages.get_mut(&message).and_then(VecDeque::pop_front) else { return };
        let (order, r#type, status) = (self.next_order(), Type::Receive.into(), Status::Completed.into());
        *self.step_mut(name) = Step { name: name.to_owned(), r#type, status, order, ..step };
        self.outcomes.push(observation(name, order, Action::Message(message)));
        self.is_awaited = true;
    }

    /// Records what a function returned. With a `backoff`, that is not yet the outcome of its step.
    pub fn record(&mut self, name: &str, outcome: &Outcome, attempts: u32, backoff: Option<Duration>) {
        let content = match outcome.clone() {
            Ok(StepValue { bytes: value, content_type }) => {
                StepRecord { status: Status::Completed.into(), value, content_type, ..Default::default() }
            }
            Err(failure) => failure::record(failure, Status::Pending),
        };
        let order = if backoff.is_none() { self.next_order() } else { 0 };
        let record = StepRecord { name: name.to_owned(), order, attempts, backoff: backoff.map(duration), ..content };
        let step = self.step_mut(name);
        apply(record.clone(), step);
        // Only the cluster knows the time.
        step.due_time = backoff.map(|_| Timestamp::default());
        self.outcomes.push(record);
        self.is_awaited = true;
    }

    /// Makes the failure of a step final. A step without an outcome was dropped while its function ran.
    pub fn mark_handled(&mut self, name: &str) {
        let step = self.step(name).cloned().unwrap_or_default();
        if step.status() == Status::Failed {
            if step.r#type() != Type::Run && !step.handled {
                self.handled.push(observation(name, step.order, Action::Handled(true)));
            }
            return;
        }
        let (failure, order) = match step.order {
            0 => (Failure::new("the step was cancelled"), self.next_order()),
            order => (failure::replayed(&step, ""), order),
        };
        let content = failure::record(failure, Status::Failed);
        let record = StepRecord { name: name.to_owned(), order, attempts: step.attempts, ..content };
        apply(record.clone(), self.step_mut(name));
        self.handled.push(record);
        if step.won_races != 0 {
            self.handled.push(win(&step));
        }
    }

    /// Takes the records that a call is waiting for, with the orders before them.
    pub fn take_awaited(&mut self) -> Option<Vec<StepRecord>> {
        std::mem::take(&mut self.is_awaited).then(|| std::mem::take(&mut self.outcomes))
    }

    /// Takes the unsent undos, with the orders that a replay needs to reach them.
    pub fn take_undos(&mut self) -> Option<Vec<StepRecord>> {
        self.outcomes.iter().any(registers_undo).then(|| std::mem::take(&mut self.outcomes))
    }

    /// Like [`Self::take_undos`] if none is stored yet, because the cluster could then cancel the package without a rollback.
    pub fn take_first_undos(&mut self) -> Option<Vec<StepRecord>> {
        let first = self.first_undo.take()?;
        if self.outcomes.iter().any(|record| record.name == first) { self.take_undos() } else { None }
    }

    /// Takes the records that must be committed before the handler causes another effect. Undos alone cost no request.
    pub fn take_decisions(&mut self) -> Option<Vec<StepRecord>> {
        if self.outcomes.iter().all(registers_undo) && self.handled.is_empty() && self.abandoned.is_empty() {
            return None;
        }
        self.take_all()
    }

    /// Takes all records if the cluster needs one even though the run completes or continues. That leaves a dead child as it is,
    /// unless the child is abandoned. And the cluster rolls a cancelled package back instead, in a replay that takes only the
    /// recorded signals.
    pub fn take_before_end(&mut self) -> Option<Vec<StepRecord>> {
        let mut actions = self.outcomes.iter().filter_map(|record| record.observation.as_ref()?.action.as_ref());
        let has_signal = self.has_undo && actions.any(|action| matches!(action, Action::Signal(_)));
        if (has_signal || !self.abandoned.is_empty()) && !self.is_rolling_back { self.take_all() } else { None }
    }

    /// Drops what the replay of a rollback has decided. The cluster would refuse it.
    pub fn keep_only_undos(&mut self) {
        self.outcomes = self.take_all().into_iter().flatten().filter(registers_undo).collect();
    }

    pub fn take_all(&mut self) -> Option<Vec<StepRecord>> {
        self.is_awaited = false;
        let mut records = std::mem::take(&mut self.outcomes);
        records.append(&mut self.handled);
        let abandoned = std::mem::take(&mut self.abandoned);
        records.extend(abandoned.iter().map(|name| observation(name, 0, Action::Abandoned(true))));
        (!records.is_empty()).then_some(records)
    }
}
