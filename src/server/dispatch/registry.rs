//! The table of open worker streams and the sessions that they serve. It is plain data, used under a short-held lock.
//!
//! Invariants: a session is served by at most one stream, that of its newest epoch. Removing a bound stream whose session is
//! still attached returns a [`Detach`], which is proposed as `DetachSession` or `CloseSession`.

use std::collections::BTreeMap;
use std::sync::Arc;

use wharf_base::types::{Epoch, Revision};
use wharf_machine::Effect;
use wharf_machine::command::{CloseSession, Speaker};
use wharf_machine::effect::SessionId;

use super::outbox::{End, Message};
use super::stream::Stream;

/// What to propose for a session that has lost its stream.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Detach {
    /// Detach the session. The worker may reconnect and keep its leases.
    Resumable(Speaker),
    /// Close the session. The stream that created it ended before its `Welcome`, so it received nothing. This happens when a
    /// `Hello` is applied after its client has gone.
    Abandoned(CloseSession),
}

impl Detach {
    /// For a `Hello` that was applied after its stream had ended. Epoch 1 means that it created the session.
    fn before_welcome(session: &str, epoch: Epoch) -> Self {
        let session = session.to_owned();
        match epoch.0 {
            1 => Self::Abandoned(CloseSession { session, epoch: 1 }),
            epoch => Self::Resumable(Speaker { session, epoch, received_fence: 0 }),
        }
    }
}

#[derive(Default)]
pub(super) struct Registry {
    streams: BTreeMap<u64, Arc<Stream>>,
    /// The stream (by attach number) that serves the session.
    sessions: BTreeMap<SessionId, u64>,
    /// Pending detach proposals, by token.
    pending: BTreeMap<u64, PendingDetach>,
    next_token: u64,
}

struct PendingDetach {
    detach: Detach,
    proposed: bool,
}

impl Registry {
    pub fn insert(&mut self, stream: Arc<Stream>) {
        self.streams.insert(stream.attach, stream);
    }

    /// Whether there are no streams and no pending detaches.
    pub fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.pending.is_empty()
    }

    pub fn len(&self) -> usize {
        self.streams.len()
    }

    /// Every stream, in the order of arrival.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.values()
    }

    /// The stream that serves the session.
    pub fn serving(&self, session: &str) -> Option<&Arc<Stream>> {
        self.streams.get(self.sessions.get(session)?)
    }

    /// Whether the session has its stream, in this epoch.
    pub fn serves(&self, session: &str, epoch: Epoch) -> bool {
        self.stream_at_epoch(session, epoch).is_some()
    }

    /// Removes a stream. Returns what to propose if it still served a session.
    pub fn remove(&mut self, stream: &Stream) -> Option<Detach> {
        self.streams.remove(&stream.attach)?;
        if self.sessions.get(&stream.session) != Some(&stream.attach) {
            return None;
        }
        self.sessions.remove(&stream.session);
        stream.epoch().map(|_| Detach::Resumable(stream.speaker()))
    }

    /// Removes a stream whose session needs no detach.
    pub fn forget(&mut self, stream: &Stream) {
        self.streams.remove(&stream.attach);
        if self.sessions.get(&stream.session) == Some(&stream.attach) {
            self.sessions.remove(&stream.session);
        }
    }

    /// Ends and removes the streams of other leadership periods, or all streams if `period` is `None`.
    pub fn set_leadership(&mut self, period: Option<u64>, leader: &str, reason: &'static str) {
        let stale: Vec<_> = self.streams.values().filter(|stream| Some(stream.office) != period).cloned().collect();
        for stream in stale {
            stream.end(End::Goaway { leader: leader.to_owned(), reason });
            self.forget(&stream);
        }
        self.forget_detachments();
    }

    /// Drops the pending detaches. The next leader detaches all sessions when it starts.
    pub fn forget_detachments(&mut self) {
        self.pending.clear();
    }

    /// Routes an effect to its stream. Returns what to propose if a session was opened for a stream that has already ended.
    pub fn deliver(&mut self, effect: Effect, revision: Revision) -> Option<Detach> {
        match effect {
            Effect::SessionOpened { session, epoch, attach, verdicts, session_grace_ms } => {
                // The older stream gets no more effects, even if the newer one has already ended.
                if let Some(older) = self.serving(&session).filter(|older| older.attach != attach).cloned() {
                    older.end(End::Goaway {
                        leader: String::new(),
                        reason: "the session was resumed on another stream",
                    });
                    self.forget(&older);
                }
                let stream = self.streams.get(&attach).filter(|stream| !stream.outbox.ended());
                let Some(stream) = stream.cloned() else { return Some(Detach::before_welcome(&session, epoch)) };
                self.sessions.insert(session.clone(), attach);
                let term = stream.term;
                stream.reached(revision);
                stream.push(Message::Welcome { session, epoch, term, verdicts, session_grace_ms });
                stream.bind(epoch);
            }
            Effect::Deliver { session, epoch, deliveries } => {
                if let Some(stream) = self.stream_at_epoch(&session, epoch) {
                    stream.reached(revision);
                    stream.push(Message::Deliver(deliveries));
                }
            }
            Effect::Revoke { session, epoch, leases, reason } => {
                if let Some(stream) = self.stream_at_epoch(&session, epoch) {
                    // A session whose lease has expired gets no deliveries until its worker shows activity.
                    stream.mind_signs_of_life();
                    stream.reached(revision);
                    stream.push(Message::Revoke { leases, reason });
                }
            }
            Effect::EndOfWork { session, epoch, queue } => {
                if let Some(stream) = self.stream_at_epoch(&session, epoch) {
                    stream.reached(revision);
                    stream.push(Message::EndOfWork { queue });
                }
            }
            Effect::SessionClosed { session, epoch, reason } => {
                if let Some(stream) = self.serving(&session).cloned()
                    && stream.epoch().is_some_and(|bound| bound <= epoch)
                {
                    tracing::debug!(session = %session, reason, "session closed");
                    stream.end(End::Clean);
                    self.forget(&stream);
                }
            }
            // Deliveries stop, and the stream ends with `SessionClosed`. The empty recall starts a partial batch.
            Effect::SessionDraining { session, epoch } => {
                if let Some(stream) = self.stream_at_epoch(&session, epoch) {
                    stream.push(Message::Recall { count: 0 });
                }
            }
            Effect::QueueEnded { .. } | Effect::SweepFinished { .. } | Effect::Fingerprint => {}
        }
        None
    }

    fn stream_at_epoch(&self, session: &str, epoch: Epoch) -> Option<&Arc<Stream>> {
        self.serving(session).filter(|stream| stream.epoch() == Some(epoch))
    }

    /// Records a detach that is about to be proposed, and returns its token.
    pub fn begin_detach(&mut self, detach: Detach) -> u64 {
        self.next_token += 1;
        self.pending.insert(self.next_token, PendingDetach { detach, proposed: true });
        self.next_token
    }

    /// Records the result of a detach proposal. Unless it is final, the detach is retried.
    pub fn finish_detach(&mut self, token: u64, is_final: bool) {
        if is_final {
            self.pending.remove(&token);
        } else if let Some(pending) = self.pending.get_mut(&token) {
            pending.proposed = false;
        }
    }

    /// Whether the proposal is safe to apply twice. `CloseSession` is not: a recreated session has the same epoch, and would be
    /// closed too.
    pub fn may_repeat(&self, token: u64) -> bool {
        self.pending.get(&token).is_some_and(|pending| matches!(pending.detach, Detach::Resumable(_)))
    }

    /// Returns the detaches to propose again, and marks them as proposed.
    pub fn detaches_to_retry(&mut self) -> Vec<(u64, Detach)> {
        let mut retries = Vec::new();
        for (token, pending) in self.pending.iter_mut().filter(|(_, pending)| !pending.proposed) {
            pending.proposed = true;
            retries.push((*token, pending.detach.clone()));
        }
        retries
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::super::outbox::Taken;
    use super::*;

    fn stream(registry: &mut Registry, attach: u64, session: &str) -> Arc<Stream> {
        let stream = Arc::new(Stream::new(attach, 7, 3, session.into()));
        registry.insert(stream.clone());
        stream
    }

    fn opened(session: &str, epoch: u64, attach: u64) -> Effect {
        Effect::SessionOpened {
            session: session.into(),
            epoch: Epoch(epoch),
            attach,
            verdicts: vec![],
            session_grace_ms: 5_000,
        }
    }

    fn drain(stream: &Stream) -> String {
        let mut all = Vec::new();
        while let Poll::Ready(taken) = stream.outbox.poll_take(&mut Context::from_waker(Waker::noop())) {
            let text = format!("{taken:?}");
            all.push(text.chars().take_while(|c| !"{".contains(*c)).collect::<String>().trim().to_owned());
            if matches!(taken, Taken::End(_)) {
                break;
            }
        }
        all.join(", ")
    }

    #[tokio::test]
    async fn resuming_a_session_ends_its_older_stream_without_a_detach() {
        let mut registry = Registry::default();
        let older = stream(&mut registry, 1, "s");
        assert_eq!(registry.deliver(opened("s", 1, 1), Revision(1)), None);
        let newer = stream(&mut registry, 2, "s");
        assert_eq!(registry.deliver(opened("s", 2, 2), Revision(1)), None);
        assert_eq!(drain(&older), "Message(Welcome, End(Goaway");
        assert_eq!(registry.remove(&older), None);
        registry
            .deliver(Effect::Revoke { session: "s".into(), epoch: Epoch(1), leases: vec![], reason: "" }, Revision(1));
        registry
            .deliver(Effect::Revoke { session: "s".into(), epoch: Epoch(2), leases: vec![], reason: "" }, Revision(1));
        assert_eq!(drain(&newer), "Message(Welcome, Message(Revoke");
        newer.received(9);
        let speaker = Speaker { session: "s".into(), epoch: 2, received_fence: 9 };
        assert_eq!(registry.remove(&newer), Some(Detach::Resumable(speaker)));
    }

    #[tokio::test]
    async fn a_stream_that_broke_before_its_session_opened_leaves_a_detachment() {
        let mut registry = Registry::default();
        let broken = stream(&mut registry, 1, "s");
        assert_eq!(registry.remove(&broken), None);
        let detach = registry.deliver(opened("s", 4, 1), Revision(1)).expect("the session has no stream");
        assert_eq!(detach, Detach::Resumable(Speaker { session: "s".into(), epoch: 4, received_fence: 0 }));
        let token = registry.begin_detach(detach.clone());
        assert!(registry.may_repeat(token));
        assert!(registry.detaches_to_retry().is_empty());
        registry.finish_detach(token, false);
        assert_eq!(registry.detaches_to_retry(), [(token, detach)]);
        registry.finish_detach(token, true);
        assert!(registry.detaches_to_retry().is_empty());
    }

    #[tokio::test]
    async fn a_new_session_whose_client_hung_up_before_its_welcome_is_closed_once() {
        let mut registry = Registry::default();
        let hung_up = stream(&mut registry, 1, "s");
        hung_up.end(End::Clean);
        let detach = registry.deliver(opened("s", 1, 1), Revision(1)).expect("the stream has ended");
        assert_eq!(detach, Detach::Abandoned(CloseSession { session: "s".into(), epoch: 1 }));
        assert_eq!(registry.remove(&hung_up), None);
        let token = registry.begin_detach(detach);
        assert!(!registry.may_repeat(token));
    }

    #[tokio::test]
    async fn the_older_stream_ends_even_if_the_newer_one_is_already_gone() {
        let mut registry = Registry::default();
        let older = stream(&mut registry, 1, "s");
        assert_eq!(registry.deliver(opened("s", 1, 1), Revision(1)), None);
        let detach = registry.deliver(opened("s", 2, 99), Revision(1)).expect("the session has no stream");
        assert_eq!(detach, Detach::Resumable(Speaker { session: "s".into(), epoch: 2, received_fence: 0 }));
        assert_eq!(drain(&older), "Message(Welcome, End(Goaway");
    }

    #[tokio::test]
    async fn losing_leadership_ends_all_streams() {
        let mut registry = Registry::default();
        let bound = stream(&mut registry, 1, "s");
        let unbound = stream(&mut registry, 2, "t");
        registry.deliver(opened("s", 1, 1), Revision(1));
        registry.set_leadership(Some(3), "", "");
        assert_eq!(registry.len(), 2);
        registry.set_leadership(Some(4), "other:7411", "the leader changed");
        assert_eq!(registry.len(), 0);
        assert_eq!(drain(&bound), "Message(Welcome, End(Goaway");
        assert_eq!(drain(&unbound), "End(Goaway");
    }

    #[tokio::test]
    async fn a_drained_session_ends_its_stream_cleanly() {
        let mut registry = Registry::default();
        let drained = stream(&mut registry, 1, "s");
        registry.deliver(opened("s", 1, 1), Revision(1));
        registry
            .deliver(Effect::SessionClosed { session: "s".into(), epoch: Epoch(1), reason: "drained" }, Revision(1));
        assert_eq!(drain(&drained), "Message(Welcome, End(Clean)");
        assert_eq!(registry.remove(&drained), None);
    }
}
