//! Workers die, freeze and come back.

use std::time::Duration;

use wharf::client::QueueSettings;
use wharf_testkit::history::{Event, History, Verdict};
use wharf_testkit::workload::WorkerSpec;

use super::harness::{QUEUE, SOON, Scene, count_of, duration, no_backoff, submit};
use super::scenarios::lost_worker::{all_delivered_to, kill_worker};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_workers_packages_go_to_others() {
    kill_worker().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_frozen_past_its_lease_is_refused_when_it_wakes() {
    let scene = Scene::new().await;
    // Long enough for a worker that gets no processor for a moment before it is frozen: it extends after a third.
    let settings =
        QueueSettings { lease: duration(Duration::from_secs(3)), backoff: no_backoff(), ..Default::default() };
    scene.queue(QUEUE, settings).await;
    // So long that nothing is settled when it is frozen.
    let spec = WorkerSpec { concurrency: 4, max_in_flight: 16, work_ms: 7_000, ..scene.worker("frozen") };
    let frozen = scene.start_process(spec);
    let keys = submit(&scene, QUEUE, 16).await;
    scene.wait_delivered("frozen", 16).await;
    scene.wait_begun("frozen", 4).await;
    frozen.freeze().unwrap();
    let heir = scene.start(WorkerSpec { concurrency: 16, ..scene.worker("heir") });
    scene.wait_history("all elsewhere", SOON, |history| all_delivered_to(history, &keys, &["heir"])).await;
    frozen.thaw().unwrap();

    // What it finishes now is refused, or it learned first that it is gone.
    let stale = |event: &Event| matches!(event, Event::Lost { .. } | Event::Settled { verdict: Verdict::Refused, .. });
    let told = |history: &History| (count_of(history, "frozen", stale) >= 4).then_some(());
    scene.wait_history("the worker's disappointment", SOON, told).await;
    scene.wait_ended(QUEUE, SOON).await;
    heir.finish(SOON).await.expect("the heir ends with the work");
    let history = scene.judge_to_the_end(keys).await;
    let charged = |event: &Event| matches!(event, Event::Delivered { attempt, .. } if *attempt > 1);
    let charged = count_of(&history, "heir", charged);
    assert!((1..=4).contains(&charged), "only what was in hand is charged, not {charged} packages");
}

/// A worker that took its time is not a dead one: its lease is extended while it works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_longer_than_its_lease_is_done_once() {
    let scene = Scene::new().await;
    // The worker extends it three times in its time: a machine may stand still for a part of that.
    scene.queue(QUEUE, QueueSettings { lease: duration(Duration::from_secs(4)), ..Default::default() }).await;
    let worker = scene.start(WorkerSpec { concurrency: 4, work_ms: 9_000, ..scene.worker("worker") });
    let keys = submit(&scene, QUEUE, 4).await;
    scene.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker ends with the work");
    let history = scene.judge_to_the_end(keys).await;
    assert_eq!(count_of(&history, "worker", |event| matches!(event, Event::Delivered { .. })), 4);
}
