//! Decides what a node still accepts as its disk fills.
//!
//! Submits stop when every quorum needs a disk whose reserve is in use. A follower that the quorum does not need could still fill
//! its disk, and would then be unable to apply the entries that free it. So it pauses replication at a *floor* that leaves space
//! for a snapshot and a log segment, and catches up from a snapshot once the backlog fits.
//!
//! Accepted work grows up to a *ceiling*, halfway between the start of the reserve and the floor. There the API parks it, and this
//! task returns it when space is free again.
//!
//! Invariant: nothing here waits for Raft's core, which may be waiting for space.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wharf_machine::command::{Command, Op, Unpark};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::space::{SpaceStatus, reserve_bytes};

use crate::raft::apply::State;
use crate::raft::common::{Alarms, Lane, Responder, list_nodes};
use crate::raft::proposals::Proposer;
use crate::raft::store::DataDir;
use crate::raft::transport::{PeerView, Peers};

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A follower also checks after this many bytes of entries.
const CHECK_EVERY_BYTES: u64 = 1 << 20;
/// After it refused a snapshot for lack of space, a node frees what it can for this long.
const SHORTAGE: Duration = Duration::from_secs(60);
/// Between two checks, completions may add this fraction (1/n) of the space above the floor. They are written twice, and the space
/// that they free returns only with a later snapshot.
const ALLOWANCE_DIVISOR: u64 = 16;
/// A completion that frees this many times what it adds needs no allowance.
const MOSTLY_FREES: u64 = 16;

pub struct DiskSpace {
    state: Arc<State>,
    disk: Arc<DataDir>,
    peers: Arc<Peers>,
    proposer: Arc<Proposer>,
    alarms: Arc<Alarms>,
    unchecked_bytes: AtomicU64,
    /// Entries that were admitted recently, and may not have reached the log. It is halved at every periodic check.
    recent_bytes: AtomicU64,
    latest: Mutex<Reading>,
    refused_snapshot: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Reading {
    free_bytes: u64,
    /// The space that a snapshot needs.
    snapshot_bytes: u64,
    is_near_floor: bool,
    is_exhausted: bool,
    is_paused: bool,
    allowance: u64,
    log_allowance: u64,
    growth_allowance: u64,
    headroom: u64,
    has_reserve: bool,
}

impl DiskSpace {
    pub fn new(
        state: Arc<State>,
        disk: Arc<DataDir>,
        peers: Arc<Peers>,
        proposer: Arc<Proposer>,
        alarms: Arc<Alarms>,
    ) -> Self {
        let (unchecked_bytes, recent_bytes, latest, refused_snapshot) = Default::default();
        let space =
            Self { state, disk, peers, proposer, alarms, unchecked_bytes, recent_bytes, latest, refused_snapshot };
        space.check();
        space
    }

    /// The task. It runs until the data directory is closed.
    pub async fn run(self: Arc<Self>, files: PayloadFiles) {
        while !files.is_closed() {
            self.recent_bytes.fetch_sub(self.recent_bytes.load(Relaxed) / 2, Relaxed);
            self.check();
            let disk_bytes = self.headroom();
            if self.state.machine.read().can_unpark(disk_bytes) {
                // A follower's proposer ignores it.
                self.proposer.send(
                    Lane::Settle,
                    &Command { op: Some(Op::Unpark(Unpark { disk_bytes })) },
                    Responder::None,
                );
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// How many more bytes accepted work may store, including those that are reserved.
    pub fn headroom(&self) -> u64 {
        self.latest.lock().headroom
    }

    pub fn has_reserve(&self) -> bool {
        self.latest.lock().has_reserve
    }

    pub fn free_bytes(&self) -> u64 {
        self.latest.lock().free_bytes
    }

    /// Whether freeing space is worth extra writes, and the previous snapshot.
    pub fn is_short(&self) -> bool {
        self.peers.room() != SpaceStatus::Ok || self.has_refused_snapshot()
    }

    pub fn snapshot_fits(&self) -> bool {
        let latest = self.latest.lock();
        latest.free_bytes > latest.snapshot_bytes
    }

    /// Whether space must be freed without a snapshot, because none can be taken.
    pub fn is_exhausted(&self) -> bool {
        self.latest.lock().is_exhausted
    }

    /// Records whether the leader's latest snapshot fitted.
    pub fn note_offer(&self, fits: bool) {
        *self.refused_snapshot.lock() = (!fits).then(Instant::now);
    }

    /// Whether this follower accepts entries of this size.
    pub fn admits_entries(&self, bytes: u64) -> bool {
        if self.unchecked_bytes.fetch_add(bytes, Relaxed) + bytes >= CHECK_EVERY_BYTES {
            self.check();
        }
        let admits = !self.latest.lock().is_paused;
        self.recent_bytes.fetch_add(if admits { bytes } else { 0 }, Relaxed);
        admits
    }

    /// Whether a completion is accepted while submits are not. `stores`: the bytes of the packages that it creates. `logs`: the
    /// bytes that it only adds to the log.
    pub fn admits_completion(&self, stores: u64, logs: u64, frees: u64) -> bool {
        let Reading { allowance, log_allowance, .. } = &mut *self.latest.lock();
        let is_small = |bytes| bytes <= frees / MOSTLY_FREES;
        let admits = (is_small(stores) || *allowance > 0) && (is_small(logs) || *log_allowance > 0);
        if admits {
            (*allowance, *log_allowance) =
                (allowance.saturating_sub(stores), log_allowance.saturating_sub(stores + logs));
        }
        admits
    }

    /// Whether running jobs may store data that frees nothing yet. It gets half of the reserve above the floor, so that it
    /// cannot block the completions that free space.
    pub fn admits_growth(&self, bytes: u64) -> bool {
        let allowance = &mut self.latest.lock().growth_allowance;
        std::mem::replace(allowance, allowance.saturating_sub(bytes)) > 0
    }

    /// The share of live bytes below which a payload file is worth compacting now. None: there is no shortage.
    pub fn compaction_percent(&self) -> Option<u64> {
        let is_blocked = self.latest.lock().is_near_floor || self.has_refused_snapshot();
        self.is_short().then_some(if is_blocked { 97 } else { 80 })
    }

    /// How much compaction may write before a snapshot frees the originals.
    pub fn compaction_budget(&self) -> u64 {
        let Reading { free_bytes, snapshot_bytes, .. } = *self.latest.lock();
        // At least one file if at all possible, since nothing else may free any space.
        let one_file = (self.disk.segment_bytes() / 2).min(free_bytes.saturating_sub(snapshot_bytes) / 8 * 7);
        one_file.max(free_bytes / 2)
    }

    fn has_refused_snapshot(&self) -> bool {
        self.refused_snapshot.lock().is_some_and(|at| at.elapsed() < SHORTAGE)
    }

    fn check(&self) {
        self.unchecked_bytes.store(0, Relaxed);
        let machine = self.state.machine.read();
        let (state_bytes, cached, applied) =
            (machine.snapshot_bytes(u64::MAX), machine.cached_payload_bytes(), machine.applied_index());
        drop(machine);
        let Some((status, free_bytes)) = self.disk.check_space(state_bytes) else { return };
        // A node that cannot write payloads would run out of memory.
        let status = status.max(if self.state.cache.is_failing() { SpaceStatus::Reserve } else { SpaceStatus::Ok });
        let voters: Vec<_> = self.peers.members().into_iter().filter(|peer| peer.voter).collect();
        let space_of = |peer: &PeerView| match peer.heard {
            _ if peer.node == self.peers.node => (status, free_bytes),
            heard => heard
                .map_or((SpaceStatus::Ok, free_bytes), |heard| (heard.room, heard.free_bytes.unwrap_or(free_bytes))),
        };
        let (statuses, mut free): (Vec<_>, Vec<_>) = voters.iter().filter(|peer| peer.reachable).map(space_of).unzip();
        let is_full = lacks_space(voters.len(), &statuses);
        self.proposer.set_disk_full(is_full);
        self.report(voters.iter().filter(|peer| space_of(peer).0 != SpaceStatus::Ok), is_full);

        let (segment, snapshot) = (self.disk.segment_bytes(), state_bytes + state_bytes / 2);
        let is_better_off =
            |(status, free): &(&SpaceStatus, &u64)| **status == SpaceStatus::Ok || **free > free_bytes + segment;
        let is_paused = status != SpaceStatus::Ok
            && statuses.iter().zip(&free).filter(is_better_off).count() > voters.len() / 2
            && free_bytes
                < segment
                    + snapshot
                    + cached
                    + 2 * self.recent_bytes.load(Relaxed)
                    + self.disk.log().bytes_after(Some(applied));
        self.peers.report(|health| {
            (health.disk, health.free_bytes, health.is_paused) = (status as u32, Some(free_bytes), is_paused)
        });
        free.sort_unstable();
        let quorum_free = free.iter().nth_back(voters.len() / 2).map_or(0, |free| free_bytes.min(*free));
        let allowance = quorum_free.saturating_sub(segment + snapshot) / ALLOWANCE_DIVISOR;
        let growth_floor = (segment + snapshot).midpoint(reserve_bytes(state_bytes));
        let below_ceiling = if self.state.cache.is_failing() { 0 } else { quorum_free.saturating_sub(growth_floor) };
        let growth_allowance = below_ceiling.div_ceil(ALLOWANCE_DIVISOR);
        // A payload is written twice. Nothing stays parked while submits are accepted.
        let headroom = (below_ceiling / 2).max(u64::from(!is_full));
        // The rest of the log is kept for an operator's purge.
        let log_space = quorum_free.saturating_sub(snapshot) + self.disk.preallocated_bytes();
        let log_allowance = log_space.saturating_sub(segment / 8) / ALLOWANCE_DIVISOR;
        let is_near_floor = free_bytes < segment + segment / 4 + snapshot;
        let is_exhausted = free_bytes <= snapshot || self.disk.log_waits_for_room();
        *self.latest.lock() = Reading {
            free_bytes,
            snapshot_bytes: snapshot,
            is_near_floor,
            is_exhausted,
            is_paused,
            allowance,
            log_allowance,
            growth_allowance,
            headroom,
            has_reserve: allowance > 0,
        };
    }

    fn report<'a>(&self, short: impl Iterator<Item = &'a PeerView>, is_full: bool) {
        let message =
            |nodes| format!("the disk of {nodes} is nearly full{}", if is_full { ": submits are refused" } else { "" });
        self.alarms.set("DISK_FULL", list_nodes(short.map(|peer| peer.node)).map(message));
    }
}

/// Whether every quorum of the reachable voters needs a disk that is nearly full.
fn lacks_space(voters: usize, answering: &[SpaceStatus]) -> bool {
    let with_space = answering.iter().filter(|status| **status == SpaceStatus::Ok).count();
    with_space < answering.len() && with_space <= voters / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_of_an_unreachable_voter_does_not_count() {
        let (ok, tight) = (SpaceStatus::Ok, SpaceStatus::Reserve);
        let cases: [(usize, &[SpaceStatus], bool); 8] = [
            (0, &[], false),
            (1, &[ok], false),
            (1, &[tight], true),
            (3, &[ok, ok, tight], false),
            (3, &[ok, tight, SpaceStatus::Full], true),
            (3, &[ok, tight], true),
            (3, &[ok, ok], false),
            (3, &[ok], false),
        ];
        for (voters, answering, wanted) in cases {
            assert_eq!(lacks_space(voters, answering), wanted, "{answering:?} of {voters}");
        }
    }
}
