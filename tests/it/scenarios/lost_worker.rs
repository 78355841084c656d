//! A worker is killed or cut off, and other workers get its packages before their leases expire.

use std::time::Duration;

use wharf::client::{ClusterSettings, QueueSettings};
use wharf_testkit::history::{Event, History, Key, Record};
use wharf_testkit::proxy::Direction;
use wharf_testkit::workload::WorkerSpec;

use crate::harness::{QUEUE, SOON, TestContext, duration, submit};

pub const SESSION_GRACE: Duration = Duration::from_secs(1);

/// The time by which all `keys` had been delivered to one of `workers`, or `None` if some have not been.
pub fn all_delivered_to(history: &History, keys: &[Key], workers: &[&str]) -> Option<u64> {
    let mut first: std::collections::BTreeMap<&Key, u64> = Default::default();
    for record in history.records() {
        if let Event::Delivered { key, .. } = &record.event
            && workers.contains(&&*record.who)
        {
            first.entry(key).or_insert(record.at_us);
        }
    }
    keys.iter().map(|key| first.get(key).copied()).collect::<Option<Vec<_>>>()?.into_iter().max()
}

pub async fn with_short_grace(ctx: TestContext) -> TestContext {
    let settings = ClusterSettings { session_grace: duration(SESSION_GRACE), ..Default::default() };
    ctx.client.set_cluster(settings).await.expect("set the session grace");
    ctx
}

/// Kills a worker. Returns the time until other workers have received all its packages.
pub async fn kill_worker() -> Duration {
    let ctx = with_short_grace(TestContext::new().await).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let mut doomed = ctx.start_process(WorkerSpec { concurrency: 4, work_ms: 60_000, ..ctx.worker("doomed") });
    let keys = submit(&ctx, QUEUE, 64).await;
    ctx.wait_delivered("doomed", 64).await;
    ctx.wait_begun("doomed", 4).await;

    let killed_us = ctx.recorder.now_us();
    doomed.kill().await.unwrap();
    let successors = ["heir-1", "heir-2"];
    let running = successors.map(|name| ctx.start(WorkerSpec { concurrency: 16, ..ctx.worker(name) }));
    let delivered_us =
        ctx.wait_history("the redeliveries", SOON, |history| all_delivered_to(history, &keys, &successors)).await;

    ctx.wait_ended(QUEUE, SOON).await;
    for successor in running {
        successor.finish(SOON).await.expect("the worker exits");
    }
    let history = ctx.verify_finished(keys).await;
    let charged = |record: &&Record| matches!(record.event, Event::Delivered { attempt, .. } if attempt > 1);
    assert_eq!(history.records().iter().filter(charged).count(), 0, "a worker's first crash costs no attempts");
    Duration::from_micros(delivered_us - killed_us)
}

/// Partitions a worker from the cluster. Returns the time until another worker has received all its packages.
pub async fn cut_off(direction: Direction) -> Duration {
    let ctx = with_short_grace(TestContext::proxied().await).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let cut = ctx.start(WorkerSpec {
        addrs: ctx.cluster.proxied_addrs(),
        concurrency: 4,
        max_in_flight: 32,
        work_ms: 60_000,
        ..ctx.worker("lonely")
    });
    let keys = submit(&ctx, QUEUE, 32).await;
    ctx.wait_delivered("lonely", 32).await;

    let cut_us = ctx.recorder.now_us();
    cut.cut_off();
    ctx.cluster.cut_all(direction);
    // Do not follow the leader's advertised address, which is the proxy.
    let successor = ctx.start(WorkerSpec { follow_leader: false, concurrency: 16, ..ctx.worker("heir") });
    let delivered_us =
        ctx.wait_history("the redeliveries", SOON, |history| all_delivered_to(history, &keys, &["heir"])).await;

    ctx.cluster.heal_all();
    ctx.wait_ended(QUEUE, SOON).await;
    successor.finish(SOON).await.expect("the worker exits");
    ctx.verify_finished(keys).await;
    Duration::from_micros(delivered_us - cut_us)
}
