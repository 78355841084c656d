//! Forms a cluster from the configured list of nodes, exactly once.
//!
//! Nodes start in any order, and probe each other until their logs contain a membership. The node with the lowest id forms the
//! cluster once every listed node has responded, has the same list and belongs to no cluster. It records the incarnations from
//! the responses, so that only those data directories become members. The others join when the cluster first contacts them. If
//! some nodes have a *seed* (the state from a backup or a recovery), the lowest of those forms the cluster from it. A node without
//! a list waits to be added. Nodes without a seed first rule out a [`super::second_cluster`].
//!
//! Invariants: the cluster id is durable before Raft is initialized, so a crash in between keeps the same id. A node that the
//! cluster knows under another incarnation has been wiped. It stays out, and reports the command that adds it again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};
use tokio::time::timeout;
use wharf_base::proto::internal as pb;
use wharf_base::types::{NodeId, limits};

use super::second_cluster::SecondCluster;
use super::seeding::{self, Seeding};
use crate::raft::apply::Raft;
use crate::raft::common::Member;
pub use crate::raft::common::Refused;
use crate::raft::transport::peers::{Peers, rejoin_advice};
use crate::raft::transport::{Channels, Purpose, convert};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapNode {
    pub node: NodeId,
    pub peer_addr: String,
    pub client_addr: String,
    pub admin_addr: String,
}

/// A digest of the list, so that nodes with different lists do not form a cluster. It is empty for an empty list.
pub fn digest(nodes: &[BootstrapNode]) -> Bytes {
    if nodes.is_empty() {
        return Bytes::new();
    }
    let mut nodes: Vec<_> = nodes.iter().collect();
    nodes.sort_by_key(|node| node.node);
    let mut hasher = blake3::Hasher::new();
    for node in nodes {
        hasher.update(&node.node.to_le_bytes());
        hasher.update(&(node.peer_addr.len() as u64).to_le_bytes());
        hasher.update(node.peer_addr.as_bytes());
    }
    Bytes::copy_from_slice(hasher.finalize().as_bytes())
}

pub struct Bootstrap {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub nodes: Vec<BootstrapNode>,
    pub(crate) seed: Option<Seeding>,
    pub(crate) second_cluster: Arc<SecondCluster>,
}

impl Bootstrap {
    /// Runs until the node belongs to a cluster.
    pub async fn run(self) -> Result<(), Refused> {
        let digest = digest(&self.nodes);
        if self.starts_alone() && !self.knows_members() {
            self.second_cluster.listen().await;
        }
        loop {
            // A node that has voted but has no membership keeps probing, so that the others learn its address if it has moved.
            let voted = match self.raft.is_initialized().await {
                Ok(_) if self.knows_members() => {
                    self.seed.iter().for_each(|seeding| seeding.seed.remove());
                    break;
                }
                Ok(voted) => voted && !seeding::was_interrupted(&self.raft),
                Err(_) => break,
            };
            let round = self.round(&digest, voted).await?;
            self.peers.set_needs_operator((self.nodes.is_empty() && !voted) || matches!(round, Round::Refused(_)));
            match round {
                Round::Formed => break,
                Round::Waiting(why) => {
                    if self.peers.set_waiting(Some(why.clone())) {
                        tracing::info!(%why, "waiting to join or form a cluster");
                    }
                }
                Round::Refused(why) => {
                    if self.peers.set_waiting(Some(why.clone())) {
                        tracing::error!(%why, "cannot join or form a cluster");
                    }
                }
            }
            let jitter = self.peers.env().random.next() % limits::BOOTSTRAP_RETRY_MS;
            // A node that has been added must stop reporting that it waits.
            let mut view = self.raft.server_metrics();
            let joined = async { while !self.knows_members() && view.changed().await.is_ok() {} };
            let _ = timeout(Duration::from_millis(limits::BOOTSTRAP_RETRY_MS + jitter), joined).await;
        }
        self.peers.set_waiting(None);
        self.peers.set_needs_operator(false);
        Ok(())
    }

    /// Whether this node would form an empty cluster without asking any other.
    fn starts_alone(&self) -> bool {
        self.nodes.len() == 1 && self.seed.is_none()
    }

    fn knows_members(&self) -> bool {
        let view = self.raft.server_metrics().borrow_watched().clone();
        view.membership_config.membership().nodes().next().is_some()
    }

    /// One attempt to form the cluster. If this node has `voted`, a cluster already exists, and it only waits.
    async fn round(&self, digest: &Bytes, voted: bool) -> Result<Round, Refused> {
        let own = self.peers.node;
        if self.nodes.is_empty() {
            let add = format!("wharf cluster add-node {own} --peer {}", self.peers.own.peer_addr);
            return Ok(match self.peers.refused() {
                _ if voted => Round::Waiting(format!("waiting for the leader's log; if this node has moved: {add}")),
                Some(why) => Round::Refused(why),
                None if self.seed.is_some() => Round::Refused(
                    "this data directory was restored from a backup, so it must form a new cluster: remove `--join` or `cluster.join` \
                     here and on the other nodes in `cluster.nodes`. Keep it on nodes that are not listed, and add them afterwards"
                        .to_owned(),
                ),
                None => Round::Waiting(format!("waiting to be added: {add}")),
            });
        }
        let others = self.nodes.iter().filter(|node| node.node != own);
        let mut probes: FuturesUnordered<_> = others.map(|node| self.probe(node, digest)).collect();
        let mut probed = BTreeMap::from([(own, self.peers.own.clone())]);
        let mut seeds: BTreeMap<_, _> = self.seed.iter().map(|seeding| (own, seeding.seed.origin())).collect();
        let mut problem = voted.then(|| "this node belongs to a cluster: waiting for its leader".to_owned());
        let mut wiped = None;
        while let Some((node, answer)) = probes.next().await {
            let answer = match answer {
                Ok(answer) => answer,
                Err(why) => {
                    problem.get_or_insert(format!("node {node} is unreachable: {why}"));
                    continue;
                }
            };
            let known = answer.known_incarnation;
            if known != 0 && known != self.peers.own.incarnation {
                let own = &self.peers.own;
                return Ok(Round::Refused(rejoin_advice(self.peers.node, own.incarnation, known, &own.peer_addr)));
            }
            if answer.initialized || !(answer.cluster_id.is_empty() || answer.cluster_id == self.peers.cluster_id()) {
                problem = Some(format!("node {node} belongs to a cluster: waiting for its leader"));
            } else if answer.bootstrap_digest.is_empty() {
                problem.get_or_insert(format!(
                    "node {node} has `--join` or `cluster.join`, so it takes no part in forming a cluster"
                ));
            } else if answer.bootstrap_digest != *digest {
                problem.get_or_insert(format!("node {node} is configured with a different list of cluster nodes"));
            } else {
                wiped = wiped.or(answer.is_wiped.then_some(node));
                seeds.extend((!answer.seed.is_empty()).then(|| (node, answer.seed.clone())));
                probed.insert(node, advertised_member(answer));
            }
        }
        if let Some(problem) = problem {
            return Ok(Round::Waiting(problem));
        }
        if seeds.values().any(|seed| Some(seed) != seeds.values().next()) {
            let why =
                "the nodes were restored from different backups; restore the same one, or restore on one node only";
            return Ok(Round::Refused(why.to_owned()));
        }
        if let Some(why) = self.second_cluster.refusal(wiped).filter(|_| seeds.is_empty()) {
            return Ok(Round::Refused(why));
        }
        let lowest = seeds.keys().next().copied().or_else(|| self.nodes.iter().map(|node| node.node).min());
        if lowest != Some(own) {
            return Ok(Round::Waiting(format!("waiting for node {} to form the cluster", lowest.unwrap_or(own))));
        }
        if self.starts_alone() {
            let failed = |error| Refused::Failed(format!("cannot record that this node forms the cluster: {error}"));
            self.second_cluster.record_forming_alone().await.map_err(failed)?;
        }
        self.form(probed).await
    }

    async fn form(&self, probed: BTreeMap<NodeId, Member>) -> Result<Round, Refused> {
        let mut cluster_id = self.peers.cluster_id();
        if cluster_id.is_empty() {
            let random = &self.peers.env().random;
            cluster_id = [random.next().to_le_bytes(), random.next().to_le_bytes()].concat().into();
        }
        self.peers
            .adopt_cluster(&cluster_id)
            .map_err(|error| Refused::Failed(format!("cannot persist the cluster id: {error}")))?;
        // The peer address comes from the list, and the other addresses from the node itself.
        let member = |node: &BootstrapNode| {
            let probed = probed.get(&node.node)?.clone();
            Some((node.node, Arc::new(Member { peer_addr: node.peer_addr.clone(), ..probed })))
        };
        let members: BTreeMap<NodeId, Arc<Member>> = self.nodes.iter().filter_map(member).collect();
        tracing::info!(nodes = members.len(), "forming the cluster");
        if let Some(seeding) = &self.seed {
            let formed = seeding.form(&self.raft, members, self.peers.env().clock.wall()).await;
            return formed.map(|()| Round::Formed).map_err(|error| Refused::Failed(format!("cannot restore: {error}")));
        }
        match self.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(Round::Formed),
            Err(error) => Err(Refused::Failed(format!("cannot form the cluster: {error}"))),
        }
    }

    async fn probe(&self, node: &BootstrapNode, digest: &Bytes) -> (NodeId, Result<pb::ProbeResponse, String>) {
        let envelope = Some(self.peers.envelope(node.node, 0));
        // Include this node's addresses, in case it moved after the cluster was formed but before a leader contacted it.
        let member = Some(convert::member_to_proto(self.peers.node, &self.peers.own));
        let request = pb::ProbeRequest { envelope, bootstrap_digest: digest.clone(), member, ..Default::default() };
        let mut client = self.channels.client(node.node, &node.peer_addr, Purpose::Raft);
        let answer = match timeout(self.peers.timeouts(node.node).call(), client.probe(request)).await {
            Err(_) => Err("timed out".to_owned()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Ok(Ok(answer)) => Ok(answer.into_inner()),
        };
        (node.node, answer)
    }
}

/// The addresses and incarnation that a node reported in response to a probe.
pub(crate) fn advertised_member(answer: pb::ProbeResponse) -> Member {
    let incarnation = answer.incarnation;
    Member { incarnation, ..convert::member(answer.member.unwrap_or_default()) }
}

enum Round {
    Formed,
    Waiting(String),
    /// Why this node cannot join without an operator's help.
    Refused(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_depends_on_the_nodes_but_not_on_their_order() {
        let node = |node: u64| BootstrapNode {
            node,
            peer_addr: format!("n{node}:7412"),
            client_addr: String::new(),
            admin_addr: String::new(),
        };
        assert_eq!(digest(&[node(1), node(2)]), digest(&[node(2), node(1)]));
        assert_ne!(digest(&[node(1), node(2)]), digest(&[node(1), node(3)]));
        assert!(digest(&[]).is_empty());
    }
}
