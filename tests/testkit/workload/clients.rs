//! Starts and stops all clients of a simulation or chaos run, except its ordinary workers.
//!
//! These are three producers, two watches, misbehaving workers on a separate queue (`liar`, `twins`), the clients of the other
//! features (`features`), the scheduling workload, and a task that compares the nodes' states.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use wharf_client::{Client, Error, Pattern, QueueSettings, Route};

use super::features::{self, Features};
use super::producer::RESULTS;
use super::scheduling::{Backups, Scheduling};
use super::states::compare_periodically;
use super::{Liar, Producer, Production, Watcher, twins};
use crate::history::{Key, Recorder};

/// The queue of the run's workers.
pub const QUEUE: &str = "q";
/// The queue of the misbehaving workers.
pub const ODD: &str = "odd";
/// Receives replies and forwarded results. It has no worker.
const REPLIES: &str = "letters";
const RETRY_AFTER: Duration = Duration::from_millis(50);
const ODD_LEASE: Duration = Duration::from_secs(2);
const ODD_RATE: u32 = 8;

/// Settings for the clients of a run.
pub struct Clients {
    pub seed: u64,
    /// Packages per second of the streaming and the unary producer.
    pub rates: (u32, u32),
    /// When the faults end. The liar then behaves, and request-reply calls stop.
    pub honest_from: Instant,
    /// The numbers and addresses of the nodes whose states are compared.
    pub nodes: Vec<(u64, String)>,
    /// One watch and one listener connect only to this node.
    pub node: u64,
}

impl Clients {
    /// `client` creates a client of the given node, or of the whole cluster.
    pub fn start(
        self,
        client: impl Fn(Option<u64>) -> Result<Client, Error>,
        recorder: &Recorder,
    ) -> Result<Running, Error> {
        self.start_with(client, recorder, Backups::Streamed)
    }

    /// Like [`Self::start`], with another source of backups.
    pub fn start_with(
        self,
        client: impl Fn(Option<u64>) -> Result<Client, Error>,
        recorder: &Recorder,
        backups: Backups,
    ) -> Result<Running, Error> {
        let scheduling = Scheduling {
            client: client(None)?,
            recorder: recorder.named("scheduling"),
            backups,
            healed_at: self.honest_from,
        };
        let vary = |producer: Producer| Producer {
            mixed_priorities: true,
            reply_queue: REPLIES.into(),
            varied: true,
            ..producer
        };
        let streams = Producer::new(QUEUE, self.rates.0);
        let calls = Producer { pipelined: false, ..vary(Producer::new(QUEUE, self.rates.1)) };
        let odd = vary(Producer::new(ODD, ODD_RATE));
        let begin = |producer: Producer, name| Ok::<_, Error>(producer.start(client(None)?, recorder.named(name)));
        tokio::spawn(route_results(client(None)?));
        tokio::spawn(twins::contend(client(None)?, ODD, self.honest_from));
        let liar = Liar { queue: ODD.into(), seed: self.seed, honest_from: self.honest_from };
        Ok(Running {
            productions: vec![begin(streams, "streaming")?, begin(calls, "calling")?, begin(odd, "odd")?],
            liar: liar.start(client(None)?, recorder.named("liar")),
            watches: vec![
                Watcher::start(client(None)?, recorder.named("watch")),
                Watcher::start(client(Some(self.node))?, recorder.named("watch-one")),
            ],
            features: Features::start(&client, self.node, QUEUE, ODD, self.honest_from, recorder)?,
            comparing: tokio::spawn(compare_periodically(client(None)?, recorder.named("comparing"), self.nodes)),
            scheduling: scheduling.start(self.seed),
        })
    }
}

/// Creates the route for [`RESULTS`]. Until it exists, packages that forward to that subject are rejected.
async fn route_results(client: Client) {
    let pattern = Some(Pattern::Exact(RESULTS.to_owned()));
    let route = Route { name: "results".to_owned(), pattern, queue: REPLIES.to_owned(), ..Route::default() };
    while client.create_route(route.clone()).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

pub struct Running {
    productions: Vec<Production>,
    liar: JoinHandle<()>,
    watches: Vec<Watcher>,
    features: Features,
    comparing: JoinHandle<()>,
    scheduling: JoinSet<anyhow::Result<()>>,
}

impl Running {
    pub fn confirmed(&self) -> u64 {
        self.productions.iter().map(Production::confirmed).sum()
    }

    /// Stops the producers, and waits for the outcome of each submit.
    pub async fn stop_submits(&mut self) -> Vec<Key> {
        let produced = join_all(self.productions.drain(..).map(Production::stop)).await;
        produced.into_iter().flat_map(|produced| produced.keys).collect()
    }

    /// Seals the queues, and waits until all work has finished.
    pub async fn end_work(&mut self, client: &Client, within: Duration) -> anyhow::Result<()> {
        self.comparing.abort();
        for queue in [QUEUE, ODD] {
            client.seal_queue(queue, None).await.with_context(|| format!("sealing the queue {queue}"))?;
        }
        for queue in [QUEUE, ODD] {
            let waited = client.wait_queue(queue, within).await;
            waited.with_context(|| format!("waiting for the end of work of the queue {queue}"))?;
        }
        while let Some(ended) =
            timeout(within, self.scheduling.join_next()).await.context("the scheduling workload does not end")?
        {
            ended?.context("the scheduling workload")?;
        }
        Ok(timeout(within, &mut self.liar).await.context("the liar does not end")??)
    }

    /// Stops the remaining clients, and waits until the watches have reported their changes and all up to `revision`.
    pub async fn end_watches(self, revision: u64, within: Duration) -> anyhow::Result<()> {
        let published = self.features.finish(within).await?;
        for watch in self.watches {
            watch.finish(revision.max(published), within).await?;
        }
        Ok(())
    }
}

/// The names and settings of the queues to create, based on `common`.
pub fn queues(common: &QueueSettings) -> Vec<(&'static str, QueueSettings)> {
    let short = QueueSettings { lease: ODD_LEASE.try_into().ok(), ..common.clone() };
    let mut queues = vec![(QUEUE, common.clone()), (ODD, short), (REPLIES, common.clone())];
    queues.extend(features::queues(common));
    queues
}
