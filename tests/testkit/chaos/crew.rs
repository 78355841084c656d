//! Everybody whom a fault may hit, and who does what an operator would.

use wharf_base::types::NodeId;
use wharf_client::Client;

use super::errands::Nodes;
use super::ground::Ground;
use crate::history::{self, Recorder};
use crate::workload::{WorkerProcess, WorkerSpec};

/// See the module.
pub struct Crew {
    pub nodes: Nodes,
    pub ground: Ground,
    /// By their numbers, from 1 on; None: it does not run.
    pub workers: Vec<Option<WorkerProcess>>,
    pub specs: Vec<WorkerSpec>,
    pub client: Client,
    pub recorder: Recorder,
    /// The number of the node that comes and goes.
    pub spare: NodeId,
}

impl Crew {
    pub async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.recorder.fault(&node_name(node), history::Fault::Killed);
        self.nodes.lock().await.kill(node).await
    }

    /// Starts a node that does not run. It may have left meanwhile.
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

/// What histories call it.
pub fn node_name(node: NodeId) -> String {
    format!("node-{node}")
}
