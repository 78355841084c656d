//! The faults that `wharf bench` injects: it kills or freezes the leader, and restarts a follower.

use std::time::Duration;

use anyhow::Context;
use clap::ValueEnum;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use wharf_base::types::NodeId;

use super::READY_WITHIN;
use crate::tools::local::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RESTART_WITHIN: Duration = Duration::from_secs(600);

/// The signal to send to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum KillSignal {
    /// SIGKILL: the leader's connections close immediately.
    #[default]
    Kill,
    /// SIGSTOP: the leader hangs with its connections open.
    Stop,
}

/// Kills or freezes the leader, and returns a description. With `lag`, a follower is first frozen for that long, so that
/// its log is shorter than the others'.
pub async fn disable_leader(
    cluster: &mut Cluster,
    signal: KillSignal,
    lag: Option<Duration>,
) -> anyhow::Result<String> {
    let leader = cluster.leader(READY_WITHIN).await?;
    let follower = follower(cluster, leader)?;
    if let Some(lag) = lag {
        cluster.freeze(follower)?;
        sleep(lag).await;
    }
    let how = match signal {
        KillSignal::Kill => cluster.kill(leader).await.map(|()| "killed")?,
        KillSignal::Stop => cluster.freeze(leader).map(|()| "stopped")?,
    };
    let description = format!("node {leader}, the leader, was {how}");
    let Some(lag) = lag else { return Ok(description) };
    cluster.thaw(follower)?;
    Ok(format!("{description}, with node {follower} {lag:?} behind"))
}

/// Disables the leader with the `--kill-by` command. Its output goes to standard error, to stay out of the report.
pub async fn disable_with_command(command: &str, leader: NodeId) -> anyhow::Result<String> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("WHARF_LEADER", leader.to_string()).stdout(std::io::stderr()).kill_on_drop(true);
    let status = shell.status().await.context("cannot run sh for --kill-by")?;
    anyhow::ensure!(status.success(), "--kill-by failed ({status})");
    Ok(format!("node {leader}, the leader, was disabled by --kill-by"))
}

/// Kills and restarts a follower, or the only node. Returns the time until it knows a leader and has caught up.
pub async fn restart(cluster: &mut Cluster) -> anyhow::Result<Duration> {
    let (client, leader) = (cluster.client()?, cluster.leader(READY_WITHIN).await?);
    let applied = client.status_of(&cluster.node(leader)?.client_addr, READY_WITHIN).await?.applied_index;
    let node = follower(cluster, leader).unwrap_or(leader);
    cluster.kill(node).await?;
    let began = Instant::now();
    cluster.restart(node)?;
    loop {
        let status = client.status_of(&cluster.node(node)?.client_addr, READY_WITHIN).await;
        if status.is_ok_and(|status| status.leader != 0 && status.applied_index >= applied) {
            return Ok(began.elapsed());
        }
        cluster.check_alive()?;
        anyhow::ensure!(began.elapsed() < RESTART_WITHIN, "node {node} did not restart within {RESTART_WITHIN:?}");
        sleep(POLL_INTERVAL).await;
    }
}

fn follower(cluster: &Cluster, leader: NodeId) -> anyhow::Result<NodeId> {
    cluster.ids().into_iter().find(|node| *node != leader).context("there is no follower")
}
