//! Unary workers (`LeasePackages` and the settlement RPCs), `CallPackage` and `WaitPackage`.

use tonic::Code;
use wharf_base::types::{QueueName, limits};

use super::forwarding::three;
use super::*;
use crate::api::errors::reason;

fn lease(session: &str, queue: &str, max: u32, received_fence: u64) -> v1::LeasePackagesRequest {
    v1::LeasePackagesRequest {
        worker: format!("worker of {session}"),
        session: session.into(),
        queues: vec![queue.into()],
        max,
        received_fence: Some(received_fence),
        ..Default::default()
    }
}

fn waiting(request: v1::LeasePackagesRequest, seconds: i64) -> v1::LeasePackagesRequest {
    v1::LeasePackagesRequest { wait: Some(prost_types::Duration { seconds, nanos: 0 }), ..request }
}

fn fences(response: &v1::LeasePackagesResponse) -> Vec<u64> {
    response.deliveries.iter().map(|delivery| delivery.fence).collect()
}

fn held(delivery: &v1::Delivery) -> v1::Held {
    let package = delivery.package.as_ref().expect("a package");
    v1::Held { queue: package.queue.clone(), id: package.id.clone(), fence: delivery.fence }
}

impl Node {
    fn workers(&self) -> WorkerServiceClient<Channel> {
        WorkerServiceClient::new(self.channel.clone())
    }

    async fn lease(&self, request: v1::LeasePackagesRequest) -> Result<v1::LeasePackagesResponse, Status> {
        Ok(self.workers().lease_packages(request).await?.into_inner())
    }

    async fn complete(&self, held: v1::Held) -> Result<(), Status> {
        let v1::Held { queue, id, fence } = held;
        let completion = v1::Completion { queue, id, fence, result: "done".into(), ..Default::default() };
        let request = v1::CompletePackageRequest { completion: Some(completion) };
        self.workers().complete_package(request).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packages_are_leased_and_settled_by_unary_calls() {
    let mut node = single().await;
    let backoff = Some(v1::Backoff { initial: Some(Default::default()), ..Default::default() });
    node.create("jobs", v1::QueueSettings { backoff, ..Default::default() }).await.unwrap();
    node.submit((0..5).map(|n| package("jobs", &format!("p{n}"))).collect()).await.unwrap();

    let first = node.lease(lease("u", "jobs", 3, 0)).await.unwrap();
    assert_eq!(first.deliveries.len(), 3);
    assert_eq!(&first.deliveries[0].package.as_ref().unwrap().payload[..], b"payload");
    // The session has no credit between calls, so a later package stays in the queue.
    assert_eq!(node.dispatch.streams(), 0);
    node.submit(vec![package("jobs", "late")]).await.unwrap();
    assert_eq!(node.get("jobs", "late").await.unwrap().state, v1::State::Ready as i32);

    // After a lost response, the same call returns the same leases.
    let again = node.lease(lease("u", "jobs", 3, 0)).await.unwrap();
    assert_eq!(fences(&again), fences(&first));
    let top = *fences(&first).last().unwrap();
    let more = node.lease(lease("u", "jobs", 1, top)).await.unwrap();
    assert_eq!(more.deliveries.len(), 1);
    assert!(fences(&more)[0] > top);

    let keys: Vec<_> = first.deliveries.iter().map(held).collect();
    node.complete(keys[0].clone()).await.unwrap();
    node.complete(keys[0].clone()).await.unwrap();
    let done = node.get("jobs", &keys[0].id).await.unwrap();
    assert_eq!((done.state, &done.result[..]), (v1::State::Completed as i32, &b"done"[..]));

    let v1::Held { queue, id, fence } = keys[1].clone();
    let by = Some(prost_types::Duration { seconds: 600, nanos: 0 });
    let extension = v1::Extension { queue, id, fence, by, checkpoint: Bytes::from_static(b"half") };
    let extend = v1::ExtendPackageRequest { extension: Some(extension) };
    node.workers().extend_package(extend).await.unwrap();
    let v1::Held { queue, id, fence } = keys[1].clone();
    let failed = v1::Failed { queue, id, fence, message: "no luck".into(), ..Default::default() };
    node.workers().fail_package(v1::FailPackageRequest { failed: Some(failed) }).await.unwrap();
    let failed = node.get("jobs", &keys[1].id).await.unwrap();
    assert_eq!((failed.state, failed.attempts, &failed.checkpoint[..]), (v1::State::Ready as i32, 1, &b"half"[..]));
    assert_eq!(failed.last_failure.unwrap().worker, "worker of u");

    let release = v1::ReleasePackageRequest { held: Some(keys[2].clone()) };
    node.workers().release_package(release.clone()).await.unwrap();
    node.workers().release_package(release).await.unwrap();
    assert_eq!(node.get("jobs", &keys[2].id).await.unwrap().attempts, 0);

    let status = node.complete(keys[2].clone()).await.unwrap_err();
    assert_eq!((status.code(), reason(&status).as_deref()), (Code::FailedPrecondition, Some("LEASE_LOST")));
    let status = node.workers().complete_package(v1::CompletePackageRequest::default()).await.unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("BAD_FIELD"));
    assert!(status.message().contains("completion.queue"), "{}", status.message());
}

/// Otherwise a client that sets only `max` would run a package twice at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_received_fence_only_new_leases_are_returned() {
    let mut node = with_queue().await;
    node.submit((0..3).map(|n| package("jobs", &format!("p{n}"))).collect()).await.unwrap();
    let plain = || v1::LeasePackagesRequest { received_fence: None, ..lease("u", "jobs", 2, 0) };
    let first = node.lease(plain()).await.unwrap();
    let second = node.lease(plain()).await.unwrap();
    assert_eq!((first.deliveries.len(), second.deliveries.len()), (2, 1));
    assert!(fences(&second)[0] > fences(&first)[1]);
    assert!(node.lease(plain()).await.unwrap().deliveries.is_empty(), "all are leased");
    let all = node.lease(lease("u", "jobs", 5, 0)).await.unwrap();
    assert_eq!(fences(&all), [fences(&first), fences(&second)].concat(), "fence 0 returns them all again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_call_waits_and_validates_its_fields() {
    let mut node = with_queue().await;
    let call = waiting(lease("u", "jobs", 2, 0), 60);
    let mut workers = node.workers();
    let waits = tokio::spawn(async move { workers.lease_packages(call).await });
    eventually("the call waits", async || node.dispatch.streams() == 1).await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let response = timeout(WAIT, waits).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(response.deliveries.len(), 1);

    // A timeout returns an empty response, not an error.
    let began = Instant::now();
    let empty = node.lease(waiting(lease("u", "jobs", 2, response.deliveries[0].fence), 1)).await.unwrap();
    assert!(empty.deliveries.is_empty() && began.elapsed() >= Duration::from_millis(900));

    // An ended queue is reported at once.
    node.complete(held(&response.deliveries[0])).await.unwrap();
    node.queues.seal_queue(v1::SealQueueRequest { name: "jobs".into(), if_revision: None }).await.unwrap();
    let ended = node.lease(waiting(lease("u", "jobs", 2, 0), 60)).await.unwrap();
    assert_eq!((ended.ended_queues, ended.draining), (vec!["jobs".to_owned()], false));

    // The next call reports a drain.
    node.queues.drain_worker(v1::DrainWorkerRequest { session: "u".into() }).await.unwrap();
    assert!(node.lease(waiting(lease("u", "jobs", 2, 0), 60)).await.unwrap().draining);

    let seconds = (limits::MAX_LEASE_WAIT_MS / 1000) as i64 + 1;
    for bad in [
        lease("u", "jobs", 0, 0),
        lease("u", "jobs", limits::MAX_IN_FLIGHT_CEILING + 1, 0),
        lease("", "jobs", 1, 0),
        waiting(lease("u", "jobs", 1, 0), seconds),
        v1::LeasePackagesRequest { queues: vec![], ..lease("u", "jobs", 1, 0) },
    ] {
        let status = node.lease(bad).await.unwrap_err();
        assert_eq!(reason(&status).as_deref(), Some("BAD_FIELD"), "{status:?}");
    }
    let status = node.lease(lease("u", "nowhere", 1, 0)).await.unwrap_err();
    assert_eq!(reason(&status).as_deref(), Some("QUEUE_NOT_FOUND"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_call_of_a_session_ends_the_older_and_nothing_is_stranded() {
    let mut node = with_queue().await;
    let call = waiting(lease("u", "jobs", 1, 0), 60);
    let mut workers = node.workers();
    let older = tokio::spawn(async move { workers.lease_packages(call).await });
    eventually("the call waits", async || node.dispatch.streams() == 1).await;
    let call = waiting(lease("u", "jobs", 1, 0), 60);
    let mut workers = node.workers();
    let newer = tokio::spawn(async move { workers.lease_packages(call).await });
    let status = timeout(WAIT, older).await.unwrap().unwrap().unwrap_err();
    assert_eq!((status.code(), reason(&status).as_deref()), (Code::FailedPrecondition, Some("EPOCH_OVER")));
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let response = timeout(WAIT, newer).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(response.deliveries.len(), 1);
    node.complete(held(&response.deliveries[0])).await.unwrap();

    // A caller that disconnects while it waits loses its credit.
    let call = waiting(lease("u", "jobs", 5, response.deliveries[0].fence), 60);
    let mut workers = node.workers();
    let gone = tokio::spawn(async move { workers.lease_packages(call).await });
    eventually("the call waits", async || node.dispatch.streams() == 1).await;
    gone.abort();
    let detached = || node.raft.view(|machine| machine.session("u").map(|view| view.status));
    eventually("its session is detached", async || detached() == Ok(wharf_machine::view::SessionStatus::Detached))
        .await;
    node.submit(vec![package("jobs", "b")]).await.unwrap();
    assert_eq!(node.get("jobs", "b").await.unwrap().state, v1::State::Ready as i32);
}

/// A delayed call counts as the newest when it arrives, and ends the one that its caller has made since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sdk_retries_when_a_delayed_lease_call_takes_over() {
    let mut node = with_queue().await;
    let client = wharf_client::Client::new(&node.addr).unwrap();
    let mut worker = client.call_worker("worker of u", ["jobs"]).with_session("u");
    let waits = tokio::spawn(async move { worker.lease(1, WAIT).await });
    eventually("the call waits", async || node.raft.view(|machine| machine.session("u").is_ok())).await;
    // This call finds nothing, or is superseded in turn.
    let _ = node.lease(lease("u", "jobs", 1, 0)).await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let response = timeout(WAIT, waits).await.unwrap().unwrap().unwrap();
    assert_eq!(response.leases[0].package.id, "a");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_response_is_bounded() {
    let mut node = with_queue().await;
    let large = |n| v1::NewPackage { payload: vec![0; 1 << 20].into(), ..package("jobs", &format!("p{n}")) };
    for n in 0..8 {
        node.submit(vec![large(n)]).await.unwrap();
    }
    let first = node.lease(lease("u", "jobs", 100, 0)).await.unwrap();
    let payload = |delivery: &v1::Delivery| delivery.package.as_ref().map_or(0, |package| package.payload.len());
    let all_but_last = first.deliveries.iter().rev().skip(1).map(payload).sum::<usize>();
    assert!(all_but_last as u64 <= limits::MAX_LEASE_RESPONSE_BYTES, "{all_but_last}");
    assert!((1..=2).contains(&first.deliveries.len()), "{}", first.deliveries.len());
    let (mut received, mut all) = (*fences(&first).last().unwrap(), first.deliveries.len());
    while all < 8 {
        let response = node.lease(lease("u", "jobs", 100, received)).await.unwrap();
        all += response.deliveries.len();
        received = *fences(&response).last().expect("there is more");
    }
    let last = received;
    // A client that starts from fence 0 gets them all again, one response at a time.
    let (mut received, mut again) = (0, 0);
    while again < 8 {
        let response = node.lease(lease("u", "jobs", 100, received)).await.unwrap();
        assert!(!response.deliveries.is_empty());
        again += response.deliveries.len();
        received = *fences(&response).last().unwrap();
    }
    assert_eq!(received, last);
}

/// Applies both to new leases and to those that are requested again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_response_exceeds_its_byte_limit_by_one_package() {
    const QUARTER: usize = limits::MAX_LEASE_RESPONSE_BYTES as usize / 4 - 1024;
    let mut node = with_queue().await;
    let quarter = |n| v1::NewPackage { payload: vec![0; QUARTER].into(), ..package("jobs", &format!("p{n}")) };
    node.submit((0..12).map(quarter).collect()).await.unwrap();
    for round in ["new", "again"] {
        let (mut received, mut counts) = (0, Vec::new());
        while counts.iter().sum::<usize>() < 12 {
            let response = node.lease(lease("u", "jobs", 100, received)).await.unwrap();
            counts.push(response.deliveries.len());
            received = *fences(&response).last().expect("there is more");
        }
        assert_eq!(counts, [5, 5, 2], "{round}");
    }
}

/// Through followers and across a leader change, leases keep their fences and cost no attempt, and a waiting call
/// continues.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_leases_survive_a_leader_change() {
    let (mut leader, mut one, other) = three().await;
    one.create("jobs", v1::QueueSettings::default()).await.unwrap();
    one.submit(vec![package("jobs", "a"), package("jobs", "b")]).await.unwrap();
    let first = one.lease(lease("u", "jobs", 2, 0)).await.unwrap();
    assert_eq!(first.deliveries.len(), 2);
    let top = *fences(&first).last().unwrap();
    let call = waiting(lease("u", "jobs", 2, top), 60);
    let mut workers = other.workers();
    let waits = tokio::spawn(async move { workers.lease_packages(call).await });
    eventually("the call waits at the leader", async || leader.dispatch.streams() == 1).await;

    let to = one.raft.node();
    leader.cluster.transfer_leadership(v1::TransferLeadershipRequest { to }).await.unwrap();
    leading(&one).await;
    eventually("the call waits at the next leader", async || one.dispatch.streams() == 1).await;
    leader.submit(vec![package("jobs", "c")]).await.unwrap();
    let next = timeout(WAIT, waits).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(next.deliveries[0].package.as_ref().unwrap().id, "c");

    let again = leader.lease(lease("u", "jobs", 1, 0)).await.unwrap();
    assert_eq!(fences(&again), fences(&first)[..1]);
    for delivery in first.deliveries.iter().chain(&next.deliveries) {
        other.complete(held(delivery)).await.unwrap();
        let id = delivery.package.as_ref().unwrap().id.clone();
        assert_eq!(one.get("jobs", &id).await.unwrap().attempts, 1, "only the successful attempt counts");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_package_returns_the_finished_package() {
    let mut node = with_queue().await;
    let mut packages = node.packages.clone();
    let request = v1::CallPackageRequest { package: Some(package("jobs", "a")), goes_on: false };
    let same = request.clone();
    let call = tokio::spawn(async move { packages.call_package(request).await });
    eventually("the caller waits", async || node.dispatch.waiters() == 1).await;
    let leased = node.lease(waiting(lease("u", "jobs", 1, 0), 60)).await.unwrap();
    node.complete(held(&leased.deliveries[0])).await.unwrap();
    let finished = timeout(WAIT, call).await.unwrap().unwrap().unwrap().into_inner().package.unwrap();
    assert_eq!((finished.state, &finished.result[..]), (v1::State::Completed as i32, &b"done"[..]));
    // A repeat with the same id returns the same result.
    let again = node.packages.call_package(same).await.unwrap().into_inner().package.unwrap();
    assert_eq!(again.result, finished.result);

    // A dead package is returned too.
    let mut packages = node.packages.clone();
    let request = v1::CallPackageRequest { package: Some(package("jobs", "")), goes_on: false };
    let call = tokio::spawn(async move { packages.call_package(request).await });
    let leased = node.lease(waiting(lease("u", "jobs", 1, 0), 60)).await.unwrap();
    let v1::Held { queue, id, fence } = held(&leased.deliveries[0]);
    let message = "no luck".into();
    let failed = v1::Failed { queue, id, fence, message, permanent: true, ..Default::default() };
    node.workers().fail_package(v1::FailPackageRequest { failed: Some(failed) }).await.unwrap();
    let dead = timeout(WAIT, call).await.unwrap().unwrap().unwrap().into_inner().package.unwrap();
    assert_eq!(dead.state, v1::State::Dead as i32);
    assert_eq!(dead.last_failure.unwrap().message, "no luck");

    // The deadline cancels the package, unless `goes_on` is set.
    let mut last = Vec::new();
    for (id, goes_on) in [("slow", false), ("goes-on", true)] {
        let mut tries = 0;
        let status = refused_late(async || {
            tries += 1;
            let package = Some(package("jobs", &format!("{id}-{tries}")));
            let mut late = Request::new(v1::CallPackageRequest { package, goes_on });
            late.set_timeout(Duration::from_millis(500));
            node.packages.call_package(late).await
        })
        .await;
        assert_eq!((status.code(), reason(&status).as_deref()), (Code::DeadlineExceeded, Some("DEADLINE")));
        // Earlier tries timed out at the client, possibly before they were accepted.
        last.push(format!("{id}-{tries}"));
    }
    cancelled(&mut node, &last[0]).await;
    assert_eq!(node.get("jobs", &last[1]).await.unwrap().state, v1::State::Ready as i32);

    // A disconnect cancels it too.
    let mut packages = node.packages.clone();
    let request = v1::CallPackageRequest { package: Some(package("jobs", "dropped")), goes_on: false };
    let call = tokio::spawn(async move { packages.call_package(request).await });
    eventually("the caller waits", async || node.dispatch.waiters() == 1).await;
    call.abort();
    cancelled(&mut node, "dropped").await;

    for (bad, code, named) in [
        (v1::CallPackageRequest::default(), Code::InvalidArgument, "BAD_FIELD"),
        (
            v1::CallPackageRequest { package: Some(package("nowhere", "a")), goes_on: false },
            Code::NotFound,
            "QUEUE_NOT_FOUND",
        ),
    ] {
        let status = node.packages.call_package(bad).await.unwrap_err();
        assert_eq!((status.code(), reason(&status).as_deref()), (code, Some(named)), "{status:?}");
    }
}

/// Waits until the package is cancelled.
async fn cancelled(node: &mut Node, id: &str) {
    let packages = node.packages.clone();
    let look = async || {
        let request = v1::GetPackageRequest { queue: "jobs".into(), id: id.into(), ..Default::default() };
        let found = packages.clone().get_package(request).await.ok();
        found.and_then(|found| found.into_inner().package).is_some_and(|found| found.state() == v1::State::Cancelled)
    };
    eventually("the package is cancelled", look).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_package_survives_a_leader_change() {
    let (mut leader, one, other) = three().await;
    leader.create("jobs", v1::QueueSettings::default()).await.unwrap();
    let mut packages = other.packages.clone();
    let request = v1::CallPackageRequest { package: Some(package("jobs", "a")), goes_on: false };
    let call = tokio::spawn(async move { packages.call_package(request).await });
    eventually("the call waits on the receiving node", async || other.dispatch.waiters() == 1).await;
    let to = one.raft.node();
    leader.cluster.transfer_leadership(v1::TransferLeadershipRequest { to }).await.unwrap();
    leading(&one).await;
    let leased = one.lease(waiting(lease("u", "jobs", 1, 0), 60)).await.unwrap();
    one.complete(held(&leased.deliveries[0])).await.unwrap();
    let finished = timeout(WAIT, call).await.unwrap().unwrap().unwrap().into_inner().package.unwrap();
    assert_eq!((finished.state, &finished.result[..]), (v1::State::Completed as i32, &b"done"[..]));
}

/// A late reader must not mistake it for an empty result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evicted_result_is_flagged() {
    let mut node = single().await;
    let settings = v1::QueueSettings { keep_finished_count: Some(0), ..Default::default() };
    node.create("jobs", settings).await.unwrap();
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let leased = node.lease(lease("u", "jobs", 1, 0)).await.unwrap();
    node.complete(held(&leased.deliveries[0])).await.unwrap();
    eventually("only a tombstone remains", async || node.get("jobs", "a").await.unwrap().create_time.is_none()).await;
    let left = node.get("jobs", "a").await.unwrap();
    assert_eq!((left.state(), left.result_evicted), (v1::State::Completed, true));

    // A repeated cancel succeeds like the first, whose response may have been lost.
    node.submit(vec![package("jobs", "b")]).await.unwrap();
    for _ in 0..2 {
        let cancel = v1::CancelPackageRequest { queue: "jobs".into(), id: "b".into(), ..Default::default() };
        let cancelled = node.packages.cancel_package(cancel).await.unwrap().into_inner().package.unwrap();
        assert_eq!(cancelled.state(), v1::State::Cancelled);
    }
}

/// The default deadline must neither end the wait nor fail its final read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_outlasts_the_default_deadline() {
    let mut node = with_queue().await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let mut packages = node.packages.clone();
    let request = v1::WaitPackageRequest { queue: "jobs".into(), id: "a".into() };
    let began = Instant::now();
    let wait = tokio::spawn(async move { packages.wait_package(request).await });
    eventually("a waiter", async || node.dispatch.waiters() == 1).await;
    tokio::time::sleep_until(began + Duration::from_millis(limits::DEFAULT_CALL_DEADLINE_MS + 500)).await;
    let leased = node.lease(lease("u", "jobs", 1, 0)).await.unwrap();
    node.complete(held(&leased.deliveries[0])).await.unwrap();
    let finished = timeout(WAIT, wait).await.unwrap().unwrap().unwrap().into_inner().package.unwrap();
    assert_eq!(finished.state, v1::State::Completed as i32);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reads_of_waiting_calls_are_limited() {
    let mut node = with_queue().await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let cancel = v1::CancelPackageRequest { queue: "jobs".into(), id: "a".into(), ..Default::default() };
    node.packages.cancel_package(cancel).await.unwrap();
    let core = node.api.core.clone();
    let turns = core.wait_reads.acquire_many(limits::MAX_CONCURRENT_WAIT_READS as u32).await.unwrap();
    let mut packages = node.packages.clone();
    let request = v1::WaitPackageRequest { queue: "jobs".into(), id: "a".into() };
    let mut wait = tokio::spawn(async move { packages.wait_package(request).await });
    assert!(timeout(Duration::from_millis(200), &mut wait).await.is_err(), "no permit is free");
    drop(turns);
    let response = timeout(WAIT, wait).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(response.package.unwrap().state(), v1::State::Cancelled);
}

/// A call takes only two Raft rounds, for the submit and the completion, because the receiving node applies the result
/// itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_package_needs_no_quorum_read() {
    let node = with_queue().await;
    let core = node.api.core.clone();
    let turns = core.wait_reads.acquire_many(limits::MAX_CONCURRENT_WAIT_READS as u32).await.unwrap();
    let mut packages = node.packages.clone();
    let request = v1::CallPackageRequest { package: Some(package("jobs", "a")), goes_on: false };
    let call = tokio::spawn(async move { packages.call_package(request).await });
    let leased = node.lease(waiting(lease("u", "jobs", 1, 0), 60)).await.unwrap();
    node.complete(held(&leased.deliveries[0])).await.unwrap();
    let finished = timeout(WAIT, call).await.expect("it needs no read permit").unwrap().unwrap().into_inner();
    let package = finished.package.unwrap();
    assert_eq!((package.state(), &package.result[..]), (v1::State::Completed, &b"done"[..]));
    drop(turns);

    // A final state from before the package was seen unfinished would come from a lagging node.
    let jobs = QueueName::parse("jobs").unwrap();
    let end = |since| node.api.finished_locally(&jobs, "a", since, None).and_then(|end| end.package);
    assert_eq!(end(package.revision - 1), Some(package.clone()));
    assert_eq!((end(package.revision), node.api.finished_locally(&jobs, "b", 0, None)), (None, None));
}
