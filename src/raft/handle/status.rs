//! What a node tells of its Raft and its log, for status and metrics.

use std::collections::BTreeMap;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::{Handle, Leader, Refused};
use crate::raft::peers::PeerView;
use crate::raft::types::{Member, TypeConfig};
use crate::types::NodeId;

impl Handle {
    /// How far each member's log is known to agree; empty on followers.
    pub(super) fn matched(&self) -> BTreeMap<NodeId, u64> {
        let replication = self.inner.raft.metrics().borrow_watched().replication.clone();
        let matched = replication.into_iter().flatten();
        matched.filter_map(|(node, id)| Some((node, id?.index))).collect()
    }

    /// Raft's and the log's standing, for status and metrics.
    pub fn status(&self) -> Status {
        let inner = &self.inner;
        let view = inner.raft.metrics().borrow_watched().clone();
        let index = |id: &Option<openraft::alias::LogIdOf<TypeConfig>>| id.as_ref().map_or(0, |id| id.index);
        let matched = self.matched();
        let member = |peer: PeerView| MemberStatus {
            node: peer.node,
            voter: peer.voter,
            reachable: peer.reachable,
            machine_version: match peer.node == inner.peers.node {
                true => Some(inner.peers.machine_version()),
                false => peer.heard.map(|heard| heard.machine_version),
            },
            matched_index: matched.get(&peer.node).copied(),
            member: peer.member,
        };
        let mut metrics = inner.state.counters.metrics();
        metrics.commands_waiting = inner.proposer.waiting() as u64;
        inner.disk.fill_metrics(&mut metrics);
        Status {
            cluster_id: inner.peers.cluster_id().iter().map(|byte| format!("{byte:02x}")).collect(),
            node: self.node(),
            leader: inner.standing.borrow().leader.clone(),
            term: view.current_term,
            last_log_index: view.last_log_index.unwrap_or(0),
            committed_index: index(&view.local_committed),
            applied_index: index(&view.last_applied),
            snapshot_index: index(&view.snapshot),
            purged_index: index(&view.purged),
            members: inner.peers.members().into_iter().map(member).collect(),
            change_under_way: inner.reconfig.under_way(),
            disk: inner.disk.status(),
            alarms: inner.alarms.lock().values().cloned().collect(),
            metrics,
        }
    }
}

/// A member as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    pub node: NodeId,
    pub member: Member,
    pub voter: bool,
    pub reachable: bool,
    /// The highest machine version that it applies, as it last said.
    pub machine_version: Option<u32>,
    /// Only the leader knows.
    pub matched_index: Option<u64>,
}

/// Disk space of the data directory.
#[derive(Clone, Debug, Default)]
pub struct DiskStatus {
    pub path: String,
    pub free_bytes: u64,
    pub total_bytes: u64,
    pub log_bytes: u64,
    pub snapshot_bytes: u64,
    /// OK, RESERVE or FULL.
    pub status: &'static str,
}

/// A standing problem that an operator should see.
#[derive(Clone, Debug)]
pub struct Alarm {
    /// Such as CLOCK_SKEW or DISK_FULL.
    pub name: &'static str,
    pub message: String,
    pub since: crate::types::Wall,
}

/// See [`Handle::status`].
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub cluster_id: String,
    pub node: NodeId,
    pub leader: Option<Leader>,
    pub term: u64,
    pub last_log_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub purged_index: u64,
    pub members: Vec<MemberStatus>,
    /// A change of members is not at its end.
    pub change_under_way: bool,
    pub disk: DiskStatus,
    pub alarms: Vec<Alarm>,
    pub metrics: Metrics,
}

/// Counters and sums since start; times in microseconds. The admin listener turns them into metrics.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub proposals: u64,
    pub commands: u64,
    pub commands_waiting: u64,
    pub proposals_in_flight: u64,
    /// Commands in a batch: count at most 1, 4, 16, 64, 256, 1024, more.
    pub group_sizes: [u64; 7],
    pub fsyncs: u64,
    pub fsync_micros: u64,
    pub fsync_micros_buckets: [u64; 10],
    pub applied_batches: u64,
    pub apply_micros: u64,
    pub apply_micros_buckets: [u64; 10],
    pub log_bytes_written: u64,
    pub snapshots_built: u64,
    pub snapshots_installed: u64,
    pub elections: u64,
    /// Packages that their queue's rules did not let in, by queue and rule.
    pub refused: Vec<Refused>,
}

/// Upper bounds, in microseconds, of the buckets in [`Metrics`]; the last bucket has none.
pub const MICROS_BUCKETS: [u64; 9] = [50, 100, 250, 500, 1_000, 2_500, 10_000, 100_000, 1_000_000];
