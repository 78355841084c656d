//! The one consumer of the effect feed: brings effects to streams and waiters, follows the
//! leadership, and looks after the streams' liveness.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use wharf_base::types::{Epoch, limits};
use wharf_machine::command::{Command, DetachSession, Op, Reclaim, Speaker};
use wharf_machine::effect::SessionId;
use wharf_machine::view::SessionStatus;
use wharf_machine::{Effect, Outcome};

use super::Shared;
use super::liveness::{self, Nudge, Recallable, Recalls, Watch};
use super::outbox::{End, Message};
use super::overload::Overload;
use super::registry::Gone;
use super::waiters::Wake;
use crate::raft::handle::{EffectBatch, Feed, Lane, ProposeError, Responder, Sink, Standing};

/// Streams are looked after this often; without any, it is seldom looked whether there are some. The
/// first look after such a pause excuses their silence, as after a sleep.
const LOOK: Duration = Duration::from_millis(limits::LIVENESS_EVERY_MS);
const IDLE_LOOK: Duration = Duration::from_secs(1);

/// See the module. Run it once, for as long as the node lives.
pub struct Pump {
    shared: Arc<Shared>,
    office: Option<u64>,
    recalls: Recalls,
    watch: Watch,
    overload: Overload,
    recalled: Instant,
    /// Sessions that had no stream when the state was last looked through after a gap.
    orphans: BTreeMap<SessionId, Epoch>,
}

impl Pump {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let now = Instant::now();
        Self {
            shared,
            office: None,
            recalls: Recalls::default(),
            watch: Watch::new(now),
            overload: Overload::new(now),
            recalled: now,
            orphans: BTreeMap::new(),
        }
    }

    /// Pumps until `stop`, then sends every stream away. Ends early only if the feed ends or was
    /// taken by somebody else.
    pub async fn run(self, stop: CancellationToken) {
        match self.shared.raft.take_effects() {
            Some(feed) => self.run_on(feed, stop).await,
            None => tracing::error!("the effect feed is already in use; no worker will be served"),
        }
    }

    /// The same, on a feed that came some other way.
    pub(crate) async fn run_on(mut self, mut feed: mpsc::Receiver<Feed>, stop: CancellationToken) {
        tokio::spawn(super::ends::follow(self.shared.clone(), stop.clone()));
        let _pacer = AbortOnDropHandle::new(tokio::spawn(self.shared.pacer.clone().run()));
        let mut standing = self.shared.raft.standing();
        let look = sleep_until(Instant::now());
        tokio::pin!(look);
        let first = standing.borrow_and_update().clone();
        self.follow(&first);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = standing.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let now = standing.borrow_and_update().clone();
                    self.follow(&now);
                }
                fed = feed.recv() => match fed {
                    Some(Feed::Batch(batch)) => self.bring(batch),
                    Some(Feed::Gap) => self.rebuild(),
                    None => break,
                },
                () = &mut look => {
                    self.look_after(&feed);
                    look.as_mut().reset(Instant::now() + self.pace());
                }
            }
        }
        let leader = standing.borrow().leader.as_ref().map(|leader| leader.member.client_addr.clone());
        self.shared.registry.lock().leading(None, &leader.unwrap_or_default(), "the node is stopping");
        self.shared.waiters.wake_all(Wake::LeaderLost);
    }

    /// Leadership is gained, lost or unchanged.
    fn follow(&mut self, standing: &Standing) {
        // Not the term: this may be the first look since the end of one office and the start of another.
        if standing.office() == self.office {
            return;
        }
        self.office = standing.office();
        let leader = standing.leader.as_ref().map(|leader| leader.member.client_addr.as_str()).unwrap_or_default();
        self.shared.registry.lock().leading(self.office, leader, "the leader changed");
        self.shared.waiters.wake_all(Wake::LeaderLost);
        self.overload = Overload::new(Instant::now());
        self.recalls.clear();
        self.orphans.clear();
    }

    fn bring(&mut self, batch: EffectBatch) {
        let mut gone = Vec::new();
        let mut registry = self.shared.registry.lock();
        for effect in batch.effects {
            match effect {
                Effect::QueueEnded { queue } => self.shared.waiters.queue_ended(queue),
                Effect::SweepFinished { sweep, changed } => self.shared.waiters.sweep_finished(sweep, changed),
                effect => gone.extend(registry.deliver(effect, batch.revision)),
            }
        }
        drop(registry);
        for gone in gone {
            propose_detach(&self.shared, gone);
        }
    }

    /// Effects were lost: each worker is to say Hello again, and the state tells it what it has. What still waits here
    /// for its older epoch reaches nobody. Also finds sessions without a stream.
    fn rebuild(&mut self) {
        let streams: Vec<_> = self.shared.registry.lock().streams().cloned().collect();
        if !streams.is_empty() {
            tracing::warn!(streams = streams.len(), "dispatch fell behind; asking workers to reconnect");
        }
        for stream in &streams {
            stream.end(End::Goaway { leader: String::new(), reason: "dispatch fell behind; reconnect" });
        }
        self.shared.waiters.wake_all(Wake::Look);
        let attached = self.shared.raft.view(|machine| {
            let sessions = machine.sessions(None).into_iter();
            let attached = sessions.filter(|session| {
                // A draining one may be detached already; its leases end by themselves.
                matches!(session.status, SessionStatus::Attached | SessionStatus::Silent)
            });
            attached.map(|session| (session.session, session.epoch)).collect::<Vec<_>>()
        });
        let registry = self.shared.registry.lock();
        // The stream of an older epoch is about to go, and nobody would miss the newer one.
        self.orphans = attached.into_iter().filter(|(session, epoch)| !registry.serves(session, *epoch)).collect();
    }

    fn pace(&self) -> Duration {
        let idle = self.orphans.is_empty() && self.shared.registry.lock().is_idle();
        if idle { IDLE_LOOK } else { LOOK }
    }

    fn look_after(&mut self, feed: &mpsc::Receiver<Feed>) {
        let now = Instant::now();
        let asleep = self.watch.round(now);
        let allowance = self.overload.check(&self.shared.overload, now);
        if self.office.is_none() {
            return self.shared.registry.lock().forget_detachments();
        }
        self.shared.raft.discount_time(allowance.discount);
        if !allowance.silence.is_zero() {
            self.recalls.excuse();
        }
        let (streams, again) = {
            let mut registry = self.shared.registry.lock();
            (registry.streams().cloned().collect::<Vec<_>>(), registry.detach_again())
        };
        for (token, gone) in again {
            send_detach(&self.shared, token, gone);
        }
        for stream in &streams {
            if asleep {
                stream.excuse(now);
            } else if let Some(end) = liveness::judge(stream, now, allowance.silence) {
                tracing::info!(session = %stream.session, ?end, "closing an unresponsive worker stream");
                // Its reader stops and drops the attachment, which detaches the session.
                stream.end(end);
            }
        }
        // While effects wait, a session without a stream may be about to get one.
        if !self.orphans.is_empty() && feed.is_empty() {
            self.detach_orphans();
        }
        if streams.len() > 1
            && now.saturating_duration_since(self.recalled).as_millis() as u64 >= limits::RECALL_EVERY_MS
        {
            self.recalled = now;
            self.recall(now);
        }
    }

    fn detach_orphans(&mut self) {
        for (session, epoch) in std::mem::take(&mut self.orphans) {
            if !self.shared.registry.lock().serves(&session, epoch) {
                let session = session.to_string();
                propose_detach(&self.shared, Gone::Left(Speaker { session, epoch: epoch.0, received_fence: 0 }));
            }
        }
    }

    fn recall(&mut self, now: Instant) {
        let found: Vec<_> = self.shared.raft.view(|machine| {
            machine.recallable().into_iter().map(|found| (machine.newest_lease(&found.0), found)).collect()
        });
        let recallable = found.into_iter().map(|(newest_lease, (session, epoch, count))| {
            let stream = self.shared.registry.lock().serving(&session).cloned();
            let unanswered = stream.map(|stream| stream.outbox.unanswered()).unwrap_or_default();
            Recallable { session, epoch, count, newest_lease, unanswered }
        });
        for nudge in self.recalls.nudge(recallable.collect(), now) {
            match nudge {
                Nudge::Recall { session, count } => {
                    if let Some(stream) = self.shared.registry.lock().serving(&session) {
                        stream.push(Message::Recall { count });
                    }
                }
                Nudge::Reclaim { session, epoch, count } => {
                    // What is finished would be worked again.
                    let stream = self.shared.registry.lock().serving(&session).cloned();
                    if stream.is_some_and(|stream| stream.keeps_results(now)) {
                        continue;
                    }
                    let reclaim = Reclaim { session: session.to_string(), epoch: epoch.0, count };
                    let command = Command { op: Some(Op::Reclaim(reclaim)) };
                    // If it does not come through, the next look begins again.
                    self.shared.raft.send(Lane::Settle, command, Responder::None);
                }
            }
        }
    }
}

/// Proposes that the session is without a stream, until that is answered.
pub(super) fn propose_detach(shared: &Arc<Shared>, gone: Gone) {
    let token = shared.registry.lock().detaching(gone.clone());
    send_detach(shared, token, gone);
}

fn send_detach(shared: &Arc<Shared>, token: u64, gone: Gone) {
    let op = match gone {
        Gone::Left(speaker) => Op::DetachSession(DetachSession { speaker: Some(speaker) }),
        Gone::NeverCame(close) => Op::CloseSession(close),
    };
    let command = Command { op: Some(op) };
    let sink: Arc<dyn Sink> = shared.clone();
    shared.raft.send(Lane::Settle, command, Responder::Sink(sink, token));
}

/// Answers of detachments.
impl Sink for Shared {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>) {
        let mut registry = self.registry.lock();
        let again = match result {
            // `NotLeader` too: only the end of the office detaches everybody, and that may not come.
            Err(ProposeError::Overloaded | ProposeError::DiskFull | ProposeError::NotLeader { .. }) => true,
            Err(ProposeError::Unknown { .. }) => registry.may_repeat(token),
            _ => false,
        };
        registry.detached(token, !again);
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;

    use super::super::stream::Stream;
    use super::*;
    use crate::raft::tests::alone;

    /// What happened: a worker died while the leader had no word of its quorum for a second. The leader stayed, and so did the
    /// session, with its packages, until their leases ran out.
    #[tokio::test]
    async fn a_detachment_that_raft_refuses_is_kept_for_as_long_as_the_office_lasts() {
        // It refuses as such a leader does.
        let (handle, mut pump) = super::super::new(alone().await, &Env::real());
        let (_effects, feed) = mpsc::channel(1);
        for (leading, kept) in [(Some(7), 1), (None, 0)] {
            pump.follow(&Standing { leading, terms_of_office: 1, leader: None });
            propose_detach(&handle.shared, Gone::Left(Speaker::default()));
            pump.look_after(&feed);
            assert_eq!(handle.shared.registry.lock().detach_again().len(), kept);
        }
    }

    #[tokio::test]
    async fn an_office_that_ended_and_began_again_between_two_looks_sends_its_streams_away() {
        let (handle, mut pump) = super::super::new(alone().await, &Env::real());
        // One term all the time: a leader that lost its quorum and has it back.
        let office = |terms_of_office| Standing { leading: Some(7), terms_of_office, leader: None };
        let stream = |attach, office| {
            let stream = Arc::new(Stream::new(attach, 7, office, "s".into()));
            handle.shared.registry.lock().insert(stream.clone());
            stream
        };
        pump.follow(&office(1));
        let older = stream(1, 1);
        let mut waiting = handle.wait_sweep(9).expect("room");
        pump.follow(&office(1));
        assert!(!older.outbox.ended(), "nothing has changed");
        pump.follow(&office(2));
        assert!(older.outbox.ended());
        assert_eq!(handle.streams(), 0);
        assert_eq!(waiting.woken().await, Wake::LeaderLost);
        let newer = stream(2, 2);
        pump.follow(&office(2));
        assert!(!newer.outbox.ended());
    }
}
