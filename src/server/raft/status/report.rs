//! The status report of a node's Raft and log, as the status RPC and the metrics read it.

use wharf_base::types::NodeId;

use super::rejections::Refused;
use crate::raft::interface::Leader;
use crate::raft::types::Member;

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
    pub payload_bytes: u64,
    /// OK, RESERVE or FULL.
    pub status: &'static str,
}

/// A standing problem that an operator should see.
#[derive(Clone, Debug)]
pub struct Alarm {
    /// Such as CLOCK_SKEW or DISK_FULL.
    pub name: &'static str,
    pub message: String,
    pub since: wharf_base::types::Wall,
}

/// See `Handle::status`.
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
    /// Elections that this node started.
    pub elections: u64,
    /// New leaders or terms that this node saw.
    pub leader_changes: u64,
    /// The process's memory limit. 0: none.
    pub memory_limit_bytes: u64,
    /// The bytes of packages above which submits are refused.
    pub memory_budget_bytes: u64,
    /// Payloads in memory that are large enough to move to disk.
    pub payload_cache_bytes: u64,
    /// Payload files that were found damaged.
    pub payload_files_damaged: u64,
    /// Bytes of snapshots received from leaders.
    pub snapshot_received_bytes: u64,
    /// Bytes read by the background scrub.
    pub scrubbed_bytes: u64,
    /// Completed passes of the background scrub.
    pub scrub_passes: u64,
    /// Packages that their queue's rules did not let in, by queue and rule.
    pub refused: Vec<Refused>,
}

/// Upper bounds, in microseconds, of the buckets in [`Metrics`]; the last bucket has none.
pub const MICROS_BUCKETS: [u64; 9] = [50, 100, 250, 500, 1_000, 2_500, 10_000, 100_000, 1_000_000];
