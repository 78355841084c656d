//! Operator actions in a chaos run, such as a rolling restart. Each runs as a task and returns evidence that it was done.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;
use wharf_base::env::Env;
use wharf_base::proto::internal as pb;
use wharf_base::proto::internal::peer_client::PeerClient;
use wharf_base::types::NodeId;
use wharf_cli::local;
use wharf_client::Client;

use super::mutations;
use super::system::node_name;
use crate::history::{Fault, Recorder};

const RETRY_AFTER: Duration = Duration::from_millis(100);
const LEADER_WITHIN: Duration = Duration::from_secs(2);
/// A node that is still running this long after SIGTERM gets SIGKILL.
const STOP_WITHIN: Duration = Duration::from_secs(3);
/// A rolling restart waits this long for a node to find a leader before it continues.
const UP_WITHIN: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the extra node stays a voter.
const VOTER_FOR: Duration = Duration::from_secs(2);
/// The tolerance when a node's clock is compared with the offset that was set.
const CLOCK_TOLERANCE_MS: i64 = 500;

/// A node that takes no snapshot in this time is damaged without one.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(5);
/// A damaged node must catch up or log instructions within this time.
const DECIDES_WITHIN: Duration = Duration::from_secs(30);
const REPLACED_WITHIN: Duration = Duration::from_secs(60);

pub type Nodes = Arc<Mutex<local::Cluster>>;

/// Transfers leadership to a node that the cluster chooses.
pub async fn transfer(client: Client, nodes: Nodes, until: Instant) -> anyhow::Result<String> {
    retry_until(until, || async {
        let before = nodes.lock().await.leader(LEADER_WITHIN).await?;
        let after = client.transfer_leadership(0).await?;
        anyhow::ensure!(after != before, "node {before} is still the leader");
        Ok(format!("from node {before} to node {after}"))
    })
    .await
}

pub async fn snapshot(client: Client, addr: String, until: Instant) -> anyhow::Result<String> {
    retry_until(until, || async { Ok(format!("at index {}", client.take_snapshot(&addr).await?)) }).await
}

/// Replaces a running node's certificate, and waits until it has loaded the new one.
pub async fn renew(client: Client, nodes: Nodes, id: NodeId, until: Instant) -> anyhow::Result<String> {
    let log = nodes.lock().await.node(id)?.log_file();
    let reloads = || crate::cluster::tail(&log, usize::MAX).matches("reloaded the certificates").count();
    let before = reloads();
    retry_until(until, || async {
        if reloads() > before {
            return Ok("it reloaded them".to_owned());
        }
        let nodes = nodes.lock().await;
        // A process that is still starting might read a mismatched pair of files, or die of the signal.
        client.status_of(&nodes.node(id)?.client_addr, CALL_TIMEOUT).await?;
        nodes.renew(id)?;
        nodes.reload(id)?;
        anyhow::bail!("it has not reloaded them")
    })
    .await
}

/// Waits until a node reports the time to which its clock was stepped.
pub async fn wait_for_clock(nodes: Nodes, id: NodeId, by_ms: i64, until: Instant) -> anyhow::Result<String> {
    retry_until(until, || async {
        let addr = nodes.lock().await.node(id)?.peer_addr.clone();
        let off_ms = reported_ms(id, &addr).await? - Env::real().clock.wall().0 as i64;
        anyhow::ensure!((off_ms - by_ms).abs() < CLOCK_TOLERANCE_MS, "its time is {off_ms} ms off");
        Ok(format!("it reports a time that is {off_ms} ms off to its peers"))
    })
    .await
}

/// The wall-clock time that a node reports to its peers.
async fn reported_ms(id: NodeId, addr: &str) -> anyhow::Result<i64> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))?;
    let channel = endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT).connect().await?;
    let envelope = Some(pb::Envelope { to_node: id, ..pb::Envelope::default() });
    let response = PeerClient::new(channel).probe(pb::ProbeRequest { envelope, ..pb::ProbeRequest::default() }).await?;
    Ok(response.into_inner().health.context("the response has no time")?.wall_ms as i64)
}

/// Restarts each running node in turn with SIGTERM, and gives it some time to find a leader.
pub async fn rolling_restart(client: Client, nodes: Nodes, recorder: Recorder) -> anyhow::Result<String> {
    let ids = nodes.lock().await.ids();
    let mut restarted = Vec::new();
    for id in ids {
        let addr = {
            let mut nodes = nodes.lock().await;
            let Ok(true) = nodes.node(id).map(local::Node::runs) else { continue };
            recorder.fault(&node_name(id), Fault::Drained);
            // A node that is frozen or waits for a quorum is killed after the timeout.
            let _ = nodes.stop(id, STOP_WITHIN).await;
            nodes.restart(id)?;
            recorder.fault(&node_name(id), Fault::Healed);
            nodes.node(id)?.client_addr.clone()
        };
        restarted.push(id);
        let follows = || async {
            let status = client.status_of(&addr, CALL_TIMEOUT).await?;
            anyhow::ensure!(status.leader != 0, "it knows no leader");
            Ok(String::new())
        };
        // Other faults can prevent this.
        let _ = retry_until(Instant::now() + UP_WITHIN, follows).await;
    }
    anyhow::ensure!(!restarted.is_empty(), "no node was running");
    Ok(format!("nodes {restarted:?}"))
}

/// Adds an extra node, promotes it, and removes it after a while. Each step is retried until it succeeds.
pub async fn add_and_remove(client: Client, nodes: Nodes, id: NodeId) -> anyhow::Result<String> {
    let forever = Instant::now() + Duration::from_secs(3_600);
    let addr = {
        let mut nodes = nodes.lock().await;
        nodes.join(id).await?;
        nodes.node(id)?.peer_addr.clone()
    };
    retry_until(forever, || async { Ok(client.add_member(id, &addr, false, false).await?) }).await?;
    retry_until(forever, || async { Ok(client.promote_members(&[id]).await?) }).await?;
    sleep(VOTER_FOR).await;
    let remove = || async {
        match client.remove_members(&[id], false).await {
            Ok(_) => Ok(()),
            // An earlier attempt removed it.
            Err(error) if error.reason() == "NODE_NOT_FOUND" => Ok(()),
            Err(error) => Err(error.into()),
        }
    };
    retry_until(forever, remove).await?;
    nodes.lock().await.forget(id).await?;
    Ok(format!("node {id} joined, became a voter and left"))
}

async fn retry_until<T, F>(until: Instant, mut what: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    loop {
        match what().await {
            Ok(done) => return Ok(done),
            Err(error) if Instant::now() >= until => return Err(error).context("still failing at the deadline"),
            Err(_) => sleep(RETRY_AFTER).await,
        }
    }
}

/// A node that refuses its data directory must log one of these.
const INSTRUCTIONS: [&str; 5] = [
    "empty its data directory",
    "restore the identity file",
    "wharf cluster replace",
    "upgrade this node",
    "check the data directory and the node id",
];

/// Takes a snapshot, stops the node, and corrupts its files. The node must then catch up, or log instructions and be replaced.
/// Returns which happened.
pub async fn damage(client: Client, nodes: Nodes, recorder: Recorder, id: NodeId, seed: u64) -> anyhow::Result<String> {
    let addr = nodes.lock().await.node(id)?.client_addr.clone();
    // If this fails, there may be an older snapshot.
    let _ = snapshot(client.clone(), addr.clone(), Instant::now() + SNAPSHOT_WITHIN).await;
    let (done, log) = {
        let mut nodes = nodes.lock().await;
        recorder.fault(&node_name(id), Fault::Killed);
        nodes.kill(id).await?;
        let node = nodes.node(id)?;
        let (data, log) = (node.data_dir().to_owned(), node.log_file());
        (mutations::mutate(&data, seed)?, log)
    };
    let log_offset = std::fs::metadata(&log)?.len() as usize;
    start(&nodes, &recorder, id).await?;
    let applied = client.status().await.map_or(0, |status| status.applied_index);
    let deadline = Instant::now() + DECIDES_WITHIN;
    loop {
        let log = std::fs::read(&log)?;
        let output = String::from_utf8_lossy(&log[log_offset.min(log.len())..]).into_owned();
        let instruction = INSTRUCTIONS.iter().find(|instruction| output.contains(*instruction));
        let runs = nodes.lock().await.node(id)?.runs();
        let status = client.status_of(&addr, CALL_TIMEOUT).await;
        if status.is_ok_and(|status| status.leader != 0 && status.applied_index >= applied) {
            return Ok(format!("{done}: harmless"));
        }
        if let Some(instruction) = instruction {
            replace(&client, &nodes, &recorder, id).await.with_context(|| format!("{done}: replacing it"))?;
            return Ok(format!("{done}: it said \"{instruction}\", and was replaced"));
        }
        anyhow::ensure!(runs, "{done}: it exited without instructions:\n{output}");
        anyhow::ensure!(Instant::now() < deadline, "{done}: it neither caught up nor logged instructions:\n{output}");
        sleep(RETRY_AFTER).await;
    }
}

/// Wipes a node, and replaces it under the same number.
pub async fn lose_disk(client: Client, nodes: Nodes, recorder: Recorder, id: NodeId) -> anyhow::Result<String> {
    recorder.fault(&node_name(id), Fault::Killed);
    replace(&client, &nodes, &recorder, id).await?;
    Ok("`wharf cluster replace` succeeded".to_owned())
}

/// Replaces a node as documented: with an empty data directory and `wharf cluster replace`.
async fn replace(client: &Client, nodes: &Nodes, recorder: &Recorder, id: NodeId) -> anyhow::Result<()> {
    let (program, addrs, peer, addr) = {
        let mut nodes = nodes.lock().await;
        if nodes.node(id)?.runs() {
            nodes.kill(id).await?;
        }
        nodes.wipe(id)?;
        // Under the same lock, so that the end of another fault does not start it first.
        nodes.restart(id)?;
        recorder.fault(&node_name(id), Fault::Healed);
        let (program, addrs) = (nodes.program().to_owned(), nodes.addrs());
        let node = nodes.node(id)?;
        (program, addrs, node.peer_addr.clone(), node.client_addr.clone())
    };
    let until = Instant::now() + REPLACED_WITHIN;
    retry_until(until, || async {
        let mut command = tokio::process::Command::new(&program);
        command.args(["cluster", "replace", &id.to_string(), "--peer", &peer, "--addr", &addrs]);
        let output = command.output().await?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
    .await?;
    retry_until(until, || async {
        let status = client.status_of(&addr, CALL_TIMEOUT).await?;
        anyhow::ensure!(status.leader != 0, "it knows no leader");
        Ok(())
    })
    .await
}

async fn start(nodes: &Nodes, recorder: &Recorder, id: NodeId) -> anyhow::Result<()> {
    nodes.lock().await.restart(id)?;
    recorder.fault(&node_name(id), Fault::Healed);
    Ok(())
}
