//! Fast failover: replaces a leader whose process has died, without waiting for the election timeout.
//!
//! A follower whose append stream broke reconnects to the leader. If the connection is refused, it sends `LeaderGone` to the
//! other voters. If a quorum, including itself, saw the same, those nodes start elections at staggered times. The longest log
//! goes first, because no other would get the votes, and the lowest node id breaks ties. The vote requests set `leader_gone`, so
//! that a voter ignores the old leader's lease, unless it still has a stream from that leader.
//!
//! Invariants: this only makes an election earlier. Raft still decides who wins and what is committed, and reads use the read
//! index, never a lease. A node starts at most one such election per `FAILOVER_EVERY_MS`. A leader that is silent but does not
//! refuse connections is left to the election timeout.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::{NodeId, limits};

use crate::raft::apply::Raft;
use crate::raft::replication::network::LeaderGoneFlag;
use crate::raft::transport::convert::Membership;
use crate::raft::transport::{Channels, Peers, Purpose};

/// The pause between checks while the leader's death is unconfirmed.
const RETRY_DELAY: Duration = Duration::from_millis(5);

pub struct Failover {
    pub(crate) peers: Arc<Peers>,
    pub(crate) channels: Arc<Channels>,
    pub(crate) leader_gone: Arc<LeaderGoneFlag>,
    /// When this node last started a failover election.
    pub(crate) last: Mutex<Option<Instant>>,
}

impl Failover {
    /// The task. It runs until Raft stops.
    pub async fn run(self: Arc<Self>, raft: Raft) {
        while raft.metrics().borrow_watched().running_state.is_ok() {
            // The timeout only serves to notice that Raft has stopped.
            let _ = timeout(Duration::from_millis(500), self.peers.lost_notify.notified()).await;
            if let Some(lost) = self.peers.take_lost() {
                self.on_lost(&raft, lost).await;
            }
        }
    }

    fn timeout(&self, ms: u64) -> Duration {
        self.peers.voter_timeouts().of(ms)
    }

    async fn on_lost(&self, raft: &Raft, lost: NodeId) {
        let view = raft.server_metrics().borrow_watched().clone();
        let voters: Vec<NodeId> = view.membership_config.voter_ids().collect();
        if view.current_leader != Some(lost) || lost == self.peers.node || !voters.contains(&self.peers.node) {
            return;
        }
        let term = view.vote.leader_id.term;
        let until = Instant::now() + self.timeout(limits::FAILOVER_TRY_MS);
        let rank = loop {
            if let Some(rank) = self.try_once(raft, &voters, lost, term, view.membership_config.membership()).await {
                break rank;
            }
            let now = raft.server_metrics().borrow_watched().clone();
            if Instant::now() >= until || now.vote.leader_id.term != term || self.peers.has_stream_from(lost) {
                tracing::info!(
                    leader = lost,
                    "the leader is unreachable, but no quorum confirms it; waiting for the election timeout"
                );
                return;
            }
            sleep(RETRY_DELAY).await;
        };
        if rank > 0 {
            sleep(rank as u32 * self.timeout(limits::FAILOVER_STAGGER_MS)).await;
        }
        let now = raft.server_metrics().borrow_watched().clone();
        if now.vote.leader_id.term != term || now.current_leader != Some(lost) || !self.claim_election() {
            return;
        }
        tracing::info!(leader = lost, term, "the leader is unreachable; starting an election");
        self.leader_gone.arm(self.timeout(limits::FAILOVER_VOTE_MS));
        if let Err(fatal) = raft.trigger().elect(false).await {
            tracing::debug!(%fatal, "cannot start an election: Raft is shutting down");
        }
    }

    /// If a quorum has lost the leader, returns how many of those nodes should campaign before this one.
    async fn try_once(
        &self,
        raft: &Raft,
        voters: &[NodeId],
        lost: NodeId,
        term: u64,
        membership: &Membership,
    ) -> Option<u64> {
        if !self.is_gone(lost).await {
            return None;
        }
        let others = self.ask(voters, lost, term, membership).await?;
        let last = raft.data_metrics().borrow_watched().last_log;
        let own = (last.map(|last| (last.committed_leader_id().term, last.index)), Reverse(self.peers.node));
        let before = |(other, last): &(NodeId, Option<pb::LogId>)| {
            (last.map(|last| (last.term, last.index)), Reverse(*other)) > own
        };
        Some(others.iter().filter(|other| before(other)).count() as u64)
    }

    fn claim_election(&self) -> bool {
        if !self.peers.eligibility.state().may_campaign() {
            return false;
        }
        let mut last = self.last.lock();
        let every = Duration::from_millis(limits::FAILOVER_EVERY_MS);
        if last.is_some_and(|at| at.elapsed() < every) {
            return false;
        }
        *last = Some(Instant::now());
        true
    }

    /// Whether this node has lost its stream from `leader`, and the leader's address refuses connections. It waits briefly, in
    /// case this node has yet to notice the loss.
    pub async fn is_gone(&self, leader: NodeId) -> bool {
        let until = Instant::now() + self.timeout(limits::FAILOVER_ASK_MS);
        let Some(member) = self.peers.member(leader) else { return false };
        loop {
            if !self.peers.has_stream_from(leader) && self.is_refused(&member.peer_addr).await {
                return true;
            }
            if leader == self.peers.node || Instant::now() >= until {
                return false;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn is_refused(&self, addr: &str) -> bool {
        let limit = self.timeout(limits::FAILOVER_ASK_MS);
        match timeout(limit, self.peers.env().net.connect(addr)).await {
            Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
            Ok(Ok(_)) | Err(_) => false,
        }
    }

    /// Asks the other voters whether they have lost `leader`. Once a quorum has, returns them with their last log ids.
    async fn ask(
        &self,
        voters: &[NodeId],
        leader: NodeId,
        term: u64,
        membership: &Membership,
    ) -> Option<Vec<(NodeId, Option<pb::LogId>)>> {
        let mut agreeing = vec![self.peers.node];
        let mut others = Vec::new();
        let asked = voters.iter().filter(|voter| **voter != leader && **voter != self.peers.node);
        let mut answers: FuturesUnordered<_> = asked.map(|voter| self.ask_one(*voter, leader, term)).collect();
        loop {
            if is_quorum(membership, &agreeing) {
                return Some(others);
            }
            if let Some((voter, last)) = answers.next().await? {
                agreeing.push(voter);
                others.push((voter, last));
            }
        }
    }

    async fn ask_one(&self, voter: NodeId, leader: NodeId, term: u64) -> Option<(NodeId, Option<pb::LogId>)> {
        let member = self.peers.member(voter)?;
        let envelope = Some(self.peers.envelope(voter, member.incarnation));
        let mut client = self.channels.client(voter, &member.peer_addr, Purpose::Raft);
        let limit = 2 * self.timeout(limits::FAILOVER_ASK_MS);
        let request = pb::LeaderGoneRequest { envelope, term, leader };
        match timeout(limit, client.leader_gone(request)).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                answer.gone.then_some((voter, answer.last_log_id))
            }
            Ok(Err(_)) | Err(_) => None,
        }
    }
}

/// Whether `nodes` are a majority of each configuration in the membership.
pub(super) fn is_quorum(membership: &Membership, nodes: &[NodeId]) -> bool {
    membership
        .get_joint_config()
        .iter()
        .all(|config| config.iter().filter(|voter| nodes.contains(voter)).count() > config.len() / 2)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_each_configuration() {
        let nodes: BTreeMap<NodeId, _> = (1..=5).map(|node| (node, Default::default())).collect();
        let of = |configs: &[&[NodeId]]| {
            let configs = configs.iter().map(|config| config.iter().copied().collect::<BTreeSet<_>>()).collect();
            Membership::new(configs, nodes.clone()).expect("every voter is a member")
        };
        assert!(is_quorum(&of(&[&[1, 2, 3]]), &[2, 3]));
        assert!(!is_quorum(&of(&[&[1, 2, 3]]), &[2]));
        assert!(!is_quorum(&of(&[&[1, 2, 3]]), &[2, 4]), "learners do not count");
        assert!(!is_quorum(&of(&[&[1, 2, 3], &[3, 4, 5]]), &[2, 3]));
        assert!(is_quorum(&of(&[&[1, 2, 3], &[3, 4, 5]]), &[2, 3, 4]));
    }
}
