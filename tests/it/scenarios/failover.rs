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

use crate::harness::{OPTIMIZED, QUEUE, SOON, TestContext, binary, producer};

pub const RATE: u32 = if OPTIMIZED { 1_000 } else { 300 };

/// Four workers, each with several running and several prefetched packages.
pub fn worker_specs(ctx: &TestContext) -> Vec<WorkerSpec> {
    let member = |n: u32| WorkerSpec { concurrency: 8, work_ms: 5, ..ctx.worker(&format!("worker-{n}")) };
    (1..=4).map(member).collect()
}

/// Counts worker reconnects. A run without any did not test the failover of sessions.
pub fn reattached(history: &History) -> usize {
    let again = |event: &Event| matches!(event, Event::Attached { again: true, .. });
    history.records().iter().filter(|record| again(&record.event)).count()
}

/// The state of the followers when the leader dies.
#[derive(Clone, Copy, PartialEq)]
pub enum Followers {
    UpToDate,
    /// One is frozen until just before the kill.
    OneFrozen,
}

/// Kills the leader under load. Returns the gap in confirmations.
pub async fn kill_leader(followers: Followers) -> Duration {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = worker_specs(&ctx).into_iter().map(|worker| ctx.start(worker)).collect();
    let production = producer(RATE).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();

    let leader = ctx.cluster.leader().await.unwrap();
    if followers == Followers::OneFrozen {
        let behind = ctx.cluster.follower().await.unwrap();
        ctx.cluster.freeze(behind).unwrap();
        production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
        ctx.cluster.thaw(behind).unwrap();
    }
    let killed_us = ctx.recorder.now_us();
    ctx.cluster.kill(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE), SOON).await.unwrap();
    ctx.cluster.restart(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    let history = ctx.verify_finished(produced.keys).await;
    assert!(reattached(&history) > 0, "inconclusive: no worker reattached");
    gap_at(&history, killed_us)
}

/// The longest gap in confirmations that spans `at_us`, or begins within 100 ms after it.
fn gap_at(history: &History, at_us: u64) -> Duration {
    const MOMENT_US: u64 = 100_000;
    let gaps = history.confirm_gaps().into_iter();
    let spanning = gaps.filter(|(gap_us, began_us)| *began_us < at_us + MOMENT_US && began_us + gap_us > at_us);
    Duration::from_micros(spanning.max().expect("packages were confirmed before and after").0)
}

/// Restores the default Raft settings, in place of the harness's longer election timeout.
fn default_raft_timing(config: &mut Config) {
    config.raft = Config::default().raft;
}

/// How the producer submits. With a follower, it knows only that node's address.
#[derive(Clone, Copy, PartialEq)]
pub enum Via {
    Leader,
    StreamAtFollower,
    CallsAtFollower,
}

/// Freezes the leader under load. Returns the gap in confirmations.
pub async fn freeze_leader(via: Via) -> Duration {
    let mut ctx =
        TestContext::with(Options { configure: Arc::new(default_raft_timing), ..Options::new(binary()) }).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = worker_specs(&ctx).into_iter().map(|worker| ctx.start(worker)).collect();
    let follower = ctx.cluster.follower().await.unwrap();
    let client = if via == Via::Leader { ctx.cluster.client() } else { ctx.cluster.client_of(&[follower]) };
    let load = Producer { pipelined: via != Via::CallsAtFollower, ..producer(RATE / 2) };
    let production = load.start(client.unwrap(), ctx.recorder.named("load"));
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let leader = ctx.cluster.leader().await.unwrap();
    let frozen_us = ctx.recorder.now_us();
    ctx.cluster.freeze(leader).unwrap();
    ctx.cluster.successor(leader).await.unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();
    ctx.wait_history("a worker at the new leader", SOON, |history| (reattached(history) > 0).then_some(())).await;
    ctx.cluster.thaw(leader).unwrap();
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    ctx.cluster.wait_ready().await.unwrap();
    let history = ctx.verify_finished(produced.keys).await;
    gap_at(&history, frozen_us)
}

/// Freezes both followers. Returns the time until the leader steps down.
pub async fn isolate_leader() -> Duration {
    let mut ctx =
        TestContext::with(Options { configure: Arc::new(default_raft_timing), ..Options::new(binary()) }).await;
    let leader = ctx.cluster.leader().await.unwrap();
    for node in ctx.cluster.ids().into_iter().filter(|node| *node != leader) {
        ctx.cluster.freeze(node).unwrap();
    }
    let began = Instant::now();
    let left = || async { ctx.cluster.log(leader).unwrap().contains("no longer leader").then_some(()) };
    wait::until("the leader to step down", SOON, left).await.unwrap();
    began.elapsed()
}
