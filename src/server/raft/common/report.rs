//! The status report of a node's Raft and log, as the status RPC and the metrics read it.

use wharf_base::types::NodeId;

use super::interface::Leader;
use super::rejections::Refused;
use super::types::Member;

#[derive(Clone, Debug)]
pub struct MemberStatus {
    pub node: NodeId,
    pub member: Member,
    pub voter: bool,
    pub reachable: bool,
    /// The highest machine version that it supports, as it last reported.
    pub machine_version: Option<u32>,
    /// Only the leader knows.
    pub matched_index: Option<u64>,
}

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

#[derive(Clone, Debug)]
pub struct Alarm {
    /// Such as CLOCK_SKEW or DISK_FULL.
    pub name: &'static str,
    pub message: String,
    pub since: wharf_base::types::Wall,
}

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
    pub change_under_way: bool,
    pub disk: DiskStatus,
    pub alarms: Vec<Alarm>,
    pub metrics: Metrics,
}

/// Counters and gauges, which the admin listener exports. Counters start at 0 with the process.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub proposals: u64,
    pub commands: u64,
    pub commands_waiting: u64,
    pub proposals_in_flight: u64,
    /// A histogram of commands per batch, with the upper bounds 1, 4, 16, 64, 256, 1024 and infinity.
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
    pub payload_files_damaged: u64,
    /// Bytes of snapshots received from leaders.
    pub snapshot_received_bytes: u64,
    pub scrubbed_bytes: u64,
    pub scrub_passes: u64,
    /// Packages that failed validation, by queue and rule.
    pub refused: Vec<Refused>,
}

/// Upper bounds, in microseconds, of the buckets in [`Metrics`]; the last bucket has none.
pub const MICROS_BUCKETS: [u64; 9] = [50, 100, 250, 500, 1_000, 2_500, 10_000, 100_000, 1_000_000];
