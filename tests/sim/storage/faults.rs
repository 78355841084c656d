//! The faults that the seeded and directed tests combine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use wharf_base::types::limits::DISK_RESERVE_BYTES;
use wharf_storage::disk::{Crash, Disk};
use wharf_testkit::sim::simulator::{DIR, files, host};

use super::cluster::{Cluster, MIB, PATIENCE};
use super::workload::{CHURN, intact_payloads};

/// Bytes per second.
const SLOW_LINK: u64 = 8 * MIB;
/// One MiB at this interval uses 45% of the slow link.
const WRITE_INTERVAL: Duration = Duration::from_millis(280);

#[derive(Clone, Copy, Debug)]
pub enum Interruption {
    Cut,
    FollowerCrash,
    LeaderChange,
}

impl Cluster {
    pub fn power_off(&mut self, nodes: &[u64]) {
        for node in nodes {
            // A file system reuses space only once the removal is durable. The simulated disk reuses it at once, so files
            // that reappear after a crash could exceed the capacity of a small one.
            if self.free_bytes(*node) < DISK_RESERVE_BYTES / 2 {
                for dir in ["log", "payloads", "snapshots"] {
                    self.disk(*node).sync_dir(&Path::new(DIR).join(dir)).expect("synced");
                }
            }
            self.sim.crash(*node, Crash::Tear(self.rng.below(u64::MAX)));
        }
    }

    pub fn power_on(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.sim.start(*node));
        self.until("the nodes restart", PATIENCE, |cluster| {
            nodes.iter().all(|node| cluster.sim.handle(*node).is_some())
        });
    }

    pub fn power_cycle(&mut self, nodes: &[u64]) {
        self.power_off(nodes);
        self.power_on(nodes);
    }

    /// Stops a node, runs `meanwhile`, and writes until the node needs a snapshot. The node stays down.
    pub fn leave_behind(&mut self, node: u64, meanwhile: impl FnOnce(&mut Self)) {
        self.snapshot();
        let next = self.status(node).last_log_index + 1;
        self.power_off(&[node]);
        self.leader();
        meanwhile(self);
        self.until("the other nodes purge their logs", PATIENCE, |cluster| {
            cluster.run(async |load| {
                load.submit(&[CHURN], 2).await.expect("confirmed");
                load.purge(CHURN).await;
            });
            cluster.snapshot();
            cluster.others(node).iter().all(|other| cluster.status(*other).purged_index > next)
        });
    }

    fn throttle(&self, node: u64, rate: Option<u64>) {
        self.others(node).iter().for_each(|other| self.sim.throttle(&host(*other), &host(node), rate));
    }

    /// Starts a node that was left behind, and interrupts its transfer after `bytes`.
    pub fn interrupt_transfer(&mut self, node: u64, bytes: u64, interruption: Interruption) {
        let target = self.sim.received(node) + bytes;
        self.throttle(node, Some(SLOW_LINK));
        self.power_on(&[node]);
        self.until("the transfer is under way", PATIENCE, |cluster| cluster.sim.received(node) >= target);
        match interruption {
            Interruption::Cut => {
                let both_ways = |other| [(host(other), host(node)), (host(node), host(other))];
                let links: Vec<_> = self.others(node).into_iter().flat_map(both_ways).collect();
                self.sim.reset(links.iter());
                self.advance_ms(2_000);
                self.sim.reset([].iter());
            }
            Interruption::FollowerCrash => self.power_cycle(&[node]),
            Interruption::LeaderChange => {
                let leader = self.leader();
                self.power_off(&[leader]);
                // The new leader cannot commit before the transfer ends, so only its election is awaited.
                self.until("another node is elected", PATIENCE, |cluster| {
                    cluster
                        .others(leader)
                        .into_iter()
                        .any(|other| cluster.status(other).leader.is_some_and(|new| new.node != leader))
                });
                self.power_on(&[leader]);
            }
        }
        self.throttle(node, None);
    }

    /// Starts a node that was left behind on a slow link. It must catch up under steady writes with two snapshots at most.
    pub fn return_on_slow_link(&mut self, node: u64) {
        let writer = self.spawn(async |load| {
            let mut interval = tokio::time::interval(WRITE_INTERVAL);
            while load.submit(&[CHURN], 1).await.is_ok() {
                load.purge(CHURN).await;
                interval.tick().await;
            }
        });
        self.throttle(node, Some(SLOW_LINK));
        self.power_on(&[node]);
        self.until(&format!("node {node} catches up on a slow link"), 40, |cluster| {
            let committed = cluster.sim.committed();
            cluster.advance_ms(500);
            let status = cluster.status(node);
            assert!(status.metrics.snapshots_installed <= 2, "node {node} installed a third snapshot");
            status.applied_index >= committed
        });
        assert!(writer.now_or_never().is_none(), "a write failed during the transfer");
        self.throttle(node, None);
        self.advance_ms(100);
        self.run(async |load| load.purge(CHURN).await);
    }

    /// Flips a bit in every copy of these payloads in the node's payload files.
    pub fn flip_payloads(&self, node: u64, ids: &BTreeSet<u64>) {
        for path in files(self.disk(node), "payloads") {
            self.disk(node).damage(&path, |bytes| {
                for (_, at) in intact_payloads(bytes).into_iter().filter(|(id, _)| ids.contains(id)) {
                    bytes[at + 1_000] ^= 1;
                }
            });
        }
    }

    /// Deletes every other payload file of a stopped node.
    pub fn delete_payload_files(&self, node: u64) {
        let disk = self.disk(node);
        files(disk, "payloads").iter().step_by(2).for_each(|path| disk.remove(path).expect("removed"));
        disk.sync_dir(&Path::new(DIR).join("payloads")).expect("synced");
    }

    /// The node's snapshots, oldest first.
    pub fn snapshots(&self, node: u64) -> Vec<PathBuf> {
        let is_snapshot =
            |path: &PathBuf| path.to_str().is_some_and(|name| name.contains(".snap") && !name.ends_with(".tmp"));
        files(self.disk(node), "snapshots").into_iter().filter(is_snapshot).collect()
    }

    /// Flips a bit in the newest snapshot. A second call restores it.
    pub fn flip_snapshot(&self, node: u64) -> PathBuf {
        let path = self.snapshots(node).pop().expect("a snapshot");
        self.disk(node).damage(&path, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        });
        path
    }

    /// Restarts a node with a corrupt newest snapshot. If it cannot fall back to the previous one, it may refuse to start
    /// but must change nothing. It is then started with the snapshot restored.
    pub fn restart_with_corrupt_snapshot(&mut self, node: u64) {
        let purged = self.status(node).purged_index;
        self.power_off(&[node]);
        let index = |path: &PathBuf| path.file_name()?.to_str()?.split('-').next()?.parse::<u64>().ok();
        let previous = self.snapshots(node).iter().rev().nth(1).and_then(index);
        let can_fall_back =
            previous.is_some_and(|index| index >= purged) && self.free_bytes(node) > 4 * DISK_RESERVE_BYTES;
        self.flip_snapshot(node);
        let checksums = |cluster: &Self| -> Vec<_> {
            let paths = files(cluster.disk(node), "payloads").into_iter().chain(cluster.snapshots(node));
            paths.map(|path| (crc32c::crc32c(&cluster.disk(node).content(&path)), path)).collect()
        };
        let before = checksums(self);
        self.sim.start(node);
        self.until("the node starts or exits", PATIENCE, |cluster| {
            cluster.sim.handle(node).is_some() || !cluster.sim.runs(node)
        });
        if let Some(error) = self.exited.remove(&node) {
            assert!(!can_fall_back, "node {node} did not fall back to its previous snapshot: {error}");
            assert!(checksums(self) == before, "node {node} changed its files and then refused to start: {error}");
            self.power_off(&[node]);
            self.flip_snapshot(node);
            self.power_on(&[node]);
        }
    }
}
