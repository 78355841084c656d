//! What a cluster does now and then beside its work, forced again and again while a run lasts.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context;
use tokio::time::{MissedTickBehavior, interval};
use wharf_client::{Client, History, Member, NewPackage, QueueSettings, State};

use super::workload::Crew;
use crate::health;

/// So many packages are purged in each round, and become history on every node.
const PURGED: usize = 100;
const METRICS_BYTES: u64 = 16 << 20;
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(600);

/// See the module. By default there are none.
#[derive(Default)]
pub struct Chores {
    crew: Crew,
    rounds: Arc<AtomicU64>,
}

impl Chores {
    /// The first round begins now. `queue` is made for what is purged.
    pub async fn begin(client: &Client, queue: &str, every: Duration) -> anyhow::Result<Self> {
        client.create_queue(queue, QueueSettings { history: History::All.into(), ..QueueSettings::default() }).await?;
        let members = client.status().await?.members;
        let mut chores = Self::default();
        let (client, queue) = (client.clone().with_timeout(SNAPSHOT_WITHIN), queue.to_owned());
        let rounds = chores.rounds.clone();
        chores.crew.spawn(async move {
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

    /// How many rounds were finished. One that failed fails the run.
    pub fn end(mut self) -> anyhow::Result<u64> {
        if let Some(ended) = self.crew.try_join_next() {
            ended?.context("a --chores task failed")?;
        }
        Ok(self.rounds.load(Relaxed))
    }
}

/// A purge with its history; then, node by node, a scrape of the metrics and a snapshot.
async fn round(client: &Client, queue: &str, members: &[Member]) -> anyhow::Result<()> {
    client.submit_atomic(vec![NewPackage::new(queue, "chore"); PURGED]).await?;
    client.purge_packages(queue, &[State::Ready], false).await?;
    for Member { admin_addr, client_addr, .. } in members {
        let silent = || format!("no metrics from {admin_addr}");
        let answer =
            health::get(admin_addr, client.security(), "/metrics", METRICS_BYTES).await.with_context(silent)?;
        anyhow::ensure!(answer.starts_with("HTTP/1.1 200"), silent());
        client.take_snapshot(client_addr).await?;
    }
    Ok(())
}
