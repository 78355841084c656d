//! Handing leadership over, at an operator's wish or before this node stops.

use std::cmp::Reverse;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use wharf_base::types::{NodeId, limits};

use super::{Handle, Leader};

/// Enough for a node that has just restarted to be contacted.
const CATCH_UP_WAIT: Duration = Duration::from_millis(1_500);

impl Handle {
    /// Moves leadership to `to`, or to the most current voter. Answers with the new leader.
    pub async fn transfer_leadership(&self, to: Option<NodeId>, deadline: Duration) -> Result<NodeId, TransferError> {
        let mut standing = self.standing();
        let (leading, leader) = {
            let standing = standing.borrow_and_update();
            (standing.leading, standing.leader.clone())
        };
        if leading.is_none() {
            return Err(TransferError::NotLeader { leader });
        }
        let to = self.successor(to).await?;
        if to == self.node() {
            return Ok(to);
        }
        if self.inner.raft.trigger().transfer_leader(to).await.is_err() {
            return Err(TransferError::NotLeader { leader: None });
        }
        let deadline = deadline.min(Duration::from_millis(limits::TRANSFER_MS));
        let own = self.node();
        let took_over = standing.wait_for(|now| now.leader.as_ref().is_some_and(|leader| leader.node != own));
        match timeout(deadline, took_over).await {
            Ok(Ok(now)) => match &now.leader {
                Some(leader) if leader.node != to => Err(TransferError::AnotherLeads { to, leader: leader.node }),
                _ => Ok(to),
            },
            Ok(Err(_)) | Err(_) => Err(TransferError::TimedOut(to)),
        }
    }

    /// The node that a transfer would go to, if it does not catch up with this leader within a moment.
    pub(crate) async fn lagging_successor(&self, to: Option<NodeId>) -> Option<NodeId> {
        let until = Instant::now() + CATCH_UP_WAIT;
        loop {
            let node = self.successor(to).await.ok()?;
            if node == self.node() || self.standing().borrow().leading.is_none() || self.is_caught_up(node) {
                return None;
            }
            if Instant::now() >= until {
                return Some(node);
            }
            sleep(CATCH_UP_WAIT / 30).await;
        }
    }

    /// Who takes over: the one asked for, or the voter that has most of the log. It must answer now: one
    /// that just died would let nobody write until an election.
    async fn successor(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let voters: Vec<_> = self.inner.peers.members().into_iter().filter(|peer| peer.voter).collect();
        if let Some(to) = to {
            let known = voters.iter().any(|peer| peer.node == to);
            return match known {
                false => Err(TransferError::NoVoter(to)),
                true if to == self.node() || self.inner.reconfig.answers(to).await => Ok(to),
                true => Err(TransferError::Unreachable(to)),
            };
        }
        let matched = self.matched();
        let mut others: Vec<_> = voters.iter().filter(|peer| peer.node != self.node() && peer.reachable).collect();
        // The lowest number among equals.
        others.sort_by_key(|peer| (!self.is_caught_up(peer.node), Reverse(matched.get(&peer.node)), peer.node));
        for peer in others {
            if self.inner.reconfig.answers(peer.node).await {
                return Ok(peer.node);
            }
        }
        Err(TransferError::Alone)
    }

    /// Hands leadership over if this node has it and somebody can take it, within a bounded time.
    pub async fn hand_over(&self) {
        let limit = Duration::from_millis(limits::SHUTDOWN_TRANSFER_MS);
        match self.transfer_leadership(None, limit).await {
            Ok(to) => tracing::info!(to, "transferred leadership"),
            Err(TransferError::NotLeader { .. } | TransferError::Alone) => {}
            Err(error) => tracing::warn!(%error, "shutting down without transferring leadership"),
        }
    }
}

/// Why leadership did not move.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("not the leader")]
    NotLeader { leader: Option<Leader> },
    #[error("node {0} is not a voter")]
    NoVoter(NodeId),
    /// It would not take over, and nobody could write until somebody else did.
    #[error("node {0} is unreachable")]
    Unreachable(NodeId),
    #[error("node {0} did not become leader in time; writes are unavailable until the next election")]
    TimedOut(NodeId),
    #[error("node {leader} became the leader instead of node {to}")]
    AnotherLeads { to: NodeId, leader: NodeId },
    #[error("no other voter is reachable")]
    Alone,
}
