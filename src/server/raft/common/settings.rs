//! The Raft settings that an operator can change.

use std::ops::Range;
use std::time::Duration;

use wharf_base::env::link::Keepalive;
use wharf_base::types::limits;

/// Raft's timing and sizing settings. They should be the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// The interval between an idle leader's heartbeats.
    pub heartbeat_ms: u64,
    /// A follower that has lost the leader starts an election after a random time between these two.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
    /// A snapshot is due after this many bytes of log.
    pub snapshot_every_log_bytes: u64,
    /// The bytes of log that are kept before a snapshot, so that a follower can catch up from a short outage without one.
    pub log_keep_bytes: u64,
    /// The number of tombstones per part, a file that successive snapshots share. Only tests change it.
    pub stretch_len: u64,
    /// Bytes of payloads that stay in memory.
    pub payload_cache_bytes: u64,
    /// How fast the background scrub reads. 0 disables it.
    pub scrub_bytes_per_second: u64,
    pub keepalive: Keepalive,
    /// The memory that this process may use. 0: no limit.
    pub memory_limit_bytes: u64,
    /// The machine version is raised only on request.
    pub holds_version: bool,
}

impl Tuning {
    /// The range of time after which followers of a silent leader start an election: its lease plus their random timeout.
    pub(crate) fn election_timeout(&self) -> Range<Duration> {
        let after = |random_ms| Duration::from_millis(self.election_max_ms + random_ms);
        after(self.election_min_ms)..after(self.election_max_ms)
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat_ms: limits::HEARTBEAT_MS,
            election_min_ms: limits::ELECTION_MIN_MS,
            election_max_ms: limits::ELECTION_MAX_MS,
            snapshot_every_log_bytes: limits::SNAPSHOT_EVERY_LOG_BYTES,
            log_keep_bytes: limits::LOG_KEEP_BYTES,
            stretch_len: limits::TOMBSTONES_PER_STRETCH,
            payload_cache_bytes: limits::PAYLOAD_CACHE_BYTES,
            scrub_bytes_per_second: limits::SCRUB_BYTES_PER_SECOND,
            keepalive: Keepalive::TO_PEERS,
            memory_limit_bytes: 0,
            holds_version: false,
        }
    }
}

/// A log entry that an operator has configured every node to skip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipEntry {
    pub index: u64,
    /// CRC32C of its payload, as the halted node printed it.
    pub crc: u32,
}
