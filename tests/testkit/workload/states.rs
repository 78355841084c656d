//! What every node says of its state at one index of the log.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::time::sleep;
use wharf_client::Client;

use crate::history::{Event, Recorder};
use crate::wait;

/// While a run suffers, states are compared this often, and who does not answer within this is left out.
const EVERY: Duration = Duration::from_secs(4);
const WITHIN: Duration = Duration::from_secs(2);

/// Marks an index of the log, and records the state that each of these nodes, by number and address, had there. Who does not
/// answer is asked again.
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

/// Does so again and again.
pub(super) async fn compare_often(client: Client, recorder: Recorder, nodes: Vec<(u64, String)>) {
    loop {
        sleep(EVERY).await;
        // Who is down or cut off now is compared later.
        let _ = compare(&client, &recorder, &nodes, WITHIN).await;
    }
}
