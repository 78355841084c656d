//! Full and rolling restarts of the cluster under load.

use wharf::client::QueueSettings;
use wharf_testkit::workload::{Producer, WorkerSpec};

use super::harness::{OPTIMIZED, QUEUE, SOON, TestContext, producer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_killed_at_once_and_restarted() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let worker = |n: u32| ctx.start(WorkerSpec { concurrency: 8, work_ms: 5, ..ctx.worker(&format!("worker-{n}")) });
    let workers = [worker(1), worker(2)];
    let production = Producer { mixed_priorities: true, ..producer(if OPTIMIZED { 500 } else { 150 }) }
        .start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    for _ in 0..2 {
        production.wait_confirmed(300, SOON).await.unwrap();
        ctx.cluster.kill_all().await.unwrap();
        ctx.cluster.restart_all().await.unwrap();
    }
    production.wait_confirmed(300, SOON).await.unwrap();
    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    ctx.verify_finished(produced.keys).await;
}

/// On SIGTERM a node transfers leadership first, so no election timeout has to pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_stopped_one_by_one_and_restarted() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let worker = ctx.start(WorkerSpec { concurrency: 16, ..ctx.worker("worker") });
    let production = producer(300).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load"));
    for node in ctx.cluster.ids() {
        production.wait_confirmed(100, SOON).await.unwrap();
        ctx.cluster.stop(node).await.unwrap();
        production.wait_confirmed(100, SOON).await.unwrap();
        ctx.cluster.restart(node).await.unwrap();
    }
    let produced = production.stop().await;
    ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");
    ctx.verify_finished(produced.keys).await;
}
