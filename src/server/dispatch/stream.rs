//! One live worker stream, as its reader, its writer and the pump share it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use wharf_base::env::link::Rate;
use wharf_base::types::{Epoch, Revision, limits};
use wharf_machine::command::Speaker;
use wharf_machine::effect::{Delivery, SessionId};

use super::outbox::{End, Message, Outbox, Settled};

/// See the module.
pub struct Stream {
    /// The leader's number for it.
    pub attach: u64,
    /// The leader's term, for the worker to know.
    pub term: u64,
    /// The office in which it may live; see `Standing::office`.
    pub office: u64,
    pub session: SessionId,
    pub outbox: Outbox,
    began: Instant,
    /// 0 until the session was opened.
    epoch: AtomicU64,
    bound: Notify,
    /// The highest fence that the worker says has arrived.
    received: AtomicU64,
    /// The latest revision known here.
    revision: AtomicU64,
    /// Microseconds after `began`, plus 1, since which the reader waits for the client; 0: it does not.
    reading_since: AtomicU64,
    /// The client pings, so its silence means something.
    pings: AtomicBool,
    /// Microseconds after `began`, plus 1, when a settlement found no room last; 0: never.
    no_room: AtomicU64,
    /// A lease may have timed out in the worker's hands: the next sign of life matters to the state.
    heard_matters: AtomicBool,
    max_silence_ms: AtomicU64,
    in_transit: Mutex<Option<InTransit>>,
    ended: CancellationToken,
}

/// The deliveries that the worker has not confirmed.
#[derive(Clone, Copy)]
struct InTransit {
    last_fence: u64,
    /// When the slowest link would have delivered all of them.
    all_by: Instant,
    /// How long it needs for the largest message.
    per_message: Duration,
    last_progress: Instant,
}

impl Stream {
    pub(super) fn new(attach: u64, term: u64, office: u64, session: SessionId) -> Self {
        Self {
            attach,
            term,
            office,
            session,
            outbox: Outbox::default(),
            began: Instant::now(),
            epoch: AtomicU64::new(0),
            bound: Notify::new(),
            received: AtomicU64::new(0),
            revision: AtomicU64::new(0),
            reading_since: AtomicU64::new(0),
            pings: AtomicBool::new(false),
            no_room: AtomicU64::new(0),
            heard_matters: AtomicBool::new(false),
            max_silence_ms: AtomicU64::new(limits::WORKER_SILENCE_MS),
            in_transit: Mutex::new(None),
            ended: CancellationToken::new(),
        }
    }

    /// The session's epoch on this stream, once it was opened.
    pub fn epoch(&self) -> Option<Epoch> {
        Some(Epoch(self.epoch.load(Ordering::Acquire))).filter(|epoch| epoch.0 > 0)
    }

    pub(super) fn bind(&self, epoch: Epoch) {
        self.epoch.store(epoch.0, Ordering::Release);
        self.bound.notify_one();
    }

    /// Waits until the session is open. None: the stream ended first. Only the reader waits.
    pub async fn bound(&self) -> Option<Epoch> {
        loop {
            if let Some(epoch) = self.epoch() {
                return Some(epoch);
            }
            tokio::select! {
                () = self.bound.notified() => {}
                () = self.ended.cancelled() => return self.epoch(),
            }
        }
    }

    /// Who speaks, for the next command.
    pub fn speaker(&self) -> Speaker {
        Speaker {
            session: self.session.to_string(),
            epoch: self.epoch.load(Ordering::Acquire),
            received_fence: self.received.load(Ordering::Relaxed),
        }
    }

    /// The worker says that everything up to this fence has arrived.
    pub fn received(&self, fence: u64) {
        if self.received.fetch_max(fence, Ordering::Relaxed) < fence {
            self.in_transit.lock().take_if(|transit| transit.last_fence <= fence);
            self.made_progress();
        }
    }

    /// The worker has done more than ping, or its pings are held up.
    pub(crate) fn made_progress(&self) {
        self.in_transit.lock().iter_mut().for_each(|transit| transit.last_progress = Instant::now());
    }

    /// A revision was seen.
    pub fn reached(&self, revision: Revision) {
        self.revision.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// The latest revision known here.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// Sets how long the worker may neither send nor read.
    pub fn allow_silence(&self, silence: Duration) {
        self.max_silence_ms.store(silence.as_millis() as u64, Ordering::Relaxed);
    }

    pub(super) fn max_silence_ms(&self) -> u64 {
        self.max_silence_ms.load(Ordering::Relaxed)
    }

    /// These deliveries were handed to the connection.
    pub fn sent(&self, deliveries: &[Delivery]) {
        let Some(fence) = deliveries.iter().map(|delivery| delivery.fence.0).max() else { return };
        self.sent_bytes(fence, deliveries.iter().map(Delivery::weight).sum::<usize>() as u64);
    }

    pub(super) fn sent_bytes(&self, last_fence: u64, bytes: u64) {
        let (now, time, mut transit) = (Instant::now(), Rate::CLIENT.time_for(bytes), self.in_transit.lock());
        let transit =
            transit.get_or_insert(InTransit { last_fence, all_by: now, per_message: time, last_progress: now });
        if transit.all_by <= now {
            transit.last_progress = now;
        }
        transit.all_by =
            (transit.all_by.max(now) + time).min(now + Rate::CLIENT.time_for(limits::MAX_BYTES_IN_TRANSIT));
        (transit.last_fence, transit.per_message) = (last_fence, transit.per_message.max(time));
    }

    /// When the next unconfirmed message would have arrived over the slowest link.
    pub(super) fn arrives_by(&self) -> Option<Instant> {
        self.in_transit.lock().map(|transit| transit.all_by.min(transit.last_progress + transit.per_message))
    }

    /// The reader begins to wait for the client.
    pub fn reading(&self) {
        self.reading_since.store(self.micros(Instant::now()), Ordering::Relaxed);
    }

    /// The client was heard.
    pub fn heard(&self) {
        self.reading_since.store(0, Ordering::Relaxed);
    }

    /// The client sent a ping: from now on it is to be heard.
    pub fn pinged(&self) {
        self.pings.store(true, Ordering::Relaxed);
    }

    /// For how many milliseconds the reader has waited for a client that pings. Whether another lives, only its
    /// connection tells.
    pub(super) fn silence_ms(&self, now: Instant) -> u64 {
        match self.reading_since.load(Ordering::Relaxed) {
            0 => 0,
            _ if !self.pings.load(Ordering::Relaxed) => 0,
            since => self.micros(now).saturating_sub(since) / 1000,
        }
    }

    /// This node was asleep itself: counts the silence from now.
    pub(super) fn excuse(&self, now: Instant) {
        let since = self.reading_since.load(Ordering::Relaxed);
        if since != 0 {
            let _lost_race_means_heard =
                self.reading_since.compare_exchange(since, self.micros(now), Ordering::Relaxed, Ordering::Relaxed);
        }
        self.outbox.excuse(now);
    }

    /// The next sign of life matters to the state.
    pub fn mind_signs_of_life(&self) {
        self.heard_matters.store(true, Ordering::Relaxed);
    }

    /// True once after each time that a sign of life came to matter.
    pub fn sign_of_life_matters(&self) -> bool {
        self.heard_matters.load(Ordering::Relaxed) && self.heard_matters.swap(false, Ordering::Relaxed)
    }

    /// Queues a message; a full outbox ends the stream.
    pub fn push(&self, message: Message) {
        if !self.outbox.push(message) {
            self.ended.cancel();
        }
    }

    /// Queues the answers of one request.
    pub fn settled(&self, answers: Settled, permit: Option<OwnedSemaphorePermit>) {
        if answers.refused.iter().any(|(_, refusal)| refusal.lacks_room()) {
            self.no_room.store(self.micros(Instant::now()), Ordering::Relaxed);
        }
        self.outbox.push_settled(answers, permit);
    }

    /// Some of what the worker holds is finished and waits for room. Which, the state cannot tell.
    pub(super) fn keeps_results(&self, now: Instant) -> bool {
        match self.no_room.load(Ordering::Relaxed) {
            0 => false,
            since => self.micros(now).saturating_sub(since) / 1000 <= limits::RESULT_KEPT_MS,
        }
    }

    /// Ends the stream: the reader stops, the writer says what waits and then why.
    pub fn end(&self, end: End) {
        self.outbox.end(end);
        self.ended.cancel();
    }

    /// Resolves when the stream has ended.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }

    fn micros(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.began).as_micros() as u64 + 1
    }
}
