//! The leader dies, freezes or loses its quorum.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wharf::client::QueueSettings;
use wharf::config::Config;
use wharf_testkit::cluster::Options;
use wharf_testkit::history::{Event, History};
use wharf_testkit::wait;
use wharf_testkit::workload::{Producer, WorkerSpec};

use crate::harness::{OPTIMIZED, QUEUE, SOON, Scene, binary};

pub const RATE: u32 = if OPTIMIZED { 1_000 } else { 300 };

/// Four workers that keep a few packages in hand and some in prefetch.
pub fn team(scene: &Scene) -> Vec<WorkerSpec> {
    let member = |n: u32| WorkerSpec { concurrency: 8, work_ms: 5, ..scene.worker(&format!("worker-{n}")) };
    (1..=4).map(member).collect()
}

/// Whether the leader's end met workers: without a reattached one nothing was shown.
pub fn reattached(history: &History) -> usize {
    let again = |event: &Event| matches!(event, Event::Attached { again: true, .. });
    history.records().iter().filter(|record| again(&record.event)).count()
}

/// How far the followers are when their leader dies.
#[derive(Clone, Copy, PartialEq)]
pub enum Followers {
    Alike,
    /// One lies frozen until that moment.
    OneFrozen,
}

/// Kills the leader under load. Returns the time without a confirm.
pub async fn kill_leader(followers: Followers) -> Duration {
    let mut scene = Scene::new().await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = team(&scene).into_iter().map(|worker| scene.start(worker)).collect();
    let production = Producer::new(QUEUE, RATE).start(scene.cluster.client().unwrap(), scene.recorder.named("load"));
    production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();

    let leader = scene.cluster.leader().await.unwrap();
    if followers == Followers::OneFrozen {
        let behind = scene.cluster.follower().await.unwrap();
        scene.cluster.freeze(behind).unwrap();
        production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
        scene.cluster.thaw(behind).unwrap();
    }
    let killed_us = scene.recorder.now_us();
    scene.cluster.kill(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();
    scene.cluster.restart(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let produced = production.stop().await;
    scene.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("workers end with the work");
    }
    let history = scene.judge_to_the_end(produced.keys).await;
    assert!(reattached(&history) > 0, "inconclusive: no worker reattached");
    gap_at(&history, killed_us)
}

/// The longest time without a confirm that began by then, or within a moment, and was not over.
fn gap_at(history: &History, at_us: u64) -> Duration {
    const MOMENT_US: u64 = 100_000;
    let gaps = history.confirm_gaps().into_iter();
    let there = gaps.filter(|(gap_us, began_us)| *began_us < at_us + MOMENT_US && began_us + gap_us > at_us);
    Duration::from_micros(there.max().expect("packages were confirmed before and after").0)
}

/// The times that a configuration has which says nothing of them.
fn shipped(config: &mut Config) {
    config.raft = Config::default().raft;
}

/// How a producer submits. At a follower it stays, as a client does that knows one address.
#[derive(Clone, Copy, PartialEq)]
pub enum Via {
    Leader,
    StreamAtFollower,
    CallsAtFollower,
}

/// Freezes the leader under load. Returns the time without a confirm.
pub async fn freeze_leader(via: Via) -> Duration {
    let mut scene = Scene::with(Options { configure: Arc::new(shipped), ..Options::new(binary()) }).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = team(&scene).into_iter().map(|worker| scene.start(worker)).collect();
    let follower = scene.cluster.follower().await.unwrap();
    let client = if via == Via::Leader { scene.cluster.client() } else { scene.cluster.client_of(&[follower]) };
    let producer = Producer { pipelined: via != Via::CallsAtFollower, ..Producer::new(QUEUE, RATE / 2) };
    let production = producer.start(client.unwrap(), scene.recorder.named("load"));
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let leader = scene.cluster.leader().await.unwrap();
    let frozen_us = scene.recorder.now_us();
    scene.cluster.freeze(leader).unwrap();
    scene.cluster.successor(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
    scene.wait_history("a worker at the new leader", SOON, |history| (reattached(history) > 0).then_some(())).await;
    scene.cluster.thaw(leader).unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let produced = production.stop().await;
    scene.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("workers end with the work");
    }
    scene.cluster.wait_ready().await.unwrap();
    let history = scene.judge_to_the_end(produced.keys).await;
    gap_at(&history, frozen_us)
}

/// Freezes both followers. Returns the time until the leader steps down.
pub async fn isolate_leader() -> Duration {
    let mut scene = Scene::with(Options { configure: Arc::new(shipped), ..Options::new(binary()) }).await;
    let leader = scene.cluster.leader().await.unwrap();
    for node in scene.cluster.ids().into_iter().filter(|node| *node != leader) {
        scene.cluster.freeze(node).unwrap();
    }
    let began = Instant::now();
    let left = || async { scene.cluster.log(leader).unwrap().contains("no longer leader").then_some(()) };
    wait::until("the end of its office", SOON, left).await.unwrap();
    began.elapsed()
}
