//! Decides which of a handler's blocked calls continues next. It does no I/O.
//!
//! Every call blocks at first. Whenever the handler can do nothing more, [`Scheduler::next`] replays an outcome, starts functions,
//! observes an outcome or suspends, in that order of preference (ADR 0037). So a `select!` never has two calls to choose from.
//!
//! A future can exist without being polled, like those in a `FuturesUnordered` during the body of the loop that reads it. Such a
//! call must not win a race, take a message or delay a suspension. The scheduler therefore *probes* a call before it relies on
//! it: it wakes the call, and passes it over until the handler has polled it.

mod races;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Poll, Waker};
use std::time::Duration;

use wharf_base::proto::v1::step::Type;
use wharf_base::proto::v1::{ContinuePackageRequest, Step, StepRecord, Wait};

use self::rollback::Rollback;
use super::StepValue;
use super::branch::Path;
use super::failure::{STEP_LIMIT, cancellation, misuse, suspension};
use super::journal::{Found, Journal, News, Outcome, step_type};
use super::race::{Race, RaceBranch};
use crate::worker::delivery::{Completion, Failure, Then};

/// The limit of one suspension. The next delivery starts the rest.
const MAX_WAITS: usize = 1_000;

/// A logical time, which advances when a call or a branch begins and when a call ends. It also identifies them.
pub(super) type Tick = u64;

/// How a lease ends if the handler's outcome is a suspension.
pub(in crate::worker) enum Pause {
    /// With its reason.
    Snooze(Duration, String),
    Wait(Vec<Wait>),
    Continue(Box<ContinuePackageRequest>),
    Group(Duration),
    /// Starts the rollback, with this cause.
    RollBack(String),
}

impl Pause {
    /// The suspension that a handler's result asks for.
    pub fn of<T>(result: &Result<T, Failure>) -> Option<Self> {
        let failure = result.as_ref().err()?;
        let snooze = failure.snooze_delay().map(|delay| Self::Snooze(delay, failure.snooze_reason()));
        snooze.or(failure.pause_duration().map(Self::Group))
    }
}

/// What the driver does next.
pub(super) enum Next {
    /// Polls the handler, because a call was woken.
    Poll,
    /// Lets other tasks run, and then polls the handler.
    Yield,
    /// Commits the records, and asks again only after [`Scheduler::committed`].
    Commit(Vec<StepRecord>),
    /// Waits until the handler is woken.
    Idle,
}

enum State {
    Blocked(Found),
    Running,
    Resumed,
    /// Resumed with a cancellation, because the replay of a rollback has no outcome for it.
    Interrupted,
    /// Resumed with the results of its children, although its branch has lost a race.
    Offered,
    /// Made by a late loser. It has no steps, and blocks until its branch is dropped.
    Refused,
}

#[derive(Clone, Copy, PartialEq)]
enum Polled {
    At(Tick),
    /// Not since it was probed.
    NoLonger,
    /// By another task, which a probe cannot wait for.
    Elsewhere,
}

struct Call {
    /// Several for `call_all`, and otherwise one. A function's step has the target `resume`.
    waits: Vec<Wait>,
    path: Path,
    /// It repeats a step that has just failed, which handles no other failure.
    is_repeat: bool,
    /// Its outcome was already there when a function returned, so it goes before further functions. Otherwise a loop of
    /// functions that never yield would keep it waiting.
    is_overdue: bool,
    /// Another call had been cancelled before it began.
    follows_cancellation: bool,
    state: State,
    /// The lanes in which it was last polled.
    lanes: Vec<RaceBranch>,
    watch: Watch,
}

/// Tracks whether the handler still polls a call or a race.
struct Watch {
    polled: Polled,
    waker: Waker,
}

impl Watch {
    fn new() -> Self {
        Self { polled: Polled::NoLonger, waker: Waker::noop().clone() }
    }

    fn update(&mut self, waker: &Waker, by_handler: bool, now: Tick) {
        self.polled = if by_handler { Polled::At(now) } else { Polled::Elsewhere };
        self.waker.clone_from(waker);
    }

    fn is_polled(&self) -> bool {
        self.polled != Polled::NoLonger
    }

    /// Returns true if the handler may have stopped polling the future, and must be polled to find out.
    fn probe(&mut self, now: Tick) -> bool {
        let is_stale = matches!(self.polled, Polled::At(tick) if tick < now);
        if is_stale {
            self.polled = Polled::NoLonger;
            self.waker.wake_by_ref();
        }
        is_stale
    }
}

impl Call {
    fn enter(&mut self, state: State) {
        self.state = state;
        self.watch.waker.wake_by_ref();
    }

    /// `None` unless the handler is blocked on the call.
    fn found(&self) -> Option<Found> {
        match self.state {
            State::Blocked(found) if self.watch.is_polled() => Some(found),
            _ => None,
        }
    }

    fn prevents_suspension(&self) -> bool {
        !matches!(self.state, State::Blocked(_) | State::Refused) && self.watch.is_polled()
    }
}

/// A failure that the handler has received, and may still pass on.
struct Unhandled {
    path: Path,
    since: Tick,
    is_function: bool,
}

/// An `Err` from any method means that the handler must stop.
#[derive(Default)]
pub(super) struct Scheduler {
    journal: Journal,
    now: Tick,
    calls: BTreeMap<Tick, Call>,
    races: BTreeMap<Tick, (Race, Watch)>,
    rollback: Rollback,
    unhandled: BTreeMap<String, Unhandled>,
    /// The calls up to this time have been compared with `unhandled`.
    compared_at: Tick,
    yielded_at: Tick,
    /// Once it is set, every call returns a suspension.
    pause: Option<Pause>,
    /// Replaces the handler's result, and also a suspension.
    stopped: Option<Failure>,
}

impl Scheduler {
    pub fn new(steps: &[Step]) -> Self {
        let journal = Journal::new(steps);
        Self { rollback: Rollback::new(journal.is_rolling_back), journal, ..Self::default() }
    }

    pub fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    pub fn step(&self, name: &str) -> Option<&Step> {
        self.journal.step(name)
    }

    pub fn wake_all(&self) {
        self.calls.values().for_each(|call| call.watch.waker.wake_by_ref());
    }

    pub fn stop(&mut self, failure: Failure) -> Failure {
        self.wake_all();
        self.stopped.get_or_insert(failure).clone()
    }

    fn pause(&mut self, pause: Pause) {
        self.wake_all();
        self.pause.get_or_insert(pause);
    }

    pub fn continue_as(&mut self, StepValue { bytes: payload, content_type }: StepValue) {
        if self.is_rolling_back() || self.has_lost(&RaceBranch::current()) || self.must_roll_back() {
            return;
        }
        // The next run could not undo what this one has done.
        if self.journal.news.cancelling && self.journal.has_undo {
            self.pause(Pause::RollBack(String::new()));
            return;
        }
        let read_signals = self.journal.read_signals.iter().cloned().collect();
        self.pause(Pause::Continue(Box::new(ContinuePackageRequest {
            held: None,
            report: None,
            payload,
            content_type,
            read_signals,
        })));
    }

    fn check_active(&self) -> Result<(), Failure> {
        self.stopped.clone().or_else(|| self.pause.as_ref().map(|_| suspension())).map_or(Ok(()), Err)
    }

    /// Adds a blocked call.
    pub fn begin(&mut self, waits: Vec<Wait>, path: Path, lanes: Vec<RaceBranch>) -> Result<Tick, Failure> {
        self.check_active()?;
        if self.is_late(&lanes) {
            return Ok(self.refuse(path, lanes));
        }
        let purpose = self.admit(&waits)?;
        let mut is_repeat = false;
        for wait in &waits {
            self.journal.claim(wait, purpose).map_err(|problem| self.stop(problem))?;
            if self.unhandled.remove(&wait.name).is_some() {
                self.journal.forget_failure(&wait.name);
                is_repeat = true;
            }
        }
        let (id, state) = (self.tick(), State::Blocked(self.journal.find(&waits)));
        self.note_begun(&waits, &lanes);
        self.claim_wins(&waits, &lanes);
        let (follows_cancellation, watch) = (self.has_cancelled_call(), Watch::new());
        self.calls
            .insert(id, Call { waits, path, is_repeat, is_overdue: false, follows_cancellation, state, lanes, watch });
        Ok(id)
    }

    /// Adds a call that takes no name. Like a repetition, it handles no failure.
    fn refuse(&mut self, path: Path, lanes: Vec<RaceBranch>) -> Tick {
        let id = self.tick();
        let call = Call {
            waits: Vec::new(),
            path,
            is_repeat: true,
            is_overdue: false,
            follows_cancellation: false,
            state: State::Refused,
            lanes,
            watch: Watch::new(),
        };
        self.calls.insert(id, call);
        id
    }

    pub fn polled(&mut self, id: Tick, waker: &Waker, by_handler: bool, lanes: Vec<RaceBranch>) {
        if let Some(call) = self.calls.get_mut(&id) {
            call.watch.update(waker, by_handler, self.now);
            call.lanes = lanes;
        }
    }

    /// Ready once the call is no longer blocked, with true if its function must run.
    pub fn poll_unblocked(&self, id: Tick) -> Poll<Result<bool, Failure>> {
        self.check_active()?;
        match self.calls.get(&id).map(|call| &call.state) {
            Some(State::Blocked(_) | State::Refused) => Poll::Pending,
            state => Poll::Ready(Ok(matches!(state, Some(State::Running)))),
        }
    }

    /// Blocks a call again after its function has returned.
    pub fn returned(&mut self, id: Tick, outcome: &Outcome, attempts: u32, backoff: Option<Duration>) {
        if let Some(call) = self.calls.get_mut(&id).filter(|_| self.stopped.is_none()) {
            self.journal.record(&call.waits[0].name, outcome, attempts, backoff);
            call.state = State::Blocked(self.journal.find(&call.waits));
        }
        for call in self.calls.values_mut() {
            call.is_overdue = matches!(call.found(), Some(Found::Unordered(_) | Found::Unexpected(_)));
        }
    }

    /// Ends a resumed call, and returns the outcome of each of its steps.
    pub fn take(&mut self, id: Tick) -> Result<Vec<Outcome>, Failure> {
        let call = self.calls.remove(&id).ok_or_else(Failure::release)?;
        let (since, mut outcomes) = (self.tick(), Vec::new());
        if matches!(call.state, State::Interrupted) {
            self.note_interrupted(&call);
            return Err(cancellation(&self.journal.cancel_reason));
        }
        if matches!(call.state, State::Offered) {
            return self.take_offered(&call.waits);
        }
        let Call { waits, path, lanes, .. } = call;
        self.note_finished(&waits, &lanes);
        self.rollback.cancelled_calls += usize::from(waits.iter().any(|wait| self.journal.was_cancelled(&wait.name)));
        for wait in waits {
            let outcome = self.journal.read(&wait).expect("a resumed call has an outcome");
            if let Err(failure) = &outcome {
                let is_function = step_type(&wait) == Type::Run;
                if is_function {
                    self.journal.release(&wait.name);
                } else if failure.code == STEP_LIMIT {
                    return Err(self.stop(failure.clone()));
                }
                if !is_function || self.journal.has_open_failure(&wait.name) {
                    self.unhandled.insert(wait.name, Unhandled { path: path.clone(), since, is_function });
                }
            }
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    /// A loser that has only some of its results is cancelled, and so are its other children.
    fn take_offered(&mut self, waits: &[Wait]) -> Result<Vec<Outcome>, Failure> {
        if waits.iter().all(|wait| self.journal.has_child_result(&wait.name)) {
            return Ok(waits.iter().filter_map(|wait| self.journal.read(wait)).collect());
        }
        waits.iter().for_each(|wait| self.journal.abandon_child(&wait.name));
        Err(cancellation("another branch of `first` has finished"))
    }

    /// Ends a call whose future was dropped. A function that was running has failed.
    pub fn abandon(&mut self, id: Tick) {
        let Some(call) = self.calls.remove(&id).filter(|_| self.pause.is_none()) else { return };
        let since = self.tick();
        for Wait { name, .. } in call.waits {
            self.journal.release(&name);
            if matches!(call.state, State::Running) || self.journal.has_open_failure(&name) {
                self.unhandled.insert(name, Unhandled { path: call.path.clone(), since, is_function: true });
            }
        }
    }

    /// Takes one decision. The handler must be unable to continue, and no commit may be in flight.
    pub fn next(&mut self) -> Next {
        if let Some(records) = self.journal.take_awaited() {
            return Next::Commit(records);
        }
        if self.check_active().is_err() {
            return Next::Idle;
        }
        self.mark_handled();
        if let Some(next) = self.offer_results().or_else(|| self.settle_races()).or_else(|| self.advance_rollback()) {
            return next;
        }
        let Some((found, id)) = self.choose() else { return Next::Idle };
        let call = self.calls.get_mut(&id).expect("the call is blocked");
        match found {
            Found::Runnable => self.start(),
            Found::Nothing => self.suspend(),
            _ if call.watch.probe(self.now) => Next::Poll,
            Found::Unordered(_) | Found::Unexpected(_) => self.observe(id),
            Found::Ordered(_) => {
                call.enter(State::Resumed);
                Next::Poll
            }
        }
    }

    /// The calls that can continue or wait. A branch that is known to lose its race only replays.
    fn blocked(&self) -> impl Iterator<Item = (Found, Tick, &Call)> {
        let blocked = self.calls.iter().filter_map(|(id, call)| Some((call.found()?, *id, call)));
        blocked.filter(|(found, _, call)| matches!(found, Found::Ordered(_)) || !self.has_lost(&call.lanes))
    }

    /// The blocked call that goes first.
    fn choose(&self) -> Option<(Found, Tick)> {
        let holds_functions = self.needs_new_delivery();
        let ranked = self.blocked().map(|(found, id, call)| match found {
            Found::Runnable if holds_functions => (Found::Nothing, Found::Nothing, id),
            Found::Unordered(_) | Found::Unexpected(_) if call.is_overdue => (Found::Ordered(u32::MAX), found, id),
            _ => (found, found, id),
        });
        ranked.min().map(|(_, found, id)| (found, id))
    }

    /// Whether a suspension is possible, and would bring a signal or a message that a call is waiting for.
    fn needs_new_delivery(&self) -> bool {
        self.journal.news.inbox.is_some()
            && self.blocked().any(|(.., call)| {
                call.waits.iter().any(|wait| self.journal.has_news(wait) && !self.journal.has_outcome(wait))
            })
            && !self.has_working_branch()
    }

    pub fn committed(&mut self, result: Result<News, Failure>) {
        match result {
            Ok(News { cancelling, inbox }) => {
                self.journal.news.inbox = inbox;
                if cancelling {
                    self.journal.news.cancelling = true;
                    self.refresh();
                }
            }
            Err(failure) => {
                // Later orders must not be committed without these.
                self.journal.take_all();
                self.stop(failure);
            }
        }
    }

    fn refresh(&mut self) {
        for call in self.calls.values_mut() {
            if let State::Blocked(found) = &mut call.state {
                *found = self.journal.find(&call.waits);
            }
        }
    }

    fn mark_handled(&mut self) {
        let compared_at = std::mem::replace(&mut self.compared_at, self.now);
        self.unhandled.retain(|name, failure| {
            let mut later = self.calls.range(failure.since.max(compared_at) + 1..);
            let is_handled = later.any(|(_, call)| !call.is_repeat && call.path.follows(&failure.path, failure.since));
            if is_handled {
                self.journal.mark_handled(name);
            }
            !is_handled
        });
    }

    fn probe_all(&mut self) -> bool {
        let calls = self.calls.values_mut().map(|call| &mut call.watch);
        let races = self.races.values_mut().map(|(_, watch)| watch);
        calls.chain(races).fold(false, |any, watch| watch.probe(self.now) | any)
    }

    fn start(&mut self) -> Next {
        let runnable: BTreeSet<_> =
            self.blocked().filter(|(found, ..)| *found == Found::Runnable).map(|(_, id, _)| id).collect();
        let calls = self.calls.iter_mut().filter(|(id, _)| runnable.contains(id));
        if calls.fold(false, |any, (_, call)| call.watch.probe(self.now) | any) {
            return Next::Poll;
        }
        if let Some(records) = self.journal.take_decisions().or_else(|| self.journal.take_first_undos()) {
            return Next::Commit(records);
        }
        self.calls.iter_mut().filter(|(id, _)| runnable.contains(id)).for_each(|(_, call)| call.enter(State::Running));
        Next::Poll
    }

    fn observe(&mut self, id: Tick) -> Next {
        let is_alone = self.calls.len() == 1 && self.races.is_empty();
        let call = self.calls.get_mut(&id).expect("the call is blocked");
        if let [wait] = call.waits.as_slice()
            && let Some(message) = self.journal.unread_message(wait)
        {
            if let Some(records) = self.journal.take_decisions() {
                return Next::Commit(records);
            }
            self.journal.take_message(&wait.name, message);
            self.refresh();
            return self.next();
        }
        if is_alone {
            self.journal.observe_alone(&call.waits);
        } else {
            self.journal.observe(&call.waits);
        }
        call.enter(State::Resumed);
        Next::Poll
    }

    fn suspend(&mut self) -> Next {
        if self.probe_all() {
            return Next::Poll;
        }
        if self.calls.values().any(Call::prevents_suspension) || self.awaits_working_branch() {
            return Next::Idle;
        }
        // A task that the handler has spawned may be about to make a call.
        if std::mem::replace(&mut self.yielded_at, self.now) != self.now {
            return Next::Yield;
        }
        if self.end_replay() {
            return Next::Poll;
        }
        if let Some(records) = self.journal.take_all() {
            return Next::Commit(records);
        }
        let waiting = self.calls.values().filter(|call| {
            let is_held = call.found() == Some(Found::Runnable);
            (is_held || matches!(call.state, State::Blocked(Found::Nothing))) && !self.has_lost(&call.lanes)
        });
        let mut waits = Vec::new();
        for (call, number) in waiting.zip(1..) {
            let group = if call.waits.len() > 1 { number } else { 0 };
            let unfinished = call.waits.iter().filter(|wait| !self.journal.has_outcome(wait));
            waits.extend(unfinished.map(|wait| Wait { group, ..wait.clone() }));
        }
        waits.sort_by_key(|wait| step_type(wait) == Type::Call);
        waits.truncate(MAX_WAITS);
        self.pause(Pause::Wait(waits));
        Next::Poll
    }

    /// Ready with the next records that must be committed after the handler has ended, or with `None` once there are no more.
    pub fn poll_rest(&mut self, has_failed: bool) -> Poll<Option<Vec<StepRecord>>> {
        if let Some(records) = self.journal.take_awaited() {
            return Poll::Ready(Some(records));
        }
        match (&self.stopped, &self.pause) {
            (None, Some(Pause::RollBack(_))) => self.poll_before_rollback(),
            (None, Some(Pause::Continue(_))) => Poll::Ready(self.journal.take_before_end()),
            (None, Some(_)) => Poll::Ready(None),
            (None, None) if !has_failed => Poll::Ready(self.journal.take_before_end()),
            _ => Poll::Ready(self.journal.take_undos()),
        }
    }

    /// Stops the calls of a delivery that outlives its handler, and returns the state until now.
    pub fn close(&mut self) -> Self {
        self.wake_all();
        std::mem::replace(self, Self { stopped: Some(Failure::release()), ..Self::default() })
    }

    /// Returns the outcome that counts instead of the handler's `result`.
    pub fn finish(self, result: Result<Completion, Failure>) -> (Result<Completion, Failure>, Option<Pause>) {
        let has_failed_function = self.unhandled.values().any(|failure| failure.is_function);
        let result = match (self.stopped, self.pause, result) {
            (Some(failure), ..) => Err(failure),
            // A joined wait may depend on the step that failed, and would then never finish.
            (_, Some(Pause::Wait(_)), Err(failure))
                if matches!(failure.then, Then::Retry(_) | Then::Die) && has_failed_function =>
            {
                Err(failure)
            }
            (_, Some(Pause::Continue(_)), Ok(completion)) if !completion.children.is_empty() => {
                Err(misuse("`continue_as` cannot be combined with the children of a completion".into()))
            }
            (_, Some(pause), _) => return (Err(suspension()), Some(pause)),
            // Another attempt would only replay it.
            (_, None, Err(failure))
                if failure.then == Then::Retry(None)
                    && failure.origin.as_ref().is_some_and(|origin| self.journal.is_final_failure(&origin.step)) =>
            {
                Err(Failure { then: Then::Die, ..failure })
            }
            (_, None, result) => result,
        };
        (result, None)
    }
}
