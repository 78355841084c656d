//! Transfers leadership, at an operator's request or before this node stops.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use wharf_base::types::{NodeId, limits};

use super::{Handle, Leader};

/// Enough for a node that has just restarted to be contacted.
const CATCH_UP_WAIT: Duration = Duration::from_millis(1_500);

impl Handle {
    /// Transfers leadership to `to`, or else to the best caught-up voter. Returns the new leader.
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
        let deadline = deadline.min(self.peer_timeout(limits::TRANSFER_MS));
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

    /// Chooses the transfer's target: `to`, or else the first of `View::successors`. It must respond to a probe now, because a
    /// transfer to a node that has just died blocks writes until the next election.
    async fn successor(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let view = self.inner.reconfig.view();
        if let Some(to) = to {
            return match view.is_voter(to) {
                false => Err(TransferError::NoVoter(to)),
                true if to == self.node() || self.inner.reconfig.answers(to).await => Ok(to),
                true => Err(TransferError::Unreachable(to)),
            };
        }
        for node in view.successors(&[self.node()].into()) {
            if self.inner.reconfig.answers(node).await {
                return Ok(node);
            }
        }
        Err(TransferError::Alone)
    }

    /// Prepares to stop. Transfers leadership, within a time limit, if this node leads and another voter is reachable.
    pub async fn hand_over(&self) {
        self.inner.peers.report(|health| health.is_stopping = true);
        let limit = self.peer_timeout(limits::SHUTDOWN_TRANSFER_MS);
        match self.transfer_leadership(None, limit).await {
            Ok(to) => tracing::info!(to, "transferred leadership"),
            Err(TransferError::NotLeader { .. } | TransferError::Alone) => {}
            Err(error) => tracing::warn!(%error, "shutting down without transferring leadership"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("not the leader")]
    NotLeader { leader: Option<Leader> },
    #[error("node {0} is not a voter")]
    NoVoter(NodeId),
    /// The transfer was not attempted, because it would have blocked writes until the next election.
    #[error("node {0} is unreachable")]
    Unreachable(NodeId),
    #[error("node {0} did not become leader in time; writes are unavailable until the next election")]
    TimedOut(NodeId),
    #[error("node {leader} became the leader instead of node {to}")]
    AnotherLeads { to: NodeId, leader: NodeId },
    #[error("no other voter is reachable")]
    Alone,
}
