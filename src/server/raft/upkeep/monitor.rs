//! Detects faults that do not stop a node: a hung disk, wrong clocks, a replica whose log or state has changed, and memory
//! that runs out. It raises alarms, and the leader acts on some of them.
//!
//! Invariant: nothing here waits for Raft's core or for another node, because either may be what hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use wharf_base::types::{NodeId, limits};
use wharf_machine::command::{CheckState, Command, Op, SetNodeMemory};

use super::shortages;
use crate::raft::apply::{Raft, State};
use crate::raft::cluster::membership::reconfig::Reconfig;
use crate::raft::common::{Alarms, Lane, Responder, Standing, list_nodes};
use crate::raft::proposals::{Proposer, Stamper};
use crate::raft::replication::Progress;
use crate::raft::store::DataDir;
use crate::raft::transport::{PeerView, Peers};

const EVERY: Duration = Duration::from_millis(500);
const DISK_STALL: Duration = Duration::from_millis(limits::DISK_STALL_MS);
const SLOW_FLUSH: Duration = Duration::from_secs(1);
const SLOW_FLUSH_WINDOW: Duration = Duration::from_secs(30);
/// A stalled leader hands over this much after the alarm, so that its peers have learned why.
const HAND_OVER_AFTER: Duration = Duration::from_secs(1);
const EVENT_ALARM: Duration = Duration::from_millis(limits::EVENT_ALARM_MS);
const STATE_CHECK: Duration = Duration::from_millis(limits::STATE_CHECK_MS);
/// Hashing a large state takes at most this fraction (1/n) of one CPU.
const STATE_CHECK_SHARE: u32 = 100;

pub struct Monitor {
    pub raft: Raft,
    pub state: Arc<State>,
    pub peers: Arc<Peers>,
    pub proposer: Arc<Proposer>,
    pub stamper: Arc<Stamper>,
    pub reconfig: Arc<Reconfig>,
    pub progress: Arc<Progress>,
    pub disk: Arc<DataDir>,
    pub standing: watch::Receiver<Standing>,
    pub alarms: Arc<Alarms>,
}

/// Measures how long the log has been flushing without finishing a flush.
#[derive(Default)]
struct Stall {
    /// The number of finished flushes at the previous check, if one was in progress.
    flushing: Option<u64>,
    lasted: Duration,
    /// The recent slow flushes, by number: when each was last seen, and how long it had lasted.
    slow: BTreeMap<u64, (Instant, Duration)>,
}

impl Stall {
    /// Counts checks instead of elapsed time, so that a process that was paused does not blame its disk.
    fn check(&mut self, flushing: Option<u64>) -> Duration {
        let same = flushing.is_some() && flushing == self.flushing;
        (self.flushing, self.lasted) = (flushing, if same { self.lasted + EVERY } else { Duration::ZERO });
        self.slow.extend(flushing.filter(|_| same).map(|flush| (flush, (Instant::now(), self.lasted))));
        self.slow.retain(|_, (at, _)| at.elapsed() < SLOW_FLUSH_WINDOW);
        self.lasted
    }

    /// The longest recent flush, if several were slow. Otherwise zero.
    fn slow_flush(&self) -> Duration {
        let longest = self.slow.values().map(|(_, lasted)| *lasted).max();
        longest.filter(|longest| self.slow.len() > 1 && *longest >= SLOW_FLUSH).unwrap_or_default()
    }
}

impl Monitor {
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        let metrics = self.raft.metrics();
        let (mut stall, mut diverged, mut checked) = (Stall::default(), BTreeSet::new(), Instant::now());
        let mut has_quorum = Instant::now();
        while metrics.borrow_watched().running_state.is_ok() {
            sleep(EVERY).await;
            let others: Vec<_> = self.peers.members().into_iter().filter(|peer| peer.node != self.peers.node).collect();
            self.check_disks(&others, stall.check(self.disk.flushing())).await;
            self.check_slow_disks(&others, stall.slow_flush());
            self.reconfig.catch_up.check();
            self.check_quorum(&mut has_quorum);
            self.check_clocks();
            self.check_logs();
            self.check_replication(&others);
            self.check_states(&others, &mut diverged, &mut checked);
            self.check_memory(&others);
            self.check_shortages();
        }
    }

    fn leads(&self) -> bool {
        self.standing.borrow().leading.is_some()
    }

    /// Proposes a command if this node leads. It is not retried.
    fn propose(&self, op: Op) {
        if self.leads() {
            self.proposer.send(Lane::Settle, &Command { op: Some(op) }, Responder::None);
        }
    }

    async fn check_disks(&self, others: &[PeerView], own: Duration) {
        self.peers.report(|health| health.stalled_ms = own.as_millis() as u64);
        // A node whose Raft core waits for the disk answers no probe, but it still sends them.
        let runs = |node| self.peers.last_contact(node).is_some_and(|at| at.elapsed() < DISK_STALL);
        let stalled = others.iter().filter(|peer| peer.stalled() >= DISK_STALL && runs(peer.node));
        let stalled: BTreeSet<NodeId> =
            stalled.map(|peer| peer.node).chain((own >= DISK_STALL).then_some(self.peers.node)).collect();
        let message = |nodes| format!("a log flush on {nodes} has not finished for more than {DISK_STALL:?}");
        self.alarms.set("DISK_STALLED", list_nodes(stalled.iter().copied()).map(message));
        let slow = others.iter().filter(|peer| peer.has_slow_disk()).map(|peer| peer.node);
        if own >= DISK_STALL + HAND_OVER_AFTER
            && self.leads()
            && let Some(to) = self.reconfig.view().relief(&slow.chain(stalled).collect())
        {
            tracing::warn!(to, "the disk is stalled; transferring leadership");
            // It is tried again at the next check.
            let _ = timeout(EVERY, self.raft.trigger().transfer_leader(to)).await;
        }
    }

    fn check_slow_disks(&self, others: &[PeerView], own: Duration) {
        self.peers.report(|health| health.slow_flush_ms = own.as_millis() as u64);
        let others =
            others.iter().filter(|peer| peer.reachable).filter_map(|peer| Some((peer.node, peer.heard?.slow_flush)));
        let slow: BTreeMap<_, _> = others.chain([(self.peers.node, own)]).filter(|(_, took)| !took.is_zero()).collect();
        let message = |nodes| format!("log flushes on {nodes} take more than {SLOW_FLUSH:?}");
        self.alarms.set("DISK_SLOW", list_nodes(slow.into_keys()).map(message));
    }

    /// `last`: when this node last had a leader, or could reach enough voters to elect one.
    fn check_quorum(&self, last: &mut Instant) {
        let voters: Vec<_> = self.peers.members().into_iter().filter(|peer| peer.voter).collect();
        let lost: Vec<_> = voters.iter().filter(|peer| !peer.reachable).collect();
        if self.standing.borrow().leader.is_some() || voters.is_empty() || 2 * lost.len() < voters.len() {
            *last = Instant::now();
        }
        let message = |nodes| {
            format!(
                "there is no quorum without {nodes}; start them. No answer comes from {}: if they have moved, list their new \
                 addresses in cluster.nodes. If their data is lost for good, stop this node and run `wharf cluster recover`",
                lost.iter().map(|peer| &*peer.member.peer_addr).collect::<Vec<_>>().join(", ")
            )
        };
        let is_due = last.elapsed() >= Duration::from_millis(limits::NO_QUORUM_MS);
        self.alarms.set("NO_QUORUM", list_nodes(lost.iter().map(|peer| peer.node)).filter(|_| is_due).map(message));
    }

    fn check_clocks(&self) {
        let skewed = if self.leads() { self.stamper.skewed() } else { Vec::new() };
        let off: Vec<_> = skewed.iter().map(|(node, ms)| format!("node {node} by {ms} ms")).collect();
        let message = format!("clocks differ from the quorum's: {}", off.join(", "));
        self.alarms.set("CLOCK_SKEW", (!off.is_empty()).then_some(message));

        let jump = self.peers.clock.last_jump().filter(|(at, _)| at.elapsed() < EVENT_ALARM);
        let message = |(_, ms)| format!("the system clock of node {} jumped by {ms} ms", self.peers.node);
        self.alarms.set("CLOCK_JUMP", jump.map(message));
    }

    fn check_replication(&self, others: &[PeerView]) {
        let view = self.raft.metrics().borrow_watched().clone();
        let matched = |peer: &PeerView| Some(view.replication.as_ref()?.get(&peer.node)?.map_or(0, |id| id.index));
        // A member whose Raft core waits for disk space answers nothing, but it still sends probes.
        let runs = |peer: &PeerView| {
            peer.is_out_of_space() && self.peers.last_contact(peer.node).is_some_and(|at| at.elapsed() < DISK_STALL)
        };
        let others: Vec<_> =
            others.iter().map(|peer| PeerView { reachable: peer.reachable || runs(peer), ..peer.clone() }).collect();
        let peers: Vec<_> = others.iter().filter_map(|peer| Some((peer, matched(peer)?))).collect();
        // The end of the log, because a stalled member may be what keeps entries from being committed.
        self.progress.update(&peers, view.last_log_index.unwrap_or(0));
        self.alarms.set("REPLICATION_STALLED", self.progress.alarm());
    }

    fn check_logs(&self) {
        let message =
            |nodes| format!("{nodes} recently lost acknowledged log entries, and needed them from the leader again");
        self.alarms.set("LOG_REVERTED", list_nodes(self.peers.acks.reverted_within(EVENT_ALARM)).map(message));
    }

    /// `diverged`: the peers whose last comparable hash differed from this node's.
    fn check_states(&self, others: &[PeerView], diverged: &mut BTreeSet<NodeId>, proposed: &mut Instant) {
        let own = self.state.checks.latest();
        if proposed.elapsed() >= STATE_CHECK.max(own.took * STATE_CHECK_SHARE) {
            *proposed = Instant::now();
            self.propose(Op::CheckState(CheckState {}));
        }
        self.peers.report(|health| (health.checked_index, health.checked_hash) = (own.index, own.hash));
        diverged.retain(|node| others.iter().any(|peer| peer.node == *node));
        for peer in others {
            match peer.heard.map(|heard| heard.checked).filter(|(index, _)| *index == own.index) {
                Some((_, hash)) if hash != own.hash => diverged.insert(peer.node),
                Some(_) => diverged.remove(&peer.node),
                None => continue,
            };
        }
        let message = |nodes| format!("the state of node {} differs from that of {nodes}", self.peers.node);
        self.alarms.set("STATE_DIVERGED", list_nodes(diverged.iter().copied()).map(message));
    }

    fn check_shortages(&self) {
        let now = self.peers.env().clock.wall();
        let machine = self.state.machine.read();
        let visible = |_: &str| !machine.access().is_enabled();
        for alarm in shortages::ALARMS {
            self.alarms.set(alarm, shortages::message(alarm, &machine, now, &visible));
        }
    }

    fn check_memory(&self, others: &[PeerView]) {
        let machine = self.state.machine.read();
        let (recorded, is_near, budget) =
            (machine.node_memory(), machine.is_near_node_memory(), machine.memory_budget());
        drop(machine);
        // A member that has not reported yet may be the one whose limit is recorded.
        let limits = others.iter().map(|peer| peer.heard.map_or(recorded, |heard| heard.memory_limit));
        let bytes = limits.chain([self.peers.health().memory_limit]).filter(|bytes| *bytes > 0).min().unwrap_or(0);
        if bytes != recorded {
            self.propose(Op::SetNodeMemory(SetNodeMemory { bytes }));
        }
        let message = || {
            let (limit, budget) = (bytesize::ByteSize(recorded), bytesize::ByteSize(budget));
            format!("a node's memory limit of {limit} allows {budget} of packages, and the cluster is nearly full")
        };
        self.alarms.set("MEMORY_LIMIT", is_near.then(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_disk_is_not_stalled() {
        let mut stall = Stall::default();
        let checks = [None, None, Some(1), Some(2), Some(2), Some(2), Some(3)].map(|flushing| stall.check(flushing));
        assert_eq!(checks, [0, 0, 0, 0, 1, 2, 0].map(|count| EVERY * count));
        assert_eq!(stall.slow_flush(), Duration::ZERO, "a single slow flush is ignored");
        stall.check(Some(3));
        assert_eq!(stall.slow_flush(), 2 * EVERY);
    }
}
