//! End of work, worker drains, and a purge that spans a failover.

use std::time::Duration;

use wharf::client::{ClusterSettings, NewPackage, QueueSettings, State};
use wharf::types::limits;
use wharf_testkit::history::{Event, History, Settlement, Verdict};
use wharf_testkit::wait;
use wharf_testkit::workload::{Handling, WorkerSpec};

use super::harness::{QUEUE, SOON, TestContext, count_of, duration, submit};

const PACKAGES: usize = 20;

/// Counts the packages that the worker started without an accepted completion.
fn interrupted(history: &History, worker: &str) -> usize {
    let begun = |event: &Event| matches!(event, Event::Begin { .. });
    let done = |event: &Event| {
        matches!(event, Event::Settled { settlement: Settlement::Done, verdict: Verdict::Accepted, .. })
    };
    count_of(history, worker, begun) - count_of(history, worker, done)
}

/// A retry that is still scheduled keeps the queue from ending.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_ends_after_the_last_retry() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let handling = Handling::FailFirst { retry_ms: 3_000 };
    let spec = |name| WorkerSpec { concurrency: 8, handling, ..ctx.worker(name) };
    let workers = [ctx.start(spec("worker-1")), ctx.start(spec("worker-2"))];
    let keys = submit(&ctx, QUEUE, PACKAGES).await;
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let failed = |event: &Event| matches!(event, Event::Settled { settlement: Settlement::Fail, .. });
    let all_failed = |history: &History| {
        (count_of(history, "worker-1", failed) + count_of(history, "worker-2", failed) == PACKAGES).then_some(())
    };
    ctx.wait_history("every first attempt", SOON, all_failed).await;
    let queue = ctx.client.get_queue(QUEUE).await.unwrap();
    assert!(queue.sealed && !queue.ended, "retries are still scheduled: {queue:?}");

    let late = ctx.client.submit(NewPackage::new(QUEUE, "late")).await.unwrap_err();
    assert_eq!(late.reason(), "QUEUE_SEALED");

    let queue = ctx.client.wait_queue(QUEUE, SOON).await.unwrap();
    let stats = queue.stats.unwrap_or_default();
    assert!(queue.ended);
    assert_eq!((stats.completed, stats.scheduled, stats.ready, stats.leased), (PACKAGES as u64, 0, 0, 0));
    for worker in workers {
        let summary = worker.finish(SOON).await.expect("the worker exits");
        assert!(summary.end_of_work, "{summary:?}");
    }
    let history = ctx.verify_finished(keys).await;
    // Compare with the end of the handler, because one worker's acknowledgement may arrive after another's end of work.
    let done = |event: &Event| matches!(event, Event::End { settlement: Settlement::Done, .. });
    let at = |test: &dyn Fn(&Event) -> bool| {
        history.records().iter().filter(|record| test(&record.event)).map(|record| record.at_us).collect::<Vec<_>>()
    };
    let first_end = at(&|event| matches!(event, Event::EndOfWork { .. })).into_iter().min().expect("work ended");
    assert!(at(&done).into_iter().all(|at_us| at_us <= first_end), "end of work was announced too early");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_worker_process_finishes_its_running_packages() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let spec = WorkerSpec { concurrency: 2, max_in_flight: 16, work_ms: 300, ..ctx.worker("leaver") };
    let mut leaver = ctx.start_process(spec);
    let keys = submit(&ctx, QUEUE, PACKAGES).await;
    ctx.wait_begun("leaver", 2).await;
    leaver.terminate().unwrap();
    let status = leaver.wait(SOON).await.unwrap();
    assert!(status.success(), "{status}\n{}", leaver.log());

    let successor = ctx.start(WorkerSpec { concurrency: 8, ..ctx.worker("heir") });
    ctx.wait_ended(QUEUE, SOON).await;
    successor.finish(SOON).await.expect("the worker exits");
    let history = ctx.verify_finished(keys).await;
    assert_eq!(interrupted(&history, "leaver"), 0, "a running package was interrupted");
    assert!(count_of(&history, "heir", |event| matches!(event, Event::Delivered { .. })) > 0, "inconclusive");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_drained_by_an_operator_stops_gracefully() {
    let ctx = TestContext::new().await;
    // The grace period exceeds every wait in this test, so the session can end only by being closed.
    let settings = ClusterSettings { session_grace: duration(2 * SOON), ..Default::default() };
    ctx.client.set_cluster(settings).await.unwrap();
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let spec = WorkerSpec { concurrency: 2, max_in_flight: 16, work_ms: 300, ..ctx.worker("leaver") };
    let leaver = ctx.start(spec);
    let keys = submit(&ctx, QUEUE, PACKAGES).await;
    ctx.wait_begun("leaver", 2).await;
    let workers = ctx.client.list_workers(QUEUE).await.unwrap();
    assert_eq!(workers.len(), 1, "{workers:?}");
    ctx.recorder.fault("leaver", wharf_testkit::history::Fault::Drained);
    ctx.client.drain_worker(&workers[0].session).await.unwrap();
    let summary = leaver.finish(SOON).await.expect("the worker exits");
    assert!(!summary.end_of_work && summary.abandoned == 0, "{summary:?}");
    let gone = || async { ctx.client.list_workers(QUEUE).await.unwrap().is_empty().then_some(()) };
    wait::until("the end of the session", SOON, gone).await.unwrap();

    let successor = ctx.start(WorkerSpec { concurrency: 8, ..ctx.worker("heir") });
    ctx.wait_ended(QUEUE, SOON).await;
    successor.finish(SOON).await.expect("the worker exits");
    let history = ctx.verify_finished(keys).await;
    assert_eq!(interrupted(&history, "leaver"), 0, "a running package was interrupted");
}

/// The number of READY packages, or `None` if the request fails.
async fn ready(ctx: &TestContext) -> Option<u64> {
    Some(ctx.client.get_queue(QUEUE).await.ok()?.stats?.ready)
}

/// A purge removes exactly the packages that existed when it began, even if the leader dies partway through.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_finishes_a_purge() {
    /// Enough for ten purge steps.
    const WAITING: usize = 10 * limits::MAX_CHANGES_PER_COMMAND;
    let mut ctx = TestContext::new().await;
    // Keep the tombstones until the final read.
    let settings = QueueSettings { dedup_window: duration(Duration::from_secs(3600)), ..QueueSettings::default() };
    ctx.queue(QUEUE, settings).await;
    let keys = submit(&ctx, QUEUE, WAITING).await;
    // Look up the leader first, because the steps take milliseconds and it must die between two of them.
    let leader = ctx.cluster.leader().await.unwrap();
    let client = ctx.client.clone();
    let purging = tokio::spawn(async move { client.purge_packages(QUEUE, &[State::Ready], false).await });
    let begun = || async { ready(&ctx).await.filter(|ready| *ready < WAITING as u64) };
    wait::until("the first step", SOON, begun).await.unwrap();
    ctx.client.submit(NewPackage::new(QUEUE, "").with_id("later")).await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let over = || async { ready(&ctx).await.filter(|ready| *ready == 1) };
    wait::until("the last step", SOON, over).await.unwrap();
    match purging.await.unwrap() {
        Ok(purged) => assert_eq!(purged, WAITING as u64),
        Err(error) => assert!(error.is_unknown(), "{error}"),
    }
    assert_eq!(ctx.client.get_package(QUEUE, "later").await.unwrap().state(), State::Ready);
    ctx.cluster.restart(leader).await.unwrap();
    ctx.verify_finished(keys).await;
}
