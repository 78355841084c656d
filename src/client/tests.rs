//! Tests the SDK against a fake node: an in-process gRPC server whose responses each test scripts.

#![allow(clippy::disallowed_methods, reason = "the fake node binds its own socket")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::Server;
use tonic::transport::server::Router;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};
use wharf_base::proto::v1::cluster_service_server::ClusterServiceServer;
use wharf_base::proto::v1::package_service_server::{PackageService, PackageServiceServer};
use wharf_base::proto::v1::work_request::Request as FromWorker;
use wharf_base::proto::v1::work_response::Response as ToWorker;
use wharf_base::proto::v1::worker_service_server::{WorkerService, WorkerServiceServer};
use wharf_base::proto::v1::{
    Bookmark, CallPackageRequest, CallPackageResponse, CancelPackageRequest, CancelPackageResponse,
    CompletePackageRequest, CompletePackageResponse, Deliver, EndOfWork, ExplainPackageRequest,
    ExplainPackageResponse as Explanation, ExtendPackageRequest, ExtendPackageResponse, FailPackageRequest,
    FailPackageResponse, GetPackageRequest, GetPackageResponse, Goaway, Held, Hello, LeasePackagesRequest,
    LeasePackagesResponse, ListPackagesRequest, ListPackagesResponse, Outcome, Pong, PurgePackagesRequest,
    PurgePackagesResponse, ReleasePackageRequest, ReleasePackageResponse, RetryPackageRequest, RetryPackageResponse,
    Revoke, Settled, SubmitRequest, SubmitResponse, SubmitResult, SubmitStreamRequest, SubmitStreamResponse, Verdict,
    WaitPackageRequest, WaitPackageResponse, WatchRequest, WatchResponse, Welcome, WorkRequest, WorkResponse, verdict,
    watch_response,
};

use super::*;

mod memory;
mod order;
mod probe;
mod throughput;
mod workers;

const SOON: Duration = Duration::from_secs(20);

fn refusal(code: Code, reason: &str) -> Status {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason, "wharf", std::collections::HashMap::new());
    Status::with_error_details(code, "refused", details)
}

/// A node that passes its worker streams to the test, and answers submits as the test has scripted.
#[derive(Clone)]
struct FakeNode {
    streams: mpsc::Sender<WorkerStream>,
    /// Errors for the next submits, last first.
    refusals: Arc<Mutex<Vec<Status>>>,
    submits: Arc<AtomicUsize>,
    ids: Arc<Mutex<Vec<String>>>,
    /// The address that it reports as the leader.
    leader: Arc<Mutex<Option<String>>>,
    /// The responses for the next watches, last first, and the start revisions that they requested.
    watches: Arc<Mutex<Vec<WatchScript>>>,
    starts: Arc<Mutex<Vec<u64>>>,
    /// While true, it accepts submits but does not answer them.
    mute: watch::Sender<bool>,
    /// Number of status requests.
    status_requests: Arc<AtomicUsize>,
    capacity: Arc<Mutex<order::Capacity>>,
    /// How long each submit takes.
    latency: Arc<Mutex<Duration>>,
}

type WatchScript = Vec<Result<WatchResponse, Status>>;

struct WorkerStream {
    from_worker: Streaming<WorkRequest>,
    to_worker: mpsc::Sender<Result<WorkResponse, Status>>,
}

impl WorkerStream {
    /// The next request, except for changes of the credit, which depend on timing.
    async fn next(&mut self) -> (u64, FromWorker) {
        loop {
            match self.next_with_credit().await {
                (_, FromWorker::SetCredit(_)) => {}
                request => return request,
            }
        }
    }

    /// The next request other than a ping.
    async fn next_with_credit(&mut self) -> (u64, FromWorker) {
        let wait = async {
            loop {
                let request =
                    self.from_worker.message().await.expect("the stream is intact").expect("the stream is open");
                match request.request.expect("the request is set") {
                    // The worker may already have closed the stream.
                    FromWorker::Ping(_) => {
                        let pong = WorkResponse { revision: 1, response: Some(ToWorker::Pong(Pong::default())) };
                        let _ = self.to_worker.send(Ok(pong)).await;
                    }
                    other => return (request.received_fence, other),
                }
            }
        };
        tokio::time::timeout(SOON, wait).await.expect("the worker sends a request")
    }

    async fn hello(&mut self) -> Hello {
        match self.next().await.1 {
            FromWorker::Hello(hello) => hello,
            other => panic!("the first request is a Hello, not {other:?}"),
        }
    }

    async fn done(&mut self) -> Vec<u64> {
        match self.next().await.1 {
            FromWorker::Done(done) => done.completions.iter().map(|completion| completion.fence).collect(),
            other => panic!("expected a Done, got {other:?}"),
        }
    }

    async fn respond(&self, response: ToWorker) {
        let response = WorkResponse { revision: 1, response: Some(response) };
        self.to_worker.send(Ok(response)).await.expect("the worker listens");
    }

    /// Breaks the stream, as if the node had died.
    async fn cut(self) {
        let broken = Err(Status::unavailable("the node is gone"));
        self.to_worker.send(broken).await.expect("the worker listens");
    }

    async fn welcome(&self, hello: &Hello, kinds: &[verdict::Kind]) {
        let verdicts = hello.held.iter().zip(kinds).map(|(held, kind)| Verdict {
            state: 0,
            queue: held.queue.clone(),
            id: held.id.clone(),
            fence: held.fence,
            kind: *kind as i32,
            outcome: None,
        });
        let verdicts = verdicts.collect();
        let session = hello.session.clone();
        self.respond(ToWorker::Welcome(Welcome { session, epoch: 1, term: 1, verdicts, session_grace: None })).await;
    }

    async fn deliver(&self, fences: &[u64]) {
        let deliveries = fences.iter().map(|&fence| wharf_base::proto::v1::Delivery {
            package: Some(Box::new(Package { queue: "jobs".into(), id: format!("p{fence}"), ..Default::default() })),
            fence,
            lease: Some(wharf_base::proto::durations::duration(Duration::from_secs(60))),
            attempt: 1,
            ..Default::default()
        });
        self.respond(ToWorker::Deliver(Deliver::from(deliveries.collect::<Vec<_>>()))).await;
    }

    async fn settled(&self, fences: &[u64]) {
        let outcomes = fences.iter().map(|&fence| Outcome { fence, ..Default::default() });
        self.respond(ToWorker::Settled(Settled::from(outcomes.collect::<Vec<_>>()))).await;
    }
}

#[tonic::async_trait]
impl WorkerService for FakeNode {
    type WorkStream = ReceiverStream<Result<WorkResponse, Status>>;

    async fn work(&self, request: Request<Streaming<WorkRequest>>) -> Result<Response<Self::WorkStream>, Status> {
        let (to_worker, answers) = mpsc::channel(16);
        let stream = WorkerStream { from_worker: request.into_inner(), to_worker };
        self.streams.send(stream).await.map_err(|_| Status::unavailable("the test is over"))?;
        let mut response = Response::new(ReceiverStream::new(answers));
        if let Some(leader) = &*self.leader.lock() {
            response.metadata_mut().insert(nodes::LEADER_KEY, leader.parse().expect("an address is ASCII"));
        }
        Ok(response)
    }

    async fn lease_packages(
        &self,
        _: Request<LeasePackagesRequest>,
    ) -> Result<Response<LeasePackagesResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn complete_package(
        &self,
        _: Request<CompletePackageRequest>,
    ) -> Result<Response<CompletePackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn fail_package(&self, _: Request<FailPackageRequest>) -> Result<Response<FailPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn extend_package(
        &self,
        _: Request<ExtendPackageRequest>,
    ) -> Result<Response<ExtendPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn release_package(
        &self,
        _: Request<ReleasePackageRequest>,
    ) -> Result<Response<ReleasePackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }
}

#[tonic::async_trait]
impl PackageService for FakeNode {
    type SubmitStreamStream = ReceiverStream<Result<SubmitStreamResponse, Status>>;
    type WatchStream = tokio_stream::Iter<std::vec::IntoIter<Result<WatchResponse, Status>>>;

    async fn submit(&self, request: Request<SubmitRequest>) -> Result<Response<SubmitResponse>, Status> {
        self.wait_until_responsive().await;
        let results = self.take(request.into_inner().packages)?;
        Ok(Response::new(SubmitResponse { results, revision: 1 }))
    }

    async fn submit_stream(
        &self,
        request: Request<Streaming<SubmitStreamRequest>>,
    ) -> Result<Response<Self::SubmitStreamStream>, Status> {
        let (answers, stream) = mpsc::channel(16);
        let (node, mut requests) = (self.clone(), request.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                if request.packages.iter().any(|package| package.queue == IGNORED) {
                    continue;
                }
                node.wait_until_responsive().await;
                let answer = node.take(request.packages);
                let broken = answer.is_err();
                let answer = answer.map(|results| {
                    let mut response = SubmitStreamResponse::from(results);
                    response.seq = request.seq;
                    response
                });
                if answers.send(answer).await.is_err() || broken {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn get_package(&self, _: Request<GetPackageRequest>) -> Result<Response<GetPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn wait_package(&self, _: Request<WaitPackageRequest>) -> Result<Response<WaitPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list_packages(&self, _: Request<ListPackagesRequest>) -> Result<Response<ListPackagesResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn call_package(&self, _: Request<CallPackageRequest>) -> Result<Response<CallPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn cancel_package(
        &self,
        _: Request<CancelPackageRequest>,
    ) -> Result<Response<CancelPackageResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn retry_package(&self, _: Request<RetryPackageRequest>) -> Result<Response<RetryPackageResponse>, Status> {
        Err(self.refusals.lock().pop().unwrap_or_else(|| Status::unimplemented("not scripted")))
    }

    async fn purge_packages(
        &self,
        _: Request<PurgePackagesRequest>,
    ) -> Result<Response<PurgePackagesResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list_history(&self, _: Request<HistoryQuery>) -> Result<Response<HistoryPage>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn explain_package(&self, _: Request<ExplainPackageRequest>) -> Result<Response<Explanation>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.starts.lock().push(request.into_inner().start_revision);
        let script = self.watches.lock().pop().ok_or_else(|| refusal(Code::OutOfRange, "REVISION_COMPACTED"))?;
        Ok(Response::new(tokio_stream::iter(script)))
    }
}

impl FakeNode {
    async fn wait_until_responsive(&self) {
        self.mute.subscribe().wait_for(|mute| !mute).await.expect("the node holds the sender");
        let latency = *self.latency.lock();
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
    }

    /// Accepts packages unless the test queued an error. With an unknown outcome, it stores them and still fails.
    fn take(&self, packages: Vec<NewPackage>) -> Result<Vec<SubmitResult>, Status> {
        self.submits.fetch_add(1, Ordering::Relaxed);
        let refusal = self.refusals.lock().pop();
        if let Some(refusal) = refusal {
            if Error::from_status(&refusal).is_unknown() {
                self.ids.lock().extend(packages.into_iter().map(|package| package.id));
            }
            return Err(refusal);
        }
        let mut ids = self.ids.lock();
        let mut refused = Vec::new();
        let results = packages.into_iter().map(|package| {
            let duplicate = ids.contains(&package.id);
            let error = if duplicate { None } else { self.capacity.lock().check(&package, &ids, &mut refused) };
            if !duplicate && error.is_none() {
                ids.push(package.id.clone());
            }
            SubmitResult { queue: package.queue, id: package.id, duplicate, error, state: 0 }
        });
        Ok(results.collect())
    }
}

struct Fake {
    node: FakeNode,
    streams: mpsc::Receiver<WorkerStream>,
    addr: String,
}

impl Fake {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback has ports");
        let addr = listener.local_addr().expect("it is bound").to_string();
        let (fake, router) = Self::at(addr);
        tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        fake
    }

    /// A node and its services, which the caller starts.
    fn at(addr: String) -> (Self, Router) {
        let (sender, streams) = mpsc::channel(16);
        let node = FakeNode {
            streams: sender,
            refusals: Default::default(),
            submits: Default::default(),
            ids: Default::default(),
            leader: Default::default(),
            watches: Default::default(),
            starts: Default::default(),
            mute: Default::default(),
            status_requests: Default::default(),
            capacity: Default::default(),
            latency: Default::default(),
        };
        let router = Server::builder()
            .add_service(WorkerServiceServer::new(node.clone()))
            .add_service(PackageServiceServer::new(node.clone()))
            .add_service(ClusterServiceServer::new(node.clone()));
        (Self { node, streams, addr }, router)
    }

    fn client(&self) -> Client {
        Client::builder(&self.addr).timeout(SOON).build().expect("the address is valid")
    }

    async fn stream(&mut self) -> WorkerStream {
        tokio::time::timeout(SOON, self.streams.recv())
            .await
            .expect("the worker attaches")
            .expect("the node is running")
    }
}

/// The discard port, where nothing listens. It is never assigned to another test as an ephemeral port.
const CLOSED_ADDR: &str = "127.0.0.1:9";

/// A submit stream never answers requests with packages for this queue, but answers later ones.
const IGNORED: &str = "ignored";

#[tokio::test]
async fn an_unknown_submit_is_repeated_with_the_same_id() {
    let fake = Fake::start().await;
    *fake.node.refusals.lock() =
        vec![refusal(Code::Unavailable, "OUTCOME_UNKNOWN"), refusal(Code::Unavailable, "NO_LEADER")];
    let taken = fake.client().submit(NewPackage::new("jobs", "x")).await.expect("the third attempt succeeds");
    assert!(taken.duplicate, "the second attempt was applied");
    assert_eq!(*fake.node.ids.lock(), [taken.id], "one package");
    assert_eq!(fake.node.submits.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_call_that_is_not_safe_to_repeat_stays_unknown() {
    let fake = Fake::start().await;
    *fake.node.refusals.lock() =
        vec![refusal(Code::Unavailable, "OUTCOME_UNKNOWN"), refusal(Code::Unavailable, "NO_LEADER")];
    let error = fake.client().retry_package("jobs", "x", None).await.expect_err("refused");
    assert_eq!(error.reason(), "OUTCOME_UNKNOWN", "only the definite refusal was retried");
    assert!(error.is_unknown());
}

#[tokio::test]
async fn a_refusal_after_an_unknown_attempt_stays_unknown() {
    let fake = Fake::start().await;
    *fake.node.refusals.lock() =
        vec![refusal(Code::FailedPrecondition, "QUEUE_SEALED"), refusal(Code::Unavailable, "OUTCOME_UNKNOWN")];
    let error = fake.client().submit(NewPackage::new("jobs", "x")).await.expect_err("refused");
    assert_eq!(error.reason(), "QUEUE_SEALED");
    assert!(error.is_unknown());
}

#[tokio::test(start_paused = true)]
async fn a_refused_connection_has_a_known_outcome() {
    let client = memory::Memory::default().client("closed:1");
    let error = client.submit(NewPackage::new("jobs", "x")).await.expect_err("nothing listens");
    assert!(error.is_unavailable() && !error.is_unknown(), "{error}");
}

#[tokio::test]
async fn a_broken_submit_stream_creates_each_package_once() {
    let fake = Fake::start().await;
    *fake.node.refusals.lock() = vec![refusal(Code::Unavailable, "OUTCOME_UNKNOWN")];
    let submitter = fake.client().submitter().window(100).build();
    let mut tickets = Vec::new();
    for at in 0..500 {
        let package = NewPackage::new("jobs", "x").with_id(format!("p{at}"));
        tickets.push(submitter.submit(package).await.expect("the window opens again"));
    }
    submitter.flush().await;
    let results: Vec<Submitted> =
        futures::future::join_all(tickets).await.into_iter().map(|result| result.expect("accepted")).collect();
    assert!(results.iter().any(|result| result.duplicate), "the first attempt was applied");
    let mut ids = fake.node.ids.lock().clone();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 500);
    assert_eq!(fake.node.ids.lock().len(), 500);
}

fn event_at(revision: u64) -> Result<WatchResponse, Status> {
    let event = Event { revision, ..Default::default() };
    Ok(WatchResponse { update: Some(watch_response::Update::Event(event)), revision })
}

fn bookmark(revision: u64) -> Result<WatchResponse, Status> {
    let update = Some(watch_response::Update::Bookmark(Bookmark { revision }));
    Ok(WatchResponse { update, revision })
}

#[tokio::test]
async fn a_watch_resumes_and_tries_every_node_before_it_fails() {
    let (first, second) = (Fake::start().await, Fake::start().await);
    let broken = || Err(Status::unavailable("the node is gone"));
    let mut scripts = vec![
        vec![bookmark(6), event_at(8), broken()],
        // Events that a node repeats are skipped.
        vec![bookmark(6), event_at(8), event_at(9), bookmark(20), broken()],
        // The stream ends without a status.
        vec![event_at(30)],
        vec![event_at(31), Err(refusal(Code::ResourceExhausted, "READER_TOO_SLOW"))],
    ];
    scripts.reverse();
    *first.node.watches.lock() = scripts;
    let mut watch = first.client().watch("jobs");
    let mut revisions = Vec::new();
    for _ in 0..4 {
        revisions.push(watch.next().await.expect("the watch resumes").revision);
    }
    assert_eq!(revisions, [8, 9, 30, 31]);
    let error = watch.next().await.expect_err("the only node has compacted the revision");
    assert_eq!(error.reason(), "REVISION_COMPACTED");
    assert_eq!(*first.node.starts.lock(), [0, 9, 21, 31, 32]);

    *second.node.watches.lock() = vec![vec![bookmark(31), event_at(40)]];
    let both = Client::builder(&format!("{},{}", first.addr, second.addr)).timeout(SOON).build().unwrap();
    let mut watch = both.watch("jobs").from_revision(32);
    assert_eq!(watch.next().await.expect("the other node has the revision").revision, 40);
    assert_eq!(*second.node.starts.lock(), [32]);
    let error = watch.next().await.expect_err("both nodes have compacted the revision");
    assert_eq!((error.reason(), watch.resume_revision()), ("REVISION_COMPACTED", 41));
}

/// Compiles only if the list futures are `Send`.
#[tokio::test]
async fn list_futures_are_send() {
    fn assert_send<T: Send>(future: T) -> T {
        future
    }
    let client = Client::new("127.0.0.1:1").unwrap();
    drop(assert_send(client.list_queues("")));
    drop(assert_send(client.list_routes("")));
    drop(assert_send(client.list_alerts("")));
    drop(assert_send(client.list_attributes("", &[])));
}
