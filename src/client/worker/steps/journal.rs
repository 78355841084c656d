//! The steps, signals and messages of one delivery, and the records that the handler adds to them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use prost_types::Timestamp;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::observation::Action;
use wharf_base::proto::v1::step::{Status, Type};
use wharf_base::proto::v1::wait::Target;
use wharf_base::proto::v1::{Observation, Step, StepRecord, Wait};

use super::StepValue;
use super::failure::{self, CANCEL_REQUESTED, misuse};
use crate::Failure;

const MAX_NAME_BYTES: usize = 256;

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
    /// No outcome before a suspension.
    Nothing,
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
    cancel_reason: String,
    /// A graceful cancellation waits for the next suspension.
    pub cancelling: bool,
    pub read_signals: BTreeSet<String>,
    used: BTreeSet<String>,
    last_order: u32,
    /// Unsent outcomes and orders, lowest order first.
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
    let r#type = Type::Run.into();
    *step = Step { name, r#type, status, value, content_type, error, error_code, order, attempts, ..Step::default() };
}

fn observation(name: &str, order: u32, action: Action) -> StepRecord {
    let observation = Some(Observation { action: Some(action) });
    StepRecord { name: name.to_owned(), order, observation, ..Default::default() }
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
            let (name, entry) = (step.name.clone(), Entry { step: step.clone(), position });
            match step.r#type() {
                Type::Signal => drop(journal.signals.insert(name, entry)),
                Type::Message => journal.messages.entry(name).or_default().push_back(entry),
                Type::Cancellation => {
                    journal.cancelling = step.status() == Status::Pending;
                    journal.cancel_reason = entry.step.error;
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
    pub fn claim(&mut self, wait: &Wait) -> Result<(), Failure> {
        let (name, wanted) = (&wait.name, step_type(wait));
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(|c: char| c.is_ascii_control()) {
            let rule = format!("1 to {MAX_NAME_BYTES} bytes and no control characters");
            return Err(misuse(format!("a step name must have {rule}, unlike {name:?}")));
        }
        if !self.used.insert(name.clone()) {
            let message = format!("step `{name}` was used twice in one run; number the names");
            return Err(misuse(message).with_code("STEP_REPEATED"));
        }
        if let Some(other) = self.step(name).map(Step::r#type).filter(|other| *other != wanted) {
            let (was, is) = (other.as_str_name(), wanted.as_str_name());
            let message = format!("step `{name}` was recorded as {was} and is now {is}; rename it");
            return Err(misuse(message).with_code("STEP_CONFLICT"));
        }
        self.abandoned.remove(name);
        Ok(())
    }

    /// Lets the handler use the name again. Unless it does so at once, the step's running child is cancelled.
    pub fn release(&mut self, name: &str) {
        self.used.remove(name);
        if self.step(name).is_some_and(|step| step.r#type() == Type::Call && step.status() == Status::Pending) {
            self.abandoned.insert(name.to_owned());
        }
    }

    pub fn has_open_failure(&self, name: &str) -> bool {
        self.step(name).is_some_and(is_open_failure)
    }

    /// Lets a failed function run again.
    pub fn forget_failure(&mut self, name: &str) {
        if self.has_open_failure(name) {
            self.step_mut(name).order = 0;
        }
    }

    fn has_failed(&self, name: &str) -> bool {
        self.step(name).is_some_and(|step| step.status() == Status::Failed)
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
            Some(Target::Signal(name)) => self.signals.get(name)?,
            Some(Target::Message(name)) if !self.cancelling => self.messages.get(name)?.front()?,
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

    /// Looks up a call, which has an outcome once all of its steps have one.
    pub fn find(&self, waits: &[Wait]) -> Found {
        let mut latest = Arrival::default();
        for wait in waits {
            let Some(Entry { step, position }) = self.source(wait) else {
                let in_backoff = self.step(&wait.name).is_some_and(|step| step.due_time.is_some());
                let may_run = step_type(wait) == Type::Run && !in_backoff && !self.cancelling;
                return if may_run { Found::Runnable } else { Found::Nothing };
            };
            let was_sent = matches!(step.r#type(), Type::Signal | Type::Message);
            latest = latest.max((sortable(if was_sent { step.create_time } else { step.finish_time }), *position));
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
    pub fn has_failed_wait(&self, waits: &[Wait]) -> bool {
        let mut failed =
            waits.iter().filter_map(|wait| self.step(&wait.name)).filter(|step| step.status() == Status::Failed);
        failed.any(|step| step.r#type() != Type::Run || step.error_code == CANCEL_REQUESTED)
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
                (None, Some(Target::Signal(signal))) => Action::Signal(signal.clone()),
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
    }

    /// Takes the records that a call is waiting for, with the orders before them.
    pub fn take_awaited(&mut self) -> Option<Vec<StepRecord>> {
        std::mem::take(&mut self.is_awaited).then(|| std::mem::take(&mut self.outcomes))
    }

    /// Takes the records that must be committed before the handler causes another effect.
    pub fn take_decisions(&mut self) -> Option<Vec<StepRecord>> {
        let mut records = std::mem::take(&mut self.outcomes);
        records.append(&mut self.handled);
        let abandoned = std::mem::take(&mut self.abandoned);
        records.extend(abandoned.iter().map(|name| observation(name, 0, Action::Abandoned(true))));
        (!records.is_empty()).then_some(records)
    }
}
