//! Followers that are killed, restarted or wiped, or that forward requests during a failover.

use std::time::Duration;

use wharf::client::QueueSettings;
use wharf_testkit::workload::Producer;
use wharf_testkit::{wait, workload};

use super::harness::{OPTIMIZED, QUEUE, SOON, TestContext, producer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_killed_and_restarted() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let worker = ctx.start(workload::WorkerSpec { concurrency: 16, ..ctx.worker("worker") });
    let production =
        producer(if OPTIMIZED { 500 } else { 150 }).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    production.wait_confirmed(200, SOON).await.unwrap();

    let first = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(first).await.unwrap();
    production.wait_confirmed(500, SOON).await.unwrap();
    ctx.cluster.restart(first).await.unwrap();

    // The quorum now depends on the restarted node.
    let leader = ctx.cluster.leader().await.unwrap();
    let other = ctx.cluster.ids().into_iter().find(|node| *node != first && *node != leader).unwrap();
    ctx.cluster.kill(other).await.unwrap();
    production.wait_confirmed(500, SOON).await.unwrap();
    ctx.cluster.restart(other).await.unwrap();

    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");
    ctx.verify_finished(produced.keys).await;
}

/// A node that lost its disk could vote twice in a term, so it may not rejoin under its old id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_follower_is_rejected_under_its_old_id() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let client = ctx.cluster.client().unwrap();
    let production = producer(200).start(client, ctx.recorder.named("load"));
    production.wait_confirmed(100, SOON).await.unwrap();

    let wiped = ctx.cluster.follower().await.unwrap();
    ctx.cluster.wipe(wiped).await.unwrap();
    ctx.cluster.spawn(wiped).unwrap();
    let refused = || async { ctx.cluster.log(wiped).unwrap().contains("new data directory").then_some(()) };
    wait::until("the refusal of the wiped node", SOON, refused).await.unwrap();
    let status = ctx.cluster.status(wiped).await;
    assert!(status.as_ref().is_ok_and(|status| status.leader == 0), "the wiped node joined or stopped: {status:?}");

    // The leader and the remaining follower continue without it.
    production.wait_confirmed(100, SOON).await.unwrap();
    ctx.cluster.kill(wiped).await.unwrap();
    let produced = production.stop().await;
    ctx.verify(produced.keys).await;
}

/// Each producer connects to one follower only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submits_through_followers_while_the_leader_dies() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let worker = ctx.start(workload::WorkerSpec { concurrency: 16, ..ctx.worker("worker") });
    let leader = ctx.cluster.leader().await.unwrap();
    let followers: Vec<_> = ctx.cluster.ids().into_iter().filter(|node| *node != leader).collect();
    let produce = |node: u64, pipelined| {
        let client = ctx.cluster.client_of(&[node]).unwrap().with_timeout(Duration::from_secs(5));
        let recorder = ctx.recorder.named(&format!("via-{node}-{pipelined}"));
        Producer { pipelined, ..producer(150) }.start(client, recorder)
    };
    let productions: Vec<_> = followers.iter().flat_map(|node| [produce(*node, true), produce(*node, false)]).collect();
    for production in &productions {
        production.wait_confirmed(100, SOON).await.unwrap();
    }
    ctx.cluster.kill(leader).await.unwrap();
    for production in &productions {
        production.wait_confirmed(150, SOON).await.unwrap();
    }
    ctx.cluster.restart(leader).await.unwrap();
    let mut keys = Vec::new();
    for production in productions {
        keys.extend(production.stop().await.keys);
    }
    ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");
    ctx.verify_finished(keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_logs_an_unreachable_member_and_its_return_once() {
    let mut ctx = TestContext::new().await;
    let (leader, follower) = (ctx.cluster.leader().await.unwrap(), ctx.cluster.follower().await.unwrap());
    let (gone, back) = (format!("is unreachable peer={follower}"), format!("is reachable again peer={follower}"));
    let times_logged = |ctx: &TestContext, what: &str| ctx.cluster.log(leader).unwrap().matches(what).count();
    ctx.cluster.kill(follower).await.unwrap();
    wait::until("the outage", SOON, || async { (times_logged(&ctx, &gone) > 0).then_some(()) }).await.unwrap();
    ctx.cluster.restart(follower).await.unwrap();
    wait::until("the recovery", SOON, || async { (times_logged(&ctx, &back) > 0).then_some(()) }).await.unwrap();
    assert_eq!((times_logged(&ctx, &gone), times_logged(&ctx, &back)), (1, 1));
}
