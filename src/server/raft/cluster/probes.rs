//! Probes the members that this node has not heard from. Followers do so too, so that the next leader knows the others' clocks and
//! disks, and the connections for an election are open.
//!
//! A member that has stopped answering is also looked for at its address in `cluster.nodes`, and at the one that it or a peer has
//! announced. Nodes that have all moved therefore find each other without a leader.
//!
//! Invariant: a node stops as removed only if it is in its own membership, and not in a later committed one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesOrdered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::{NodeId, limits};

use super::membership::bootstrap::BootstrapNode;
use crate::raft::apply::Raft;
use crate::raft::common::{Alarms, Fatal, Refused, list_nodes};
use crate::raft::transport::{Channels, PeerView, Peers, Purpose, convert};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A copy is reported until it has been silent for this long.
const COPY_ALARM: Duration = Duration::from_secs(5);

pub struct Prober {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub alarms: Arc<Alarms>,
    pub configured: Vec<BootstrapNode>,
    /// Whether the last round found another process that is this member.
    pub is_copy: AtomicBool,
    pub fatal: mpsc::Sender<Fatal>,
}

enum Finding {
    /// This node is not in a membership that is later than its own.
    Removed,
    /// That member answers with a new data directory.
    Wiped(NodeId, String),
    /// A peer has heard another process with this node's incarnation at this address.
    Twin(String),
}

impl Prober {
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        let limit = Duration::from_millis(limits::PROBE_MS);
        match self.peers.members().len() {
            // There is no peer to ask. But this directory may predate the cluster's growth, and then the others will probe it.
            1 => sleep(limit).await,
            _ => self.round(limit).await,
        }
        self.peers.eligibility.set_asked();
        let mut unreachable = BTreeSet::new();
        loop {
            let _ = timeout(CHECK_EVERY, self.peers.disputed.notified()).await;
            if self.raft.metrics().borrow_watched().running_state.is_err() {
                return;
            }
            self.round(CHECK_EVERY).await;
            self.log_reachability(&mut unreachable);
        }
    }

    async fn round(&self, limit: Duration) {
        let members = self.peers.members();
        self.channels.keep(|node| members.iter().any(|peer| peer.node == node));
        let others = members.into_iter().filter(|peer| peer.node != self.peers.node);
        let (mut wiped, mut twin) = (Vec::new(), None);
        for finding in join_all(others.map(|peer| self.probe(peer, limit))).await.into_iter().flatten() {
            match finding {
                Finding::Wiped(node, addr) => wiped.push((node, addr)),
                Finding::Twin(addr) => twin = Some(addr),
                Finding::Removed => {
                    let node = self.peers.node;
                    let why = format!(
                        "node {node} was removed from the cluster, or replaced. If `wharf cluster status` does not list it, \
                         delete its data directory, start it with `--join` and run: wharf cluster add-node {node} \
                         --peer {}",
                        self.peers.own.peer_addr
                    );
                    // An earlier reason takes precedence.
                    let _ = self.fatal.try_send(Refused::Removed(why).into());
                }
            }
        }
        let commands: Vec<_> =
            wiped.iter().map(|(node, addr)| format!("wharf cluster replace {node} --peer {addr}")).collect();
        let message =
            |nodes| format!("{nodes} restarted with a new data directory; to rejoin, run: {}", commands.join("; "));
        self.alarms.set("NODE_WIPED", list_nodes(wiped.iter().map(|(node, _)| *node)).map(message));
        self.check_copies(twin, limit).await;
    }

    /// A peer may only remember this node's previous run, so the other process must answer itself.
    async fn check_copies(&self, twin: Option<String>, limit: Duration) {
        let (node, own) = (self.peers.node, &self.peers.own);
        let mut original = None;
        if let Some(addr) = twin
            && let Some(answer) = self.ask(node, own.incarnation, &addr, Purpose::Probe, limit).await
            && answer.incarnation == own.incarnation
            && answer
                .health
                .and_then(|health| health.process)
                .is_none_or(|process| process.id != self.peers.eligibility.process_id)
        {
            original = Some(format!("this node is a copy of node {node}, which is running at {addr}"));
            if self.peers.voter_count() > 2 {
                self.peers.eligibility.mark_as_copy();
            }
        }
        if self.is_copy.swap(original.is_some(), Ordering::Relaxed) != original.is_some() {
            self.peers.set_needs_operator(original.is_some());
            self.peers.set_waiting(original.clone());
        }
        let describe = |(node, addr): (NodeId, String)| match self.peers.member(node) {
            Some(member) if member.peer_addr == addr => {
                format!("a copy of node {node} is running elsewhere with the same configuration, and is ignored")
            }
            _ => format!("a copy of node {node}, which advertises {addr}, is running and is ignored"),
        };
        let all = original.into_iter().chain(self.peers.copies(COPY_ALARM).into_iter().map(describe));
        self.alarms.set("NODE_COPIED", all.reduce(|all, next| format!("{all}; {next}")));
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

    async fn ask(
        &self,
        node: NodeId,
        incarnation: u64,
        addr: &str,
        purpose: Purpose,
        limit: Duration,
    ) -> Option<pb::ProbeResponse> {
        let request = pb::ProbeRequest {
            envelope: Some(self.peers.envelope(node, incarnation)),
            member: Some(convert::member_to_proto(self.peers.node, &self.peers.own)),
            is_copy: self.is_copy.load(Ordering::Relaxed),
            ..pb::ProbeRequest::default()
        };
        let mut client = self.channels.client(node, addr, purpose);
        Some(timeout(limit, client.probe(request)).await.ok()?.ok()?.into_inner())
    }

    async fn probe(&self, peer: PeerView, limit: Duration) -> Option<Finding> {
        let configured =
            self.configured.iter().find(|listed| listed.node == peer.node).map(|listed| &*listed.peer_addr);
        let ask = async |addr: String| {
            let purpose = if addr == peer.member.peer_addr { Purpose::Raft } else { Purpose::Probe };
            self.ask(peer.node, peer.member.incarnation, &addr, purpose, limit).await.map(|answer| (addr, answer))
        };
        let addrs = self.peers.addresses_to_probe(peer.node, CHECK_EVERY, configured);
        let (mut answers, mut wiped) = (addrs.into_iter().map(ask).collect::<FuturesOrdered<_>>(), None);
        while let Some(answer) = answers.next().await {
            let Some((addr, answer)) = answer else { continue };
            if answer.incarnation == peer.member.incarnation {
                if addr != peer.member.peer_addr {
                    tracing::info!(peer = peer.node, addr, "found a member at another address");
                }
                return self.take_answer(&addr, answer);
            }
            let is_blank =
                !answer.initialized && (answer.cluster_id.is_empty() || answer.cluster_id == self.peers.cluster_id());
            wiped = wiped.or(is_blank.then_some(Finding::Wiped(peer.node, addr)));
        }
        wiped
    }

    fn take_answer(&self, addr: &str, answer: pb::ProbeResponse) -> Option<Finding> {
        self.peers.record_response(answer.node, answer.incarnation, answer.health);
        if let Some(member) = answer.member {
            self.peers.found(answer.node, addr, convert::member(member));
        }
        self.peers.compare(answer.acknowledged);
        let mut twin = None;
        for pb::Location { node, incarnation, peer_addr, process } in answer.locations {
            if node != self.peers.node {
                self.peers.announce(node, incarnation, &peer_addr);
            } else if incarnation == self.peers.own.incarnation && process != self.peers.eligibility.process_id {
                twin = Some(Finding::Twin(peer_addr));
            }
        }
        let own = self.raft.server_metrics().borrow_watched().membership_config.clone();
        // A learner may have begun with a snapshot from before it was added.
        let was_member =
            own.membership().get_node(&self.peers.node).is_some_and(|me| me.incarnation == self.peers.own.incarnation);
        let later = answer.membership.as_ref().map(convert::log_id) > *own.log_id();
        let known = answer.known_incarnation == self.peers.own.incarnation;
        (was_member && later && !known && answer.cluster_id == self.peers.cluster_id())
            .then_some(Finding::Removed)
            .or(twin)
    }
}
