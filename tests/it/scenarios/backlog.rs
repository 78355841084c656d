//! Measures the cost of packages of one kind while a large backlog of another kind waits in the same queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wharf::client::worker::Summary;
use wharf::client::{Error, Failure, NewPackage, QueueSettings};
use wharf_testkit::wait;

use crate::harness::{OPTIMIZED, QUEUE, SOON, TestContext};

const PAYLOAD_BYTES: usize = 256;
/// The kind that the measured workers accept. The backlog has the other kind.
const RARE: &str = "rare";
const COMMON: &str = "common";
/// Packages per round. Batching and machine load vary, so several rounds are summed, alternating with rounds on a
/// cluster without a backlog.
const ROUND: u64 = if OPTIMIZED { 20_000 } else { 2_000 };
/// Packages whose latency is measured individually, also alternating between the clusters.
const TIMED: usize = if OPTIMIZED { 300 } else { 20 };

#[derive(Debug)]
pub struct Cost {
    pub submit: Duration,
    pub complete: Duration,
    /// The median time from submit to delivery.
    pub delivery: Duration,
}

#[derive(Debug)]
pub struct Measured {
    /// In a cluster without a backlog.
    pub alone: Cost,
    pub behind: Cost,
    /// The time that a killed follower takes to serve again.
    pub restart: Duration,
    /// Resident memory of the largest node.
    pub memory_bytes: u64,
}

pub async fn behind_a_backlog(waiting: u64, rounds: usize) -> Measured {
    let empty = TestContext::new().await;
    let mut ctx = TestContext::new().await;
    for ctx in [&empty, &ctx] {
        // Use the default retention of finished packages.
        ctx.client.create_queue(QUEUE, QueueSettings::default()).await.expect("create the queue");
        // Warm up, so that the measured rounds also pay for removing finished packages.
        round(ctx).await;
    }
    submit(&ctx, COMMON, waiting).await;
    // Take snapshots now, so that the long log does not trigger them during the measurement.
    for node in ctx.cluster.ids() {
        ctx.client.take_snapshot(ctx.cluster.addr(node).unwrap()).await.expect("take a snapshot");
    }
    let memory = |node| ctx.cluster.usage(node).expect("read the node's resource use").memory_bytes;
    let memory_bytes = ctx.cluster.ids().into_iter().map(memory).max().unwrap_or_default();
    let [alone, behind] = costs([&empty, &ctx], rounds).await;
    drop(empty);

    let follower = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(follower).await.unwrap();
    let begin = Instant::now();
    ctx.cluster.restart(follower).await.unwrap();
    let restart = begin.elapsed();
    ctx.cluster.check_agreement().await.expect("the nodes agree");
    let stats = ctx.client.get_queue(QUEUE).await.expect("get the queue").stats.unwrap_or_default();
    assert_eq!(stats.ready, waiting, "the backlog is untouched");
    Measured { alone, behind, restart, memory_bytes }
}

/// Measures the CPU time of all nodes and the delivery latency for the rare kind, in both clusters.
async fn costs(contexts: [&TestContext; 2], count: usize) -> [Cost; 2] {
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..count {
        for (ctx, rounds) in contexts.iter().zip(&mut rounds) {
            rounds.push(round(ctx).await);
        }
    }
    let [alone, behind] = deliveries(contexts).await;
    let cost = |rounds: &[(Duration, Duration)], delivered| Cost {
        submit: trimmed_sum(rounds.iter().map(|(submit, _)| *submit)),
        complete: trimmed_sum(rounds.iter().map(|(_, complete)| *complete)),
        delivery: median(delivered),
    };
    [cost(&rounds[0], alone), cost(&rounds[1], behind)]
}

/// Sums the costs without the highest third, which other load on the machine has inflated.
fn trimmed_sum(costs: impl Iterator<Item = Duration>) -> Duration {
    let mut costs: Vec<Duration> = costs.collect();
    costs.sort();
    costs.truncate(costs.len() - costs.len() / 3);
    costs.iter().sum()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Runs one round. Returns the CPU time of all nodes for its submits and for its completions.
async fn round(ctx: &TestContext) -> (Duration, Duration) {
    let cpu = || -> Duration {
        let ids = ctx.cluster.ids().into_iter();
        ids.map(|node| ctx.cluster.usage(node).expect("read the node's resource use").cpu).sum()
    };
    let begin = cpu();
    submit(ctx, RARE, ROUND).await;
    let submitted = cpu();
    let worker = RareWorker::start(ctx);
    worker.wait_done(ctx, ROUND).await;
    worker.stop().await;
    (submitted - begin, cpu() - submitted)
}

async fn submit(ctx: &TestContext, kind: &str, count: u64) {
    let submitter = ctx.client.submitter().timeout(Duration::from_secs(120)).build();
    let mut last = None;
    for _ in 0..count {
        let package = NewPackage::new(QUEUE, vec![b'x'; PAYLOAD_BYTES]).with_kind(kind);
        last = Some(submitter.submit(package).await.expect("submit"));
    }
    submitter.flush().await;
    if let Some(last) = last {
        last.await.expect("submit the last package");
    }
}

/// Measures submit-to-delivery latencies one package at a time, alternating between the clusters so that noise affects both.
async fn deliveries(contexts: [&TestContext; 2]) -> [Vec<Duration>; 2] {
    let mut workers = contexts.map(RareWorker::start);
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..TIMED {
        for ((ctx, worker), times) in contexts.iter().zip(&mut workers).zip(&mut times) {
            let begin = Instant::now();
            submit(ctx, RARE, 1).await;
            let delivered = tokio::time::timeout(SOON, worker.delivered.recv()).await;
            times.push(delivered.expect("a timely delivery").expect("the worker runs") - begin);
        }
    }
    for worker in workers {
        worker.stop().await;
    }
    times
}

/// A worker that immediately completes packages of the rare kind.
struct RareWorker {
    completed: Arc<AtomicU64>,
    delivered: mpsc::Receiver<Instant>,
    stop: CancellationToken,
    task: JoinHandle<Result<Summary, Error>>,
}

impl RareWorker {
    fn start(ctx: &TestContext) -> Self {
        let stop = CancellationToken::new();
        let completed = Arc::new(AtomicU64::new(0));
        let (sender, delivered) = mpsc::channel(1024);
        let worker = ctx.cluster.client().expect("the cluster has addresses").worker([QUEUE]);
        let worker = worker.kind(RARE).concurrency(256).max_in_flight(1_000).drain_on(stop.clone().cancelled_owned());
        let count = completed.clone();
        let task = tokio::spawn(worker.run(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            // The channel fills up in rounds that only count completions.
            let _ = sender.try_send(Instant::now());
            async { Ok::<_, Failure>(Vec::new()) }
        }));
        Self { completed, delivered, stop, task }
    }

    async fn wait_done(&self, ctx: &TestContext, count: u64) {
        let handled = || async { (self.completed.load(Ordering::Relaxed) >= count).then_some(()) };
        wait::until("the last delivery", 4 * SOON, handled).await.unwrap();
        let settled = || async {
            let queue = ctx.client.get_queue(QUEUE).await.expect("get the queue");
            (queue.stats.unwrap_or_default().leased == 0).then_some(())
        };
        wait::until("the last completion", SOON, settled).await.unwrap();
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.expect("the worker does not panic").expect("the worker stops cleanly");
    }
}
