//! The bounded queue of messages for one worker stream. They are coalesced when the writer takes them.
//!
//! Messages keep their order, with two exceptions. Responses to settlements overtake everything but `Welcome`.
//! `EndOfWork` waits for the responses to earlier requests, because the worker may exit on it. A full outbox ends the
//! stream instead of dropping a message.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use wharf_base::types::{Epoch, QueueName, limits};
use wharf_machine::Reject;
use wharf_machine::effect::{Delivery, LeaseRef, SessionId, Verdict};

use super::pacer::{MAX_DELAY, Pacer};
use crate::raft::handle::ProposeError;

/// A lease runs while its delivery waits, so shorter ones are not paced.
const MIN_PACED_LEASE_MS: u64 = 20 * MAX_DELAY.as_millis() as u64;

/// A message for a worker.
#[derive(Debug)]
pub enum Message {
    Welcome { session: SessionId, epoch: Epoch, term: u64, verdicts: Vec<Verdict>, session_grace_ms: u64 },
    Deliver(Vec<Delivery>),
    Recall { count: u32 },
    Revoke { leases: Vec<LeaseRef>, reason: &'static str },
    EndOfWork { queue: QueueName },
    Pong,
}

/// The answers to settlements, in their order.
#[derive(Debug, Default)]
pub struct Settled {
    pub count: usize,
    /// All of them, as if each settlement had been taken: `api::answers` writes them.
    pub written: Vec<u8>,
    /// Why some were not taken, or may not have been, each with its place.
    pub refused: Vec<(usize, Arc<Refusal>)>,
}

impl Settled {
    /// None was taken, for one reason.
    pub fn refuse(&mut self, refusal: Refusal) {
        let refusal = Arc::new(refusal);
        self.refused = (0..self.count).map(|place| (place, refusal.clone())).collect();
    }

    fn append(&mut self, next: Self) {
        let before = self.count;
        self.count += next.count;
        self.written.extend_from_slice(&next.written);
        self.refused.extend(next.refused.into_iter().map(|(place, refusal)| (before + place, refusal)));
    }
}

/// Why a settlement was not taken, or may not have been.
#[derive(Clone, Debug)]
pub enum Refusal {
    Reject(Reject),
    Propose(ProposeError),
    /// Fields that cannot be (or not yet): (path, problem). Never reached the machine.
    Fields {
        fields: Vec<(String, String)>,
        not_yet: bool,
    },
}

impl Refusal {
    /// Nothing is wrong with the settlement, but there is no capacity for it: its worker keeps it and sends it again.
    pub fn lacks_room(&self) -> bool {
        matches!(
            self,
            Refusal::Propose(ProposeError::DiskFull | ProposeError::Overloaded)
                | Refusal::Reject(
                    Reject::MemoryBudget { .. }
                        | Reject::DedupBudget { .. }
                        | Reject::QuotaExceeded { .. }
                        | Reject::TooManyCopies
                )
        )
    }
}

/// Why a stream ends.
#[derive(Clone, Debug)]
pub enum End {
    /// The session has drained, or the client ended the stream.
    Clean,
    /// The worker shall connect again, with what it holds.
    Goaway { leader: String, reason: &'static str },
    /// Its reader is too slow: what waited was thrown away.
    Lagging,
    /// Nothing came from the client for too long.
    Silent,
    /// The reader of the stream gave up and knows why.
    Refused,
}

/// What the writer gets.
#[derive(Debug)]
pub enum Taken {
    Message(Message),
    /// At most [`limits::MAX_SETTLEMENTS_A_MESSAGE`], unless one request had more.
    Settled(Settled),
    End(End),
}

/// See the module.
#[derive(Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
}

struct Queued {
    message: Message,
    /// It leaves when so many answers came.
    after: u64,
}

#[derive(Default)]
struct Inner {
    messages: VecDeque<Queued>,
    /// With the permit that lets the reader take one request more once the answer has left.
    settled: VecDeque<(Settled, Option<OwnedSemaphorePermit>)>,
    /// Requests that went to the machine, and those of them whose answers came: a clean end waits
    /// until they are equal.
    owed: u64,
    paid: u64,
    end: Option<End>,
    writer: Option<Waker>,
    /// Since when the writer has taken nothing of what waits.
    waiting_since: Option<Instant>,
    pacer: Option<Arc<Pacer>>,
    /// The worker's `max_in_flight`.
    credit: usize,
    /// Set while the writer waits for the pacer.
    deferred: Option<Deferred>,
}

#[derive(Default)]
struct Deferred {
    deliveries: usize,
    responses: usize,
}

impl Outbox {
    pub(super) fn pace(&self, pacer: &Arc<Pacer>, credit: u32) {
        let mut inner = self.inner.lock();
        (inner.pacer, inner.credit) = (Some(pacer.clone()), credit as usize);
    }

    /// Queues a message. False: the outbox was full and the stream has ended, or it had already.
    pub fn push(&self, message: Message) -> bool {
        let mut inner = self.inner.lock();
        if inner.end.is_some() {
            return false;
        }
        // A client that pings without reading makes one Pong, not many.
        if matches!(message, Message::Pong)
            && inner.messages.back().is_some_and(|last| matches!(last.message, Message::Pong))
        {
            return true;
        }
        if inner.messages.len() >= limits::MAX_STREAM_QUEUE {
            inner.messages.clear();
            inner.settled.clear();
            inner.finish(End::Lagging);
            return false;
        }
        let after = if matches!(message, Message::EndOfWork { .. }) { inner.owed } else { 0 };
        match &message {
            Message::Deliver(all) if all.iter().all(|one| one.lease_ms >= MIN_PACED_LEASE_MS) => {
                inner.wake_in_turn(all.len(), 0)
            }
            _ => inner.wake(),
        }
        inner.messages.push_back(Queued { message, after });
        true
    }

    /// Queues the answers of one request. Bounded by the reader's permits.
    pub fn push_settled(&self, answers: Settled, permit: Option<OwnedSemaphorePermit>) {
        let mut inner = self.inner.lock();
        if answers.count > 0 && matches!(inner.end, None | Some(End::Clean)) {
            if answers.refused.is_empty() {
                inner.wake_in_turn(0, answers.count)
            } else {
                inner.wake()
            }
            inner.settled.push_back((answers, permit));
        }
    }

    /// A request went to the machine; [`Self::pay`] follows once its answers were queued.
    pub fn owe(&self) {
        self.inner.lock().owed += 1;
    }

    /// The answers of a request that [`Self::owe`] announced were queued.
    pub fn pay(&self) {
        let mut inner = self.inner.lock();
        inner.paid += 1;
        let held = |queued: &Queued| queued.after > 0;
        if inner.paid == inner.owed && inner.end.is_some() || inner.messages.front().is_some_and(held) {
            inner.wake();
        }
    }

    /// The sequence numbers of the requests that went to the machine and have no answer yet.
    pub(super) fn unanswered(&self) -> Range<u64> {
        let inner = self.inner.lock();
        inner.paid..inner.owed
    }

    /// Ends the stream once what waits has left. Only the first end counts.
    pub fn end(&self, end: End) {
        self.inner.lock().finish(end);
    }

    /// True after [`Self::end`] or an overflow.
    pub fn ended(&self) -> bool {
        self.inner.lock().end.is_some()
    }

    /// How long the writer has taken nothing of what waits.
    pub fn lag(&self, now: Instant) -> Duration {
        self.inner.lock().waiting_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Forgets how long the writer has been waited for: this node was asleep itself.
    pub fn excuse(&self, now: Instant) {
        if let Some(since) = &mut self.inner.lock().waiting_since {
            *since = now;
        }
    }

    /// Waits for the next message. After `Taken::End` nothing more comes.
    pub async fn taken(&self) -> Taken {
        std::future::poll_fn(|cx| self.poll_take(cx)).await
    }

    /// The writer's side: all that waits and fits one message. After `Taken::End` nothing more comes.
    pub fn poll_take(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut inner = self.inner.lock();
        (inner.deferred, inner.writer) = (None, None);
        let taken = inner.take();
        if taken.is_none() {
            inner.writer = Some(cx.waker().clone());
            inner.waiting_since = None;
            return match &inner.end {
                // The answer to the last settlement may come after the session's end.
                Some(End::Clean) if inner.owed > inner.paid => Poll::Pending,
                Some(end) => Poll::Ready(Taken::End(end.clone())),
                None => Poll::Pending,
            };
        }
        inner.waiting_since = (!inner.is_empty()).then(Instant::now);
        taken.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Inner {
    fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.settled.is_empty()
    }

    fn wake(&mut self) {
        if self.waiting_since.is_none() {
            self.waiting_since = Some(Instant::now());
        }
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Leaves it to the pacer to wake the writer, unless the worker's credit allows nothing more to join the write.
    fn wake_in_turn(&mut self, deliveries: usize, responses: usize) {
        let pacer = self.pacer.as_ref().filter(|pacer| pacer.is_needed() && self.end.is_none());
        let (Some(pacer), Some(writer)) = (pacer, &self.writer) else { return self.wake() };
        let is_enqueued = self.deferred.is_some();
        let deferred = self.deferred.get_or_insert_default();
        deferred.deliveries += deliveries;
        deferred.responses += responses;
        if deferred.deliveries.max(deferred.responses) >= self.credit {
            self.wake();
        } else if !is_enqueued {
            pacer.enqueue(writer.clone(), *self.waiting_since.get_or_insert_with(Instant::now));
        }
    }

    fn finish(&mut self, end: End) {
        if self.end.is_none() {
            self.end = Some(end);
            self.wake();
        }
    }

    fn take(&mut self) -> Option<Taken> {
        let welcome_first = self.messages.front().is_some_and(|first| matches!(first.message, Message::Welcome { .. }));
        if !welcome_first && let Some(answers) = self.take_settled() {
            return Some(Taken::Settled(answers));
        }
        let at = self.messages.iter().position(|queued| queued.after <= self.paid)?;
        let mut first = self.messages.remove(at)?.message;
        if let Message::Deliver(deliveries) = &mut first {
            self.coalesce(deliveries);
        }
        Some(Taken::Message(first))
    }

    /// The permits are given back here: the answers are on their way.
    fn take_settled(&mut self) -> Option<Settled> {
        let (mut answers, _permit) = self.settled.pop_front()?;
        while let Some((next, _)) = self.settled.front()
            && answers.count + next.count <= limits::MAX_SETTLEMENTS_A_MESSAGE
        {
            let (next, _permit) = self.settled.pop_front()?;
            answers.append(next);
        }
        Some(answers)
    }

    /// Fills `deliveries` up to [`limits::MAX_DELIVER_BYTES`] from what follows, or cuts it there.
    fn coalesce(&mut self, deliveries: &mut Vec<Delivery>) {
        let mut room = limits::MAX_DELIVER_BYTES;
        for (at, delivery) in deliveries.iter().enumerate() {
            let bytes = delivery.weight();
            if bytes > room && at > 0 {
                let rest = deliveries.split_off(at);
                self.messages.push_front(Queued { message: Message::Deliver(rest), after: 0 });
                return;
            }
            room = room.saturating_sub(bytes);
        }
        while let Some(Queued { message: Message::Deliver(next), .. }) = self.messages.front_mut() {
            let mut fits = 0;
            for delivery in next.iter() {
                let bytes = delivery.weight();
                if bytes > room {
                    break;
                }
                room -= bytes;
                fits += 1;
            }
            let whole = fits == next.len();
            deliveries.extend(next.drain(..fits));
            if !whole {
                return;
            }
            self.messages.pop_front();
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use wharf_base::types::{Fence, Wall};
    use wharf_machine::view::{PackageBody, Profile};

    use super::*;

    pub fn delivery(fence: u64, payload: usize) -> Delivery {
        let queue = QueueName::parse("q").unwrap();
        let profile = Arc::new(Profile { queue, kind: "k".into(), options: Default::default() });
        Delivery {
            body: PackageBody::new(profile, format!("p{fence}").as_str().into(), None, Wall(0), &vec![0; payload]),
            fence: Fence(fence),
            lease_ms: 60_000,
            attempt: 1,
            max_attempts: 5,
            priority: 4,
            checkpoint: Default::default(),
            inputs: None,
            redeliveries: 0,
            run: None,
        }
    }

    pub fn take(outbox: &Outbox) -> Option<Taken> {
        match outbox.poll_take(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(taken) => Some(taken),
            Poll::Pending => None,
        }
    }

    pub fn fences(taken: Option<Taken>) -> Vec<u64> {
        match taken {
            Some(Taken::Message(Message::Deliver(all))) => all.iter().map(|d| d.fence.0).collect(),
            other => panic!("expected a delivery, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn deliveries_share_a_message_up_to_its_limit_and_keep_their_order() {
        let outbox = Outbox::default();
        outbox.push(Message::Deliver(vec![delivery(1, 10), delivery(2, 10)]));
        outbox.push(Message::Deliver(vec![delivery(3, 10)]));
        outbox.push(Message::Recall { count: 1 });
        const MOST: usize = limits::MAX_DELIVER_BYTES;
        let large = vec![delivery(4, MOST * 2 / 3), delivery(5, MOST * 2 / 3), delivery(6, MOST * 3)];
        outbox.push(Message::Deliver(large));
        assert_eq!(fences(take(&outbox)), [1, 2, 3]);
        assert!(matches!(take(&outbox), Some(Taken::Message(Message::Recall { count: 1 }))));
        assert_eq!(fences(take(&outbox)), [4]);
        assert_eq!(fences(take(&outbox)), [5]);
        assert_eq!(fences(take(&outbox)), [6]);
        assert!(take(&outbox).is_none());
    }

    #[tokio::test]
    async fn a_lagging_reader_is_cut_off_and_what_waited_is_let_go() {
        let outbox = Outbox::default();
        for _ in 0..limits::MAX_STREAM_QUEUE {
            assert!(outbox.push(Message::Recall { count: 1 }));
        }
        assert!(!outbox.push(Message::Recall { count: 1 }));
        assert!(matches!(take(&outbox), Some(Taken::End(End::Lagging))));
    }

    #[tokio::test]
    async fn the_end_comes_after_what_waited_and_settlements_overtake_all_but_the_welcome() {
        let outbox = Outbox::default();
        let settled = || Settled { count: 1, ..Settled::default() };
        outbox.push(Message::Welcome {
            session: "s".into(),
            epoch: Epoch(1),
            term: 1,
            verdicts: vec![],
            session_grace_ms: 1,
        });
        outbox.push(Message::Deliver(vec![delivery(1, 1)]));
        outbox.push_settled(settled(), None);
        outbox.push_settled(settled(), None);
        outbox.end(End::Clean);
        outbox.end(End::Silent);
        assert!(!outbox.push(Message::Pong));
        assert!(matches!(take(&outbox), Some(Taken::Message(Message::Welcome { .. }))));
        assert!(matches!(take(&outbox), Some(Taken::Settled(both)) if both.count == 2));
        assert_eq!(fences(take(&outbox)), [1]);
        assert!(matches!(take(&outbox), Some(Taken::End(End::Clean))));
    }

    #[tokio::test]
    async fn a_clean_end_waits_for_the_answers_that_are_owed() {
        let outbox = Outbox::default();
        outbox.owe();
        outbox.end(End::Clean);
        assert!(take(&outbox).is_none());
        outbox.push_settled(Settled { count: 1, ..Settled::default() }, None);
        outbox.pay();
        assert!(matches!(take(&outbox), Some(Taken::Settled(_))));
        assert!(matches!(take(&outbox), Some(Taken::End(End::Clean))));
    }

    #[tokio::test]
    async fn a_refusal_keeps_to_its_settlement_when_answers_share_a_message() {
        let outbox = Outbox::default();
        let settled = |written: &[u8], refused: &[usize]| {
            let lost = || Arc::new(Refusal::Propose(ProposeError::ShuttingDown));
            let refused = refused.iter().map(|place| (*place, lost())).collect();
            outbox.push_settled(Settled { count: written.len(), written: written.into(), refused }, None);
        };
        settled(b"abc", &[1]);
        settled(b"", &[]);
        settled(b"de", &[0, 1]);
        let Some(Taken::Settled(Settled { count, written, refused })) = take(&outbox) else {
            panic!("answers wait");
        };
        assert_eq!((count, &written[..]), (5, &b"abcde"[..]));
        assert_eq!(refused.into_iter().map(|(place, _)| place).collect::<Vec<_>>(), [1, 3, 4]);
        assert!(take(&outbox).is_none());
    }
}
