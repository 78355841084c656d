//! Group commit: queues commands, and combines those that are waiting into one log entry whenever a slot is free.
//!
//! Invariants:
//! - Every command gets exactly one result, even if leadership ends, the node stops or the commit times out.
//! - A command is reported as not applied only if it was never passed to Raft, or Raft refused to append it. Any other failure is
//!   `Unknown`. Nothing is retried here.
//! - Completions go before submits. Teams take turns in the submit lane. Within a lane, a team's commands keep their order, and
//!   its blocked senders resume in FIFO order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use wharf_base::env::link::Rate;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{Revision, limits};
use wharf_machine::command::{Command, Submitted};
use wharf_machine::rows::{self, Framed};
use wharf_machine::{Outcome, Reply};
use wharf_storage::Log;

use super::fair_queue::{FairQueue, Team};
use super::linger::{Linger, Pending};
use super::pacing::{Copies, Pace};
use super::sharing::{SHARED_ENTRY_PACKAGES, Sharing};
use super::slots::{Load, Schedule, Slots};
use super::stamper::Stamper;
use crate::raft::apply::Raft;
use crate::raft::common::{Counters, EntryBytes, Lane, Leader, ProposeError, Responder, Standing, TypeConfig};

/// The `min_version` of every batch. A command that needs a later version follows the log entry that raised it.
const MIN_VERSION: u64 = 1;

const PROPOSAL_DEADLINE: Duration = Duration::from_millis(limits::COMMIT_DEADLINE_MS);

/// The size of a command with one or a few packages.
const SMALL_COMMAND_BYTES: usize = 1 << 10;

/// The size of an entry with a few dozen packages.
const SMALL_ENTRY_BYTES: usize = 16 << 10;
/// A command that settles this many packages is proposed at once, however small, because its worker is about to go idle.
const MANY_PACKAGES: usize = 64;

/// This many completions are proposed without lingering for a submit.
const WORTH_AN_ENTRY: usize = 8;

/// How soon to check again when pacing or a full log queue has blocked a proposal.
const RECHECK_AFTER: Duration = Duration::from_millis(1);
/// A commit that takes this long waits for a disk or a link, so smaller batches would not speed up completions.
const SLOW_COMMIT: Duration = Duration::from_millis(500);

/// The stage of leadership, which decides what may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// This node is not the leader.
    Closed,
    /// This node has stopped leading because no quorum responds.
    CutOff,
    /// This node leads in this term, but its state may be out of date. Only `LeaderStarted` is accepted.
    Starting(u64),
    Open(u64),
    Stopped,
}

impl Phase {
    fn term(self) -> Option<u64> {
        match self {
            Phase::Starting(term) | Phase::Open(term) => Some(term),
            Phase::Closed | Phase::CutOff | Phase::Stopped => None,
        }
    }
}

/// A queued or in-flight command. If it is dropped without a result, its responder gets `Unknown`.
struct Waiting {
    /// A framed `Batch.commands` field.
    framed: Vec<u8>,
    /// How many packages it submits or settles.
    packages: usize,
    team: Team,
    responder: Responder,
}

impl Waiting {
    fn answer(mut self, result: Result<Outcome, ProposeError>) {
        self.answer_once(result);
    }

    /// Later results are discarded.
    fn answer_once(&mut self, result: Result<Outcome, ProposeError>) {
        respond(std::mem::replace(&mut self.responder, Responder::None), result);
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.answer_once(Err(ProposeError::Unknown { why: "the node stopped" }));
    }
}

fn respond(responder: Responder, result: Result<Outcome, ProposeError>) {
    match responder {
        // The caller may have given up.
        Responder::Oneshot(to) => drop(to.send(result)),
        Responder::Sink(sink, token) => sink.answer(token, result),
        Responder::None => {}
    }
}

struct Queue {
    phase: Phase,
    settle: FairQueue<Waiting>,
    submit: FairQueue<Waiting>,
    bytes: usize,
    /// When a batch last carried a completion.
    settled: Option<Instant>,
    pace: Pace,
    copies: Copies,
    /// The next submit did not fit beside the completions, so the next batch has only submits.
    large: bool,
    /// The last commit took at least [`SLOW_COMMIT`].
    is_slow: bool,
    /// The entries in flight already take [`SLOW_COMMIT`] to commit. Nothing overtakes an entry, so large submits wait here.
    is_congested: bool,
    has_entries_in_flight: bool,
    sharing: Sharing,
}

impl Queue {
    fn has_capacity(&self, lane: Lane) -> bool {
        let all = self.settle.len() + self.submit.len();
        match lane {
            Lane::Settle => all < limits::MAX_COMMANDS_WAITING && self.bytes < limits::MAX_BYTES_WAITING,
            Lane::Submit => {
                self.submit.len() < limits::MAX_COMMANDS_WAITING / 2 && self.bytes < limits::MAX_BYTES_WAITING / 2
            }
        }
    }

    /// The backpressure threshold, which is well below the limit at which commands are refused. A follower's queue is empty, so
    /// it is always ready.
    fn is_ready(&self, lane: Lane) -> bool {
        match lane {
            Lane::Settle => {
                self.settle.len() < limits::MAX_COMMANDS_WAITING / 4 && self.bytes < limits::MAX_BYTES_WAITING / 2
            }
            Lane::Submit => {
                // A call waits behind whatever is queued, and must still meet its deadline.
                let max_bytes = if self.is_slow { limits::MAX_BATCH_BYTES } else { limits::MAX_BYTES_WAITING / 4 };
                self.submit.len() < limits::SUBMITS_WAITING_BEFORE_HOLD && self.bytes < max_bytes
            }
        }
    }

    /// A team with next to nothing in the queue does not wait for the others.
    fn is_ready_for(&self, team: Team) -> bool {
        self.is_ready(Lane::Submit)
            || (self.submit.backlog(team) < SMALL_COMMAND_BYTES as u64 && self.has_capacity(Lane::Submit))
    }

    /// Removes the commands for the next batch. The result is empty if none may be proposed now.
    ///
    /// Completions go first. While they are arriving, submits are paced, so that they do not take the CPU time that completions
    /// need on every node. The first submit is included whenever the batch can hold it, and otherwise gets the next batch. So no
    /// submit waits for completions to stop.
    fn take(&mut self) -> Vec<Waiting> {
        let mut group = Vec::with_capacity((self.settle.len() + self.submit.len()).min(limits::MAX_BATCH_COMMANDS));
        let mut capacity =
            Capacity { bytes: limits::MAX_BATCH_BYTES, packages: limits::MAX_BATCH_PACKAGES, backlog: u64::MAX };
        let settled = if self.large { 0 } else { fill(&mut self.settle, &mut group, &mut capacity) };
        let now = Instant::now();
        if settled > 0 {
            self.settled = Some(now);
        }
        self.pace.settled(settled);
        let earned = self.pace.allows(now);
        let busy = self.is_busy(now);
        let debtors = self.copies.debtors(settled, now);
        self.submit.hold_only(if busy { &debtors } else { &[] });
        if busy {
            capacity.bytes = capacity.bytes.min(limits::MAX_SUBMIT_BYTES_WHILE_BUSY);
            capacity.packages = earned;
        }
        self.large = false;
        if self.is_congested {
            capacity.bytes = capacity.bytes.min(SMALL_ENTRY_BYTES);
        }
        let is_bulk = self.sharing.is_shared(now) && self.limit_to_share(&mut capacity, group.is_empty(), now);
        if capacity.packages > 0
            && let Some(next) = self.submit.front()
            && self.submit.front_backlog() <= capacity.backlog
            && !(self.is_congested && next.framed.len() > SMALL_ENTRY_BYTES)
        {
            let settle_bytes = group.iter().map(|waiting| waiting.framed.len()).sum::<usize>();
            if !group.is_empty() && settle_bytes + next.framed.len() > limits::MAX_BATCH_BYTES {
                self.large = true;
            } else {
                let submitted = fill(&mut self.submit, &mut group, &mut capacity);
                if busy {
                    self.pace.submitted(submitted);
                }
                if is_bulk {
                    self.sharing.sent_bulk(submitted, now);
                }
            }
        }
        self.bytes -= group.iter().map(|waiting| waiting.framed.len()).sum::<usize>();
        group
    }

    /// Applies the rule of [`Sharing`] to the next batch. Returns whether it may submit for a team with a backlog.
    fn limit_to_share(&self, capacity: &mut Capacity, has_no_completions: bool, now: Instant) -> bool {
        let is_bulk = capacity.packages > 0
            && self.submit.largest_backlog() > SMALL_ENTRY_BYTES as u64
            && self.sharing.is_bulk_due(has_no_completions && !self.has_entries_in_flight, now);
        if is_bulk {
            capacity.packages = capacity.packages.min(SHARED_ENTRY_PACKAGES);
        } else {
            // A team with little to submit does not wait for the credit that another has used up.
            (capacity.packages, capacity.backlog) = (SHARED_ENTRY_PACKAGES, SMALL_ENTRY_BYTES as u64);
        }
        is_bulk
    }

    /// Whether the queue has only small commands, and too few to fill a batch. An entry would then be mostly overhead.
    fn is_trickle(&self) -> bool {
        let commands = self.settle.len() + self.submit.len();
        commands < limits::MAX_BATCH_COMMANDS && self.bytes < commands * SMALL_COMMAND_BYTES
    }

    fn pending(&self) -> Pending {
        let is_few = self.settle.len() < WORTH_AN_ENTRY
            && self.settle.items().all(|waiting| (1..WORTH_AN_ENTRY).contains(&waiting.packages));
        match self.submit.front().is_none() {
            false => Pending::Submit,
            true if is_few => Pending::Completions,
            true => Pending::Other,
        }
    }

    /// Whether submits are limited in favour of completions.
    fn is_busy(&self, now: Instant) -> bool {
        !self.is_slow && self.settled.is_some_and(|at| now - at < Duration::from_millis(limits::TICK_EVERY_MS))
    }

    /// Charges the copies of a publish to its team.
    fn published(&mut self, team: Team, copies: usize) {
        let now = Instant::now();
        if self.is_busy(now) {
            self.copies.published(team, copies, now);
        }
    }

    fn take_all(&mut self) -> Vec<Waiting> {
        self.submit.hold_only(&[]);
        self.bytes = 0;
        std::iter::from_fn(|| self.settle.pop().or_else(|| self.submit.pop())).collect()
    }
}

struct Capacity {
    bytes: usize,
    packages: usize,
    /// The commands of a team that has more bytes waiting than this do not fit at all.
    backlog: u64,
}

/// Moves commands into `group` while they fit, and the first one even if it is too large. Returns their number of packages.
fn fill(from: &mut FairQueue<Waiting>, group: &mut Vec<Waiting>, capacity: &mut Capacity) -> usize {
    let mut moved = 0;
    let mut first = true;
    while let Some(next) = from.front() {
        let fits = next.framed.len() <= capacity.bytes && next.packages <= capacity.packages;
        if group.len() == limits::MAX_BATCH_COMMANDS || !(first || fits) || from.front_backlog() > capacity.backlog {
            break;
        }
        first = false;
        capacity.bytes = capacity.bytes.saturating_sub(next.framed.len());
        capacity.packages = capacity.packages.saturating_sub(next.packages);
        moved += next.packages;
        group.extend(from.pop());
    }
    moved
}

/// The senders of one team that wait for capacity. Only one stream queues among the calls at a time, so that a unary call does not
/// spend its deadline behind hundreds of streams.
#[derive(Default)]
struct Submitters {
    calls: tokio::sync::Mutex<()>,
    streams: tokio::sync::Mutex<()>,
}

pub struct Proposer {
    queue: Mutex<Queue>,
    work: Notify,
    capacity: Notify,
    /// Fair mutexes, which serve as FIFO queues for the senders that wait for capacity.
    settlers: tokio::sync::Mutex<()>,
    submitters: Mutex<BTreeMap<Team, Weak<Submitters>>>,
    /// A copy of the queue's phase, through which in-flight proposals learn that leadership has ended.
    phase: watch::Sender<Phase>,
    disk_full: AtomicBool,
    standing: watch::Receiver<Standing>,
    /// The machine version of the applied state. Every member supports it, and it never decreases.
    version: Arc<AtomicU32>,
    counters: Arc<Counters>,
}

impl Proposer {
    pub fn new(standing: watch::Receiver<Standing>, version: Arc<AtomicU32>, counters: Arc<Counters>) -> Self {
        Self {
            queue: Mutex::new(Queue {
                phase: Phase::Closed,
                settle: FairQueue::new(),
                submit: FairQueue::new(),
                bytes: 0,
                settled: None,
                pace: Pace::new(Instant::now()),
                copies: Copies::default(),
                large: false,
                is_slow: false,
                is_congested: false,
                has_entries_in_flight: false,
                sharing: Sharing::default(),
            }),
            work: Notify::new(),
            capacity: Notify::new(),
            settlers: tokio::sync::Mutex::default(),
            submitters: Mutex::default(),
            phase: watch::Sender::new(Phase::Closed),
            disk_full: AtomicBool::new(false),
            standing,
            version,
            counters,
        }
    }

    /// This node has been elected. Accepts only [`Self::send_first`].
    pub fn start(&self, term: u64) {
        self.set_phase(Phase::Starting(term));
    }

    pub fn open(&self, term: u64) {
        self.set_phase(Phase::Open(term));
    }

    /// Leadership has ended. Rejects the queued commands, and gives those in flight a grace period to commit.
    pub fn close(&self) {
        self.set_phase(Phase::Closed);
    }

    /// Like [`Self::close`] without the grace period. No quorum can commit the commands, and their senders need to find the new
    /// leader.
    pub fn cut_off(&self) {
        self.set_phase(Phase::CutOff);
    }

    /// Rejects the queued commands and all later ones, because the node is stopping.
    pub fn stop(&self) {
        self.set_phase(Phase::Stopped);
    }

    fn set_phase(&self, phase: Phase) {
        let refused = {
            let mut queue = self.queue.lock();
            if queue.phase == Phase::Stopped {
                return;
            }
            let same_leadership = queue.phase.term().is_some() && queue.phase.term() == phase.term();
            queue.phase = phase;
            if same_leadership { Vec::new() } else { queue.take_all() }
        };
        self.phase.send_replace(phase);
        for waiting in refused {
            waiting.answer(Err(self.refusal(phase)));
        }
        self.capacity.notify_waiters();
        self.work.notify_one();
    }

    fn refusal(&self, phase: Phase) -> ProposeError {
        match phase {
            Phase::Stopped => ProposeError::ShuttingDown,
            _ => ProposeError::NotLeader { leader: self.other_leader() },
        }
    }

    /// The leader to redirect to, or `None` if this node leads but is not serving yet.
    fn other_leader(&self) -> Option<Leader> {
        if self.queue.lock().phase.term().is_some() {
            return None;
        }
        self.standing.borrow().leader.clone()
    }

    pub fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Relaxed);
    }

    pub fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    pub fn send(&self, lane: Lane, command: &Command, responder: Responder) {
        self.send_for(Team::default(), lane, command, responder);
    }

    pub(crate) fn send_for(&self, team: Team, lane: Lane, command: &Command, responder: Responder) {
        self.enqueue(team, lane, self.frame(command), responder, |phase| matches!(phase, Phase::Open(_)));
    }

    /// Proposes `LeaderStarted`, before this node accepts other commands.
    pub fn send_first(&self, command: &Command, responder: Responder) {
        self.enqueue(Team::default(), Lane::Settle, self.frame(command), responder, |phase| phase.term().is_some());
    }

    /// Encodes a command in the caller's task, so that the proposer's task only has to concatenate.
    fn frame(&self, command: &Command) -> Framed {
        rows::frame(command, self.version.load(Ordering::Relaxed))
    }

    fn enqueue(&self, team: Team, lane: Lane, command: Framed, responder: Responder, may: impl Fn(Phase) -> bool) {
        let Framed { bytes: framed, packages } = command;
        if framed.len() > limits::MAX_COMMAND_BYTES {
            return respond(responder, Err(ProposeError::TooLarge { len: framed.len() }));
        }
        let refused = {
            let mut queue = self.queue.lock();
            if !may(queue.phase) {
                Some((responder, Err(queue.phase)))
            } else if lane == Lane::Submit && self.is_disk_full() {
                Some((responder, Ok(ProposeError::DiskFull)))
            } else if !queue.has_capacity(lane) {
                Some((responder, Ok(ProposeError::Overloaded)))
            } else {
                queue.bytes += framed.len();
                let mut waiting = Waiting { framed, packages, team, responder };
                if lane == Lane::Submit && mutant::is(Mutant::ConfirmBeforeCommit) {
                    waiting.answer_once(Ok(fake_outcome(waiting.packages)));
                }
                match lane {
                    Lane::Settle => queue.settle.push(Team::default(), waiting.framed.len(), waiting),
                    Lane::Submit => {
                        if packages > 0 {
                            queue.sharing.submitted(team);
                        }
                        queue.submit.push(team, waiting.framed.len(), waiting);
                    }
                }
                None
            }
        };
        match refused {
            None => self.work.notify_one(),
            Some((responder, Ok(error))) => respond(responder, Err(error)),
            Some((responder, Err(phase))) => respond(responder, Err(self.refusal(phase))),
        }
    }

    /// Waits, in FIFO order, until `lane` has capacity. On a follower it returns at once.
    pub async fn ready(&self, lane: Lane) {
        match lane {
            Lane::Settle => self.wait_until(&self.settlers, |queue| queue.is_ready(lane)).await,
            Lane::Submit => self.ready_for(Team::default(), false).await,
        }
    }

    /// Like [`Self::ready`], for a stream of submits.
    pub async fn ready_for_stream(&self) {
        self.ready_for(Team::default(), true).await;
    }

    /// Like [`Self::ready`], for a team's submits.
    pub(crate) async fn ready_for(&self, team: Team, is_stream: bool) {
        let submitters = {
            let mut all = self.submitters.lock();
            all.get(&team).and_then(Weak::upgrade).unwrap_or_else(|| {
                let new = Arc::default();
                all.retain(|_, known| known.strong_count() > 0);
                all.insert(team, Arc::downgrade(&new));
                new
            })
        };
        let _first_stream = OptionFuture::from(is_stream.then(|| submitters.streams.lock())).await;
        self.wait_until(&submitters.calls, |queue| queue.is_ready_for(team)).await;
    }

    async fn wait_until(&self, waiters: &tokio::sync::Mutex<()>, is_ready: impl Fn(&Queue) -> bool) {
        let _first = waiters.lock().await;
        loop {
            let capacity = self.capacity.notified();
            if is_ready(&self.queue.lock()) {
                return;
            }
            capacity.await;
        }
    }

    pub fn waiting(&self) -> usize {
        let queue = self.queue.lock();
        queue.settle.len() + queue.submit.len()
    }

    /// Classifies the queued commands. Returns `None` if there are none.
    fn load(&self) -> Option<Load> {
        let queue = self.queue.lock();
        let small =
            queue.bytes <= SMALL_ENTRY_BYTES && queue.settle.items().all(|waiting| waiting.packages < MANY_PACKAGES);
        match queue.settle.len() + queue.submit.len() {
            0 => None,
            // `LeaderStarted` must not wait for entries that are still in flight from an earlier term.
            commands if small && matches!(queue.phase, Phase::Open(_)) => Some(Load::Small(commands)),
            _ => Some(Load::Large),
        }
    }

    fn take(&self) -> Option<(u64, Vec<Waiting>)> {
        let (term, group) = {
            let mut queue = self.queue.lock();
            (queue.phase.term()?, queue.take())
        };
        if group.is_empty() {
            return None;
        }
        self.capacity.notify_waiters();
        Some((term, group))
    }

    /// The task. It runs until the node stops.
    pub async fn run(self: Arc<Self>, raft: Raft, stamper: Arc<Stamper>, log: Arc<dyn Log>) {
        let (mut slots, mut linger) = (Slots::new(Instant::now()), Linger::default());
        let mut answers = FuturesUnordered::new();
        let (mut bytes_in_flight, mut window) = (0, 0);
        loop {
            let wake_at = loop {
                let Some(load) = self.load() else { break None };
                let now = Instant::now();
                // The followers can commit without this node's disk, so nothing else bounds what waits for it.
                if log.room().now_or_never().is_none() {
                    break Some(now + RECHECK_AFTER);
                }
                self.queue.lock().is_congested = bytes_in_flight > window.max(limits::MAX_BATCH_BYTES as u64);
                self.queue.lock().has_entries_in_flight = slots.in_flight() > 0;
                if let Some(until) = linger.until(self.queue.lock().pending(), now) {
                    break Some(until);
                }
                let (term, mut group) = match slots.schedule(load, now) {
                    Schedule::Now => match self.take() {
                        Some(taken) => taken,
                        None => break Some(now + RECHECK_AFTER),
                    },
                    Schedule::At(due) => break Some(due),
                    Schedule::Later => break None,
                };
                slots.sent(group.len(), now);
                self.counters.group(group.len());
                let entry = encode(&stamper, &mut group);
                let bytes = entry.len() as u64;
                // It may have to cross a slow link, behind the other entries in flight.
                bytes_in_flight += bytes;
                let deadline = now + PROPOSAL_DEADLINE + Rate::PEER.time_for(bytes_in_flight);
                let (responder, answer) =
                    ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
                // With the term attached, Raft cannot append the entry in a later term of this node.
                let handed = raft.write(EntryBytes(entry)).with_leader(committed(term)).responder(responder).await;
                if let Err(fatal) = handed {
                    tracing::debug!(%fatal, "Raft no longer accepts proposals");
                }
                answers.push(
                    self.await_outcome(term, group, deadline, answer)
                        .map(move |()| (now.elapsed(), bytes, bytes_in_flight)),
                );
            };
            self.counters.proposals_in_flight.store(slots.in_flight() as u64, Ordering::Relaxed);
            if self.queue.lock().phase == Phase::Stopped && answers.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                Some((after, bytes, committed_bytes)) = answers.next(), if !answers.is_empty() => {
                    slots.answered(after);
                    self.queue.lock().is_slow = after >= SLOW_COMMIT;
                    bytes_in_flight -= bytes;
                    window = (committed_bytes as f64 * SLOW_COMMIT.div_duration_f64(after)) as u64;
                }
                () = self.work.notified(), if slots.in_flight() < limits::MAX_PROPOSALS_IN_FLIGHT => {}
                Some(()) = OptionFuture::from(wake_at.map(sleep_until)) => {}
            }
            if self.queue.lock().is_trickle() {
                // Let ready tasks add the requests that have already arrived to the same entry.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits for an entry's result, and sends each command its outcome.
    async fn await_outcome(
        &self,
        term: u64,
        group: Vec<Waiting>,
        deadline: Instant,
        answer: impl Future<Output = Result<ClientWriteResult<TypeConfig>, impl std::fmt::Display>>,
    ) {
        let mut phase = self.phase.subscribe();
        let ended = async {
            let next = phase.wait_for(|phase| phase.term() != Some(term)).await.map(|phase| *phase);
            if !matches!(next, Ok(Phase::CutOff)) {
                // Raft keeps the responders after a leader steps down, and most of them still get a result.
                sleep(Duration::from_millis(limits::STEP_DOWN_GRACE_MS)).await;
            }
        };
        let result = tokio::select! {
            biased;
            answer = answer => match answer {
                Ok(result) => result,
                Err(_) => return unknown(group, "the node is stopping"),
            },
            () = ended => return unknown(group, "leadership ended"),
            () = sleep_until(deadline) => return unknown(group, "the write was not committed in time"),
        };
        match result {
            Ok(response) if response.data.outcomes.len() == group.len() => {
                for (waiting, outcome) in group.iter().zip(&response.data.outcomes) {
                    if let Ok(Reply::Published(copies)) = &outcome.result {
                        self.queue.lock().published(waiting.team, copies.len());
                    }
                }
                if let Some(backlog) = response.data.backlog {
                    let mut queue = self.queue.lock();
                    queue.pace.note_backlog(backlog);
                    queue.copies.note_backlog(backlog);
                }
                for (waiting, outcome) in group.into_iter().zip(response.data.outcomes) {
                    self.counters.refused.outcome(&outcome);
                    waiting.answer(Ok(outcome));
                }
            }
            Ok(_) => unknown(group, "the entry was skipped by an operator"),
            // The entry was not appended, so it is definitely not applied.
            Err(ClientWriteError::ForwardToLeader(_)) => {
                for waiting in group {
                    waiting.answer(Err(ProposeError::NotLeader { leader: self.other_leader() }));
                }
            }
            Err(_) => unknown(group, "the entry was discarded by a change of leader"),
        }
    }
}

fn unknown(group: Vec<Waiting>, why: &'static str) {
    for waiting in group {
        waiting.answer(Err(if mutant::is(Mutant::DenyTheUnknown) {
            ProposeError::NotLeader { leader: None }
        } else {
            ProposeError::Unknown { why }
        }));
    }
}

/// For the mutant `ConfirmBeforeCommit`: an outcome that claims that the packages were submitted.
fn fake_outcome(packages: usize) -> Outcome {
    let taken = vec![Ok(Submitted::default()); packages];
    Outcome { revision: Revision(0), result: Ok(Reply::Submitted(taken)) }
}

fn committed(term: u64) -> openraft::alias::CommittedLeaderIdOf<TypeConfig> {
    openraft::vote::leader_id_std::CommittedLeaderId::new(term)
}

/// Encodes a `Batch` from the framed commands and the timestamps. A single command is not copied.
fn encode(stamper: &Stamper, group: &mut [Waiting]) -> Bytes {
    use prost::encoding::uint64;
    let (ticks, wall) = stamper.stamp();
    let bytes: usize = group.iter().map(|waiting| waiting.framed.len()).sum();
    let mut framed = group.iter_mut().map(|waiting| std::mem::take(&mut waiting.framed));
    let mut batch = framed.next().unwrap_or_default();
    batch.reserve_exact(bytes - batch.len() + rows::STAMPS_BYTES);
    framed.for_each(|next| batch.extend_from_slice(&next));
    uint64::encode(1, &MIN_VERSION, &mut batch);
    uint64::encode(2, &ticks.0, &mut batch);
    uint64::encode(3, &wall.0, &mut batch);
    Bytes::from(batch)
}

#[cfg(test)]
mod tests;
