//! `wharf bench --chores`: forces purges, history writes, metrics scrapes and snapshots at an interval during a run.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context;
use tokio::time::{MissedTickBehavior, interval};
use wharf_client::{Client, History, Member, NewPackage, QueueSettings, State};

use super::workload::Tasks;
use crate::tools::http;

/// How many packages each round purges. Every node records them in its history.
const PURGED: usize = 100;
const METRICS_BYTES: u64 = 16 << 20;
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(600);

/// The default value runs no chores.
#[derive(Default)]
pub struct Chores {
    tasks: Tasks,
    rounds: Arc<AtomicU64>,
}

impl Chores {
    /// Creates `queue` for the packages to purge, and starts the first round immediately.
    pub async fn begin(client: &Client, queue: &str, every: Duration) -> anyhow::Result<Self> {
        client.create_queue(queue, QueueSettings { history: History::All.into(), ..QueueSettings::default() }).await?;
        let members = client.status().await?.members;
        let mut chores = Self::default();
        let (client, queue) = (client.clone().with_timeout(SNAPSHOT_WITHIN), queue.to_owned());
        let rounds = chores.rounds.clone();
        chores.tasks.spawn(async move {
            let mut due = interval(every);
            due.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                due.tick().await;
                round(&client, &queue, &members).await?;
                rounds.fetch_add(1, Relaxed);
            }
        });
        Ok(chores)
    }

    /// Returns the number of finished rounds, or the error of a failed one.
    pub fn end(mut self) -> anyhow::Result<u64> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("a --chores task failed")?;
        }
        Ok(self.rounds.load(Relaxed))
    }
}

/// Purges some packages, and then scrapes the metrics and takes a snapshot on each node.
async fn round(client: &Client, queue: &str, members: &[Member]) -> anyhow::Result<()> {
    client.submit_atomic(vec![NewPackage::new(queue, "chore"); PURGED]).await?;
    client.purge_packages(queue, &[State::Ready], false).await?;
    for Member { admin_addr, client_addr, .. } in members {
        let silent = || format!("no metrics from {admin_addr}");
        let answer = http::get(admin_addr, client.security(), "/metrics", METRICS_BYTES).await.with_context(silent)?;
        anyhow::ensure!(answer.starts_with("HTTP/1.1 200"), silent());
        client.take_snapshot(client_addr).await?;
    }
    Ok(())
}
