//! Tests of the API over real gRPC, on in-process nodes with simulated disks and loopback sockets. This file is the
//! harness.

mod access;
mod alerts;
mod capacity;
mod declarations;
mod forwarding;
mod history;
mod history_details;
mod input;
mod inspect;
mod isolation;
mod lists;
mod muted;
mod providers;
mod pubsub;
mod rules;
mod selection;
mod sizes;
mod statuses;
mod steps;
mod streams;
mod unary;
mod validation;
mod watches;
mod work;

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Duration, Instant, timeout};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Server};
use tonic::{Request, Status, Streaming};
use wharf_base::proto::v1;
use wharf_base::proto::v1::attribute_service_client::AttributeServiceClient;
use wharf_base::proto::v1::cluster_service_client::ClusterServiceClient;
use wharf_base::proto::v1::package_service_client::PackageServiceClient;
use wharf_base::proto::v1::queue_service_client::QueueServiceClient;
use wharf_base::proto::v1::route_service_client::RouteServiceClient;
use wharf_base::proto::v1::topology_service_client::TopologyServiceClient;
use wharf_base::proto::v1::work_request::Request as WorkerRequest;
use wharf_base::proto::v1::work_response::Response as WorkerResponse;
use wharf_base::proto::v1::worker_service_client::WorkerServiceClient;
use wharf_base::types::limits;
use wharf_storage::data_dir::LockedDir;
use wharf_storage::disk::SimDisk;
use wharf_storage::wal;

use super::{Api, Mode, server};
use crate::raft::Blocking;
use crate::raft::handle::Feed;
use crate::raft::membership::bootstrap::BootstrapNode;
use crate::raft::types::Member;
use crate::{dispatch, raft};

/// The timeout for anything that should happen promptly.
const WAIT: Duration = Duration::from_secs(60);

/// A data directory on a simulated disk.
fn claim(disk: &SimDisk, node: u64) -> LockedDir {
    let options = wal::Options { flusher: wal::Flusher::Thread, ..wal::Options::default() };
    LockedDir::take(Arc::new(disk.clone()), Path::new("/data"), node, 100 + node, options).expect("a new disk")
}

/// A node and clients that are connected to it.
struct Node {
    disk: SimDisk,
    api: Api,
    raft: raft::Handle,
    dispatch: dispatch::Handle,
    history: crate::history::Handle,
    addr: String,
    peer_addr: String,
    channel: Channel,
    packages: PackageServiceClient<Channel>,
    queues: QueueServiceClient<Channel>,
    cluster: ClusterServiceClient<Channel>,
    routes: RouteServiceClient<Channel>,
    attributes: AttributeServiceClient<Channel>,
    topology: TopologyServiceClient<Channel>,
    /// While true, writes on the node's outgoing connections are dropped.
    mute: watch::Sender<bool>,
    /// While true, effects are dropped before they reach dispatch.
    lossy: watch::Sender<bool>,
    /// The channel from which dispatch receives effects.
    feed: mpsc::Sender<Feed>,
    stop: CancellationToken,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.disk.hang(false);
        self.stop.cancel();
    }
}

/// Starts `running` nodes of a cluster of `size`.
async fn nodes(size: usize, running: usize) -> Vec<Node> {
    nodes_of_version(size, running, wharf_machine::version::CURRENT).await
}

async fn nodes_of_version(size: usize, running: usize, machine_version: u32) -> Vec<Node> {
    let mut listeners = Vec::new();
    for _ in 0..size {
        #[allow(clippy::disallowed_methods, reason = "the ports must be known before the nodes start")]
        let bind = || TcpListener::bind("127.0.0.1:0");
        listeners.push((bind().await.unwrap(), bind().await.unwrap()));
    }
    let addr = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    let list: Vec<_> = listeners
        .iter()
        .enumerate()
        .map(|(at, (client, peer))| BootstrapNode {
            node: at as u64 + 1,
            peer_addr: addr(peer),
            client_addr: addr(client),
            admin_addr: String::new(),
        })
        .collect();
    let mut nodes = Vec::new();
    for (at, (client, peer)) in listeners.into_iter().enumerate().take(running) {
        nodes.push(start(&list, at, client, peer, machine_version).await);
    }
    nodes
}

async fn start(
    list: &[BootstrapNode],
    at: usize,
    client: TcpListener,
    peer: TcpListener,
    machine_version: u32,
) -> Node {
    let this = &list[at];
    let (env, mute) = muted::env();
    let disk = SimDisk::new();
    let started = raft::start(raft::Options {
        node: this.node,
        member: Member {
            peer_addr: this.peer_addr.clone(),
            client_addr: this.client_addr.clone(),
            admin_addr: String::new(),
            incarnation: 0,
        },
        bootstrap: list.to_vec(),
        machine_version,
        env: env.clone(),
        claim: claim(&disk, this.node),
        blocking: Blocking::Threads,
        skip_entry: None,
        tuning: raft::tests::patient(),
    })
    .await
    .expect("raft starts");
    let stop = CancellationToken::new();
    let (dispatch, pump) = dispatch::new(started.handle.clone(), &env);
    let keep = crate::history::Retention { age_ms: u64::MAX / 2, bytes: u64::MAX };
    let history =
        crate::history::Handle::start(&started.handle, crate::history::Location::Memory, keep, &env, stop.clone());
    let api = Api::new(started.handle.clone(), dispatch.clone(), history.clone(), env);
    let effects = started.handle.take_effects().expect("the effects are unclaimed");
    let (lossy, losing) = watch::channel(false);
    let (feed, fed) = mpsc::channel(64);
    tokio::spawn(lose(effects, losing, feed.clone()));
    tokio::spawn(pump.run_on(fed, stop.clone()));
    let background = (api.clone(), stop.clone());
    tokio::spawn(async move { background.0.run(background.1).await });
    let addr = this.client_addr.clone();
    let peers = raft::peer_server::configure(Server::builder())
        .add_routes(api.routes(Mode::Peer).add_service(started.peer))
        .serve_with_incoming_shutdown(incoming(peer), stop.clone().cancelled_owned());
    // A stalled machine must not close the test's connection by delaying the answer to a ping.
    let clients = server()
        .http2_keepalive_interval(None)
        .add_routes(api.routes(Mode::Client))
        .serve_with_incoming_shutdown(incoming(client), stop.clone().cancelled_owned());
    tokio::spawn(peers);
    tokio::spawn(clients);
    // The SDK's window size. With a small window, a burst of short responses closes the connection.
    let channel = Channel::from_shared(format!("http://{addr}")).unwrap();
    let channel = channel.initial_connection_window_size(limits::CLIENT_CONNECTION_WINDOW_BYTES).connect_lazy();
    Node {
        disk,
        api,
        raft: started.handle,
        dispatch,
        history,
        addr,
        peer_addr: this.peer_addr.clone(),
        packages: PackageServiceClient::new(channel.clone()),
        queues: QueueServiceClient::new(channel.clone()),
        cluster: ClusterServiceClient::new(channel.clone()),
        routes: RouteServiceClient::new(channel.clone()),
        attributes: AttributeServiceClient::new(channel.clone()),
        topology: TopologyServiceClient::new(channel.clone()),
        channel,
        mute,
        lossy,
        feed,
        stop,
    }
}

/// Forwards effects, or drops them while `losing` is set and then reports a gap.
async fn lose(mut effects: mpsc::Receiver<Feed>, mut losing: watch::Receiver<bool>, onward: mpsc::Sender<Feed>) {
    loop {
        let next = tokio::select! {
            biased;
            Ok(()) = losing.changed() => (!*losing.borrow_and_update()).then_some(Feed::Gap),
            Some(next) = effects.recv() => (!*losing.borrow()).then_some(next),
            else => return,
        };
        if let Some(next) = next
            && onward.send(next).await.is_err()
        {
            return;
        }
    }
}

fn incoming(listener: TcpListener) -> impl futures::Stream<Item = io::Result<TcpStream>> {
    use futures::StreamExt;
    TcpListenerStream::new(listener).map(|stream| {
        let stream = stream?;
        stream.set_nodelay(true)?;
        Ok(stream)
    })
}

/// A single-node cluster that has elected its leader.
async fn single() -> Node {
    let node = nodes(1, 1).await.remove(0);
    leading(&node).await;
    node
}

/// A single node with the queue `jobs`.
async fn with_queue() -> Node {
    let mut node = single().await;
    node.create("jobs", v1::QueueSettings::default()).await.unwrap();
    node
}

async fn leading(node: &Node) {
    let mut standing = node.raft.standing();
    let leads = standing.wait_for(|standing| standing.leading.is_some());
    timeout(WAIT, leads).await.expect("a leader in time").expect("the node is running");
}

impl Node {
    async fn create(&mut self, name: &str, settings: v1::QueueSettings) -> Result<v1::Queue, Status> {
        let request = v1::CreateQueueRequest { legacy_defaults: false, name: name.into(), settings: Some(settings) };
        Ok(self.queues.create_queue(request).await?.into_inner().queue.expect("a queue"))
    }

    async fn submit(&mut self, packages: Vec<v1::NewPackage>) -> Result<Vec<v1::SubmitResult>, Status> {
        let request = v1::SubmitRequest { packages, atomic: false };
        Ok(self.packages.submit(request).await?.into_inner().results)
    }

    async fn get(&mut self, queue: &str, id: &str) -> Result<v1::Package, Status> {
        let request = v1::GetPackageRequest { queue: queue.into(), id: id.into(), ..Default::default() };
        Ok(self.packages.get_package(request).await?.into_inner().package.expect("a package"))
    }

    async fn worker(&self, hello: v1::Hello) -> Worker {
        let mut worker = Worker::silent(self.channel.clone()).await;
        worker.send(WorkerRequest::Hello(hello)).await;
        worker
    }
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, Status>, code: tonic::Code, named: &str) -> Status {
    let status = result.expect_err("it must be refused");
    assert_eq!((status.code(), super::errors::reason(&status).as_deref()), (code, Some(named)), "{}", status.message());
    status
}

fn package(queue: &str, id: &str) -> v1::NewPackage {
    let payload = Bytes::from_static(b"payload");
    v1::NewPackage { queue: queue.into(), id: id.into(), payload, ..Default::default() }
}

fn hello(session: &str, queue: &str) -> v1::Hello {
    v1::Hello {
        worker: format!("worker of {session}"),
        session: session.into(),
        queues: vec![queue.into()],
        ..Default::default()
    }
}

/// A raw `Work` stream.
struct Worker {
    requests: mpsc::Sender<v1::WorkRequest>,
    responses: Streaming<v1::WorkResponse>,
    received: u64,
    passed: Vec<WorkerResponse>,
}

impl Worker {
    /// Opens a stream without sending a Hello.
    async fn silent(channel: Channel) -> Self {
        let (requests, outbound) = mpsc::channel(64);
        let mut client = WorkerServiceClient::new(channel);
        let responses = client.work(Request::new(ReceiverStream::new(outbound))).await.expect("a stream").into_inner();
        Self { requests, responses, received: 0, passed: Vec::new() }
    }

    async fn send(&mut self, request: WorkerRequest) {
        let request = v1::WorkRequest { received_fence: self.received, request: Some(request) };
        // If the server has ended the stream, the responses give the reason.
        let _ = self.requests.send(request).await;
    }

    async fn next(&mut self) -> Result<Option<WorkerResponse>, Status> {
        let response = timeout(WAIT, self.responses.message()).await.expect("a response in time")?;
        Ok(response.and_then(|response| response.response))
    }

    /// Returns the first response that `wanted` accepts. Outcomes and deliveries arrive in any order, so skipped
    /// responses are kept for later calls.
    async fn until<T>(&mut self, wanted: impl Fn(&WorkerResponse) -> Option<T>) -> T {
        if let Some((at, found)) = self.passed.iter().enumerate().find_map(|(at, got)| Some((at, wanted(got)?))) {
            self.passed.remove(at);
            return found;
        }
        loop {
            let got = self.next().await.expect("no refusal").expect("an open stream");
            match wanted(&got) {
                Some(found) => return found,
                None => self.passed.push(got),
            }
        }
    }

    async fn welcome(&mut self) -> v1::Welcome {
        self.until(|got| match got {
            WorkerResponse::Welcome(welcome) => Some(welcome.clone()),
            _ => None,
        })
        .await
    }

    async fn delivered(&mut self) -> Vec<v1::Delivery> {
        let deliveries = self
            .until(|got| match got {
                WorkerResponse::Deliver(deliver) => Some(deliver.deliveries.clone()),
                _ => None,
            })
            .await;
        self.received = deliveries.iter().map(|delivery| delivery.fence).max().unwrap_or(0).max(self.received);
        deliveries
    }

    async fn delivered_at_least(&mut self, count: usize) -> Vec<v1::Delivery> {
        let mut deliveries = Vec::new();
        while deliveries.len() < count {
            deliveries.extend(self.delivered().await);
        }
        deliveries
    }

    async fn settled(&mut self) -> Vec<v1::Outcome> {
        self.until(|got| match got {
            WorkerResponse::Settled(settled) => Some(settled.outcomes.clone()),
            _ => None,
        })
        .await
    }

    /// The refusal that ends the stream.
    async fn refused(&mut self) -> Status {
        loop {
            match self.next().await {
                Err(status) => return status,
                Ok(Some(_)) => {}
                Ok(None) => panic!("the stream ended without a reason"),
            }
        }
    }

    async fn done(&mut self, queue: &str, id: &str, fence: u64) {
        let completion = v1::Completion {
            queue: queue.into(),
            id: id.into(),
            fence,
            result: Bytes::from_static(b"result"),
            ..Default::default()
        };
        self.send(WorkerRequest::Done(v1::Done { completions: vec![completion] })).await;
    }
}

/// Returns the server's error for a call whose deadline passes. On a busy machine the client may time out first, with
/// no reason, and then the call is repeated.
async fn refused_late<T>(mut send: impl AsyncFnMut() -> Result<T, Status>) -> Status {
    let until = Instant::now() + WAIT;
    loop {
        let Err(status) = send().await else { panic!("it must be refused") };
        if super::errors::reason(&status).is_some() || Instant::now() > until {
            return status;
        }
    }
}

/// Runs `work` while the clock stands still, so that no deadline passes however slow the machine is. It must not wait for a timer,
/// and needs a single-threaded runtime.
async fn with_stopped_clock<T>(work: impl Future<Output = T>) -> T {
    // A paused clock skips to the next timer whenever the runtime is idle, unless a blocking task is running.
    let (_running, ended) = std::sync::mpsc::sync_channel::<()>(0);
    let watchdog = tokio::task::spawn_blocking(move || ended.recv_timeout(Duration::from_secs(300)));
    tokio::time::pause();
    let output = tokio::select! {
        output = work => output,
        _ = watchdog => panic!("it waits for a timer"),
    };
    tokio::time::resume();
    output
}

/// Polls until the condition holds.
async fn eventually(what: &str, mut look: impl AsyncFnMut() -> bool) {
    let until = Instant::now() + WAIT;
    while !look().await {
        assert!(Instant::now() < until, "not within {WAIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
