//! A submitter's unconfirmed packages: which to send next, and when to give up on them.
//!
//! At most one request is in flight for each [key](super::order). A package whose key is busy is held until the next
//! response, and unrelated packages pass it. Refused and unconfirmed packages return to their original positions.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use wharf_base::proto::v1::SubmitStreamRequest;
use wharf_base::proto::write::Written;
use wharf_base::types::limits;

use super::inbox::Receiver;
use super::order::{Key, Stopped};
use super::waiting::{Arrived, Progress, Waiting};
use crate::Error;
use crate::call::check_message_size;
use crate::packages::retry_margin;

/// Upper bound on the encoding overhead of a package in a request.
const FRAMING_BYTES: usize = 32;

/// The submitter's window bounds the total number of packages here.
pub(super) struct Backlog {
    pub inbox: Receiver<Arrived>,
    /// Buffer for reading the inbox.
    arrived: VecDeque<Arrived>,
    /// In submission order.
    pub unsent: VecDeque<Waiting>,
    /// Packages that [`Self::release`] returns to `unsent`.
    pub held: Vec<Waiting>,
    /// Requests in flight by `seq`, each with the time it was sent.
    pub sent: BTreeMap<u64, (Instant, Vec<Waiting>)>,
    /// The keys owned by `sent` and `held`. Computed only when a package awaits a key.
    busy: Option<HashSet<Key>>,
    stopped: Stopped,
    /// Whether stopped keys also fail packages that are submitted later.
    stay_stopped: bool,
    /// The refusal that is currently delaying all packages.
    pub refusal: Option<Error>,
    /// During a refusal, a package is not sent with less than this time left.
    margin: Duration,
    /// No package expires before this time.
    pub expire_at: Option<Instant>,
    timeout: Duration,
    pub progress: Option<Progress>,
    seq: u64,
    received: u64,
}

impl Backlog {
    pub fn new(inbox: Receiver<Arrived>, timeout: Duration, stay_stopped: bool) -> Self {
        Self {
            inbox,
            arrived: VecDeque::new(),
            unsent: VecDeque::new(),
            held: Vec::new(),
            sent: BTreeMap::new(),
            busy: None,
            stopped: Stopped::default(),
            stay_stopped,
            refusal: None,
            margin: Duration::ZERO,
            expire_at: None,
            timeout,
            progress: None,
            seq: 0,
            received: 0,
        }
    }

    /// Waits for new packages and queues them. Cancel safe.
    pub async fn receive(&mut self) {
        self.inbox.wait(&mut self.arrived).await;
        self.queue_arrived();
    }

    fn queue_arrived(&mut self) {
        let deadline = Instant::now() + self.timeout;
        let due = deadline - self.margin;
        self.expire_at = Some(self.expire_at.map_or(due, |at| at.min(due)));
        self.unsent.extend(self.arrived.drain(..).map(|Arrived { package, keys, answer }| {
            self.received += 1;
            let (position, answer) = (self.received, Some(answer));
            Waiting { package, keys, position, answer, deadline, is_final: false, refusal: None, unknown: false }
        }));
    }

    /// Returns a request of up to `limit` packages, which count as sent, and its size.
    pub fn next_request(&mut self, limit: usize, now: Instant) -> Option<(Written, usize)> {
        if self.expire_at.is_some_and(|at| at <= now) {
            self.expire(now);
        }
        let (mut batch, mut bytes) = (Vec::with_capacity(limit.min(self.unsent.len())), 0);
        while batch.len() < limit
            && let Some(mut next) = self.unsent.pop_front()
        {
            let size = next.package.encoded_len() + FRAMING_BYTES;
            // An oversized package would break every stream that it is sent on.
            if let Err(error) = check_message_size(size).and_then(|()| self.stopped.check(&next.keys)) {
                next.answer(Err(error));
                self.inbox.free_slots(1, next.package.payload.len());
            } else if next.keys.awaited().iter().any(|key| self.busy().contains(key)) {
                self.busy().extend(next.keys.owned());
                self.held.push(next);
            } else if !batch.is_empty() && bytes + size > limits::CLIENT_MESSAGE_BYTES {
                self.unsent.push_front(next);
                break;
            } else {
                bytes += size;
                batch.push(next);
            }
        }
        if batch.is_empty() {
            return None;
        }
        if let Some(busy) = &mut self.busy {
            busy.extend(batch.iter().flat_map(|waiting| waiting.keys.owned()));
        }
        self.seq += 1;
        let request = encode(self.seq, &mut batch);
        self.sent.insert(self.seq, (now, batch));
        Some((request, bytes))
    }

    fn busy(&mut self) -> &mut HashSet<Key> {
        self.busy.get_or_insert_with(|| {
            let sent = self.sent.values().flat_map(|(_, batch)| batch);
            sent.chain(&self.held).flat_map(|waiting| waiting.keys.owned()).collect()
        })
    }

    /// Returns held packages to their positions in `unsent`. Must be called after requests leave `sent`.
    pub fn release(&mut self) {
        self.busy = None;
        if !self.held.is_empty() {
            self.held.extend(self.unsent.drain(..));
            self.held.sort_by_key(|waiting| waiting.position);
            self.unsent.extend(self.held.drain(..));
        }
    }

    /// Records that a package has been confirmed.
    pub fn confirmed(&mut self, position: u64, now: Instant) {
        let position = self.progress.map_or(position, |progress| progress.position.min(position));
        self.progress = Some(Progress { position, deadline: now + self.timeout });
    }

    /// Records that the server refused packages in a response that took `round_trip`.
    pub fn refused(&mut self, error: &Error, round_trip: Duration, now: Instant) {
        self.refusal = (!error.is_unknown() && !error.is_transport()).then(|| error.clone());
        self.margin = retry_margin(self.timeout, round_trip);
        self.expire_at = Some(now);
    }

    /// Queues everything in flight again after the stream ended with `error`. If that is `fatal`, fails all packages.
    pub fn requeue(&mut self, error: &Error, fatal: bool, maybe_applied: bool, now: Instant) {
        let sent = std::mem::take(&mut self.sent).into_values().flat_map(|(_, batch)| batch);
        self.held.extend(sent.map(|waiting| Waiting { unknown: waiting.unknown || maybe_applied, ..waiting }));
        self.refused(error, Duration::ZERO, now);
        for waiting in self.held.iter_mut().chain(&mut self.unsent) {
            if fatal {
                waiting.refusal = Some(error.clone());
                waiting.give_up(now);
            } else if waiting.deadline > now {
                waiting.refusal = None;
            }
        }
        self.expire(now);
    }

    /// Fails the packages in flight.
    pub fn fail_sent(&mut self, error: &Error, now: Instant) {
        for mut waiting in std::mem::take(&mut self.sent).into_values().flat_map(|(_, batch)| batch) {
            waiting.refusal = Some(error.clone());
            waiting.give_up(now);
            self.held.push(waiting);
        }
        self.expire(now);
    }

    /// Fails the packages that are out of time, and the unsent ones that must follow them.
    pub fn expire(&mut self, now: Instant) {
        self.release();
        let progress = self.progress.take();
        self.unsent.iter_mut().for_each(|waiting| waiting.extend(progress));
        // A package in flight keeps its slot and its keys until the node responds or the stream breaks.
        for waiting in self.sent.values_mut().flat_map(|(_, batch)| batch) {
            waiting.extend(progress);
            if waiting.answer.is_some() && waiting.deadline <= now {
                waiting.unknown = true;
                waiting.expire(None, &mut self.stopped);
            }
        }
        let mut kept = Vec::with_capacity(self.unsent.len());
        let (mut failed, mut failed_bytes) = (0, 0);
        loop {
            while let Some(mut waiting) = self.unsent.pop_front() {
                match self.stopped.check(&waiting.keys) {
                    Err(error) => {
                        let error = waiting.refusal.take().unwrap_or(error);
                        waiting.answer(Err(error));
                    }
                    Ok(()) if self.send_by(&waiting) <= now => waiting.expire(self.refusal.as_ref(), &mut self.stopped),
                    Ok(()) => {
                        kept.push(waiting);
                        continue;
                    }
                }
                (failed, failed_bytes) = (failed + 1, failed_bytes + waiting.package.payload.len());
            }
            // Packages in the inbox may have been submitted before these failures. The window bounds this loop.
            if self.stopped.is_empty() || !self.inbox.take(&mut self.arrived) {
                break;
            }
            self.queue_arrived();
        }
        self.unsent = kept.into();
        self.inbox.free_slots(failed, failed_bytes);
        if !self.stay_stopped {
            self.stopped = Stopped::default();
        }
        let sent = self.sent.values().flat_map(|(_, batch)| batch).filter(|waiting| waiting.answer.is_some());
        let unsent = self.unsent.iter().map(|waiting| self.send_by(waiting));
        self.expire_at = sent.map(|waiting| waiting.deadline).chain(unsent).min();
    }

    fn send_by(&self, waiting: &Waiting) -> Instant {
        let refused = !waiting.unknown && (waiting.refusal.is_some() || self.refusal.is_some());
        if refused { waiting.deadline - self.margin } else { waiting.deadline }
    }
}

/// Encodes a request. The packages are moved into it and back, because a retry needs them again.
fn encode(seq: u64, batch: &mut [Waiting]) -> Written {
    let packages = batch.iter_mut().map(|waiting| std::mem::take(&mut *waiting.package)).collect();
    let request = SubmitStreamRequest { seq, packages, atomic: false };
    let encoded = Written::of(&request);
    batch.iter_mut().zip(request.packages).for_each(|(waiting, package)| *waiting.package = package);
    encoded
}
