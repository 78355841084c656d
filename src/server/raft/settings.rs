//! The Raft settings that an operator can change.

use std::ops::Range;
use std::time::Duration;

use wharf_base::env::link::Keepalive;
use wharf_base::types::limits;

/// The paces that an operator may set, the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// How often an idle leader tells that it lives.
    pub heartbeat_ms: u64,
    /// A follower that hears nothing elects after a random time between these two.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
    /// A snapshot is due after so many bytes of log.
    pub snapshot_every_log_bytes: u64,
    /// So many bytes of log stay behind a snapshot, so that a follower that was away briefly needs none.
    pub log_keep_bytes: u64,
    /// So many tombstones of a queue are written once, for all snapshots that have them. Only tests set it.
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
    /// After how long a silence of their leader followers stand for election: its lease, and then their random time.
    pub(super) fn patience(&self) -> Range<Duration> {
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
            stretch_len: limits::TOMBSTONES_A_STRETCH,
            payload_cache_bytes: limits::PAYLOAD_CACHE_BYTES,
            scrub_bytes_per_second: limits::SCRUB_BYTES_PER_SECOND,
            keepalive: Keepalive::TO_PEERS,
            memory_limit_bytes: 0,
            holds_version: false,
        }
    }
}

/// A log entry that an operator lets every node pass over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipEntry {
    pub index: u64,
    /// CRC32C of its payload, as the halted node printed it.
    pub crc: u32,
}
