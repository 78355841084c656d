//! The counters behind Raft's [`Metrics`], which `Handle::status` reads.
//!
//! Invariants: apart from gauges, the values only increase. They are never used for synchronization.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::rejections;
use super::report::{MICROS_BUCKETS, Metrics};

/// Upper bounds of the group sizes in [`Metrics`]; the last bucket has none.
const GROUP_BUCKETS: [u64; 6] = [1, 4, 16, 64, 256, 1024];

#[derive(Default)]
pub struct Counters {
    pub proposals: AtomicU64,
    pub commands: AtomicU64,
    pub proposals_in_flight: AtomicU64,
    group_sizes: [AtomicU64; 7],
    applied_batches: AtomicU64,
    apply_micros: AtomicU64,
    apply_micros_buckets: [AtomicU64; 10],
    pub snapshots_built: AtomicU64,
    pub snapshots_installed: AtomicU64,
    pub snapshot_received_bytes: AtomicU64,
    pub scrubbed_bytes: AtomicU64,
    pub scrub_passes: AtomicU64,
    pub elections: AtomicU64,
    pub leader_changes: AtomicU64,
    pub refused: rejections::Tally,
}

impl Counters {
    pub fn group(&self, commands: usize) {
        let commands = commands as u64;
        self.proposals.fetch_add(1, Relaxed);
        self.commands.fetch_add(commands, Relaxed);
        self.group_sizes[bucket(&GROUP_BUCKETS, commands)].fetch_add(1, Relaxed);
    }

    pub fn applied(&self, took: Duration) {
        let micros = took.as_micros() as u64;
        self.applied_batches.fetch_add(1, Relaxed);
        self.apply_micros.fetch_add(micros, Relaxed);
        self.apply_micros_buckets[bucket(&MICROS_BUCKETS, micros)].fetch_add(1, Relaxed);
    }

    pub fn metrics(&self) -> Metrics {
        let load = |counter: &AtomicU64| counter.load(Relaxed);
        Metrics {
            proposals: load(&self.proposals),
            commands: load(&self.commands),
            proposals_in_flight: load(&self.proposals_in_flight),
            group_sizes: self.group_sizes.each_ref().map(load),
            applied_batches: load(&self.applied_batches),
            apply_micros: load(&self.apply_micros),
            apply_micros_buckets: self.apply_micros_buckets.each_ref().map(load),
            snapshots_built: load(&self.snapshots_built),
            snapshots_installed: load(&self.snapshots_installed),
            snapshot_received_bytes: load(&self.snapshot_received_bytes),
            scrubbed_bytes: load(&self.scrubbed_bytes),
            scrub_passes: load(&self.scrub_passes),
            elections: load(&self.elections),
            leader_changes: load(&self.leader_changes),
            refused: self.refused.all(),
            ..Metrics::default()
        }
    }
}

/// The first bucket whose bound is at least `value`, or else the overflow bucket.
fn bucket(bounds: &[u64], value: u64) -> usize {
    bounds.partition_point(|bound| *bound < value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_falls_into_the_bucket_that_bounds_it() {
        assert_eq!(bucket(&GROUP_BUCKETS, 1), 0);
        assert_eq!(bucket(&GROUP_BUCKETS, 5), 2);
        assert_eq!(bucket(&GROUP_BUCKETS, 1024), 5);
        assert_eq!(bucket(&GROUP_BUCKETS, 1025), 6);
        assert_eq!(bucket(&MICROS_BUCKETS, u64::MAX), 9);
    }
}
