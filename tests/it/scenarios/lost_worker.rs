//! A worker is killed or cut off, and other workers get its packages before their leases expire.

use std::time::Duration;

use wharf::client::{ClusterSettings, QueueSettings};
use wharf_testkit::history::{Event, History, Key, Record};
use wharf_testkit::proxy::Direction;
use wharf_testkit::workload::WorkerSpec;

use crate::harness::{QUEUE, SOON, Scene, duration, submit};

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

pub async fn with_short_grace(scene: Scene) -> Scene {
    let settings = ClusterSettings { session_grace: duration(SESSION_GRACE), ..Default::default() };
    scene.client.set_cluster(settings).await.expect("the grace can be set");
    scene
}

/// Kills a worker. Returns the time until other workers have received all its packages.
pub async fn kill_worker() -> Duration {
    let scene = with_short_grace(Scene::new().await).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let mut doomed = scene.start_process(WorkerSpec { concurrency: 4, work_ms: 60_000, ..scene.worker("doomed") });
    let keys = submit(&scene, QUEUE, 64).await;
    scene.wait_delivered("doomed", 64).await;
    scene.wait_begun("doomed", 4).await;

    let killed_us = scene.recorder.now_us();
    doomed.kill().await.unwrap();
    let successors = ["heir-1", "heir-2"];
    let running = successors.map(|name| scene.start(WorkerSpec { concurrency: 16, ..scene.worker(name) }));
    let delivered_us =
        scene.wait_history("the redeliveries", SOON, |history| all_delivered_to(history, &keys, &successors)).await;

    scene.wait_ended(QUEUE, SOON).await;
    for successor in running {
        successor.finish(SOON).await.expect("workers end with the work");
    }
    let history = scene.judge_to_the_end(keys).await;
    let charged = |record: &&Record| matches!(record.event, Event::Delivered { attempt, .. } if attempt > 1);
    assert_eq!(history.records().iter().filter(charged).count(), 0, "a worker's first crash costs no attempts");
    Duration::from_micros(delivered_us - killed_us)
}

/// Partitions a worker from the cluster. Returns the time until another worker has received all its packages.
pub async fn cut_off(direction: Direction) -> Duration {
    let scene = with_short_grace(Scene::proxied().await).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let cut = scene.start(WorkerSpec {
        addrs: scene.cluster.proxied_addrs(),
        concurrency: 4,
        max_in_flight: 32,
        work_ms: 60_000,
        ..scene.worker("lonely")
    });
    let keys = submit(&scene, QUEUE, 32).await;
    scene.wait_delivered("lonely", 32).await;

    let cut_us = scene.recorder.now_us();
    cut.cut_off();
    scene.cluster.cut_all(direction);
    // Do not follow the leader's advertised address, which is the proxy.
    let successor = scene.start(WorkerSpec { follow_leader: false, concurrency: 16, ..scene.worker("heir") });
    let delivered_us =
        scene.wait_history("the redeliveries", SOON, |history| all_delivered_to(history, &keys, &["heir"])).await;

    scene.cluster.heal_all();
    scene.wait_ended(QUEUE, SOON).await;
    successor.finish(SOON).await.expect("the heir ends with the work");
    scene.judge_to_the_end(keys).await;
    Duration::from_micros(delivered_us - cut_us)
}
