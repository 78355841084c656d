//! Implements openraft's network traits, through which this node sends entries, heartbeats, votes and snapshots to its peers.
//!
//! Invariants: every call carries an envelope that identifies both nodes. The append stream has its own response timeout, because
//! openraft has none. An unreachable peer is reported as `Unreachable`, so that openraft backs off.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::internal::append_response::Outcome;
use wharf_base::proto::internal::peer_client::PeerClient;
use wharf_base::proto::{internal as pb, outgoing};
use wharf_base::types::{NodeId, limits};
use wharf_storage::acknowledged::Position;
use wharf_storage::payloads::PayloadFiles;

use super::commit_notices;
use super::lazy_replication::{self, Follower, Spares};
use super::space::DiskSpace;
use super::transfer::progress::{Failure, Progress, Unanswered};
use super::transfer::send::Sender;
use crate::raft::common::{Blocking, Member, TypeConfig, runtime};
use crate::raft::store::{LogStore, Snapshot, forks};
use crate::raft::transport::Peers;
use crate::raft::transport::channels::{Channels, Purpose, client_of};
use crate::raft::transport::convert::{self, Malformed};
use crate::raft::transport::reversions::Acked;

/// An offer reads the whole snapshot, so one that did not fit is repeated after four times its duration, within these bounds.
const OFFER_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

/// A voter flushes before it answers. A dead connection is detected sooner, by its keepalive.
const VOTE_TIMEOUT: Duration = Duration::from_millis(limits::COMMIT_DEADLINE_MS);

pub(crate) const APPEND_STREAM: &str = "/wharf.internal.v1.Peer/AppendStream";

type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type BoxStream<'a, T> = std::pin::Pin<Box<dyn Stream<Item = T> + Send + 'a>>;

/// Set while this node campaigns because the leader has died, so that its vote requests say so. See `cluster::failover`.
#[derive(Default)]
pub struct LeaderGoneFlag {
    until: Mutex<Option<Instant>>,
}

impl LeaderGoneFlag {
    pub fn arm(&self, lasts: Duration) {
        *self.until.lock() = Some(Instant::now() + lasts);
    }

    fn armed(&self) -> bool {
        self.until.lock().is_some_and(|until| Instant::now() < until)
    }
}

#[derive(Clone)]
pub struct Network {
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub leader_gone: Arc<LeaderGoneFlag>,
    pub log: LogStore,
    pub spares: Arc<Spares>,
    pub payloads: PayloadFiles,
    pub progress: Arc<Progress>,
    pub space: Arc<DiskSpace>,
    pub blocking: Blocking,
}

impl Network {
    fn client(&self, target: NodeId, node: &Arc<Member>, kind: Kind) -> Client {
        Client { network: self.clone(), target, member: Arc::clone(node), kind }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Arc<Member>) -> Client {
        self.client(target, node, Kind::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Arc<Member>) -> Client {
        self.client(target, node, Kind::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Arc<Member>) -> Client {
        self.client(target, node, Kind::Snapshot)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Log,
    /// Heartbeats are sent one at a time, so unary calls are cheaper than streams.
    Heartbeat,
    Snapshot,
}

pub struct Client {
    network: Network,
    target: NodeId,
    member: Arc<Member>,
    kind: Kind,
}

impl Client {
    /// Fails while this node abstains or sits out.
    fn envelope(&self) -> Result<pb::Envelope, Unreachable<TypeConfig>> {
        self.network.peers.eligibility.state().check_lead().map_err(|status| unreachable_by(&status))?;
        Ok(self.network.peers.envelope(self.target, self.member.incarnation))
    }

    fn channel(&self, purpose: Purpose) -> Channel {
        // openraft keeps a client for as long as the node is a member, so the address may have changed.
        let now = self.network.peers.member(self.target).filter(|now| now.incarnation == self.member.incarnation);
        let addr = now.map_or_else(|| self.member.peer_addr.clone(), |now| now.peer_addr);
        self.network.channels.get(self.target, &addr, purpose)
    }

    fn client(&self) -> PeerClient<Channel> {
        client_of(self.channel(if self.kind == Kind::Snapshot { Purpose::Snapshot } else { Purpose::Raft }))
    }

    fn call_timeout(&self) -> Duration {
        self.network.peers.timeouts(self.target).call()
    }

    fn acked(&self, vote: &VoteOf<TypeConfig>) -> Acked {
        self.network.peers.acks.begin(self.target, vote.leader_id.term, self.member.incarnation)
    }

    /// Ends the requests at a damaged entry, and fails if they begin there. Only after an error does openraft give up the entries
    /// that it meant to send, so that they can be purged and a snapshot sent instead. None: there are no requests.
    async fn readable<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin>(
        &self,
        mut input: S,
    ) -> Result<Option<impl Stream<Item = S::Item> + Unpin + use<S>>, Unreachable<TypeConfig>> {
        let (log, Some(first)) = (self.network.log.clone(), input.next().await) else { return Ok(None) };
        if log.stops_at_damage(&first) {
            return Err(Unreachable::from_string("the next entry for this member is damaged"));
        }
        let rest = input.take_while(move |request| std::future::ready(!log.stops_at_damage(request)));
        Ok(Some(futures::stream::iter([first]).chain(rest)))
    }

    fn timed_out(&self, action: RPCTypes, after: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.network.peers.node, target: self.target, timeout: after }
    }

    async fn call<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match timeout(limit, call).await {
            Err(_) => Err(self.timed_out(action, limit).into()),
            Ok(Err(status)) => Err(unreachable_by(&status).into()),
            Ok(Ok(response)) => Ok(response.into_inner()),
        }
    }
}

fn unreachable_by(status: &Status) -> Unreachable<TypeConfig> {
    if status.code() == Code::FailedPrecondition {
        tracing::warn!(message = status.message(), "a peer rejected this node's request");
    }
    Unreachable::from_string(format!("{:?}: {}", status.code(), status.message()))
}

fn malformed(error: Malformed) -> Unreachable<TypeConfig> {
    Unreachable::new(&error)
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let lacks_quorum = self.network.peers.lacks_quorum.load(Ordering::Relaxed);
        let message = pb::AppendRequest { lacks_quorum, ..convert::append_to_proto(Some(self.envelope()?), &request) };
        let (mut client, acked, sent) = (self.client(), self.acked(&request.vote), Instant::now());
        let response = self.call(RPCTypes::AppendEntries, self.call_timeout(), client.append(message)).await?;
        self.network.peers.record_round_trip(self.target, sent.elapsed());
        if let Some(previous) = request.prev_log_id.filter(|_| response.outcome() == Outcome::Conflict) {
            self.network.peers.acks.conflict(self.target, acked, previous.index);
        }
        self.network.peers.record_response(self.target, self.member.incarnation, response.health);
        Ok(convert::append_result(response).map_err(malformed)?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.kind == Kind::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let follower = Arc::new(Follower::default());
            let (network, target) = (self.network.clone(), self.target);
            let slot = move || network.spares.acquire(network.peers.spare_voters(target));
            // The connection's task polls the requests.
            let input = runtime::with_clock(self.network.peers.timers.clone(), input);
            let Some(input) = self.readable(input).await? else { return Ok(futures::stream::empty().boxed()) };
            let input = Box::pin(lazy_replication::coalesce(input, Arc::clone(&follower), slot));
            let mut requests = Box::pin(commit_notices::drop_redundant(input, Arc::clone(&follower)));
            // Wait for the first request before calling, because openraft applies its backoff by delaying that request.
            let Some(first) = requests.next().await else { return Ok(futures::stream::empty().boxed()) };
            let (acked, unanswered) = (self.acked(&first.vote), Unanswered::default());
            let (sizes, term) = (Arc::clone(&unanswered), first.vote.leader_id.term);
            self.network.progress.watch_requests(target, Arc::clone(&unanswered));
            // The stream is one call: its first message carries the envelope for all, and it ends when that would be refused.
            let prev_checksum = forks::stored_checksum(&self.network.log, first.prev_log_id).await.unwrap_or(0);
            let mut envelope = Some(pb::Envelope { prev_checksum, ..self.envelope()? });
            let peers = Arc::clone(&self.network.peers);
            let requests =
                requests.take_while(move |_| std::future::ready(peers.eligibility.state().check_lead().is_ok()));
            let requests = futures::stream::iter([first]).chain(requests).map(move |request| {
                let written = convert::written(convert::append_to_proto(envelope.take(), &request));
                sizes.lock().push_back(written.size_bytes() as u64);
                written
            });
            let channel = self.channel(Purpose::Log);
            let call = outgoing::call(channel, APPEND_STREAM, requests, limits::MAX_PEER_MESSAGE_BYTES);
            let answers = self.call(RPCTypes::AppendEntries, self.call_timeout(), call).await;
            if matches!(answers, Err(RPCError::Timeout(_))) {
                self.network.channels.forget(self.target, Purpose::Log);
            }
            let answers = Answers { client: self, answers: answers?, follower, unanswered, acked, term };
            let stream = futures::stream::unfold(Some(answers), |answers| async move {
                let mut answers = answers?;
                let next = answers.next().await?;
                let continues = matches!(next, Ok(Ok(_)));
                Some((next, continues.then_some(answers)))
            });
            Ok(stream.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let _pending = self.network.log.elections.requesting(self.target);
        let gone = self.network.leader_gone.armed();
        let message = convert::vote_request_to_proto(self.envelope()?, &request, gone);
        let mut client = self.client();
        let response = self.call(RPCTypes::Vote, VOTE_TIMEOUT, client.vote(message)).await?;
        if response.granted {
            self.network
                .peers
                .record_position(self.member.incarnation, Position { term: request.vote.leader_id.term, index: 0 });
        }
        Ok(convert::vote_response(response).map_err(malformed)?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.network.log.elections.must_wait_for(self.target) {
            return Err(Unreachable::from_string("the previous election may still be waiting for a disk").into());
        }
        let _pending = self.network.log.elections.requesting_pre_vote(self.target);
        let message = convert::vote_request_to_proto(self.envelope()?, &request, false);
        let mut client = self.client();
        let response = self.call(RPCTypes::Vote, self.call_timeout(), client.pre_vote(message)).await?;
        Ok(convert::vote_response(response).map_err(malformed)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let Snapshot::Kept(kept) = snapshot.snapshot else {
            return Err(Unreachable::from_string("cannot send a snapshot that is not on disk yet").into());
        };
        let Network { payloads: files, progress, space, blocking, .. } = &self.network;
        let transfer = progress.begin(self.target, snapshot.meta.last_log_id.map_or(0, |id| id.index));
        // A payload never grows a record by more than its length, because it replaces its location.
        let size_bytes = kept.state_bytes + kept.payloads.payload_bytes();
        let head = pb::SnapshotHead {
            envelope: Some(self.envelope()?),
            vote: Some(convert::vote_to_proto(&vote)),
            last_log_id: snapshot.meta.last_log_id.as_ref().map(convert::log_id_to_proto),
            membership_log_id: snapshot.meta.last_membership.log_id().as_ref().map(convert::log_id_to_proto),
            membership: Some(convert::membership_to_proto(snapshot.meta.last_membership.membership())),
            snapshot_id: String::new(),
            size_bytes,
            mode: pb::snapshot_head::Mode::Delta.into(),
        };
        let sender = Sender { client: self.client(), snapshot: kept, head, files, space, blocking: *blocking };
        let call = async {
            let start = Instant::now();
            let status = match sender.send().await {
                Ok(response) => {
                    transfer.end(None);
                    return Ok(response);
                }
                Err(status) => status,
            };
            let is_out_of_space = status.code() == Code::ResourceExhausted;
            if transfer.end(Some(Failure { message: status.message().to_owned(), is_out_of_space })) {
                tracing::warn!(peer = self.target, error = status.message(), "cannot send a snapshot; will retry");
            }
            if is_out_of_space {
                sleep((4 * start.elapsed()).clamp(OFFER_PAUSE.0, OFFER_PAUSE.1)).await;
            }
            Err(unreachable_by(&status))
        };
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = call => response?,
        };
        Ok(SnapshotResponse::new(convert::vote(response.vote).map_err(malformed)?))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = convert::transfer_to_proto(self.envelope()?, &request);
        let mut client = self.client();
        let response =
            self.call(RPCTypes::TransferLeader, self.call_timeout(), client.transfer_leader(message)).await?;
        if response.accepted {
            return Ok(Ok(()));
        }
        let actual = None;
        Ok(Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().cloned(), actual }))
    }

    fn backoff(&self) -> Option<Backoff> {
        let steps = [10, 20, 40, 80, 160, 320].into_iter().chain(std::iter::repeat(500));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

struct Answers<'s> {
    client: &'s Client,
    answers: Incoming<pb::AppendResponse>,
    follower: Arc<Follower>,
    unanswered: Unanswered,
    acked: Acked,
    term: u64,
}

impl Answers<'_> {
    async fn next(&mut self) -> Option<Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        let Client { network, target, .. } = self.client;
        loop {
            let outstanding = self.unanswered.lock().front().copied();
            let limit = network.peers.timeouts(*target).append(outstanding.unwrap_or(0));
            let answer = match timeout(limit, self.answers.message()).await {
                // The timeout counts only if a request was already outstanding when the wait began.
                Err(_) if outstanding.is_none() => continue,
                // Sending the entries again would not make a disk faster.
                Err(_) if network.peers.members().iter().any(|peer| peer.node == *target && peer.has_slow_disk()) => {
                    continue;
                }
                Err(_) => {
                    network.channels.forget(*target, Purpose::Log);
                    return Some(Err(self.client.timed_out(RPCTypes::AppendEntries, limit).into()));
                }
                Ok(Err(status)) => return Some(Err(unreachable_by(&status).into())),
                Ok(Ok(None)) => return None,
                Ok(Ok(Some(answer))) => answer,
            };
            self.unanswered.lock().pop_front();
            let index = answer.log_id.map(|id| id.index);
            match (answer.outcome(), index) {
                (Outcome::Conflict, Some(index)) => network.peers.acks.conflict(*target, self.acked, index),
                (Outcome::Success | Outcome::Partial, _) => {
                    network.peers.acks.success(*target, self.acked, index);
                    network.peers.record_position(
                        self.client.member.incarnation,
                        Position { term: self.term, index: index.unwrap_or(0) },
                    );
                }
                _ => {}
            }
            self.follower.answered(answer.log_id.map_or(0, |id| id.index), answer.patient);
            network.peers.record_response(*target, self.client.member.incarnation, answer.health);
            return Some(convert::append_result(answer).map_err(|error| malformed(error).into()));
        }
    }
}
