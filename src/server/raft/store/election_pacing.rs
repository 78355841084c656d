//! Lets an election finish on slow disks and slow links.
//!
//! An election takes four flushes in sequence. If they outlast the election timeout, each new election would interrupt the previous
//! one. Every election by timeout begins with a pre-vote, so a node withholds its pre-votes while it has reason to expect progress.
//!
//! On a slow link, the pre-votes of two nodes often cross. If both were granted, the votes would split, so `service::peer_server`
//! grants only one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::types::NodeId;

const MAX_PAUSE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct ElectionPacing {
    paused_until: Mutex<Option<Instant>>,
    /// Each unanswered vote request holds a reference to its target's entry.
    requests: Mutex<BTreeMap<NodeId, Arc<()>>>,
    /// The same for pre-votes.
    pre_votes: Mutex<BTreeMap<NodeId, Arc<()>>>,
}

impl ElectionPacing {
    /// This node has flushed a vote. The next flush is another node's, which probably takes as long.
    pub fn saved_vote(&self, took: Duration) {
        *self.paused_until.lock() = Some(Instant::now() + (took * 3 / 2).min(MAX_PAUSE));
    }

    /// A vote request is pending until the result is dropped.
    pub fn requesting(&self, target: NodeId) -> Arc<()> {
        Arc::clone(self.requests.lock().entry(target).or_default())
    }

    /// A pre-vote request is pending until the result is dropped.
    pub fn requesting_pre_vote(&self, target: NodeId) -> Arc<()> {
        Arc::clone(self.pre_votes.lock().entry(target).or_default())
    }

    pub fn awaits_pre_vote_of(&self, target: NodeId) -> bool {
        self.pre_votes.lock().get(&target).is_some_and(|pending| Arc::strong_count(pending) > 1)
    }

    pub fn must_wait_for(&self, target: NodeId) -> bool {
        self.paused_until.lock().is_some_and(|until| Instant::now() < until)
            || self.requests.lock().get(&target).is_some_and(|pending| Arc::strong_count(pending) > 1)
    }
}
