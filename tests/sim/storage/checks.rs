//! The invariants that must hold once faults end.

use std::time::Duration;

use wharf_testkit::sim::simulator::{LOG_SEGMENT, client_addr};

use super::cluster::{Cluster, MIB, PATIENCE};
use super::workload::PACKAGES_PER_MIB;

impl Cluster {
    /// Whether the node has space for the payloads that it lacks, a log segment, and some margin.
    pub fn backlog_fits(&self, node: u64) -> bool {
        self.missing(&[node]).len() as u64 * MIB / PACKAGES_PER_MIB + 2 * LOG_SEGMENT.0 <= self.free_bytes(node)
    }

    pub fn check_catches_up(&mut self, node: u64) {
        let leader = self.leader();
        let index = self.status(leader).last_log_index;
        self.until(&format!("node {node} catches up"), PATIENCE, |cluster| cluster.status(node).applied_index >= index);
    }

    /// No payload is lost, and each node on which the backlog fits catches up and has an intact copy of every payload.
    pub fn check_recovers(&mut self) {
        let nodes: Vec<u64> = self.nodes().into_iter().filter(|node| self.backlog_fits(*node)).collect();
        nodes.iter().for_each(|node| self.check_catches_up(*node));
        self.check_copies("the cluster", &self.nodes());
        nodes.iter().for_each(|node| self.check_copies(&format!("node {node}"), &[*node]));
    }

    fn check_copies(&mut self, owner: &str, nodes: &[u64]) {
        // A scan is expensive, so the pauses double. Together they last 102 seconds.
        for pause in (0..10).map(|round| 100 << round) {
            self.advance_ms(pause);
            assert!(self.exited.is_empty(), "nodes exited: {:?}", self.exited);
            if self.missing(nodes).is_empty() {
                return;
            }
        }
        let (missing, lost) = (self.missing(nodes).len(), self.missing(&self.nodes()).len());
        panic!("{owner} has no intact copy of {missing} payloads; {lost} are lost on all nodes");
    }

    /// The backlog drains, all nodes reach the same state without a restart, and the disk space returns.
    pub fn check_drains(&mut self, pipeline: bool) {
        self.run(async move |load| load.drain(pipeline).await);
        for node in self.nodes() {
            self.check_catches_up(node);
            self.until(&format!("node {node} frees its disk space"), PATIENCE, |cluster| {
                let [payloads, snapshots, log] =
                    ["payloads", "snapshots", "log"].map(|dir| cluster.bytes_in(node, dir));
                payloads <= 2 * LOG_SEGMENT.0 && payloads + snapshots + log <= 7 * LOG_SEGMENT.0
            });
        }
        let nodes = self.nodes();
        self.run(async move |load| {
            let (index, mut first) = (load.client.fingerprint().await.expect("an index"), None);
            for node in nodes {
                let state = load.client.state_hash(&client_addr(node), index, Duration::from_secs(PATIENCE)).await;
                let state = state.expect("a state hash");
                assert!(state.violations.is_empty(), "node {node}: {:?}", state.violations);
                assert_eq!(*first.get_or_insert(state.hash.clone()), state.hash, "node {node} has diverged");
            }
        });
    }
}
