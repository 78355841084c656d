//! Records every node's state hash at one log index, for the `same_state` and `recount` checkers.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::time::sleep;
use wharf_client::Client;

use crate::history::{Event, Recorder};
use crate::wait;

/// The interval and timeout of comparisons while faults occur.
const EVERY: Duration = Duration::from_secs(4);
const WITHIN: Duration = Duration::from_secs(2);

/// Marks a log index, and records the state of each of these nodes there. Retries nodes that do not respond.
pub async fn compare(
    client: &Client,
    recorder: &Recorder,
    nodes: &[(u64, String)],
    within: Duration,
) -> anyhow::Result<()> {
    let index = client.fingerprint().await.context("marking an index of the log")?;
    let states = nodes.iter().map(|(node, addr)| async move {
        let ask = || async { client.state_hash(addr, index, within / 4).await.ok() };
        let state = wait::until(format!("the state of node {node}"), within, ask).await?;
        let node = format!("node-{node}");
        recorder.record(Event::State { node, index: state.index, hash: state.hash, broken: state.violations });
        anyhow::Ok(())
    });
    join_all(states).await.into_iter().collect()
}

pub(super) async fn compare_periodically(client: Client, recorder: Recorder, nodes: Vec<(u64, String)>) {
    loop {
        sleep(EVERY).await;
        // Nodes that are down or cut off are compared in a later round.
        let _ = compare(&client, &recorder, &nodes, WITHIN).await;
    }
}
