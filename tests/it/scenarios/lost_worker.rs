//! A worker is killed or cut off, and other workers get its packages before their leases expire.

use std::time::Duration;

use wharf::client::{ClusterSettings, QueueSettings};
use wharf_testkit::history::{Event, History, Key, Record};
use wharf_testkit::proxy::Direction;
use wharf_testkit::workload::WorkerSpec;

use crate::harness::{QUEUE, SOON, Scene, duration, submit};

pub const SESSION_GRACE: Duration = Duration::from_secs(1);

/// When the last of these was delivered to one of `workers`. None: not all were.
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

/// Returns the time from the kill until other workers have all that it held.
pub async fn kill_worker() -> Duration {
    let scene = with_short_grace(Scene::new().await).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let mut doomed = scene.start_process(WorkerSpec { concurrency: 4, work_ms: 60_000, ..scene.worker("doomed") });
    let keys = submit(&scene, QUEUE, 64).await;
    scene.wait_delivered("doomed", 64).await;
    scene.wait_begun("doomed", 4).await;

    let killed_us = scene.recorder.now_us();
    doomed.kill().await.unwrap();
    let heirs = ["heir-1", "heir-2"];
    let running = heirs.map(|name| scene.start(WorkerSpec { concurrency: 16, ..scene.worker(name) }));
    let delivered_us =
        scene.wait_history("all elsewhere", SOON, |history| all_delivered_to(history, &keys, &heirs)).await;

    scene.wait_ended(QUEUE, SOON).await;
    for heir in running {
        heir.finish(SOON).await.expect("workers end with the work");
    }
    let history = scene.judge_to_the_end(keys).await;
    let charged = |record: &&Record| matches!(record.event, Event::Delivered { attempt, .. } if attempt > 1);
    assert_eq!(history.records().iter().filter(charged).count(), 0, "the first death of a worker charges nobody");
    Duration::from_micros(delivered_us - killed_us)
}

/// Returns the time from the cut until another worker has all that it held.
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
    // Not by way of the leader's proxy.
    let heir = scene.start(WorkerSpec { follow_leader: false, concurrency: 16, ..scene.worker("heir") });
    let delivered_us =
        scene.wait_history("all elsewhere", SOON, |history| all_delivered_to(history, &keys, &["heir"])).await;

    scene.cluster.heal_all();
    scene.wait_ended(QUEUE, SOON).await;
    heir.finish(SOON).await.expect("the heir ends with the work");
    scene.judge_to_the_end(keys).await;
    Duration::from_micros(delivered_us - cut_us)
}
