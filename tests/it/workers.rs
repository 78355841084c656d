//! Workers that crash, freeze, block or outlast their lease.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use wharf::client::worker::Probes;
use wharf::client::{Completion, Delivery, Failure, NewPackage, QueueSettings, State};
use wharf_testkit::history::{Event, History, Verdict};
use wharf_testkit::workload::WorkerSpec;

use super::cli::shell;
use super::harness::{QUEUE, SOON, TestContext, count_of, duration, no_backoff, submit};
use super::scenarios::lost_worker::{all_delivered_to, kill_worker};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_workers_packages_go_to_others() {
    kill_worker().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_frozen_past_its_lease_is_rejected_when_it_resumes() {
    let ctx = TestContext::new().await;
    // The worker extends after a third of the lease, so this tolerates a brief stall before the freeze.
    let settings =
        QueueSettings { lease: duration(Duration::from_secs(3)), backoff: no_backoff(), ..Default::default() };
    ctx.queue(QUEUE, settings).await;
    // Long enough that no package is settled before the freeze.
    let spec = WorkerSpec { concurrency: 4, max_in_flight: 16, work_ms: 7_000, ..ctx.worker("frozen") };
    let frozen = ctx.start_process(spec);
    let keys = submit(&ctx, QUEUE, 16).await;
    ctx.wait_delivered("frozen", 16).await;
    ctx.wait_begun("frozen", 4).await;
    frozen.freeze().unwrap();
    let successor = ctx.start(WorkerSpec { concurrency: 16, ..ctx.worker("heir") });
    ctx.wait_history("the redeliveries", SOON, |history| all_delivered_to(history, &keys, &["heir"])).await;
    frozen.thaw().unwrap();

    // Its completions are rejected, unless it learns first that it has lost the leases.
    let stale = |event: &Event| matches!(event, Event::Lost { .. } | Event::Settled { verdict: Verdict::Refused, .. });
    let has_lost_leases = |history: &History| (count_of(history, "frozen", stale) >= 4).then_some(());
    ctx.wait_history("the lost leases", SOON, has_lost_leases).await;
    ctx.wait_ended(QUEUE, SOON).await;
    successor.finish(SOON).await.expect("the worker exits");
    let history = ctx.verify_finished(keys).await;
    let charged = |event: &Event| matches!(event, Event::Delivered { attempt, .. } if *attempt > 1);
    let charged = count_of(&history, "heir", charged);
    assert!((1..=4).contains(&charged), "only running packages are charged an attempt, not {charged}");
}

/// A slow worker keeps its lease by extending it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_longer_than_its_lease_is_done_once() {
    let ctx = TestContext::new().await;
    // The worker extends three times per lease period, which tolerates a brief stall.
    ctx.queue(QUEUE, QueueSettings { lease: duration(Duration::from_secs(4)), ..Default::default() }).await;
    let worker = ctx.start(WorkerSpec { concurrency: 4, work_ms: 9_000, ..ctx.worker("worker") });
    let keys = submit(&ctx, QUEUE, 4).await;
    ctx.wait_ended(QUEUE, SOON).await;
    worker.finish(SOON).await.expect("the worker exits");
    let history = ctx.verify_finished(keys).await;
    assert_eq!(count_of(&history, "worker", |event| matches!(event, Event::Delivered { .. })), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_blocks_its_runtime_runs_once_and_an_oversized_result_fails_one_package() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    for id in ["oversized", "blocks"] {
        ctx.client.submit(NewPackage::new(QUEUE, "").with_id(id)).await.unwrap();
    }
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let addrs = ctx.cluster.addrs();
    let work = async move {
        let (client, mut calls) = (wharf::client::Client::builder(&addrs).build().unwrap(), 0);
        let handler = move |delivery: Delivery| {
            calls += 1;
            if delivery.id == "oversized" {
                return Ok::<_, Failure>(Completion::new(vec![0; 20 << 20]));
            }
            // Longer than a worker may be silent by default.
            let (_open, never) = std::sync::mpsc::sync_channel::<()>(0);
            never.recv_timeout(Duration::from_secs(8)).unwrap_err();
            Ok(Completion::new(calls.to_string()))
        };
        client.worker([QUEUE]).max_silence(Duration::from_secs(50)).build().run_inline(handler).await.unwrap();
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime().block_on(work)).await.unwrap();
    let blocks = ctx.client.get_package(QUEUE, "blocks").await.unwrap();
    assert_eq!((blocks.state(), &blocks.result[..]), (State::Completed, &b"2"[..]));
    let oversized = ctx.client.get_package(QUEUE, "oversized").await.unwrap();
    assert_eq!((oversized.state(), &*oversized.last_failure.unwrap().code), (State::Dead, "RESULT_TOO_LARGE"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_context_travels_from_the_environment_to_the_children() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let ctx = TestContext::new().await;
    for queue in [QUEUE, "children"] {
        ctx.queue(queue, QueueSettings::default()).await;
    }
    let script = format!(
        "TRACEPARENT={PARENT} wharf submit {QUEUE} a --id traced && TRACEPARENT=x wharf submit {QUEUE} b --id plain"
    );
    shell(&ctx.cluster.addrs(), ctx.cluster.dir(), &script).await.ok();
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    let handler = async |delivery: Delivery| {
        Ok::<_, Failure>(Completion::default().with_child(NewPackage::new("children", "").with_id(&delivery.id)))
    };
    ctx.client.worker([QUEUE]).build().run(handler).await.unwrap();
    for (id, expected) in [("traced", Some(PARENT)), ("plain", None)] {
        let context = ctx.client.get_package("children", id).await.unwrap().trace_context();
        assert_eq!(context.map(|context| context.traceparent).as_deref(), expected);
    }
}

#[expect(clippy::disallowed_methods, reason = "probes use real sockets")]
async fn probe(probes: &Probes, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(probes.local_addr()).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: worker\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    format!("{} {}", response.split(' ').nth(1).unwrap(), response.lines().last().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_whose_handler_blocks_past_its_lease_is_stuck_until_that_returns() {
    let ctx = TestContext::new().await;
    let (lease, max_attempts) = (duration(Duration::from_secs(3_600)), Some(1));
    ctx.queue(QUEUE, QueueSettings { lease, max_attempts, ..Default::default() }).await;
    let (probes, client) = (Probes::serve("127.0.0.1:0").await.unwrap(), &ctx.client);
    let worker = client.worker([QUEUE]).auto_extend(false).cancel_grace(Duration::ZERO).probes(&probes);
    assert_eq!(probe(&probes, "/readyz").await, "503 disconnected");
    let (unblock, blocked) = std::sync::mpsc::sync_channel::<()>(1);
    let blocked = std::sync::Arc::new(std::sync::Mutex::new(blocked));
    let (started, mut running) = tokio::sync::mpsc::channel(2);
    let worker = tokio::spawn(worker.run(move |_: Delivery| {
        let (blocked, started) = (blocked.clone(), started.clone());
        async move {
            started.try_send(()).unwrap();
            Ok::<_, Failure>(_ = tokio::task::block_in_place(|| blocked.lock().unwrap().recv()))
        }
    }));
    // The lease ends only once the handler has started.
    client.submit(NewPackage::new(QUEUE, "x").with_id("blocks")).await.unwrap();
    running.recv().await.unwrap();
    let sh = async |script: String| shell(&ctx.cluster.addrs(), ctx.cluster.dir(), &script).await;
    let shown = sh(format!(
        "wharf cancel {QUEUE} blocks; until wharf worker list | grep -q STUCK; do sleep 0.1; done
        wharf submit {QUEUE} x --id next; wharf explain {QUEUE} next; ! wharf doctor"
    ))
    .await;
    assert!(shown.ok().contains("STUCK") && shown.out.contains(" is stuck: "), "{}", shown.out);
    assert_eq!([probe(&probes, "/readyz").await, probe(&probes, "/livez").await], ["503 stuck", "200 ok"]);

    drop(unblock);
    sh(format!("until wharf get {QUEUE} next | grep -q COMPLETED; do sleep 0.1; done")).await.ok();
    assert_eq!(probe(&probes, "/readyz").await, "200 ok");
    worker.abort();
}
