//! Probes the members that this node has not heard from. Followers do so too, so that the next leader knows the others' clocks and
//! disks, and the connections for an election are open.
//!
//! A member that has stopped answering is also looked for at its address in `cluster.nodes`, and at the one that it or a peer has
//! announced. Nodes that have all moved therefore find each other without a leader.
//!
//! Each member is probed by its own loop, so a slow or silent one does not delay the probes of another.
//!
//! Invariant: a node stops as removed only if it is in its own membership, and not in a later committed one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::NodeId;

use super::membership::bootstrap::BootstrapNode;
use super::membership::catch_up::CatchUp;
use crate::raft::apply::Raft;
use crate::raft::common::{Alarms, Fatal, Member, Refused};
use crate::raft::transport::{Channels, PeerView, Peers, Purpose, convert};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A copy is reported until it has been silent for this long.
const COPY_ALARM: Duration = Duration::from_secs(5);

pub struct Prober {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub alarms: Arc<Alarms>,
    pub catch_up: Arc<CatchUp>,
    /// How long a node without peers waits for a probe before it takes part in Raft.
    pub listen_for: Duration,
    pub configured: Vec<BootstrapNode>,
    /// What the latest probe of each member found.
    pub findings: Mutex<BTreeMap<NodeId, Finding>>,
    pub fatal: mpsc::Sender<Fatal>,
}

pub enum Finding {
    /// The member answers at this address with a new data directory.
    Wiped(String),
    /// A node with the member's id answers at this address, and belongs to another cluster.
    OtherCluster(String),
    /// This node is a copy: the member has heard another process with this node's incarnation, which answers at this address.
    Original(String),
}

/// The address of the node that this one is a copy of.
fn original(findings: &BTreeMap<NodeId, Finding>) -> Option<&str> {
    findings.values().find_map(|finding| match finding {
        Finding::Original(addr) => Some(&**addr),
        Finding::Wiped(_) | Finding::OtherCluster(_) => None,
    })
}

impl Prober {
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        match self.peers.members().len() {
            // There is no peer to ask. But this directory may predate the cluster's growth, and then the others will probe it.
            1 => sleep(self.listen_for).await,
            _ => drop(join_all(self.others().into_iter().map(|node| self.check(node, CHECK_EVERY))).await),
        }
        self.peers.eligibility.set_asked();
        let (mut watched, mut watches, mut unreachable) = (BTreeSet::new(), FuturesUnordered::new(), BTreeSet::new());
        while self.raft.metrics().borrow_watched().running_state.is_ok() {
            let others = self.others();
            self.channels.keep(|node| node == self.peers.node || others.contains(&node));
            watches.extend(others.into_iter().filter(|node| watched.insert(*node)).map(|node| self.watch(node)));
            tokio::select! {
                biased;
                Some(node) = watches.next() => watched.retain(|other| *other != node),
                () = sleep(CHECK_EVERY) => self.log_reachability(&mut unreachable),
            }
        }
    }

    fn others(&self) -> Vec<NodeId> {
        self.peers.members().into_iter().map(|peer| peer.node).filter(|node| *node != self.peers.node).collect()
    }

    /// Checks a node every [`CHECK_EVERY`], or without a pause if its probes take longer. Returns it once it is no longer a member.
    async fn watch(&self, node: NodeId) -> NodeId {
        let mut pause = CHECK_EVERY;
        loop {
            let started = Instant::now();
            if !self.check(node, pause).await {
                return node;
            }
            pause = CHECK_EVERY.saturating_sub(started.elapsed());
            let _ = timeout(pause, self.peers.disputed.notified()).await;
        }
    }

    /// Probes a node unless it was heard within this time, and updates the alarms. Returns whether it is a member.
    async fn check(&self, node: NodeId, heard_within: Duration) -> bool {
        let member = self.peers.member(node);
        let finding = match &member {
            Some(member) => self.probe(node, member, heard_within).await,
            None => None,
        };
        let mut findings = self.findings.lock();
        let was_copy = original(&findings).is_some();
        match finding {
            Some(finding) => findings.insert(node, finding),
            None => findings.remove(&node),
        };
        self.report_wiped(&findings);
        self.report_copies(original(&findings), was_copy);
        member.is_some()
    }

    fn report_wiped(&self, findings: &BTreeMap<NodeId, Finding>) {
        let describe = |(node, finding): (&NodeId, &Finding)| match finding {
            Finding::Wiped(addr) => Some(format!(
                "node {node} restarted with a new data directory; to rejoin, run: wharf cluster replace {node} --peer {addr}"
            )),
            Finding::OtherCluster(addr) => Some(format!(
                "node {node} at {addr} now belongs to a different cluster; if it formed that by accident, stop it and move its \
                 data away before you replace it"
            )),
            Finding::Original(_) => None,
        };
        let all = findings.iter().filter_map(describe);
        self.alarms.set("NODE_WIPED", all.reduce(|all, next| format!("{all}; {next}")));
    }

    fn report_copies(&self, original: Option<&str>, was_copy: bool) {
        let original =
            original.map(|addr| format!("this node is a copy of node {}, which is running at {addr}", self.peers.node));
        if was_copy != original.is_some() {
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

    async fn ask(&self, node: NodeId, incarnation: u64, addr: &str, purpose: Purpose) -> Option<pb::ProbeResponse> {
        let request = pb::ProbeRequest {
            envelope: Some(self.peers.envelope(node, incarnation)),
            member: Some(convert::member_to_proto(self.peers.node, &self.peers.own)),
            is_copy: original(&self.findings.lock()).is_some(),
            has_leader: self.catch_up.check().is_none(),
            ..pb::ProbeRequest::default()
        };
        let mut client = self.channels.client(node, addr, purpose);
        let answer = timeout(self.peers.timeouts(node).call(), client.probe(request)).await.ok()?;
        // Another node has this IP address now. New connections resolve the name again.
        if answer.as_ref().is_err_and(|status| status.code() == tonic::Code::FailedPrecondition) {
            self.channels.keep(|other| other != node);
        }
        Some(answer.ok()?.into_inner())
    }

    async fn probe(&self, node: NodeId, member: &Member, heard_within: Duration) -> Option<Finding> {
        let configured = self.configured.iter().find(|listed| listed.node == node).map(|listed| &*listed.peer_addr);
        let (mut wiped, mut other_cluster) = (None, None);
        for addr in self.peers.addresses_to_probe(node, heard_within, configured) {
            let purpose = if addr == member.peer_addr { Purpose::Raft } else { Purpose::Probe };
            let sent = Instant::now();
            let Some(answer) = self.ask(node, member.incarnation, &addr, purpose).await else { continue };
            if answer.incarnation == member.incarnation {
                self.peers.record_round_trip(node, sent.elapsed());
                if addr != member.peer_addr {
                    tracing::info!(peer = node, addr, "found a member at another address");
                }
                self.stop_if_removed(&answer);
                let twin = self.record_answer(&addr, answer)?;
                return self.check_twin(twin).await;
            }
            if !answer.cluster_id.is_empty() && answer.cluster_id != self.peers.cluster_id() {
                other_cluster.get_or_insert(Finding::OtherCluster(addr));
            } else if !answer.initialized {
                wiped.get_or_insert(Finding::Wiped(addr));
            }
        }
        wiped.inspect(|_| self.peers.record_wiped(node)).or(other_cluster)
    }

    /// Updates the peer table. Returns the address at which the peer has heard another process with this node's incarnation.
    fn record_answer(&self, addr: &str, answer: pb::ProbeResponse) -> Option<String> {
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
                twin = Some(peer_addr);
            }
        }
        twin
    }

    /// A peer may only remember this node's previous run, so the other process must answer itself.
    async fn check_twin(&self, addr: String) -> Option<Finding> {
        let incarnation = self.peers.own.incarnation;
        let answer = self.ask(self.peers.node, incarnation, &addr, Purpose::Probe).await?;
        let process = answer.health.and_then(|health| health.process).map(|process| process.id);
        if answer.incarnation != incarnation || process == Some(self.peers.eligibility.process_id) {
            return None;
        }
        if self.peers.voter_count() > 2 {
            self.peers.eligibility.mark_as_copy();
        }
        Some(Finding::Original(addr))
    }

    fn stop_if_removed(&self, answer: &pb::ProbeResponse) {
        let (node, incarnation) = (self.peers.node, self.peers.own.incarnation);
        let own = self.raft.server_metrics().borrow_watched().membership_config.clone();
        // A learner may have begun with a snapshot from before it was added.
        let was_member = own.membership().get_node(&node).is_some_and(|me| me.incarnation == incarnation);
        let later = answer.membership.as_ref().map(convert::log_id) > *own.log_id();
        let known = answer.known_incarnation == incarnation;
        if was_member && later && !known && answer.cluster_id == self.peers.cluster_id() {
            let why = format!(
                "node {node} was removed from the cluster, or replaced. If `wharf cluster status` does not list it, \
                 delete its data directory, start it with `--join` and run: wharf cluster add-node {node} --peer {}",
                self.peers.own.peer_addr
            );
            // An earlier reason takes precedence.
            let _ = self.fatal.try_send(Refused::Removed(why).into());
        }
    }
}
