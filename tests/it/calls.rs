//! Request/reply calls, unary workers and listings across a leader failover.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use wharf::client::{CallLease, CallWorker, Completion, Failure, NewPackage, QueueSettings, State};
use wharf_testkit::history::{Event, Key, Recorder, Settlement, Verdict};

use super::harness::{QUEUE, SOON, TestContext, binary, submit};

/// The timeout of a call.
const WITHIN: Duration = Duration::from_secs(60);
/// The long-poll timeout of a lease request.
const WAIT: Duration = Duration::from_secs(2);

/// The fences under which each package was delivered, by id.
type Deliveries = Arc<Mutex<BTreeMap<String, Vec<u64>>>>;

/// Leases and settles a few packages at a time with unary calls, until the queue has ended.
async fn work(mut worker: CallWorker, deliveries: Deliveries, recorder: Recorder) -> u64 {
    let mut done = 0;
    loop {
        let answer = worker.lease(4, WAIT).await.expect("lease packages");
        for lease in &answer.leases {
            deliveries.lock().entry(lease.package.id.clone()).or_default().push(lease.fence);
            let (session, attempt) = (worker.session().to_owned(), lease.attempt);
            recorder.record(Event::Delivered { key: key(lease), fence: lease.fence, attempt, session, runs_out_us: 0 });
        }
        for lease in &answer.leases {
            let (key, fence) = (key(lease), lease.fence);
            recorder.record(Event::Begin { key: key.clone(), fence });
            tokio::time::sleep(Duration::from_millis(20)).await;
            let (result, settlement) = match &*lease.package.kind {
                "bad" => (Err(Failure::permanent("no good")), Settlement::Fail),
                _ => (Ok(Completion::new(format!("{}#{fence}", recorder.who()))), Settlement::Done),
            };
            recorder.record(Event::end(key.clone(), fence, settlement));
            worker.settle(lease, result).await.expect("settle the lease");
            let (verdict, reason) = (Verdict::Accepted, String::new());
            recorder.record(Event::Settled { key, fence, settlement, verdict, reason });
            done += 1;
        }
        if answer.leases.is_empty() && !answer.ended_queues.is_empty() {
            return done;
        }
    }
}

fn key(lease: &CallLease) -> Key {
    Key::new(&lease.package.queue, &lease.package.id)
}

fn spawn_workers(ctx: &TestContext, deliveries: &Deliveries) -> Vec<JoinHandle<u64>> {
    let worker = |n: u32| {
        let name = format!("caller-{n}");
        work(ctx.client.call_worker(&name, [QUEUE]), deliveries.clone(), ctx.recorder.named(&name))
    };
    (1..=3).map(|n| tokio::spawn(worker(n))).collect()
}

/// A unary worker keeps its leases across a failover: no package is lost, redelivered or charged an attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_workers_keep_their_leases_when_the_leader_is_killed() {
    const PACKAGES: usize = 200;
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let deliveries = Deliveries::default();
    let workers = spawn_workers(&ctx, &deliveries);
    let keys = submit(&ctx, QUEUE, PACKAGES).await;
    let half = || async { (deliveries.lock().len() > PACKAGES / 4).then_some(()) };
    wharf_testkit::wait::until("some progress", SOON, half).await.unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    ctx.wait_ended(QUEUE, WITHIN).await;
    let mut done = 0;
    for worker in workers {
        done += tokio::time::timeout(WITHIN, worker).await.expect("the workers exit").unwrap();
    }
    ctx.cluster.restart(leader).await.unwrap();
    assert_eq!(done as usize, PACKAGES);
    for key in &keys {
        let package = ctx.client.get_package(QUEUE, &key.id).await.unwrap();
        assert_eq!((package.state(), package.attempts), (State::Completed, 1), "{package:?}");
        assert_eq!(package.result, format!("{}#{}", package.worker, package.fence));
    }
    let deliveries = std::mem::take(&mut *deliveries.lock());
    let twice: Vec<_> =
        deliveries.iter().filter(|(_, fences)| fences.iter().any(|fence| *fence != fences[0])).collect();
    assert!(twice.is_empty(), "delivered under several fences: {twice:?}");
    ctx.verify_finished(keys).await;
}

/// Each caller gets its result or its worker's failure, although the leader dies while it waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_over_a_queue_while_the_leader_is_killed() {
    const CALLS: usize = 60;
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let calls: Vec<_> = (0..CALLS)
        .map(|n| {
            // A third of the callers know only one node.
            let client = match n % 3 {
                0 => ctx.cluster.client_of(&[1 + n as u64 / 3 % 3]).unwrap(),
                _ => ctx.client.clone(),
            };
            let kind = if n % 10 == 0 { "bad" } else { "good" };
            let package = NewPackage::new(QUEUE, "work").with_id(format!("call-{n}")).with_kind(kind);
            tokio::spawn(async move { (n, client.call_package(package, WITHIN).await) })
        })
        .collect();
    let waiting = || async {
        let stats = ctx.client.get_queue(QUEUE).await.ok()?.stats?;
        (stats.ready == CALLS as u64).then_some(())
    };
    wharf_testkit::wait::until("all calls in the queue", SOON, waiting).await.unwrap();

    let leader = ctx.cluster.leader().await.unwrap();
    ctx.cluster.kill(leader).await.unwrap();
    let deliveries = Deliveries::default();
    let workers = spawn_workers(&ctx, &deliveries);
    // A caller that knows only the killed node gets its reply after the restart.
    ctx.cluster.restart(leader).await.unwrap();
    for call in calls {
        let (n, answer) = call.await.unwrap();
        let package = answer.unwrap_or_else(|error| panic!("call {n}: {error}"));
        assert_eq!(package.id, format!("call-{n}"));
        if n % 10 == 0 {
            assert_eq!(package.state(), State::Dead, "{package:?}");
            assert_eq!(package.last_failure.expect("a recorded failure").message, "no good");
        } else {
            assert_eq!((package.state(), package.attempts), (State::Completed, 1), "{package:?}");
            assert_eq!(package.result, format!("{}#{}", package.worker, package.fence));
        }
    }
    ctx.client.seal_queue(QUEUE, None).await.unwrap();
    for worker in workers {
        tokio::time::timeout(WITHIN, worker).await.expect("the workers exit").unwrap();
    }
    ctx.cluster.check_agreement().await.unwrap();
}

/// A call's package is cancelled when the call times out or is dropped.
#[tokio::test]
async fn an_abandoned_call_is_cancelled() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    #[expect(clippy::async_yields_async, reason = "the test awaits the call later")]
    let begin = async |id: &str| {
        let (client, package) = (ctx.client.clone(), NewPackage::new(QUEUE, "").with_id(id));
        let call = tokio::spawn(async move { client.call_package(package, WITHIN).await });
        let there = || async { ctx.client.get_package(QUEUE, id).await.ok() };
        wharf_testkit::wait::until("the call's package", SOON, there).await.unwrap();
        call
    };
    // The timeout passes only once the package has reached the cluster.
    let late = begin("late").await;
    tokio::time::pause();
    tokio::time::advance(WITHIN).await;
    tokio::time::resume();
    let error = late.await.unwrap().unwrap_err();
    assert!(error.is_timeout(), "{error}");
    begin("dropped").await.abort();
    for id in ["late", "dropped"] {
        let package = ctx.client.wait_package(QUEUE, id, SOON).await.unwrap();
        assert_eq!(package.state(), State::Cancelled, "{package:?}");
    }
}

/// A killed caller cannot cancel its package.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_package_of_a_killed_caller_expires() {
    let ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let mut command = tokio::process::Command::new(binary());
    command.args(["call", QUEUE, "--within", "15s"]).env("WHARF_ADDR", ctx.cluster.addrs()).kill_on_drop(true);
    let mut caller = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("start the process");
    let there = || async { ctx.client.list_packages(QUEUE).page().await.ok()??.pop() };
    let package = wharf_testkit::wait::until("the call's package", SOON, there).await.unwrap();
    caller.kill().await.expect("kill the process");
    let package = ctx.client.wait_package(QUEUE, &package.id, SOON).await.unwrap();
    assert_eq!(package.state(), State::Expired, "{package:?}");
}

/// A page token stays valid across a failover and a restart of all nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_continues_under_the_next_leader() {
    const PACKAGES: usize = 300;
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let keys = submit(&ctx, QUEUE, PACKAGES).await;
    let mut listing = ctx.client.list_packages(QUEUE).states([State::Ready]).page_size(40);
    let mut seen = Vec::new();
    for page in 0.. {
        let Some(packages) = listing.page().await.unwrap() else { break };
        seen.extend(packages.into_iter().map(|package| package.id));
        if page == 1 {
            let leader = ctx.cluster.leader().await.unwrap();
            ctx.cluster.kill(leader).await.unwrap();
            ctx.cluster.restart(leader).await.unwrap();
        } else if page == 4 {
            ctx.cluster.kill_all().await.unwrap();
            ctx.cluster.restart_all().await.unwrap();
        }
        ctx.client.submit(NewPackage::new(QUEUE, "later")).await.unwrap();
    }
    let expected: Vec<_> = keys.into_iter().map(|key| key.id).collect();
    assert_eq!(seen, expected, "each package once, in submission order, and no later ones");
}
