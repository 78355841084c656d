//! The leader dies, or freezes, under load.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wharf::client::QueueSettings;
use wharf::config::Config;
use wharf::testkit::cluster::Options;
use wharf::testkit::history::{Event, History};
use wharf::testkit::wait;
use wharf::testkit::workload::{Producer, WorkerSpec};

use super::harness::{BY_TIMEOUT, OPTIMIZED, QUEUE, SOON, Scene, TURNS, binary, runs};
use super::pace::to_confirm;

const RATE: u32 = 1_000;
/// The bar: the time without a confirm when the leader is killed, and so many times what a confirm takes on this machine. Elections,
/// connections and what is sent again take their part of a slow one, too.
const CONFIRM_GAP: Duration = Duration::from_millis(if OPTIMIZED { 200 } else { 2_000 });
const CONFIRMS: u32 = 50;
/// Of so many runs it is asked of two in three. Of fewer one says enough: a machine that stands still for a moment only ever adds to it.
const MANY: usize = 10;
/// The same when it falls silent: its followers' patience, an election, and the clients' doubt. Without doubt it takes more than three
/// seconds.
const SILENT_GAP: Duration = Duration::from_millis(if OPTIMIZED { 2_500 } else { 4_000 });

/// Four workers that keep a few packages in hand and some in prefetch.
fn team(scene: &Scene) -> Vec<WorkerSpec> {
    let member = |n: u32| WorkerSpec { concurrency: 8, work_ms: 5, ..scene.worker(&format!("worker-{n}")) };
    (1..=4).map(member).collect()
}

/// Whether the leader's end met workers: without a reattached one nothing was shown.
fn reattached(history: &History) -> usize {
    let again = |event: &Event| matches!(event, Event::Attached { again: true, .. });
    history.records().iter().filter(|record| again(&record.event)).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_under_load() {
    kill_leader_repeatedly(Followers::Alike).await;
}

/// A follower lies frozen until then: it wakes behind, or with what its sockets still hold of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_while_a_follower_lags() {
    kill_leader_repeatedly(Followers::OneFrozen).await;
}

/// How far the followers are when their leader dies.
#[derive(Clone, Copy, PartialEq)]
enum Followers {
    Alike,
    /// One lies frozen until that moment.
    OneFrozen,
}

async fn kill_leader_repeatedly(followers: Followers) {
    let (mut gaps, mut late) = (Vec::new(), 0);
    for run in 1..=runs() {
        let (gap, confirm) = kill_leader_once(followers).await;
        println!("run {run}: time without a confirm {gap:?}; one takes {confirm:?}");
        late += usize::from(gap > CONFIRM_GAP + confirm * CONFIRMS);
        gaps.push(gap);
    }
    gaps.sort();
    println!("times without a confirm, in order: {gaps:?}");
    assert!(gaps[gaps.len() / 2] < BY_TIMEOUT, "nobody noticed that the leader was gone: {gaps:?}");
    let may_be_late = if runs() < MANY { runs().saturating_sub(1) } else { runs() / 3 };
    assert!(late <= may_be_late, "the bar is {CONFIRM_GAP:?}, {late} missed it: {gaps:?}");
}

/// Answers the time without a confirm, and what a confirm takes.
async fn kill_leader_once(followers: Followers) -> (Duration, Duration) {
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
    (gap_at(&history, killed_us), to_confirm(&history, RATE))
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

/// The frozen leader wakes with completions of workers that have long told them to its successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_frozen_and_continued() {
    within(SILENT_GAP, async || freeze_leader_once(Via::Leader).await).await;
}

/// What happened: followers waited for a silent leader until their connections to it broke, long after they had elected another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_frozen_behind_a_follower() {
    for via in [Via::StreamAtFollower, Via::CallsAtFollower] {
        within(SILENT_GAP, async || freeze_leader_once(via).await).await;
    }
}

/// Its workers hear its pongs, so they stay until it sends them away: once the others would have stood for election, not much later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_no_quorum_answers_leaves_office() {
    within(3 * Config::default().raft.election_max, async || {
        let mut scene = Scene::with(Options { configure: Arc::new(shipped), ..Options::new(binary()) }).await;
        let leader = scene.cluster.leader().await.unwrap();
        for node in scene.cluster.ids().into_iter().filter(|node| *node != leader) {
            scene.cluster.freeze(node).unwrap();
        }
        let began = Instant::now();
        let left = || async { scene.cluster.log(leader).unwrap().contains("no longer leader").then_some(()) };
        wait::until("the end of its office", SOON, left).await.unwrap();
        began.elapsed()
    })
    .await;
}

async fn within(bar: Duration, mut measure: impl AsyncFnMut() -> Duration) {
    let mut least = Duration::MAX;
    for _ in 0..TURNS {
        least = least.min(measure().await);
        if least <= bar {
            return;
        }
    }
    panic!("the bar is {bar:?}: {least:?}");
}

/// How a producer submits. At a follower it stays, as a client does that knows one address.
#[derive(Clone, Copy, PartialEq)]
enum Via {
    Leader,
    StreamAtFollower,
    CallsAtFollower,
}

/// Answers the time without a confirm.
async fn freeze_leader_once(via: Via) -> Duration {
    let mut scene = Scene::with(Options { configure: Arc::new(shipped), ..Options::new(binary()) }).await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = team(&scene).into_iter().map(|worker| scene.start(worker)).collect();
    let follower = scene.cluster.follower().await.unwrap();
    let client = if via == Via::Leader { scene.cluster.client() } else { scene.cluster.client_of(&[follower]) };
    let producer = Producer { pipelined: via != Via::CallsAtFollower, ..Producer::new(QUEUE, RATE / 2) };
    let production = producer.start(client.unwrap(), scene.recorder.named("load"));
    production.wait_confirmed(500, SOON).await.unwrap();

    let leader = scene.cluster.leader().await.unwrap();
    let frozen_us = scene.recorder.now_us();
    scene.cluster.freeze(leader).unwrap();
    scene.cluster.successor(leader).await.unwrap();
    production.wait_confirmed(500, SOON).await.unwrap();
    scene.wait_history("a worker at the new leader", SOON, |history| (reattached(history) > 0).then_some(())).await;
    scene.cluster.thaw(leader).unwrap();
    production.wait_confirmed(500, SOON).await.unwrap();

    let produced = production.stop().await;
    scene.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("workers end with the work");
    }
    scene.cluster.wait_ready().await.unwrap();
    let history = scene.judge_to_the_end(produced.keys).await;
    let gap = gap_at(&history, frozen_us);
    println!("time without a confirm {gap:?}");
    gap
}

/// Leadership that is handed over redelivers nothing either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transferred_under_load() {
    let scene = Scene::new().await;
    scene.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = team(&scene).into_iter().map(|worker| scene.start(worker)).collect();
    let production =
        Producer::new(QUEUE, RATE / 2).start(scene.cluster.client().unwrap(), scene.recorder.named("load"));
    production.wait_confirmed(200, SOON).await.unwrap();
    let leader = scene.cluster.leader().await.unwrap();
    let successor = scene.client.transfer_leadership(0).await.unwrap();
    assert_ne!(successor, leader);
    production.wait_confirmed(500, SOON).await.unwrap();

    let produced = production.stop().await;
    scene.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("workers end with the work");
    }
    let history = scene.judge_to_the_end(produced.keys).await;
    assert!(reattached(&history) > 0, "inconclusive: no worker reattached");
}
