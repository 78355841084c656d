//! Probes the members that this node has not heard from. Followers do so too, so that the next leader knows the others' clocks and
//! disks, and the connections for an election are open.
//!
//! Invariant: a node stops as removed only if it is in its own membership, and not in a later committed one.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::NodeId;

use super::alarms::{Alarms, list};
use super::apply::Raft;
use super::fatal::{Fatal, Refused};
use super::maintenance::CHECK_EVERY;
use super::transport::convert;
use super::transport::network::{Channels, Purpose};
use super::transport::peers::{Heard, PeerView, Peers};

/// See the module.
pub struct Prober {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub alarms: Arc<Alarms>,
    pub fatal: mpsc::Sender<Fatal>,
}

enum Finding {
    /// This node is not in a membership that is later than its own.
    Removed,
    /// That member answers with a new data directory.
    Wiped(NodeId, String),
}

impl Prober {
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        let mut unreachable = BTreeSet::new();
        loop {
            sleep(CHECK_EVERY).await;
            if self.raft.metrics().borrow_watched().running_state.is_err() {
                return;
            }
            self.probe_silent().await;
            self.log_reachability(&mut unreachable);
        }
    }

    async fn probe_silent(&self) {
        let members = self.peers.members();
        self.channels.keep(|node| members.iter().any(|peer| peer.node == node));
        let silent = members.into_iter().filter(|peer| {
            let lately = |heard: Heard| heard.at.elapsed() < CHECK_EVERY;
            peer.node != self.peers.node && !peer.heard.is_some_and(lately)
        });
        let probes: FuturesUnordered<_> = silent.map(|peer| self.probe(peer)).collect();
        let mut wiped = Vec::new();
        for finding in probes.collect::<Vec<_>>().await.into_iter().flatten() {
            match finding {
                Finding::Wiped(node, addr) => wiped.push((node, addr)),
                Finding::Removed => {
                    let node = self.peers.node;
                    let why = format!(
                        "node {node} was removed from the cluster. To add it again, \
                         delete its data directory, start it with `--join` and run: wharf cluster add-node {node} \
                         --peer {}",
                        self.peers.own.peer_addr
                    );
                    // An earlier reason takes precedence.
                    let _ = self.fatal.try_send(Refused::Removed(why).into());
                }
            }
        }
        wiped.sort_unstable();
        let commands: Vec<_> =
            wiped.iter().map(|(node, addr)| format!("wharf cluster replace {node} --peer {addr}")).collect();
        let message =
            |nodes| format!("{nodes} restarted with a new data directory; to rejoin, run: {}", commands.join("; "));
        self.alarms.set("NODE_WIPED", list(wiped.iter().map(|(node, _)| *node)).map(message));
    }

    /// Logs once when a member stops answering, and once when it is back.
    fn log_reachability(&self, lost: &mut BTreeSet<NodeId>) {
        let members = self.peers.members();
        lost.retain(|node| members.iter().any(|peer| peer.node == *node));
        for PeerView { node: peer, member, heard, reachable, .. } in members {
            if reachable && lost.remove(&peer) {
                tracing::info!(peer, "a member is reachable again");
            } else if !reachable && heard.is_some() && lost.insert(peer) {
                tracing::warn!(peer, addr = member.peer_addr, "a member is unreachable");
            }
        }
    }

    async fn probe(&self, peer: PeerView) -> Option<Finding> {
        let envelope = Some(self.peers.envelope(peer.node, peer.member.incarnation));
        let member = Some(convert::member_to_proto(self.peers.node, &self.peers.own));
        let request = pb::ProbeRequest { envelope, member, ..pb::ProbeRequest::default() };
        let mut client = self.channels.client(peer.node, &peer.member.peer_addr, Purpose::Raft);
        let Ok(Ok(answer)) = timeout(CHECK_EVERY, client.probe(request)).await else { return None };
        let answer = answer.into_inner();
        let ours = self.peers.cluster_id();
        if answer.incarnation != peer.member.incarnation {
            let blank = answer.cluster_id.is_empty() || answer.cluster_id == ours;
            return (blank && !answer.initialized).then_some(Finding::Wiped(peer.node, peer.member.peer_addr));
        }
        self.peers.heard(peer.node, answer.incarnation, answer.health);
        if let Some(member) = answer.member {
            self.peers.told(peer.node, convert::member(member));
        }
        let own = self.raft.server_metrics().borrow_watched().membership_config.clone();
        // A learner may have begun with a snapshot from before it was added.
        let was_member =
            own.membership().get_node(&self.peers.node).is_some_and(|me| me.incarnation == self.peers.own.incarnation);
        let later = answer.membership.as_ref().map(convert::log_id) > *own.log_id();
        let known = answer.known_incarnation == self.peers.own.incarnation;
        (was_member && later && !known && answer.cluster_id == ours).then_some(Finding::Removed)
    }
}
