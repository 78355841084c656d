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
use wharf_base::proto::v1::Notice;
use wharf_base::types::{Epoch, QueueName, limits};
use wharf_machine::Reject;
use wharf_machine::effect::{Delivery, LeaseRef, SessionId, Verdict};

use super::pacer::{MAX_DELAY, Pacer};
use crate::raft::handle::ProposeError;

/// A lease runs while its delivery waits, so shorter ones are not paced.
const MIN_PACED_LEASE_MS: u64 = 20 * MAX_DELAY.as_millis() as u64;

#[derive(Debug)]
pub enum Message {
    Welcome { session: SessionId, epoch: Epoch, term: u64, verdicts: Vec<Verdict>, session_grace_ms: u64 },
    Deliver(Vec<Delivery>),
    Recall { count: u32 },
    Revoke { leases: Vec<LeaseRef>, reason: &'static str },
    EndOfWork { queue: QueueName },
    Notices(Vec<Notice>),
    Pong,
}

/// The responses to a worker's settlements, in request order.
#[derive(Debug, Default)]
pub struct Settled {
    pub count: usize,
    /// The encoded responses, written as if every settlement had been accepted.
    pub written: Vec<u8>,
    /// The settlements that were refused or have an unknown outcome, by index.
    pub refused: Vec<(usize, Arc<Refusal>)>,
}

impl Settled {
    /// Refuses all settlements for the same reason.
    pub fn refuse(&mut self, refusal: Refusal) {
        let refusal = Arc::new(refusal);
        self.refused = (0..self.count).map(|index| (index, refusal.clone())).collect();
    }

    fn append(&mut self, next: Self) {
        let before = self.count;
        self.count += next.count;
        self.written.extend_from_slice(&next.written);
        self.refused.extend(next.refused.into_iter().map(|(index, refusal)| (before + index, refusal)));
    }
}

/// Why a settlement was refused, or why its outcome is unknown.
#[derive(Clone, Debug)]
pub enum Refusal {
    Reject(Reject),
    Propose(ProposeError),
    /// Invalid fields as (path, problem). Nothing was proposed.
    Fields(Vec<(String, String)>),
}

impl Refusal {
    /// Whether a valid settlement was refused for lack of capacity. The worker keeps it and retries.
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

#[derive(Clone, Debug)]
pub enum End {
    /// The session has drained, or the client ended the stream.
    Clean,
    /// The worker should reconnect and report the leases that it holds.
    Goaway {
        leader: String,
        reason: &'static str,
    },
    Lagging,
    Silent,
    /// The stream's reader rejected a request, and has the error to report.
    Refused,
}

/// The next item for the stream's writer.
#[derive(Debug)]
pub enum Taken {
    Message(Message),
    /// At most [`limits::MAX_SETTLEMENTS_PER_MESSAGE`], unless one request had more.
    Settled(Settled),
    End(End),
}

/// The queue of outgoing messages for one worker stream.
#[derive(Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
}

struct Queued {
    message: Message,
    /// The message is held back until this many requests have been answered.
    after: u64,
}

#[derive(Default)]
struct Inner {
    messages: VecDeque<Queued>,
    /// Each has a permit, whose release lets the reader accept another request.
    settled: VecDeque<(Settled, Option<OwnedSemaphorePermit>)>,
    /// Counts of the requests that were proposed, and of those answered. A clean end waits until they are equal.
    proposed: u64,
    answered: u64,
    end: Option<End>,
    writer: Option<Waker>,
    /// Since when the writer has made no progress on a non-empty outbox.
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

    /// Queues a message. Returns false if the stream has ended, which a full outbox also causes.
    pub fn push(&self, message: Message) -> bool {
        let mut inner = self.inner.lock();
        if inner.end.is_some() {
            return false;
        }
        // Collapse the pongs for a client that pings without reading.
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
        let after = if matches!(message, Message::EndOfWork { .. }) { inner.proposed } else { 0 };
        match &message {
            Message::Deliver(all) if all.iter().all(|one| one.lease_ms >= MIN_PACED_LEASE_MS) => {
                inner.wake_paced(all.len(), 0)
            }
            _ => inner.wake(),
        }
        inner.messages.push_back(Queued { message, after });
        true
    }

    /// Queues the responses to one request. The reader's permits bound how many are queued.
    pub fn push_settled(&self, responses: Settled, permit: Option<OwnedSemaphorePermit>) {
        let mut inner = self.inner.lock();
        if responses.count > 0 && matches!(inner.end, None | Some(End::Clean)) {
            if responses.refused.is_empty() {
                inner.wake_paced(0, responses.count)
            } else {
                inner.wake()
            }
            inner.settled.push_back((responses, permit));
        }
    }

    /// Records that a request was proposed. Call [`Self::pay`] once its responses are queued.
    pub fn owe(&self) {
        self.inner.lock().proposed += 1;
    }

    /// Records that the responses to a request counted by [`Self::owe`] are queued.
    pub fn pay(&self) {
        let mut inner = self.inner.lock();
        inner.answered += 1;
        let held = |queued: &Queued| queued.after > 0;
        if inner.answered == inner.proposed && inner.end.is_some() || inner.messages.front().is_some_and(held) {
            inner.wake();
        }
    }

    /// The sequence numbers of the proposed requests that have no response yet.
    pub(super) fn unanswered(&self) -> Range<u64> {
        let inner = self.inner.lock();
        inner.answered..inner.proposed
    }

    /// Ends the stream after the queued messages. Only the first call has an effect.
    pub fn end(&self, end: End) {
        self.inner.lock().finish(end);
    }

    /// True after [`Self::end`] or an overflow.
    pub fn ended(&self) -> bool {
        self.inner.lock().end.is_some()
    }

    /// How long the writer has made no progress on a non-empty outbox.
    pub fn lag(&self, now: Instant) -> Duration {
        self.inner.lock().waiting_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Restarts the lag timer, because this node itself was stalled.
    pub fn excuse(&self, now: Instant) {
        if let Some(since) = &mut self.inner.lock().waiting_since {
            *since = now;
        }
    }

    /// Waits for the next item. `Taken::End` is the last.
    pub async fn taken(&self) -> Taken {
        std::future::poll_fn(|cx| self.poll_take(cx)).await
    }

    /// Polls for the next item, coalescing as much as fits in one message. `Taken::End` is the last.
    pub fn poll_take(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut inner = self.inner.lock();
        (inner.deferred, inner.writer) = (None, None);
        let taken = inner.take();
        if taken.is_none() {
            inner.writer = Some(cx.waker().clone());
            inner.waiting_since = None;
            return match &inner.end {
                // The response to the last settlement can arrive after the session has closed.
                Some(End::Clean) if inner.proposed > inner.answered => Poll::Pending,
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

    /// Lets the pacer wake the writer, unless the worker's credit is used up and waiting could not enlarge the write.
    fn wake_paced(&mut self, deliveries: usize, responses: usize) {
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
        if !welcome_first && let Some(responses) = self.take_settled() {
            return Some(Taken::Settled(responses));
        }
        let at = self.messages.iter().position(|queued| queued.after <= self.answered)?;
        let mut first = self.messages.remove(at)?.message;
        if let Message::Deliver(deliveries) = &mut first {
            self.coalesce(deliveries);
        }
        Some(Taken::Message(first))
    }

    /// Merges queued responses, and releases their permits.
    fn take_settled(&mut self) -> Option<Settled> {
        let (mut responses, _permit) = self.settled.pop_front()?;
        while let Some((next, _)) = self.settled.front()
            && responses.count + next.count <= limits::MAX_SETTLEMENTS_PER_MESSAGE
        {
            let (next, _permit) = self.settled.pop_front()?;
            responses.append(next);
        }
        Some(responses)
    }

    /// Extends `deliveries` from the following messages up to [`limits::MAX_DELIVER_BYTES`], or splits it at that size.
    fn coalesce(&mut self, deliveries: &mut Vec<Delivery>) {
        let mut remaining = limits::MAX_DELIVER_BYTES;
        for (at, delivery) in deliveries.iter().enumerate() {
            let bytes = delivery.weight();
            if bytes > remaining && at > 0 {
                let rest = deliveries.split_off(at);
                self.messages.push_front(Queued { message: Message::Deliver(rest), after: 0 });
                return;
            }
            remaining = remaining.saturating_sub(bytes);
        }
        while let Some(Queued { message: Message::Deliver(next), .. }) = self.messages.front_mut() {
            let mut fits = 0;
            for delivery in next.iter() {
                let bytes = delivery.weight();
                if bytes > remaining {
                    break;
                }
                remaining -= bytes;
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
        let profile = Profile::new(queue, "k".into(), Default::default());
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
            above_limit: false,
            capture_log: false,
            max_result: 0,
            depth: 0,
            suspect: false,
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
        const MAX: usize = limits::MAX_DELIVER_BYTES;
        let large = vec![delivery(4, MAX * 2 / 3), delivery(5, MAX * 2 / 3), delivery(6, MAX * 3)];
        outbox.push(Message::Deliver(large));
        assert_eq!(fences(take(&outbox)), [1, 2, 3]);
        assert!(matches!(take(&outbox), Some(Taken::Message(Message::Recall { count: 1 }))));
        assert_eq!(fences(take(&outbox)), [4]);
        assert_eq!(fences(take(&outbox)), [5]);
        assert_eq!(fences(take(&outbox)), [6]);
        assert!(take(&outbox).is_none());
    }

    #[tokio::test]
    async fn an_overflow_ends_the_stream_and_discards_its_messages() {
        let outbox = Outbox::default();
        for _ in 0..limits::MAX_STREAM_QUEUE {
            assert!(outbox.push(Message::Recall { count: 1 }));
        }
        assert!(!outbox.push(Message::Recall { count: 1 }));
        assert!(matches!(take(&outbox), Some(Taken::End(End::Lagging))));
    }

    #[tokio::test]
    async fn settlements_overtake_all_but_the_welcome_and_the_end_comes_last() {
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
    async fn a_clean_end_waits_for_outstanding_responses() {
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
    async fn refusal_indexes_are_adjusted_when_responses_are_merged() {
        let outbox = Outbox::default();
        let settled = |written: &[u8], refused: &[usize]| {
            let lost = || Arc::new(Refusal::Propose(ProposeError::ShuttingDown));
            let refused = refused.iter().map(|index| (*index, lost())).collect();
            outbox.push_settled(Settled { count: written.len(), written: written.into(), refused }, None);
        };
        settled(b"abc", &[1]);
        settled(b"", &[]);
        settled(b"de", &[0, 1]);
        let Some(Taken::Settled(Settled { count, written, refused })) = take(&outbox) else {
            panic!("expected settlement responses");
        };
        assert_eq!((count, &written[..]), (5, &b"abcde"[..]));
        assert_eq!(refused.into_iter().map(|(index, _)| index).collect::<Vec<_>>(), [1, 3, 4]);
        assert!(take(&outbox).is_none());
    }
}
