//! Group commit: whatever waits when a slot is free becomes one log entry.
//!
//! Invariants: every command is answered exactly once, also when leadership ends, the node stops
//! or nothing comes back in time. "Not applied" is said only of what was never handed to Raft, or
//! what Raft refused to append; all else is `Unknown`. Completions go before submits. Commands are
//! proposed in the order of their lane, and who is held back goes on in turn. Nothing is retried here.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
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

use super::linger::{Linger, Pending};
use super::pacing::Pace;
use super::slots::{Load, Slots, Turn};
use crate::raft::apply::Raft;
use crate::raft::clock::Stamper;
use crate::raft::interface::{Lane, Leader, ProposeError, Responder, Standing};
use crate::raft::status::counters::Counters;
use crate::raft::types::{EntryBytes, TypeConfig};

/// What needs a later machine version stands in the log behind the entry that raised it.
const MIN_VERSION: u64 = 1;

const PROPOSAL_DEADLINE: Duration = Duration::from_millis(limits::COMMIT_DEADLINE_MS);

/// A command of a package or a few.
const SMALL_COMMAND_BYTES: usize = 1 << 10;

/// An entry of some dozen packages.
const SMALL_ENTRY_BYTES: usize = 16 << 10;
/// Who settles so many at once has little left to work on, however few bytes they take.
const MANY: usize = 64;

/// So many completions are worth an entry of their own.
const WORTH_AN_ENTRY: usize = 8;

/// Submits that their pace holds back are looked at again after so long.
const HELD_BACK: Duration = Duration::from_millis(1);
/// A commit that takes this long waits for a disk or a link, so smaller batches would not speed up completions.
const SLOW_COMMIT: Duration = Duration::from_millis(500);

/// Who may propose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Office {
    /// This node does not lead.
    Closed,
    /// The same, since no quorum answers it.
    CutOff,
    /// It leads, but its state is not known to be current: only `LeaderStarted` may pass.
    Starting(u64),
    Open(u64),
    /// The node stops.
    Stopped,
}

impl Office {
    /// The term of this leadership.
    fn term(self) -> Option<u64> {
        match self {
            Office::Starting(term) | Office::Open(term) => Some(term),
            Office::Closed | Office::CutOff | Office::Stopped => None,
        }
    }
}

/// A command on its way. Dropped without an answer, it answers that nobody knows.
struct Waiting {
    /// A framed `Batch.commands` field.
    framed: Vec<u8>,
    /// How many packages it submits or settles.
    packages: usize,
    responder: Responder,
}

impl Waiting {
    fn answer(mut self, result: Result<Outcome, ProposeError>) {
        self.answer_once(result);
    }

    /// Any later answer goes to nobody.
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
    office: Office,
    settle: VecDeque<Waiting>,
    submit: VecDeque<Waiting>,
    bytes: usize,
    /// When a batch last carried a completion.
    settled: Option<Instant>,
    pace: Pace,
    /// The next submit does not fit beside completions: the next batch is its own.
    large: bool,
    /// The last commit took at least [`SLOW_COMMIT`].
    is_slow: bool,
}

impl Queue {
    fn has_room(&self, lane: Lane) -> bool {
        let all = self.settle.len() + self.submit.len();
        match lane {
            Lane::Settle => all < limits::MAX_COMMANDS_WAITING && self.bytes < limits::MAX_BYTES_WAITING,
            Lane::Submit => {
                self.submit.len() < limits::MAX_COMMANDS_WAITING / 2 && self.bytes < limits::MAX_BYTES_WAITING / 2
            }
        }
    }

    /// Where streams are held back: well before commands are refused. Never out of office, when nothing waits.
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

    /// What goes into the next batch; empty if nothing may go now.
    ///
    /// Completions go first. While they come in, not much more is submitted than settled: a flood of submits
    /// would take the time of all nodes that completions need. The first submit of a batch fits as long as the
    /// batch holds it, and one that is too large for any batch of others gets its own: no submit waits for
    /// completions to cease.
    fn take(&mut self) -> Vec<Waiting> {
        let mut group = Vec::with_capacity((self.settle.len() + self.submit.len()).min(limits::MAX_BATCH_COMMANDS));
        let mut room = Room { bytes: limits::MAX_BATCH_BYTES, packages: limits::MAX_BATCH_PACKAGES };
        let settled = if self.large { 0 } else { fill(&mut self.settle, &mut group, &mut room) };
        let now = Instant::now();
        if settled > 0 {
            self.settled = Some(now);
        }
        self.pace.settled(settled);
        let earned = self.pace.allows(now);
        let busy = self.is_busy(now);
        if busy {
            room.bytes = room.bytes.min(limits::MAX_SUBMIT_BYTES_WHILE_BUSY);
            room.packages = earned;
        }
        self.large = false;
        if room.packages > 0
            && let Some(next) = self.submit.front()
        {
            let settle_bytes = group.iter().map(|waiting| waiting.framed.len()).sum::<usize>();
            if !group.is_empty() && settle_bytes + next.framed.len() > limits::MAX_BATCH_BYTES {
                self.large = true;
            } else {
                let submitted = fill(&mut self.submit, &mut group, &mut room);
                if busy {
                    self.pace.submitted(submitted);
                }
            }
        }
        self.bytes -= group.iter().map(|waiting| waiting.framed.len()).sum::<usize>();
        group
    }

    /// What waits is small commands, and less than fills a batch: an entry would cost more than what is in it.
    fn is_trickle(&self) -> bool {
        let commands = self.settle.len() + self.submit.len();
        commands < limits::MAX_BATCH_COMMANDS && self.bytes < commands * SMALL_COMMAND_BYTES
    }

    fn pending(&self) -> Pending {
        let is_few = self.settle.len() < WORTH_AN_ENTRY
            && self.settle.iter().all(|waiting| (1..WORTH_AN_ENTRY).contains(&waiting.packages));
        match self.submit.is_empty() {
            false => Pending::Submit,
            true if is_few => Pending::Completions,
            true => Pending::Other,
        }
    }

    /// Whether submits are limited in favour of completions.
    fn is_busy(&self, now: Instant) -> bool {
        !self.is_slow && self.settled.is_some_and(|at| now - at < Duration::from_millis(limits::TICK_EVERY_MS))
    }

    /// So many packages were published. Nobody knew how many it would be, so they are counted afterwards.
    fn published(&mut self, packages: usize) {
        if self.is_busy(Instant::now()) {
            self.pace.submitted(packages);
        }
    }

    fn take_all(&mut self) -> Vec<Waiting> {
        self.bytes = 0;
        self.settle.drain(..).chain(self.submit.drain(..)).collect()
    }
}

/// What a lane may still put into a batch.
struct Room {
    bytes: usize,
    packages: usize,
}

/// Moves commands until the room is used up, the first in any case, and answers how many packages they concern.
fn fill(from: &mut VecDeque<Waiting>, group: &mut Vec<Waiting>, room: &mut Room) -> usize {
    let mut moved = 0;
    let mut first = true;
    while let Some(next) = from.front() {
        let fits = next.framed.len() <= room.bytes && next.packages <= room.packages;
        if group.len() == limits::MAX_BATCH_COMMANDS || !(first || fits) {
            break;
        }
        first = false;
        room.bytes = room.bytes.saturating_sub(next.framed.len());
        room.packages = room.packages.saturating_sub(next.packages);
        moved += next.packages;
        group.extend(from.pop_front());
    }
    moved
}

/// See the module.
pub struct Proposer {
    queue: Mutex<Queue>,
    work: Notify,
    room: Notify,
    /// The lines of those who wait for room.
    settlers: tokio::sync::Mutex<()>,
    submitters: tokio::sync::Mutex<()>,
    streams: tokio::sync::Mutex<()>,
    /// The term that in-flight proposals belong to; changes when leadership ends.
    office: watch::Sender<Office>,
    disk_full: AtomicBool,
    standing: watch::Receiver<Standing>,
    /// The machine version of the applied state: every member knows it, and it never falls.
    version: Arc<AtomicU32>,
    counters: Arc<Counters>,
}

impl Proposer {
    pub fn new(standing: watch::Receiver<Standing>, version: Arc<AtomicU32>, counters: Arc<Counters>) -> Self {
        Self {
            queue: Mutex::new(Queue {
                office: Office::Closed,
                settle: VecDeque::new(),
                submit: VecDeque::new(),
                bytes: 0,
                settled: None,
                pace: Pace::new(Instant::now()),
                large: false,
                is_slow: false,
            }),
            work: Notify::new(),
            room: Notify::new(),
            settlers: tokio::sync::Mutex::default(),
            submitters: tokio::sync::Mutex::default(),
            streams: tokio::sync::Mutex::default(),
            office: watch::Sender::new(Office::Closed),
            disk_full: AtomicBool::new(false),
            standing,
            version,
            counters,
        }
    }

    /// This node leads, but serves nobody yet.
    pub fn start(&self, term: u64) {
        self.set_office(Office::Starting(term));
    }

    /// This node serves.
    pub fn open(&self, term: u64) {
        self.set_office(Office::Open(term));
    }

    /// Leadership ended: what waits is certainly not applied; what is in flight gets its grace.
    pub fn close(&self) {
        self.set_office(Office::Closed);
    }

    /// The same without grace: nobody is there to commit what is in flight, and its senders have another leader to find.
    pub fn cut_off(&self) {
        self.set_office(Office::CutOff);
    }

    /// The node stops.
    pub fn stop(&self) {
        self.set_office(Office::Stopped);
    }

    fn set_office(&self, office: Office) {
        let refused = {
            let mut queue = self.queue.lock();
            if queue.office == Office::Stopped {
                return;
            }
            let same_leadership = queue.office.term().is_some() && queue.office.term() == office.term();
            queue.office = office;
            if same_leadership { Vec::new() } else { queue.take_all() }
        };
        self.office.send_replace(office);
        for waiting in refused {
            waiting.answer(Err(self.refusal(office)));
        }
        self.room.notify_waiters();
        self.work.notify_one();
    }

    fn refusal(&self, office: Office) -> ProposeError {
        match office {
            Office::Stopped => ProposeError::ShuttingDown,
            _ => ProposeError::NotLeader { leader: self.other_leader() },
        }
    }

    /// Who leads, unless that is this node, which then is not ready.
    fn other_leader(&self) -> Option<Leader> {
        if self.queue.lock().office.term().is_some() {
            return None;
        }
        self.standing.borrow().leader.clone()
    }

    /// Submits are refused from now on, or taken again.
    pub fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Relaxed);
    }

    pub fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    pub fn send(&self, lane: Lane, command: &Command, responder: Responder) {
        self.send_framed(lane, self.frame(command), responder);
    }

    pub fn send_framed(&self, lane: Lane, command: Framed, responder: Responder) {
        self.enqueue(lane, command, responder, |office| matches!(office, Office::Open(_)));
    }

    /// For `LeaderStarted`, before this node serves anybody.
    pub fn send_first(&self, command: &Command, responder: Responder) {
        self.enqueue(Lane::Settle, self.frame(command), responder, |office| office.term().is_some());
    }

    /// In the caller's task: the proposer only strings the fields together.
    fn frame(&self, command: &Command) -> Framed {
        rows::frame(command, self.version.load(Ordering::Relaxed))
    }

    fn enqueue(&self, lane: Lane, command: Framed, responder: Responder, may: impl Fn(Office) -> bool) {
        let Framed { bytes: framed, packages } = command;
        if framed.len() > limits::MAX_COMMAND_BYTES {
            return respond(responder, Err(ProposeError::TooLarge { len: framed.len() }));
        }
        let refused = {
            let mut queue = self.queue.lock();
            if !may(queue.office) {
                Some((responder, Err(queue.office)))
            } else if lane == Lane::Submit && self.is_disk_full() {
                Some((responder, Ok(ProposeError::DiskFull)))
            } else if !queue.has_room(lane) {
                Some((responder, Ok(ProposeError::Overloaded)))
            } else {
                queue.bytes += framed.len();
                let mut waiting = Waiting { framed, packages, responder };
                if lane == Lane::Submit && mutant::is(Mutant::ConfirmBeforeCommit) {
                    waiting.answer_once(Ok(taken(waiting.packages)));
                }
                match lane {
                    Lane::Settle => queue.settle.push_back(waiting),
                    Lane::Submit => queue.submit.push_back(waiting),
                }
                None
            }
        };
        match refused {
            None => self.work.notify_one(),
            Some((responder, Ok(error))) => respond(responder, Err(error)),
            Some((responder, Err(office))) => respond(responder, Err(self.refusal(office))),
        }
    }

    /// Waits until `lane` may go on, first come first served. On a node that does not lead: at once.
    pub async fn ready(&self, lane: Lane) {
        let line = match lane {
            Lane::Settle => &self.settlers,
            Lane::Submit => &self.submitters,
        };
        let _first = line.lock().await;
        loop {
            let room = self.room.notified();
            if self.queue.lock().is_ready(lane) {
                return;
            }
            room.await;
        }
    }

    /// The same for a stream of submits. One of them at a time stands in line: a call has a deadline, which it would spend
    /// behind hundreds.
    pub async fn ready_for_stream(&self) {
        let _first = self.streams.lock().await;
        self.ready(Lane::Submit).await;
    }

    /// Commands that wait for a batch.
    pub fn waiting(&self) -> usize {
        let queue = self.queue.lock();
        queue.settle.len() + queue.submit.len()
    }

    /// None: nothing waits.
    fn load(&self) -> Option<Load> {
        let queue = self.queue.lock();
        let small = queue.bytes <= SMALL_ENTRY_BYTES && queue.settle.iter().all(|waiting| waiting.packages < MANY);
        match queue.settle.len() + queue.submit.len() {
            0 => None,
            // `LeaderStarted` does not wait for what is left of an earlier term.
            commands if small && matches!(queue.office, Office::Open(_)) => Some(Load::Small(commands)),
            _ => Some(Load::Large),
        }
    }

    fn take(&self) -> Option<(u64, Vec<Waiting>)> {
        let (term, group) = {
            let mut queue = self.queue.lock();
            (queue.office.term()?, queue.take())
        };
        if group.is_empty() {
            return None;
        }
        self.room.notify_waiters();
        Some((term, group))
    }

    /// The proposer's task: until the node stops.
    pub async fn run(self: Arc<Self>, raft: Raft, stamper: Arc<Stamper>, log: Arc<dyn Log>) {
        let (mut slots, mut linger) = (Slots::new(Instant::now()), Linger::default());
        let mut answers = FuturesUnordered::new();
        let mut bytes_in_flight = 0;
        loop {
            let look_again = loop {
                let Some(load) = self.load() else { break None };
                let now = Instant::now();
                // The followers can commit without this node's disk, so nothing else bounds what waits for it.
                if log.room().now_or_never().is_none() {
                    break Some(now + HELD_BACK);
                }
                if let Some(until) = linger.until(self.queue.lock().pending(), now) {
                    break Some(until);
                }
                let (term, mut group) = match slots.turn(load, now) {
                    Turn::Now => match self.take() {
                        Some(taken) => taken,
                        None => break Some(now + HELD_BACK),
                    },
                    Turn::At(due) => break Some(due),
                    Turn::Later => break None,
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
                // The term goes with it: a later leadership of this node must not append it.
                let handed = raft.write(EntryBytes(entry)).with_leader(committed(term)).responder(responder).await;
                if let Err(fatal) = handed {
                    tracing::debug!(%fatal, "Raft no longer accepts proposals");
                }
                answers.push(self.follow(term, group, deadline, answer).map(move |()| (now.elapsed(), bytes)));
            };
            self.counters.proposals_in_flight.store(slots.in_flight() as u64, Ordering::Relaxed);
            if self.queue.lock().office == Office::Stopped && answers.is_empty() {
                return;
            }
            tokio::select! {
                            biased;
                            Some((after, bytes)) = answers.next(), if !answers.is_empty() => {
                                slots.answered(after);
            self.queue.lock().is_slow = after >= SLOW_COMMIT;
                                bytes_in_flight -= bytes;
                            }
                            () = self.work.notified(), if slots.in_flight() < limits::MAX_PROPOSALS_IN_FLIGHT => {}
                            Some(()) = OptionFuture::from(look_again.map(sleep_until)) => {}
                        }
            if self.queue.lock().is_trickle() {
                // What has arrived at this node and is not read yet goes into the same entry. Nothing is waited for.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits for a proposal's answer and shares it out.
    async fn follow(
        &self,
        term: u64,
        group: Vec<Waiting>,
        deadline: Instant,
        answer: impl Future<Output = Result<ClientWriteResult<TypeConfig>, impl std::fmt::Display>>,
    ) {
        let mut office = self.office.subscribe();
        let ended = async {
            let next = office.wait_for(|office| office.term() != Some(term)).await.map(|office| *office);
            if !matches!(next, Ok(Office::CutOff)) {
                // Raft keeps the responders of a leader that stepped down: most are still answered.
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
                let copies = |outcome: &Outcome| match &outcome.result {
                    Ok(Reply::Published(each)) => each.len(),
                    _ => 0,
                };
                let published: usize = response.data.outcomes.iter().map(copies).sum();
                if published > 0 {
                    self.queue.lock().published(published);
                }
                if let Some(backlog) = response.data.backlog {
                    self.queue.lock().pace.note_backlog(backlog);
                }
                for (waiting, outcome) in group.into_iter().zip(response.data.outcomes) {
                    self.counters.refused.outcome(&outcome);
                    waiting.answer(Ok(outcome));
                }
            }
            Ok(_) => unknown(group, "the entry was skipped by an operator"),
            // Not appended: certainly not applied.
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

/// For `ConfirmBeforeCommit`: so many packages, as if they had been taken.
fn taken(packages: usize) -> Outcome {
    let taken = vec![Ok(Submitted::default()); packages];
    Outcome { revision: Revision(0), result: Ok(Reply::Submitted(taken)) }
}

fn committed(term: u64) -> openraft::alias::CommittedLeaderIdOf<TypeConfig> {
    openraft::vote::leader_id_std::CommittedLeaderId::new(term)
}

/// A stored `Batch`: the commands as their senders framed them, then its stamps. A command that is alone is not copied.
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
