//! Who is silent, who lags, and whose prefetch others could be working on. Decisions only.
//!
//! Invariants: a node that lay frozen itself judges nobody. A recall becomes a reclaim only if it
//! brought nothing for `RECALL_ANSWER_MS`, and never while the worker keeps results that found no room.
//! It is repeated instead if the worker has received newer leases, or if its answer may be waiting for a commit.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::time::{Duration, Instant};
use wharf_base::types::{Epoch, Fence, limits};
use wharf_machine::effect::SessionId;

use super::outbox::End;
use super::stream::Stream;

const RECALL_ANSWER: Duration = Duration::from_millis(limits::RECALL_ANSWER_MS);
/// A look that comes later than this was not the streams' fault.
const ASLEEP: Duration = Duration::from_millis(4 * limits::LIVENESS_EVERY_MS);

/// Looks at streams one after the other, at each tick.
pub(super) struct Watch {
    last: Instant,
}

impl Watch {
    pub fn new(now: Instant) -> Self {
        Self { last: now }
    }

    /// Begins a round. True: this node was asleep, so excuse everybody.
    pub fn round(&mut self, now: Instant) -> bool {
        let asleep = now.saturating_duration_since(self.last) > ASLEEP;
        self.last = now;
        asleep
    }
}

/// Why this stream must be cut off, if it must. `extra` is added to its limit.
pub(super) fn judge(stream: &Stream, now: Instant, extra: Duration) -> Option<End> {
    let limit = Duration::from_millis(stream.max_silence_ms()) + extra;
    // A slow link takes nothing new until it has delivered what it has.
    if stream.outbox.lag(now) > limit && stream.arrives_by().is_none_or(|by| by + limit < now) {
        return Some(End::Lagging);
    }
    (stream.silence_ms(now) > limit.as_millis() as u64).then_some(End::Silent)
}

/// What to do about a session that sits on prefetch while others idle.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Nudge {
    Recall { session: SessionId, count: u32 },
    Reclaim { session: SessionId, epoch: Epoch, count: u32 },
}

/// A session that `Machine::recallable` names.
pub(super) struct Recallable {
    pub session: SessionId,
    pub epoch: Epoch,
    pub count: u32,
    pub newest_lease: Option<Fence>,
    /// See `Outbox::unanswered`.
    pub unanswered: Range<u64>,
}

/// Recalls that wait for their effect.
#[derive(Default)]
pub(super) struct Recalls {
    asked: BTreeMap<SessionId, Asked>,
}

struct Asked {
    epoch: Epoch,
    count: u32,
    since: Instant,
    newest_lease: Option<Fence>,
    /// How many of the worker's requests had been proposed at the previous check.
    proposed: u64,
    /// The state does not show whether the worker ignored this recall.
    inconclusive: bool,
}

impl Recalls {
    /// Takes what is recallable now.
    pub fn nudge(&mut self, recallable: Vec<Recallable>, now: Instant) -> Vec<Nudge> {
        let mut before = std::mem::take(&mut self.asked);
        let mut nudges = Vec::new();
        for Recallable { session, epoch, count, newest_lease, unanswered } in recallable {
            let asked = before.remove(&session).filter(|asked| asked.epoch == epoch && asked.count <= count);
            let asked = asked.map(|asked| {
                let commit_lags = unanswered.start < asked.proposed;
                let inconclusive = asked.inconclusive || commit_lags || newest_lease > asked.newest_lease;
                Asked { proposed: unanswered.end, inconclusive, ..asked }
            });
            match asked {
                Some(asked) if now.saturating_duration_since(asked.since) < RECALL_ANSWER => {
                    self.asked.insert(session, asked);
                }
                Some(asked) if !asked.inconclusive => nudges.push(Nudge::Reclaim { session, epoch, count }),
                // Not asked yet, or it gave some back and others still idle, or the last recall was inconclusive.
                _ => {
                    nudges.push(Nudge::Recall { session: session.clone(), count });
                    let proposed = unanswered.end;
                    let asked = Asked { epoch, count, since: now, newest_lease, proposed, inconclusive: false };
                    self.asked.insert(session, asked);
                }
            }
        }
        nudges
    }

    /// The answers to the pending recalls may be waiting to be read, so none becomes a reclaim.
    pub fn excuse(&mut self) {
        self.asked.values_mut().for_each(|asked| asked.inconclusive = true);
    }

    pub fn clear(&mut self) {
        self.asked.clear();
    }
}

#[cfg(test)]
mod tests {
    use wharf_machine::Reject;

    use super::super::outbox::{Message, Refusal, Settled};
    use super::*;
    use crate::raft::handle::ProposeError;

    const SILENCE: Duration = Duration::from_millis(limits::WORKER_SILENCE_MS);

    #[tokio::test(start_paused = true)]
    async fn a_worker_may_neither_send_nor_read_for_as_long_as_it_declared() {
        let (stream, most) = (Stream::new(1, 1, 1, "s".into()), Duration::from_millis(limits::MAX_WORKER_SILENCE_MS));
        stream.allow_silence(most);
        stream.pinged();
        stream.reading();
        stream.push(Message::Pong);
        tokio::time::advance(most).await;
        assert!(judge(&stream, Instant::now()).is_none());
        tokio::time::advance(Duration::from_millis(2)).await;
        assert!(judge(&stream, Instant::now()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_who_is_waited_for_is_silent() {
        let stream = Stream::new(1, 1, 1, "s".into());
        let silent = || judge(&stream, Instant::now()).is_some_and(|end| matches!(end, End::Silent));
        stream.reading();
        tokio::time::advance(SILENCE * 2).await;
        assert!(!silent(), "it has not pinged");
        stream.heard();
        stream.pinged();
        tokio::time::advance(SILENCE * 2).await;
        assert!(!silent(), "the reader was busy, not waiting");
        stream.reading();
        tokio::time::advance(Duration::from_millis(limits::WORKER_SILENCE_MS)).await;
        assert!(!silent());
        stream.excuse(Instant::now());
        tokio::time::advance(SILENCE).await;
        assert!(!silent());
        tokio::time::advance(Duration::from_millis(2)).await;
        assert!(silent());
        stream.heard();
        assert!(!silent());
    }

    #[tokio::test(start_paused = true)]
    async fn a_result_that_found_no_room_is_kept_for_a_while() {
        let stream = Stream::new(1, 1, 1, "s".into());
        let refused = |refusal| {
            let mut settled = Settled { count: 1, ..Settled::default() };
            settled.refuse(refusal);
            stream.settled(settled, None);
            stream.keeps_results(Instant::now())
        };
        assert!(!refused(Refusal::Reject(Reject::LeaseLost { current: Fence(2) })));
        assert!(refused(Refusal::Reject(Reject::MemoryBudget { limit_bytes: 1 })));
        tokio::time::advance(Duration::from_millis(limits::RESULT_KEPT_MS + 1)).await;
        assert!(!stream.keeps_results(Instant::now()));
        assert!(refused(Refusal::Propose(ProposeError::DiskFull)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_that_takes_nothing_lags() {
        let stream = Stream::new(1, 1, 1, "s".into());
        stream.push(Message::Pong);
        tokio::time::advance(SILENCE + Duration::from_millis(1)).await;
        assert!(matches!(judge(&stream, Instant::now()), Some(End::Lagging)));
    }

    #[tokio::test(start_paused = true)]
    async fn deliveries_in_transit_excuse_a_worker_only_while_it_makes_progress() {
        let stream = Stream::new(1, 1, 1, "s".into());
        (1..=64).for_each(|fence| stream.sent_bytes(fence, limits::MAX_DELIVER_BYTES as u64));
        stream.push(Message::Pong);
        for fence in 1..=10 {
            tokio::time::advance(Duration::from_secs(5)).await;
            assert!(judge(&stream, Instant::now()).is_none());
            if fence % 2 == 0 { stream.received(fence) } else { stream.made_progress() }
        }
        tokio::time::advance(Duration::from_millis(5_400)).await;
        stream.received(10);
        assert!(matches!(judge(&stream, Instant::now()), Some(End::Lagging)));
        assert!(super::judge(&stream, Instant::now(), SILENCE).is_none(), "the leader is overloaded");
    }

    fn judge(stream: &Stream, now: Instant) -> Option<End> {
        super::judge(stream, now, Duration::ZERO)
    }

    fn recallable(count: u32) -> Recallable {
        Recallable { session: "s".into(), epoch: Epoch(1), count, newest_lease: Some(Fence(9)), unanswered: 0..0 }
    }

    #[test]
    fn an_inconclusive_recall_is_repeated_before_it_becomes_a_reclaim() {
        let recall = || [Nudge::Recall { session: "s".into(), count: 5 }];
        let reclaim = || [Nudge::Reclaim { session: "s".into(), epoch: Epoch(1), count: 5 }];
        let start = Instant::now();
        // The newest fence and the unanswered requests at three checks within the time to answer.
        for (checks, repeated) in [
            ([(9, 0..1), (9, 0..1), (9, 1..1)], true),
            ([(9, 0..0), (12, 0..0), (12, 0..0)], true),
            // A busy worker that ignores the recall, and whose requests commit promptly.
            ([(9, 0..1), (9, 1..2), (8, 2..3)], false),
        ] {
            let mut recalls = Recalls::default();
            let mut check = |(fence, unanswered), after| {
                let recallable = Recallable { newest_lease: Some(Fence(fence)), unanswered, ..recallable(5) };
                recalls.nudge(vec![recallable], start + after)
            };
            let [first, second, third] = checks;
            assert_eq!(check(first, Duration::ZERO), recall());
            assert_eq!(check(second, RECALL_ANSWER / 2), []);
            assert_eq!(check(third.clone(), RECALL_ANSWER), if repeated { recall() } else { reclaim() });
            assert_eq!(check(third, RECALL_ANSWER * 2), if repeated { reclaim() } else { recall() });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_recall_becomes_a_reclaim_once() {
        let mut recalls = Recalls::default();
        let sits = || vec![recallable(5)];
        let recall = Nudge::Recall { session: "s".into(), count: 5 };
        assert_eq!(recalls.nudge(sits(), Instant::now()), [recall]);
        tokio::time::advance(RECALL_ANSWER / 2).await;
        assert_eq!(recalls.nudge(sits(), Instant::now()), []);
        tokio::time::advance(Duration::from_millis(limits::RECALL_ANSWER_MS / 2)).await;
        let reclaim = Nudge::Reclaim { session: "s".into(), epoch: Epoch(1), count: 5 };
        assert_eq!(recalls.nudge(sits(), Instant::now()), [reclaim]);
        assert_eq!(recalls.nudge(vec![], Instant::now()), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_that_gives_back_is_asked_again_instead() {
        let mut recalls = Recalls::default();
        let sits = |count| vec![recallable(count)];
        recalls.nudge(sits(5), Instant::now());
        tokio::time::advance(RECALL_ANSWER).await;
        let recall = Nudge::Recall { session: "s".into(), count: 3 };
        assert_eq!(recalls.nudge(sits(3), Instant::now()), [recall]);
        tokio::time::advance(RECALL_ANSWER / 2).await;
        assert_eq!(recalls.nudge(sits(3), Instant::now()), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_frozen_notices() {
        let mut watch = Watch::new(Instant::now());
        tokio::time::advance(Duration::from_millis(limits::LIVENESS_EVERY_MS)).await;
        assert!(!watch.round(Instant::now()));
        tokio::time::advance(Duration::from_secs(20)).await;
        assert!(watch.round(Instant::now()));
    }
}
