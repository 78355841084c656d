//! Leader kills, freezes and transfers under load.

use std::time::Duration;

use wharf::client::QueueSettings;

use super::harness::{Claim, QUEUE, SOON, TestContext, producer, runs};
use super::scenarios::failover::{
    Followers, RATE, Via, freeze_leader, isolate_leader, kill_leader, reattached, worker_specs,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_under_load() {
    for _ in 0..runs() {
        kill_leader(Followers::UpToDate).await;
    }
}

/// One follower is frozen until the kill. It resumes with a stale log, plus any entries still in its socket buffers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_while_a_follower_lags() {
    for _ in 0..runs() {
        kill_leader(Followers::OneFrozen).await;
    }
}

/// The frozen leader wakes with completions that workers have already sent to its successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_frozen_and_resumed() {
    let _claim = Claim::exclusive();
    freeze_leader(Via::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_frozen_behind_a_follower() {
    let _claim = Claim::exclusive();
    for via in [Via::StreamAtFollower, Via::CallsAtFollower] {
        freeze_leader(via).await;
    }
}

/// Its workers still get pongs, so they stay until it steps down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_steps_down() {
    let _claim = Claim::exclusive();
    isolate_leader().await;
}

/// A leadership transfer causes no redeliveries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transferred_under_load() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let workers: Vec<_> = worker_specs(&ctx).into_iter().map(|worker| ctx.start(worker)).collect();
    let production = producer(RATE / 2).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    production.wait_confirmed(200, SOON).await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    let successor = ctx.client.transfer_leadership(0).await.unwrap();
    assert_ne!(successor, leader);
    production.wait_confirmed(u64::from(RATE) / 2, SOON).await.unwrap();

    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    let history = ctx.verify_finished(produced.keys).await;
    assert!(reattached(&history) > 0, "inconclusive: no worker reattached");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_waiting_for_the_election_timeout() {
    let _claim = Claim::exclusive();
    let mut options = wharf_testkit::cluster::Options::new(super::harness::binary());
    options.configure = std::sync::Arc::new(|config| {
        (config.raft.election_min, config.raft.election_max) = (Duration::from_secs(10), Duration::from_secs(12));
    });
    let mut ctx = TestContext::with(options).await;
    ctx.cluster.check_agreement().await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    ctx.cluster.successor(leader).await.unwrap();
    let logs: String = ctx.cluster.ids().into_iter().map(|node| ctx.cluster.log(node).unwrap()).collect();
    assert!(logs.contains("the leader is unreachable; starting an election"), "{logs}");
}
