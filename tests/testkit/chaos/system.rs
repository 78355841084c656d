//! The system under test in a chaos run: its nodes, workers and hosts, and the operator's client.

use wharf_base::types::NodeId;
use wharf_client::Client;

use super::operations::Nodes;
use super::sandbox::Sandbox;
use crate::history::{self, Recorder};
use crate::workload::{WorkerProcess, WorkerSpec};

/// Everything that a fault can act on.
pub struct System {
    pub nodes: Nodes,
    pub sandbox: Sandbox,
    /// Worker 1 is at index 0. None while a worker is down.
    pub workers: Vec<Option<WorkerProcess>>,
    pub specs: Vec<WorkerSpec>,
    pub client: Client,
    pub recorder: Recorder,
    /// The number of the extra node that joins and leaves.
    pub spare: NodeId,
}

impl System {
    pub async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.recorder.fault(&node_name(node), history::Fault::Killed);
        self.nodes.lock().await.kill(node).await
    }

    /// Starts a node, unless it is running or has left the cluster.
    pub async fn start(&self, node: NodeId) -> anyhow::Result<()> {
        let mut nodes = self.nodes.lock().await;
        if nodes.node(node).is_ok_and(|node| !node.runs()) {
            nodes.restart(node)?;
            self.recorder.fault(&node_name(node), history::Fault::Healed);
        }
        Ok(())
    }

    pub fn start_worker(&mut self, worker: u64) -> anyhow::Result<()> {
        let place = worker as usize - 1;
        let started = self.specs[place].clone().spawn_process(&std::env::current_exe()?, &[])?;
        self.workers[place] = Some(started);
        Ok(())
    }
}

/// A node's name in histories.
pub fn node_name(node: NodeId) -> String {
    format!("node-{node}")
}
