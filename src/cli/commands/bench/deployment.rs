//! The cluster that a benchmark runs against, and the measurement of its CPU, memory and disk use.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use wharf_base::types::NodeId;
use wharf_client::Client;

use super::report::Cpu;
use crate::output;
use crate::tools::local::{Cluster, Usage};

const LEADER_WITHIN: Duration = Duration::from_secs(20);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Nodes that the benchmark started, or an existing cluster.
pub enum Deployment {
    Local(Box<Cluster>),
    Remote { client: Client },
}

/// The CPU time of all processes at one moment.
pub struct CpuTimes {
    client: Duration,
    /// `None` for a remote cluster, or if a node has exited.
    nodes: Option<Vec<(NodeId, Duration)>>,
}

impl Deployment {
    pub fn client(&self) -> anyhow::Result<Client> {
        match self {
            Self::Local(cluster) => cluster.client(),
            Self::Remote { client, .. } => Ok(client.clone()),
        }
    }

    /// Stops local nodes, or deletes the benchmark's queues from a remote cluster. If the run `failed` and a node has died,
    /// the nodes' files are kept.
    pub async fn close(self, queues: &[String], failed: bool) -> anyhow::Result<()> {
        match self {
            Self::Local(mut cluster) => {
                let alive = if failed { cluster.check_alive() } else { Ok(()) };
                if alive.is_err() {
                    output::note(format_args!("the nodes' files are in {}", cluster.dir().display()));
                }
                // The run is over, so do not wait for the nodes to drain.
                cluster.shutdown(std::future::ready(())).await;
                alive
            }
            Self::Remote { client, .. } => {
                for queue in queues {
                    // A fan-out route has the same name as its queue.
                    for gone in [client.delete_route(queue, None).await, client.delete_queue(queue, true).await] {
                        match gone {
                            Err(error) if !error.is_not_found() => return Err(error.into()),
                            _ => {}
                        }
                    }
                }
                Ok(())
            }
        }
    }

    pub async fn leader(&self) -> anyhow::Result<NodeId> {
        match self {
            Self::Local(cluster) => cluster.leader(LEADER_WITHIN).await,
            Self::Remote { client, .. } => Ok(client.status().await?.leader),
        }
    }

    pub fn cpu_times(&self) -> anyhow::Result<CpuTimes> {
        let nodes = match self {
            Self::Local(cluster) => cluster.nodes().iter().map(|node| Ok((node.id, node.usage()?.cpu))).collect(),
            Self::Remote { .. } => Err(anyhow::anyhow!("the cluster is remote")),
        };
        Ok(CpuTimes { client: Usage::own()?.cpu, nodes: nodes.ok() as Option<_> })
    }

    /// The resident memory of each local node, in order of id. `None` for a node that is not running.
    pub fn memory_bytes(&self) -> Option<Vec<Option<u64>>> {
        let Self::Local(cluster) = self else { return None };
        let memory = |usage: anyhow::Result<Usage>| usage.ok().map(|usage| usage.memory_bytes);
        Some(cluster.nodes().iter().map(|node| memory(node.usage())).collect())
    }

    /// The disk space that the local nodes use in total.
    pub fn disk_bytes(&self) -> Option<u64> {
        let Self::Local(cluster) = self else { return None };
        Some(cluster.nodes().iter().map(|node| disk_bytes(node.data_dir())).sum())
    }
}

impl CpuTimes {
    /// CPU time per package since `before`. `leader` is `None` if leadership changed during the run.
    pub fn since(&self, before: &CpuTimes, leader: Option<NodeId>, packages: u64) -> Cpu {
        let each = |time: Duration| (time.as_micros() as f64 * 100.0 / packages.max(1) as f64).round() / 100.0;
        let client = each(self.client.saturating_sub(before.client));
        let nodes = self.nodes.as_ref().zip(before.nodes.as_ref()).zip(leader).map(|((now, before), leader)| {
            let spent = now.iter().zip(before).map(|((id, now), (_, before))| (*id, now.saturating_sub(*before)));
            let (leads, follow): (Vec<_>, Vec<_>) = spent.partition(|(id, _)| *id == leader);
            let sum = |of: Vec<(NodeId, Duration)>| each(of.into_iter().map(|(_, time)| time).sum());
            (sum(leads), sum(follow))
        });
        Cpu {
            total: nodes.map(|(leader, followers)| leader + followers + client),
            leader: nodes.map(|(leader, _)| leader),
            followers: nodes.map(|(_, followers)| followers),
            client: Some(client),
        }
    }
}

/// Disk usage, as `du` counts it. Files that disappear during the walk are skipped.
fn disk_bytes(path: &Path) -> u64 {
    let Ok(meta) = std::fs::symlink_metadata(path) else { return 0 };
    let below = match meta.is_dir() {
        true => std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        false => 0,
    };
    meta.blocks() * BLOCK_BYTES + below
}
