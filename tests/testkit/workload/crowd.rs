//! What the clients of a run do beside its workers: two producers, a liar and a pair of twins with a queue of their own, two
//! watches, a queue where letters arrive that nobody takes, who publishes, listens, counts, declares and calls, and who
//! compares the nodes' states. The scheduling workload runs beside them.

use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use wharf_client::{Client, Error, Pattern, QueueSettings, Route};

use super::exchange::{self, Exchange};
use super::producer::RESULTS;
use super::scheduling::{Backups, Scheduling};
use super::states::compare_often;
use super::{Liar, Producer, Production, Watcher, twins};
use crate::history::{Key, Recorder};

/// The queue of the run's workers.
pub const QUEUE: &str = "q";
/// The liar's, with its leases and how many packages a second it gets.
pub const ODD: &str = "odd";
/// Where the ends of some packages are told, and the results of some go.
const LETTERS: &str = "letters";
/// Between two tries to make the route by which some of them go.
const TRY_EVERY: Duration = Duration::from_millis(50);
const ODD_LEASE: Duration = Duration::from_secs(2);
const ODD_RATE: u32 = 8;

/// How much they do.
pub struct Crowd {
    pub seed: u64,
    /// Packages a second of the producer that streams, and of the one that calls.
    pub rates: (u32, u32),
    /// The liar is honest from then on, and nobody calls any more.
    pub honest_from: Instant,
    /// Whose states are compared, by number and address.
    pub nodes: Vec<(u64, String)>,
    /// One watch and one listener ask this node alone.
    pub node: u64,
}

impl Crowd {
    /// Each has a client of its own, of one node or of all.
    pub fn start(
        self,
        client: impl Fn(Option<u64>) -> Result<Client, Error>,
        recorder: &Recorder,
    ) -> Result<Doing, Error> {
        self.start_with(client, recorder, Backups::Streamed)
    }

    /// Like [`Self::start`], with another source of backups.
    pub fn start_with(
        self,
        client: impl Fn(Option<u64>) -> Result<Client, Error>,
        recorder: &Recorder,
        backups: Backups,
    ) -> Result<Doing, Error> {
        let scheduling = Scheduling {
            client: client(None)?,
            recorder: recorder.named("scheduling"),
            backups,
            healed_at: self.honest_from,
        };
        let asking =
            |producer: Producer| Producer { mixed_priorities: true, letters: LETTERS.into(), fickle: true, ..producer };
        let streams = Producer::new(QUEUE, self.rates.0);
        let calls = Producer { pipelined: false, ..asking(Producer::new(QUEUE, self.rates.1)) };
        let odd = asking(Producer::new(ODD, ODD_RATE));
        let begin = |producer: Producer, name| Ok::<_, Error>(producer.start(client(None)?, recorder.named(name)));
        tokio::spawn(route_results(client(None)?));
        tokio::spawn(twins::contend(client(None)?, ODD, self.honest_from));
        let liar = Liar { queue: ODD.into(), seed: self.seed, honest_from: self.honest_from };
        Ok(Doing {
            productions: vec![begin(streams, "streaming")?, begin(calls, "calling")?, begin(odd, "odd")?],
            liar: liar.start(client(None)?, recorder.named("liar")),
            watches: vec![
                Watcher::start(client(None)?, recorder.named("watch")),
                Watcher::start(client(Some(self.node))?, recorder.named("watch-one")),
            ],
            exchange: Exchange::start(&client, self.node, QUEUE, ODD, self.honest_from, recorder)?,
            comparing: tokio::spawn(compare_often(client(None)?, recorder.named("comparing"), self.nodes)),
            scheduling: scheduling.start(self.seed),
        })
    }
}

/// Until then nobody wants a result that is to be published, and its package is refused.
async fn route_results(client: Client) {
    let pattern = Some(Pattern::Exact(RESULTS.to_owned()));
    let route = Route { name: "results".to_owned(), pattern, queue: LETTERS.to_owned(), ..Route::default() };
    while client.create_route(route.clone()).await.is_err() {
        sleep(TRY_EVERY).await;
    }
}

/// A crowd that is at it.
pub struct Doing {
    productions: Vec<Production>,
    liar: JoinHandle<()>,
    watches: Vec<Watcher>,
    exchange: Exchange,
    comparing: JoinHandle<()>,
    scheduling: JoinSet<anyhow::Result<()>>,
}

impl Doing {
    /// Packages that were confirmed so far.
    pub fn confirmed(&self) -> u64 {
        self.productions.iter().map(Production::confirmed).sum()
    }

    /// Ends the submits, and waits for the outcome of each.
    pub async fn stop_submits(&mut self) -> Vec<Key> {
        let produced = join_all(self.productions.drain(..).map(Production::stop)).await;
        produced.into_iter().flat_map(|produced| produced.keys).collect()
    }

    /// Seals the queues, and waits for the end of all work.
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

    /// Ends all else, and waits until the watches have told it all, and what happened up to `revision`.
    pub async fn end_watches(self, revision: u64, within: Duration) -> anyhow::Result<()> {
        let published = self.exchange.finish(within).await?;
        for watch in self.watches {
            watch.finish(revision.max(published), within).await?;
        }
        Ok(())
    }
}

/// The queues' settings, out of those of all of them.
pub fn queues(common: &QueueSettings) -> Vec<(&'static str, QueueSettings)> {
    let short = QueueSettings { lease: ODD_LEASE.try_into().ok(), ..common.clone() };
    let mut queues = vec![(QUEUE, common.clone()), (ODD, short), (LETTERS, common.clone())];
    queues.extend(exchange::queues(common));
    queues
}
