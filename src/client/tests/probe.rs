//! Leader probes: while a node is silent, the client asks the others who leads.
//!
//! These tests run on a paused clock, so the durations that they assert do not depend on the machine.

use tokio::time::Instant;
use wharf_base::proto::v1::cluster_service_server::ClusterService;
use wharf_base::proto::v1::{
    AddMemberRequest, AddMemberResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, FingerprintRequest,
    FingerprintResponse, GetStatusRequest, GetStatusResponse, PromoteMemberRequest, PromoteMemberResponse,
    RemoveMemberRequest, RemoveMemberResponse, SafeToStopRequest, SafeToStopResponse, SetClusterRequest,
    SetClusterResponse, TakeSnapshotRequest, TakeSnapshotResponse, TransferLeadershipRequest,
    TransferLeadershipResponse,
};
use wharf_base::types::limits;

use super::memory::Memory;
use super::*;

/// Less than the timeout for a silent node that is still the leader.
const QUICKLY: Duration = Duration::from_millis(limits::CLIENT_SILENCE_MS - 500);

/// Implements only the status call that leader probes use.
#[tonic::async_trait]
impl ClusterService for FakeNode {
    async fn get_status(&self, _: Request<GetStatusRequest>) -> Result<Response<GetStatusResponse>, Status> {
        self.status_requests.fetch_add(1, Ordering::Relaxed);
        let leader_client_addr = self.leader.lock().clone().unwrap_or_default();
        Ok(Response::new(GetStatusResponse { term: 2, leader_client_addr, ..Default::default() }))
    }

    async fn transfer_leadership(
        &self,
        _: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn take_snapshot(&self, _: Request<TakeSnapshotRequest>) -> Result<Response<TakeSnapshotResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn fingerprint(&self, _: Request<FingerprintRequest>) -> Result<Response<FingerprintResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn set_cluster(&self, _: Request<SetClusterRequest>) -> Result<Response<SetClusterResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn add_member(&self, _: Request<AddMemberRequest>) -> Result<Response<AddMemberResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn promote_member(
        &self,
        _: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn remove_member(&self, _: Request<RemoveMemberRequest>) -> Result<Response<RemoveMemberResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn finalize_upgrade(
        &self,
        _: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn safe_to_stop(&self, _: Request<SafeToStopRequest>) -> Result<Response<SafeToStopResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }
}

/// Returns a silent node, a node that reports the leader, and a client that tries the silent one first.
fn silent_and_other() -> (Fake, Fake, Client) {
    let net = Memory::default();
    let (silent, other) = (net.node("silent:1"), net.node("other:1"));
    silent.node.mute.send_replace(true);
    *silent.node.leader.lock() = Some(silent.addr.clone());
    (silent, other, net.client("silent:1,other:1"))
}

/// Asserts that the duration which `what` returns is less than [`QUICKLY`].
async fn quickly(what: impl AsyncFnOnce() -> Duration) {
    within(QUICKLY, what).await;
}

async fn within(bound: Duration, what: impl AsyncFnOnce() -> Duration) {
    let took = what().await;
    assert!(took < bound, "it took {took:?}, the limit is {bound:?}");
}

#[tokio::test(start_paused = true)]
async fn a_submitter_leaves_a_silent_node_once_another_leads() {
    quickly(async || {
        let (silent, other, client) = silent_and_other();
        *other.node.leader.lock() = Some(other.addr.clone());
        let submitter = client.submitter().build();
        let began = Instant::now();
        let ticket = submitter.submit(NewPackage::new("jobs", "streamed")).await.expect("accepted");
        ticket.await.expect("confirmed");
        assert_eq!(other.node.submits.load(Ordering::Relaxed), 1);
        assert_eq!(silent.node.submits.load(Ordering::Relaxed), 0);
        began.elapsed()
    })
    .await;
}

/// Returns a frozen node that still accepts connections, a leader, and a client that tries the frozen one first.
fn frozen_and_leader() -> (impl Sized, Fake, Client) {
    let net = Memory::default();
    let (frozen, leader) = (net.listen("frozen:1"), net.node("leader:1"));
    *leader.node.leader.lock() = Some(leader.addr.clone());
    (frozen, leader, net.client("frozen:1,leader:1"))
}

#[tokio::test(start_paused = true)]
async fn a_submitter_does_not_wait_for_a_frozen_node_to_accept_its_stream() {
    within(Duration::from_millis(limits::CLIENT_TRY_MS / 2), async || {
        let (_frozen, _leader, client) = frozen_and_leader();
        let (submitter, began) = (client.submitter().build(), Instant::now());
        submitter.submit(NewPackage::new("jobs", "first")).await.expect("accepted").await.expect("confirmed");
        assert!(began.elapsed() >= Duration::from_millis(limits::CLIENT_STAGGER_MS), "it asked the frozen one first");
        began.elapsed()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_does_not_wait_for_the_welcome_of_a_frozen_node() {
    within(Duration::from_millis(limits::CLIENT_WELCOME_MS / 2), async || {
        let (_frozen, mut leader, client) = frozen_and_leader();
        let began = Instant::now();
        let run = tokio::spawn(client.worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
        let _moved = leader.stream().await;
        run.abort();
        assert!(began.elapsed() >= Duration::from_millis(limits::CLIENT_STAGGER_MS), "it asked the frozen one first");
        began.elapsed()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_submit_to_a_silent_node_times_out_with_an_unknown_outcome() {
    quickly(async || {
        let (_silent, _other, client) = silent_and_other();
        let submitter = client.submitter().timeout(Duration::from_millis(500)).build();
        let began = Instant::now();
        let ticket = submitter.submit(NewPackage::new("jobs", "late")).await.expect("accepted");
        assert!(ticket.await.expect_err("the node does not respond").is_unknown());
        began.elapsed()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_unary_call_leaves_a_silent_node_once_another_leads() {
    quickly(async || {
        let (_silent, other, client) = silent_and_other();
        *other.node.leader.lock() = Some(other.addr.clone());
        let began = Instant::now();
        client.submit(NewPackage::new("jobs", "called")).await.expect("confirmed");
        assert_eq!(other.node.submits.load(Ordering::Relaxed), 1);
        began.elapsed()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_only_slow_keeps_its_callers() {
    quickly(async || {
        let (slow, other, client) = silent_and_other();
        *other.node.leader.lock() = Some(slow.addr.clone());
        let submitter = client.submitter().build();
        let began = Instant::now();
        let ticket = submitter.submit(NewPackage::new("jobs", "patient")).await.expect("accepted");
        while other.node.status_requests.load(Ordering::Relaxed) < 3 && began.elapsed() < QUICKLY {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let took = began.elapsed();
        slow.node.mute.send_replace(false);
        ticket.await.expect("confirmed");
        assert_eq!(other.node.submits.load(Ordering::Relaxed), 0);
        assert_eq!(slow.node.submits.load(Ordering::Relaxed), 1);
        took
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_moves_to_the_new_leader_after_an_unanswered_ping() {
    quickly(async || {
        let (mut silent, mut other, client) = silent_and_other();
        let run = tokio::spawn(client.worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
        // The test does not read the pings, so they stay unanswered.
        let mut stream = silent.stream().await;
        let hello = stream.hello().await;
        stream.welcome(&hello, &[]).await;
        let began = Instant::now();
        *other.node.leader.lock() = Some(other.addr.clone());
        let mut stream = other.stream().await;
        let took = began.elapsed();
        let hello = stream.hello().await;
        stream.welcome(&hello, &[]).await;
        stream.respond(ToWorker::EndOfWork(EndOfWork { queue: "jobs".into() })).await;
        run.await.expect("no panic").expect("the queue has ended");
        took
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_worker_detects_silence_before_its_next_regular_ping() {
    within(Duration::from_millis(limits::CLIENT_PING_EVERY_MS + limits::CLIENT_PROBE_AFTER_MS), async || {
        let (mut silent, mut other, client) = silent_and_other();
        let run = tokio::spawn(client.worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
        let mut stream = silent.stream().await;
        let hello = stream.hello().await;
        stream.welcome(&hello, &[]).await;
        let began = Instant::now();
        stream.deliver(&[1]).await;
        *other.node.leader.lock() = Some(other.addr.clone());
        let _moved = other.stream().await;
        run.abort();
        began.elapsed()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_prefetched_package_starts_only_soon_after_a_response() {
    let net = Memory::default();
    let (mut node, started) = (net.node("node:1"), Arc::new(Mutex::new(Vec::new())));
    let seen = started.clone();
    let run = tokio::spawn(net.client("node:1").worker(["jobs"]).run(move |delivery: worker::Delivery| {
        seen.lock().push(delivery.fence);
        async {
            tokio::time::sleep(Duration::from_millis(limits::CLIENT_START_WITHIN_MS)).await;
            Ok::<_, Failure>(())
        }
    }));
    let mut stream = node.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    stream.deliver(&[1, 2]).await;
    tokio::time::sleep(Duration::from_millis(limits::RECALL_TIMEOUT_MS)).await;
    assert_eq!(*started.lock(), [1], "a recall that was lost would have revoked the second");
    assert_eq!(stream.done().await, [1]);
    stream.settled(&[1]).await;
    assert_eq!(stream.done().await, [2]);
    run.abort();
}

#[tokio::test(start_paused = true)]
async fn a_worker_exits_if_its_session_is_closed_after_a_silence() {
    let net = Memory::default();
    let mut node = net.node("node:1");
    let run = tokio::spawn(net.client("node:1").worker(["jobs"]).run(|_| async { Ok::<_, Failure>(()) }));
    let mut stream = node.stream().await;
    let hello = stream.hello().await;
    stream.welcome(&hello, &[]).await;
    tokio::time::sleep(Duration::from_millis(limits::CLIENT_PING_EVERY_MS)).await;
    drop(stream);
    run.await.expect("no panic").expect("it was drained");
}
