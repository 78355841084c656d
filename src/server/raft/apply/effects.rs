//! Sends the effects of applied entries to dispatch.
//!
//! Invariants: effects are sent only while this node leads, starting with its own `LeaderStarted`. If the channel is full, they are
//! dropped and the receiver gets a gap.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::mpsc;
use wharf_base::types::{NodeId, Revision, limits};
use wharf_machine::command::{Batch, Op};
use wharf_machine::{Effect, Meta};

use crate::raft::common::{EffectBatch, Feed};

/// Set in `Effects::term` once the term's `LeaderStarted` is applied.
const STARTED_BIT: u64 = 1 << 63;
const TERM_BITS: u64 = STARTED_BIT - 1;

pub struct Effects {
    node: NodeId,
    term: AtomicU64,
    feed: mpsc::Sender<Feed>,
    gap: AtomicBool,
}

impl Effects {
    pub fn new(node: NodeId) -> (Self, mpsc::Receiver<Feed>) {
        let (feed, receiver) = mpsc::channel(limits::MAX_EFFECT_BATCHES);
        (Self { node, term: AtomicU64::new(0), feed, gap: AtomicBool::new(false) }, receiver)
    }

    /// The term in which this node leads, or 0 if it does not.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire) & TERM_BITS
    }

    pub fn set_term(&self, term: u64) {
        self.term.store(term, Ordering::Release);
    }

    pub(super) fn report_gap(&self) {
        if self.feed.try_send(Feed::Gap).is_err() {
            self.gap.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn send(&self, meta: Meta, batch: &Batch, revision: Revision, effects: Vec<Effect>) {
        let serving = self.term.load(Ordering::Acquire);
        if meta.term != serving & TERM_BITS || serving == 0 {
            return;
        }
        if serving & STARTED_BIT == 0 {
            let own = |op: Option<&Op>| matches!(op, Some(Op::LeaderStarted(start)) if start.term == meta.term && start.node == self.node);
            if !batch.commands.iter().any(|command| own(command.op.as_ref())) {
                return;
            }
            // It fails if the term has changed meanwhile.
            let started = serving | STARTED_BIT;
            let _ = self.term.compare_exchange(serving, started, Ordering::AcqRel, Ordering::Relaxed);
        }
        if self.gap.load(Ordering::Relaxed) && self.feed.try_send(Feed::Gap).is_ok() {
            self.gap.store(false, Ordering::Relaxed);
        }
        if effects.is_empty() {
            return;
        }
        let feed = Feed::Batch(EffectBatch { index: meta.index, term: meta.term, revision, effects });
        if self.gap.load(Ordering::Relaxed) || self.feed.try_send(feed).is_err() {
            self.gap.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use wharf_machine::command::{Command, LeaderStarted};

    use super::*;

    fn started(term: u64, node: NodeId) -> Batch {
        let op = Some(Op::LeaderStarted(LeaderStarted { term, node }));
        Batch { commands: vec![Command { op }], ..Batch::default() }
    }

    #[test]
    fn effects_are_sent_from_leader_started_until_the_term_ends() {
        let (sender, mut feed) = Effects::new(1);
        let effects = || vec![Effect::Fingerprint];
        let meta = |index, term| Meta { index, term };
        sender.send(meta(1, 2), &started(2, 1), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "an old term, replayed");
        sender.set_term(3);
        sender.send(meta(2, 3), &Batch::default(), Revision(1), effects());
        sender.send(meta(3, 3), &started(3, 2), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "before this node's LeaderStarted");
        sender.send(meta(4, 3), &started(3, 1), Revision(1), effects());
        sender.send(meta(5, 3), &Batch::default(), Revision(1), effects());
        for expected in [4, 5] {
            assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == expected));
        }
        sender.send(meta(6, 4), &Batch::default(), Revision(1), effects());
        sender.set_term(0);
        sender.send(meta(7, 3), &Batch::default(), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "after the term ended");
    }

    #[test]
    fn a_full_feed_drops_effects_and_reports_a_gap() {
        let (sender, mut feed) = Effects::new(1);
        sender.set_term(1);
        let send = |index| sender.send(Meta { index, term: 1 }, &started(1, 1), Revision(1), vec![Effect::Fingerprint]);
        let most = limits::MAX_EFFECT_BATCHES as u64;
        (0..most + 10).for_each(send);
        for expected in 0..most {
            assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == expected));
        }
        send(most + 10);
        assert!(matches!(feed.try_recv(), Ok(Feed::Gap)));
        assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == most + 10));
    }
}
