//! Detects that a follower has lost entries that it acknowledged, for the alarm LOG_REVERTED.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::types::NodeId;

/// What a follower had acknowledged when a call began.
#[derive(Clone, Copy, Default)]
pub struct Acked {
    /// The leader's term and the follower's incarnation.
    of: (u64, u64),
    /// Counts the reversions.
    epoch: u64,
    index: Option<u64>,
    reverted: Option<Instant>,
}

#[derive(Default)]
pub struct Acks(Mutex<BTreeMap<NodeId, Acked>>);

impl Acks {
    /// Call before sending a request or opening a stream.
    pub fn begin(&self, node: NodeId, term: u64, incarnation: u64) -> Acked {
        let mut all = self.0.lock();
        let acked = all.entry(node).or_default();
        if acked.of < (term, 0) || acked.of.1 != incarnation {
            (acked.of, acked.index) = ((term, incarnation), None);
        }
        Acked { of: (term, incarnation), ..*acked }
    }

    /// The follower has the log up to `index`. An acknowledgement from before a reversion is ignored.
    pub fn success(&self, node: NodeId, began: Acked, index: Option<u64>) {
        if let Some(acked) =
            self.0.lock().get_mut(&node).filter(|acked| (acked.of, acked.epoch) == (began.of, began.epoch))
        {
            acked.index = acked.index.max(index);
        }
    }

    /// The follower lacks the entry at `index`.
    pub fn conflict(&self, node: NodeId, began: Acked, index: u64) {
        let mut all = self.0.lock();
        if let Some(acked) = all.get_mut(&node)
            && (acked.of, acked.epoch) == (began.of, began.epoch)
            && Some(index) <= began.index
        {
            tracing::warn!(peer = node, acknowledged = began.index, missing = index, "a follower's log went backwards");
            *acked = Acked { epoch: acked.epoch + 1, index: None, reverted: Some(Instant::now()), ..*acked };
        }
    }

    /// The followers whose logs went backwards recently.
    pub fn reverted_within(&self, time: Duration) -> Vec<NodeId> {
        let all = self.0.lock();
        let recent = all.iter().filter(|(_, acked)| acked.reverted.is_some_and(|at| at.elapsed() < time));
        recent.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_conflict_below_an_earlier_acknowledgement_is_a_reversion() {
        let acks = Acks::default();
        let reverted = || acks.reverted_within(Duration::MAX);
        let first = acks.begin(2, 1, 22);
        acks.success(2, first, Some(10));
        acks.conflict(2, first, 5);
        acks.conflict(2, acks.begin(2, 1, 22), 11);
        assert_eq!(reverted(), [0; 0], "neither call began after index 5 or 11 was acknowledged");
        acks.conflict(2, acks.begin(2, 1, 22), 10);
        assert_eq!(reverted(), [2]);
        acks.success(2, first, Some(12));
        assert_eq!(acks.begin(2, 1, 22).index, None, "it was in flight");
    }

    #[test]
    fn a_new_term_or_incarnation_starts_from_nothing() {
        for (term, incarnation) in [(2, 22), (1, 23)] {
            let acks = Acks::default();
            acks.success(2, acks.begin(2, 1, 22), Some(10));
            acks.conflict(2, acks.begin(2, term, incarnation), 10);
            assert_eq!(acks.reverted_within(Duration::MAX), [0; 0]);
        }
    }
}
