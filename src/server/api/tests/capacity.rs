//! A node's limits, over gRPC: a request that exceeds one waits or fails with a specific reason, and the node keeps
//! serving.

use prost::Message as _;
use tonic::Code;
use tonic_types::StatusExt;
use wharf_base::proto::codec::Raw;
use wharf_base::types::{QueueName, limits};
use wharf_machine::command::{Command, Op, Submit, Tick};
use wharf_machine::version;

use super::forwarding::three;
use super::*;
use crate::api::errors::reason;
use crate::raft::handle::{Lane, Responder};

fn large(queue: &str, id: &str, bytes: usize) -> v1::NewPackage {
    v1::NewPackage { payload: vec![7; bytes].into(), ..package(queue, id) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_message_is_refused_and_the_connection_survives() {
    const LIMIT: usize = limits::MAX_CLIENT_MESSAGE_BYTES;
    let mut node = single().await;
    let max_payload = Some(limits::MAX_PAYLOAD_CEILING_BYTES);
    node.create("jobs", v1::QueueSettings { max_payload, ..Default::default() }).await.unwrap();
    // Two packages that fill a message exactly are accepted.
    let half = |id: &str, bytes| large("jobs", id, bytes);
    let two = |bytes| v1::SubmitRequest { packages: vec![half("a", LIMIT / 2), half("b", bytes)], atomic: false };
    let exact = LIMIT / 2 - (two(LIMIT / 2).encoded_len() - LIMIT);
    assert_eq!(two(exact).encoded_len(), LIMIT);
    let taken = node.packages.submit(two(exact)).await.unwrap().into_inner();
    assert!(taken.results.iter().all(|result| result.error.is_none()), "{taken:?}");
    let status = refused(node.packages.submit(two(exact + 1)).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
    let info = status.get_details_error_info().expect("a reason");
    assert_eq!(info.metadata["limit_bytes"], LIMIT.to_string());
    assert_eq!(node.get("jobs", "a").await.unwrap().state, v1::State::Ready as i32, "on the same connection");
    // A short message with too many items is refused before they are decoded.
    let empty = |count| vec![v1::NewPackage::default(); count];
    let status = node.submit(empty(limits::MAX_ITEMS_PER_MESSAGE + 1)).await;
    refused(status, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
    refused(node.submit(empty(limits::MAX_ITEMS_PER_MESSAGE)).await, Code::InvalidArgument, "BAD_FIELD");

    let (requests, outbound) = mpsc::channel(8);
    let mut responses = node.packages.submit_stream(ReceiverStream::new(outbound)).await.unwrap().into_inner();
    for (seq, bytes) in [(1, 1), (2, LIMIT)] {
        let packages = vec![large("jobs", "c", bytes)];
        requests.send(v1::SubmitStreamRequest { seq, packages, atomic: false }).await.unwrap();
    }
    assert_eq!(
        timeout(WAIT, responses.message()).await.unwrap().unwrap().unwrap().seq,
        1,
        "earlier requests get their responses"
    );
    let ended = timeout(WAIT, responses.message()).await.unwrap();
    refused(ended, Code::InvalidArgument, "MESSAGE_TOO_LARGE");

    node.create("empty", v1::QueueSettings::default()).await.unwrap();
    let mut worker = node.worker(hello("s", "empty")).await;
    worker.welcome().await;
    let completion = v1::Completion { result: vec![7; LIMIT].into(), ..Default::default() };
    worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion] })).await;
    let got = worker.refused().await;
    assert_eq!(reason(&got).as_deref(), Some("MESSAGE_TOO_LARGE"), "{got:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_refuse_oversized_messages_and_the_peer_limit_is_higher() {
    let (mut leader, mut one, _other) = three().await;
    leader.create("jobs", v1::QueueSettings::default()).await.unwrap();
    let too_large = || vec![large("jobs", "a", limits::MAX_CLIENT_MESSAGE_BYTES)];
    refused(one.submit(too_large()).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
    let mut worker = one.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    let completion = v1::Completion { result: vec![7; limits::MAX_CLIENT_MESSAGE_BYTES].into(), ..Default::default() };
    worker.send(WorkerRequest::Done(v1::Done { completions: vec![completion] })).await;
    let got = worker.refused().await;
    assert_eq!(reason(&got).as_deref(), Some("MESSAGE_TOO_LARGE"), "{got:?}");

    let members = leader.raft.status().members;
    let peer_addr = members.iter().find(|member| member.node == leader.raft.node()).unwrap().member.peer_addr.clone();
    let peer = Channel::from_shared(format!("http://{peer_addr}")).unwrap().connect_lazy();
    let mut packages = PackageServiceClient::new(peer);
    let mut submit = async |bytes| {
        packages.submit(v1::SubmitRequest { packages: vec![large("jobs", "a", bytes)], atomic: false }).await
    };
    // The peer listener decodes this message, but its package is too large for any queue.
    refused(submit(limits::MAX_CLIENT_MESSAGE_BYTES).await, Code::InvalidArgument, "BAD_FIELD");
    refused(submit(limits::MAX_PEER_MESSAGE_BYTES).await, Code::InvalidArgument, "MESSAGE_TOO_LARGE");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undecodable_request_ends_its_stream_with_an_error() {
    let (mut leader, follower, _other) = three().await;
    leader.create("jobs", v1::QueueSettings::default()).await.unwrap();
    for node in [leader.raft.node(), follower.raft.node()] {
        let members = leader.raft.status().members;
        let addr = &members.iter().find(|member| member.node == node).unwrap().member.client_addr;
        let channel = Channel::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap();
        let submit = v1::SubmitStreamRequest { seq: 1, packages: vec![package("jobs", "a")], atomic: false };
        let work = v1::WorkRequest { request: Some(WorkerRequest::Hello(hello("s", "jobs"))), ..Default::default() };
        for (path, first) in [
            ("/wharf.v1.PackageService/SubmitStream", submit.encode_to_vec()),
            ("/wharf.v1.WorkerService/Work", work.encode_to_vec()),
        ] {
            let requests = futures::stream::iter([first, vec![0xff; 3]].map(bytes::Bytes::from));
            let mut grpc = tonic::client::Grpc::new(channel.clone());
            grpc.ready().await.unwrap();
            let ended = async {
                let opened = grpc.streaming(tonic::Request::new(requests), path.parse().unwrap(), Raw).await;
                let mut responses = opened?.into_inner();
                while responses.message().await?.is_some() {}
                Ok(())
            };
            refused(timeout(WAIT, ended).await.unwrap(), Code::InvalidArgument, "BAD_FIELD");
        }
    }
}

/// Oversized error headers would break the follower's connection to the leader, and every worker stream on it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_forwarded_error_does_not_break_other_streams() {
    let (mut leader, mut one, _other) = three().await;
    leader.create("jobs", v1::QueueSettings::default()).await.unwrap();
    let mut worker = one.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    let many = vec![package("no queue", "x"); limits::MAX_PACKAGES_PER_SUBMIT];
    let status = refused(one.submit(many).await, Code::InvalidArgument, "BAD_FIELD");
    assert!(status.message().contains("and 995 more"), "{}", status.message());
    leader.submit(vec![package("jobs", "a")]).await.unwrap();
    assert_eq!(worker.delivered().await.len(), 1, "on the same stream");
}

/// A command without effect for this lane.
fn filler(lane: Lane) -> Command {
    let op = match lane {
        Lane::Settle => Op::Tick(Tick {}),
        Lane::Submit => Op::Submit(Submit { packages: vec![], atomic: false }),
    };
    Command { op: Some(op) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an optimized build, because a periodic command would change the counts"]
async fn commands_waiting_for_a_stalled_log_are_bounded() {
    const IN_FLIGHT: usize = limits::MAX_PROPOSALS_IN_FLIGHT;
    let mut node = with_queue().await;
    let raft = node.raft.clone();
    let metrics = || raft.status().metrics;
    let fill = |lane| raft.send(lane, filler(lane), Responder::None);
    node.disk.hang(true);
    for slot in 1..=IN_FLIGHT {
        // Small ones would not get every slot.
        let large = wharf_machine::command::NewPackage { payload: vec![0; 64 << 10].into(), ..Default::default() };
        let op = Some(Op::Submit(Submit { packages: vec![large], atomic: false }));
        raft.send(Lane::Submit, Command { op }, Responder::None);
        eventually("its own batch", async || metrics().proposals_in_flight == slot as u64).await;
    }
    fill(Lane::Submit);
    eventually("a wait for a slot", async || metrics().commands_waiting == 1).await;
    assert_eq!(metrics().proposals_in_flight, IN_FLIGHT as u64);

    // A submit first waits, until its deadline.
    (1..limits::SUBMITS_WAITING_BEFORE_HOLD).for_each(|_| fill(Lane::Submit));
    let held = |id: &str, ms| {
        let mut request = Request::new(v1::SubmitRequest { packages: vec![package("jobs", id)], atomic: false });
        request.set_timeout(Duration::from_millis(ms));
        request
    };
    let late = refused_late(async || node.packages.submit(held("late", 300)).await).await;
    let status = refused(Err::<(), _>(late), Code::ResourceExhausted, "OVERLOADED");
    assert!(status.get_details_quota_failure().is_some() && status.get_details_retry_info().is_some());
    assert_eq!(metrics().commands_waiting, limits::SUBMITS_WAITING_BEFORE_HOLD as u64, "it was not queued");
    let mut packages = node.packages.clone();
    let patient = tokio::spawn(async move { packages.submit(held("patient", 20_000)).await });

    // Other commands are refused once the queue is full.
    (limits::SUBMITS_WAITING_BEFORE_HOLD..limits::MAX_COMMANDS_WAITING).for_each(|_| fill(Lane::Settle));
    assert_eq!(metrics().commands_waiting, limits::MAX_COMMANDS_WAITING as u64);
    let other = node.create("other", v1::QueueSettings::default()).await;
    refused(other, Code::ResourceExhausted, "OVERLOADED");
    assert_eq!(metrics().commands_waiting, limits::MAX_COMMANDS_WAITING as u64);

    node.disk.hang(false);
    let taken = timeout(WAIT, patient).await.unwrap().unwrap().unwrap().into_inner();
    assert!(taken.results[0].error.is_none(), "the waiting submit is accepted: {taken:?}");
    node.create("other", v1::QueueSettings::default()).await.expect("other commands work again");
    let late = node.get("jobs", "late").await;
    refused(late, Code::NotFound, "PACKAGE_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timed_out_proposal_is_unknown_and_a_retry_resolves_it() {
    let mut node = with_queue().await;
    node.disk.hang(true);
    let began = Instant::now();
    let unknown = node.submit(vec![package("jobs", "a")]).await;
    refused(unknown, Code::Unavailable, "OUTCOME_UNKNOWN");
    let deadline = Duration::from_millis(limits::PROPOSAL_DEADLINE_MS);
    assert!(began.elapsed() >= deadline, "{:?}", began.elapsed());
    node.disk.hang(false);
    let again = node.submit(vec![package("jobs", "a")]).await.unwrap().remove(0);
    assert!(again.error.is_none() && again.duplicate, "it was applied: {again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_only_submits_and_recovers() {
    let mut node = with_queue().await;
    let mut worker = node.worker(v1::Hello { max_in_flight: 1, ..hello("s", "jobs") }).await;
    worker.welcome().await;
    node.submit(vec![package("jobs", "a"), package("jobs", "b")]).await.unwrap();
    let delivery = worker.delivered().await.remove(0);
    let id = delivery.package.as_ref().unwrap().id.clone();

    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES - 1));
    eventually("the full disk is detected", async || node.raft.status().disk.status == "RESERVE").await;
    let mut last = None;
    eventually("a refusal", async || {
        last = node.submit(vec![package("jobs", "c")]).await.err();
        last.is_some()
    })
    .await;
    let status = refused(Err::<(), _>(last.unwrap()), Code::ResourceExhausted, "DISK_FULL");
    assert!(status.get_details_retry_info().is_some());
    let request = v1::SubmitStreamRequest { seq: 1, packages: vec![package("jobs", "c")], atomic: false };
    let stream = node.packages.submit_stream(tokio_stream::iter([request])).await.unwrap();
    let response = timeout(WAIT, stream.into_inner().message()).await.unwrap().unwrap().unwrap();
    assert!(
        response.results[0].error.is_some() && response.revision > 0,
        "every response has a revision: {response:?}"
    );
    worker.done("jobs", &id, delivery.fence).await;
    assert!(worker.settled().await[0].status.is_none(), "completions continue");
    assert_eq!(worker.delivered().await.len(), 1, "deliveries continue");
    assert_eq!(node.get("jobs", &id).await.unwrap().state, v1::State::Completed as i32, "reads continue");

    node.disk.set_capacity(None);
    eventually("submits are accepted again", async || node.submit(vec![package("jobs", "d")]).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn continuations_use_the_reserve_of_a_full_disk_but_do_not_exhaust_it() {
    let mut node = single().await;
    let next = |id| v1::NewPackage { continuation: true, ..package("jobs", id) };
    node.create("jobs", v1::QueueSettings::default()).await.unwrap();
    node.submit(vec![next("first")]).await.unwrap();
    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES - 1));
    eventually("the disk is full", async || node.raft.is_disk_full()).await;

    node.submit(vec![next("unary")]).await.unwrap();
    let request = v1::SubmitStreamRequest { seq: 1, packages: vec![next("streamed")], atomic: false };
    node.packages.submit_stream(tokio_stream::iter([request])).await.unwrap().into_inner().message().await.unwrap();
    for id in ["unary", "streamed"] {
        assert_eq!(node.get("jobs", id).await.unwrap().state(), v1::State::Ready);
    }
    refused(node.submit(vec![next("a"), package("jobs", "b")]).await, Code::ResourceExhausted, "DISK_FULL");

    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES / 2 - 1));
    eventually("their share is used up", async || !node.raft.admits_growth(0)).await;
    assert!(node.raft.admits_completion(1, 0, 0), "the rest is kept for completions");
    refused(node.submit(vec![next("late")]).await, Code::ResourceExhausted, "DISK_FULL");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_completion_that_grows_is_parked_at_the_ceiling_of_the_disk() {
    let mut node = nodes_of_version(1, 1, version::CURRENT).await.remove(0);
    eventually("the current version", async || node.raft.has_version(version::CURRENT)).await;
    for queue in ["jobs", "next"] {
        node.create(queue, v1::QueueSettings::default()).await.unwrap();
    }
    let mut worker = node.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    node.submit(vec![package("jobs", "grows"), package("jobs", "ends")]).await.unwrap();
    let completion = |delivery: v1::Delivery| {
        let id = delivery.package.unwrap().id;
        let children = Vec::from_iter((id == "grows").then(|| large("next", "", 10_000)));
        v1::Completion { queue: "jobs".into(), id, fence: delivery.fence, children, ..Default::default() }
    };
    let done = |all: Vec<_>| WorkerRequest::Done(v1::Done { completions: all.into_iter().map(completion).collect() });
    let deliveries = worker.delivered_at_least(2).await;
    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES / 2 - 1));
    eventually("the ceiling", async || node.raft.is_disk_full() && node.raft.disk_headroom() == 0).await;

    worker.send(done(deliveries)).await;
    let mut outcomes = Vec::new();
    while outcomes.len() < 2 {
        outcomes.extend(worker.settled().await.into_iter().map(|one| (one.id, one.status.map(|status| status.code))));
    }
    assert_eq!(outcomes, [("grows".into(), Some(Code::FailedPrecondition as i32)), ("ends".into(), None)]);
    let request = v1::ExplainPackageRequest { queue: "jobs".into(), id: "grows".into() };
    assert!(node.packages.explain_package(request).await.unwrap().into_inner().reasons[0].why.contains("DISK_FULL"));
    eventually("the alarm", async || node.raft.status().alarms.iter().any(|alarm| alarm.name == "WORK_PARKED")).await;

    node.disk.set_capacity(Some(used + limits::DISK_RESERVE_BYTES - 1));
    let returned = worker.delivered().await;
    assert_eq!(returned[0].attempt, 1);
    worker.send(done(returned)).await;
    assert_eq!(worker.settled().await[0].status, None, "while submits are still refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_step_is_parked_once_the_reserve_of_the_disk_is_used_up() {
    let mut node = nodes_of_version(1, 1, version::CURRENT).await.remove(0);
    eventually("the current version", async || node.raft.has_version(version::CURRENT)).await;
    node.create("jobs", v1::QueueSettings::default()).await.unwrap();
    let mut worker = node.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let held = v1::Held { queue: "jobs".into(), id: "a".into(), fence: worker.delivered().await[0].fence };
    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::SEGMENT_BYTES - 1));
    eventually("the floor", async || node.raft.is_disk_full() && !node.raft.has_disk_reserve()).await;

    let record = v1::StepRecord {
        held: Some(held),
        name: "step".into(),
        status: v1::step::Status::Completed.into(),
        value: vec![0; 1_000].into(),
        ..Default::default()
    };
    super::access::call(&node, "", v1::RecordStepsRequest { records: vec![record] }).await.unwrap();
    assert_eq!(node.get("jobs", "a").await.unwrap().state(), v1::State::Scheduled);
    node.disk.set_capacity(None);
    assert_eq!(worker.delivered().await[0].attempt, 1);
}

/// The children do not fit on the disk, so the worker keeps retrying both completions. The state machine considers one
/// of the two packages prefetched, and another worker is idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_package_whose_completion_does_not_fit_is_not_reassigned() {
    let mut node = with_queue().await;
    let mut worker = node.worker(v1::Hello { concurrency: 1, ..hello("s", "jobs") }).await;
    worker.welcome().await;
    node.submit(vec![package("jobs", "a"), package("jobs", "b")]).await.unwrap();
    let deliveries = worker.delivered_at_least(2).await;
    let completion = |delivery: &v1::Delivery| v1::Completion {
        queue: "jobs".into(),
        id: delivery.package.as_ref().unwrap().id.clone(),
        fence: delivery.fence,
        // No more than the completion frees, so it is not parked.
        children: vec![package("jobs", "")],
        ..Default::default()
    };
    let done = || WorkerRequest::Done(v1::Done { completions: deliveries.iter().map(completion).collect() });

    let used = (1 << 40) - node.raft.status().disk.free_bytes;
    node.disk.set_capacity(Some(used + limits::SEGMENT_BYTES - 1));
    eventually("the floor", async || node.raft.is_disk_full() && !node.raft.admits_completion(1, 0, 0)).await;
    let full =
        |outcome: &v1::Outcome| outcome.status.as_ref().is_some_and(|s| s.code == Code::ResourceExhausted as i32);
    let mut idle = node.worker(hello("idle", "jobs")).await;
    idle.welcome().await;
    for _ in 0..2 {
        worker.send(done()).await;
        assert!(worker.settled().await.iter().all(full));
        let asked = |got: &WorkerResponse| match got {
            WorkerResponse::Recall(_) => Some(true),
            WorkerResponse::Revoke(_) => Some(false),
            _ => None,
        };
        assert!(worker.until(asked).await, "the worker gets a recall, not a revocation");
    }

    let explained =
        node.packages.explain_package(v1::ExplainPackageRequest { queue: "jobs".into(), id: "b".into() }).await;
    assert!(explained.unwrap().into_inner().reasons[0].why.contains("DISK_FULL"));

    node.disk.set_capacity(None);
    eventually("the disk has space", async || !node.raft.is_disk_full()).await;
    worker.send(done()).await;
    let settled = worker.settled().await;
    assert!(settled.len() == 2 && settled.iter().all(|outcome| outcome.status.is_none()), "{settled:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_waiting_calls_is_limited() {
    let mut node = with_queue().await;
    node.submit(vec![package("jobs", "a")]).await.unwrap();
    let queue = QueueName::parse("jobs").unwrap();
    let wait = |n: usize| node.dispatch.wait_package(queue.clone(), &format!("w{n}"));
    let mut waiters: Vec<_> = (0..limits::MAX_WAITERS).map(|n| wait(n).expect("below the limit")).collect();
    let request = || v1::WaitPackageRequest { queue: "jobs".into(), id: "a".into() };
    let late = timeout(WAIT, node.packages.wait_package(request())).await.expect("refused at once");
    let status = refused(late, Code::ResourceExhausted, "TOO_MANY_WAITERS");
    assert!(status.get_details_quota_failure().is_some() && status.get_details_retry_info().is_some());
    waiters.pop();
    let mut packages = node.packages.clone();
    let waiting = tokio::spawn(async move { packages.wait_package(request()).await });
    eventually("the call takes the free slot", async || node.dispatch.waiters() == limits::MAX_WAITERS).await;
    let cancel = v1::CancelPackageRequest { queue: "jobs".into(), id: "a".into(), ..Default::default() };
    node.packages.cancel_package(cancel).await.unwrap();
    assert!(timeout(WAIT, waiting).await.unwrap().unwrap().is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_beyond_the_stream_limit_waits_for_a_free_stream() {
    const LIMIT: usize = limits::MAX_STREAMS_PER_CONNECTION as usize;
    let mut node = with_queue().await;
    node.submit(vec![package("jobs", "a"), package("jobs", "b")]).await.unwrap();
    let waits = |id: &'static str| {
        let mut packages = node.packages.clone();
        let request = v1::WaitPackageRequest { queue: "jobs".into(), id: id.into() };
        tokio::spawn(async move { packages.wait_package(request).await })
    };
    let one = waits("a");
    // A call has a deadline until it begins to wait, so only a few are started at once.
    let mut others = Vec::new();
    for waiting in (128..=LIMIT).step_by(128) {
        others.resize_with(waiting - 1, || waits("b"));
        eventually("the calls wait", async || node.dispatch.waiters() == waiting).await;
    }
    let mut packages = node.packages.clone();
    let get = v1::GetPackageRequest { queue: "jobs".into(), id: "b".into(), ..Default::default() };
    let mut late = tokio::spawn(async move { packages.get_package(get).await });
    assert!(timeout(Duration::from_millis(300), &mut late).await.is_err(), "it waits for its turn");

    let elsewhere = Channel::from_shared(format!("http://{}", node.addr)).unwrap().connect_lazy();
    let mut elsewhere = PackageServiceClient::new(elsewhere);
    let cancel = v1::CancelPackageRequest { queue: "jobs".into(), id: "a".into(), ..Default::default() };
    elsewhere.cancel_package(cancel).await.expect("another connection is not affected");
    assert!(timeout(WAIT, one).await.unwrap().unwrap().is_ok());
    assert!(timeout(WAIT, late).await.unwrap().unwrap().is_ok(), "a stream ended, so the next begins");
    others.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_must_reconnect_if_set_credit_times_out() {
    let node = with_queue().await;
    let mut worker = node.worker(hello("s", "jobs")).await;
    worker.welcome().await;
    node.disk.hang(true);
    worker.send(WorkerRequest::SetCredit(v1::SetCredit { max_in_flight: 1, stuck: false })).await;
    let reason =
        worker.until(|got| if let WorkerResponse::Goaway(away) = got { Some(away.reason.clone()) } else { None }).await;
    assert!(reason.contains("SetCredit"), "{reason}");
}
