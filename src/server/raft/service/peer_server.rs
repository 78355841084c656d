//! The server side of the Peer gRPC service, through which other nodes send entries, votes, snapshots and probes. It is mounted
//! only on the peer listener, and passes each request to the component that handles it.
//!
//! Invariants: every call's envelope is checked first, and a mismatch is rejected with advice for the operator. A request reaches
//! Raft only if `transport::eligibility` allows it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::AppendEntriesRequest;
use tonic::{Request, Response, Status, Streaming};
use wharf_base::proto::direct::Direct;
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::internal as pb;
use wharf_base::proto::internal::peer_server::{Peer, PeerServer};
use wharf_base::types::limits;

use crate::raft::apply::{Raft, State};
use crate::raft::cluster::failover::Failover;
use crate::raft::cluster::membership::catch_up::CatchUp;
use crate::raft::cluster::step_down::StepDown;
use crate::raft::common::{Fatal, TypeConfig};
use crate::raft::replication::network::APPEND_STREAM;
use crate::raft::replication::window::Window;
use crate::raft::replication::{DiskSpace, Payloads, Receiver};
use crate::raft::store::{LogStore, forks};
use crate::raft::transport::convert::{self, stopped};
use crate::raft::transport::peers::{Inbound, Peers};

/// Applies the peer listener's HTTP/2 settings, which match those of the clients in `transport::channels`.
pub fn configure(server: tonic::transport::Server) -> tonic::transport::Server {
    server
        .initial_stream_window_size(limits::PEER_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::PEER_CONNECTION_WINDOW_BYTES)
        .max_frame_size(limits::PEER_FRAME_BYTES)
        .max_concurrent_streams(limits::MAX_STREAMS_PER_CONNECTION)
        // Calls that expire while this node is stalled must not make it close the connection. The default is 20.
        .http2_max_pending_accept_reset_streams(Some(limits::MAX_STREAMS_PER_CONNECTION as usize))
        .http2_keepalive_interval(Some(Duration::from_millis(limits::PEER_KEEPALIVE_MS)))
        .http2_keepalive_timeout(Some(Duration::from_millis(limits::PEER_KEEPALIVE_TIMEOUT_MS)))
}

pub struct Service {
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) failover: Arc<Failover>,
    pub(super) step_down: Arc<StepDown>,
    pub(super) state: Arc<State>,
    pub(super) receiver: Arc<Receiver>,
    pub(super) payloads: Arc<Payloads>,
    pub(super) bootstrap_digest: Bytes,
    pub(super) guard: CommitGuard,
    /// See `Seed::origin`.
    pub(super) seed: Bytes,
}

/// Stops the node before it acknowledges entries that differ from its committed ones, and refuses entries while
/// replication is paused or the node is stale.
#[derive(Clone)]
pub(super) struct CommitGuard {
    pub peers: Arc<Peers>,
    pub log: LogStore,
    pub space: Arc<DiskSpace>,
    pub catch_up: Arc<CatchUp>,
    pub fatal: tokio::sync::mpsc::Sender<Fatal>,
}

impl CommitGuard {
    async fn admit(&self, request: pb::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        if !request.entries.is_empty() {
            self.log.log().room().await;
        }
        self.peers.eligibility.informed().await.check_follow(request.vote.unwrap_or_default().term)?;
        let bytes = request.entries.iter().map(|entry| entry.payload.len() as u64).sum();
        if bytes > 0 && !self.space.admits_entries(bytes) {
            return Err(Status::resource_exhausted("the disk is nearly full"));
        }
        if let (Some(vote), Some(committed), false) = (request.vote, request.committed, request.lacks_quorum) {
            self.catch_up.observe(vote.term, committed);
        }
        let prev_checksum = request.envelope.as_ref().map_or(0, |envelope| envelope.prev_checksum);
        let request = convert::append(request)?;
        forks::check(&self.log, &request, prev_checksum).await.map_err(|why| {
            // An earlier reason takes precedence.
            let _ = self.fatal.try_send(Fatal::Raft(why.clone()));
            Status::data_loss(why)
        })?;
        Ok(request)
    }
}

impl Service {
    pub fn into_server(self) -> Direct<PeerServer<Self>> {
        let most_bytes = limits::MAX_PEER_MESSAGE_BYTES;
        let service = PeerServer::new(self).max_decoding_message_size(most_bytes).max_encoding_message_size(most_bytes);
        Direct { service, method: APPEND_STREAM, most_bytes }
    }

    /// Checks a request that belongs to an election.
    async fn check_election(&self, envelope: Option<pb::Envelope>) -> Result<(), Status> {
        self.peers.check(envelope)?;
        self.peers.eligibility.informed().await.check_vote()
    }

    /// Whether to accept a candidate's claim that the leader is gone, which overrides the leader's lease. This node accepts it
    /// only if it is not that leader, and has no stream from it either.
    fn believes_gone(&self, request: &pb::VoteRequest) -> bool {
        if !request.leader_gone {
            return false;
        }
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        leader.is_none_or(|leader| leader != self.peers.node && !self.peers.has_stream_from(leader))
    }
}

#[tonic::async_trait]
impl Peer for Service {
    type AppendStreamStream =
        std::pin::Pin<Box<dyn Stream<Item = Result<pb::AppendResponse, Status>> + Send + 'static>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        // The first message may come late: the response stream must not wait for it.
        let has_ended = Arc::new(AtomicBool::new(false));
        let window = Arc::new(Window::new());
        let requests = Requests {
            window: Arc::clone(&window),
            has_ended: Arc::clone(&has_ended),
            stream: Incoming::requests(request)?,
            guard: self.guard.clone(),
            inbound: None,
        };
        let (refusals, mut refusal) = tokio::sync::mpsc::channel::<Status>(1);
        let input = futures::stream::unfold(Some((requests, refusals)), |state| async move {
            let (mut requests, refusals) = state?;
            match requests.next().await {
                Ok(Some(append)) => Some((append, Some((requests, refusals)))),
                Ok(None) => None,
                Err(status) => {
                    // The channel has capacity for one status, and only one is sent.
                    let _ = refusals.try_send(status);
                    None
                }
            }
        });
        let (peers, state) = (Arc::clone(&self.peers), Arc::clone(&self.state));
        let answers = self.raft.stream_append(input).inspect(move |result| {
            window.answered();
            has_ended.fetch_or(!matches!(result, Ok(Ok(_))), Ordering::Relaxed);
        });
        let answers = answers.map(move |result| match result {
            Ok(result) => Ok(pb::AppendResponse {
                patient: !state.is_watched(),
                ..convert::append_result_to_proto(&result, peers.health())
            }),
            Err(fatal) => Err(stopped(fatal)),
        });
        // An error is sent after the responses to the requests that preceded it.
        let refused = futures::stream::once(async move { refusal.recv().await })
            .filter_map(|status| async move { status.map(Err) });
        Ok(Response::new(answers.chain(refused).boxed()))
    }

    async fn append(&self, request: Request<pb::AppendRequest>) -> Result<Response<pb::AppendResponse>, Status> {
        let mut request = request.into_inner();
        let (from, lacks_quorum) = (self.peers.check_leader(request.envelope.take())?, request.lacks_quorum);
        let response = self.raft.append_entries(self.guard.admit(request).await?).await.map_err(stopped)?;
        if !lacks_quorum {
            self.peers.record_heartbeat(from);
        }
        self.guard.catch_up.check();
        Ok(Response::new(convert::append_result_to_proto(&response, self.peers.health())))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let mut request = request.into_inner();
        self.check_election(request.envelope.take()).await?;
        let mut vote = convert::vote_request(&request)?;
        self.step_down.saw_candidate();
        if request.leadership_transfer || self.believes_gone(&request) {
            // This overrides the lease of whichever leader this node follows. No read depends on that lease.
            vote.leadership_transfer_from = Some(self.raft.server_metrics().borrow_watched().vote);
        }
        let response = self.raft.vote(vote).await.map_err(stopped)?;
        Ok(Response::new(convert::vote_response_to_proto(&response)))
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let mut request = request.into_inner();
        self.check_election(request.envelope.take()).await?;
        let vote = convert::vote_request(&request)?;
        // Of two pre-votes that cross, that of the longer log wins, and then that of the lower node id. A request to a node that
        // answers no calls crosses nothing.
        let (candidate, last_log) = (vote.vote.leader_id.voted_for, self.raft.data_metrics().borrow_watched().last_log);
        if self.guard.log.elections.awaits_pre_vote_of(candidate)
            && self.peers.answers(candidate)
            && vote.last_log_id <= last_log
            && candidate > self.peers.node
        {
            return Err(Status::unavailable("the node is campaigning itself"));
        }
        let response = self.raft.pre_vote(vote).await.map_err(stopped)?;
        Ok(Response::new(convert::vote_response_to_proto(&response)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        self.receiver.receive(request.into_inner()).await.map(Response::new)
    }

    async fn fetch_payload(
        &self,
        request: Request<pb::FetchPayloadRequest>,
    ) -> Result<Response<pb::FetchPayloadResponse>, Status> {
        let mut request = request.into_inner();
        self.peers.check(request.envelope.take())?;
        Ok(Response::new(pb::FetchPayloadResponse { payload: self.payloads.serve(&request).await? }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let mut request = request.into_inner();
        self.check_election(request.envelope.take()).await?;
        let transfer = convert::transfer(&request)?;
        if request.to == self.peers.node {
            self.step_down.cancel();
        }
        let response = self.raft.handle_transfer_leader(transfer).await.map_err(stopped)?;
        Ok(Response::new(pb::TransferLeaderResponse { accepted: response.is_ok() }))
    }

    async fn leader_gone(
        &self,
        request: Request<pb::LeaderGoneRequest>,
    ) -> Result<Response<pb::LeaderGoneResponse>, Status> {
        let mut request = request.into_inner();
        self.check_election(request.envelope.take()).await?;
        let gone = self.failover.is_gone(request.leader).await;
        let last_log_id = self.raft.data_metrics().borrow_watched().last_log.as_ref().map(convert::log_id_to_proto);
        Ok(Response::new(pb::LeaderGoneResponse { gone, last_log_id }))
    }

    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Result<Response<pb::ProbeResponse>, Status> {
        let request = request.into_inner();
        let envelope = request.envelope.ok_or_else(|| Status::invalid_argument("no envelope"))?;
        if envelope.to_node != self.peers.node {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not node {}: check the peer addresses in the configuration",
                self.peers.node, envelope.to_node
            )));
        }
        let initialized = self.raft.is_initialized().await.map_err(stopped)?;
        let ours = self.peers.cluster_id();
        if request.has_leader {
            self.peers.mistaken_by_leader(envelope.to_incarnation);
        }
        self.peers.mistaken_for(envelope.to_incarnation);
        // The incarnation identifies the sender, which has no cluster id until a leader has contacted it.
        if let Some(member) = request.member
            && (envelope.cluster_id == ours || envelope.cluster_id.is_empty())
        {
            let process = envelope.sender.unwrap_or_default().id;
            self.peers.introduced(envelope.from_node, process, convert::member(member), request.is_copy);
            // A copy gets an answer too, from which it learns where the member is.
            let _ = self.peers.check_process(&envelope);
        }
        // Report the committed membership. An uncommitted removal may be undone, so it must not make the sender stop.
        let committed = self.raft.metrics().borrow_watched().committed_membership_config.clone();
        let known = committed.membership().get_node(&envelope.from_node).map_or(0, |member| member.incarnation);
        self.guard.catch_up.check();
        Ok(Response::new(pb::ProbeResponse {
            is_wiped: self.peers.refused().is_some(),
            node: self.peers.node,
            incarnation: self.peers.own.incarnation,
            cluster_id: ours,
            initialized,
            bootstrap_digest: self.bootstrap_digest.clone(),
            health: Some(self.peers.health()),
            member: Some(convert::member_to_proto(self.peers.node, &self.peers.own)),
            known_incarnation: known,
            seed: self.seed.clone(),
            membership: committed.log_id().as_ref().map(convert::log_id_to_proto),
            acknowledged: self.peers.acknowledged(envelope.from_incarnation),
            locations: self.peers.locations(envelope.from_node),
            padding: request.padding,
        }))
    }
}

struct Requests {
    window: Arc<Window>,
    stream: Incoming<pb::AppendRequest>,
    guard: CommitGuard,
    /// Set once the first message's envelope has been checked.
    inbound: Option<Inbound>,
    /// One of the two nodes has ended the stream on purpose.
    has_ended: Arc<AtomicBool>,
}

impl Drop for Requests {
    /// When the connection breaks, openraft may drop this before it has read the error.
    fn drop(&mut self) {
        if let Some(inbound) = self.inbound.as_mut().filter(|_| !self.has_ended.load(Ordering::Relaxed)) {
            inbound.broke();
        }
    }
}

impl Requests {
    async fn next(&mut self) -> Result<Option<AppendEntriesRequest<TypeConfig>>, Status> {
        let Some(message) = self.stream.message().await? else {
            self.has_ended.store(true, Ordering::Relaxed);
            return Ok(None);
        };
        if let Some(inbound) = &self.inbound {
            inbound.record_request();
        } else {
            let from = self.guard.peers.check_leader(message.envelope.clone())?;
            self.inbound = Some(self.guard.peers.inbound(from));
        }
        self.window.enter(prost::Message::encoded_len(&message)).await;
        self.guard.admit(message).await.map(Some).inspect_err(|_| self.has_ended.store(true, Ordering::Relaxed))
    }
}
