//! Forwards calls to the leader, so that any node can serve any call. A call is forwarded at most once, to the leader's
//! peer listener, with the caller's identity.
//!
//! A call is retried only if it was certainly not applied (`NO_LEADER`, or it was never sent) or if it is a read. If
//! the connection fails during the call, or the leader stops responding and is replaced, the result is
//! `OUTCOME_UNKNOWN`. While no leader is known, a call waits for one within its deadline, unless this node belongs to
//! no cluster.

use std::error::Error as _;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Duration, Instant};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use wharf_base::proto::codec::Raw;
use wharf_base::types::{NodeId, limits};

use super::authorize::{Check, execute, guarded, while_granted};
use super::context::{Call, HOP};
use super::freshness::{Visible, unverified};
use super::oversize::unreadable;
use super::rpc::{Exchange, Placement};
use super::rules::Rule;
use super::{Api, BoxStream, Core};
use crate::api::errors::{self, Refusal};
use crate::raft::handle::{ProposeError, Standing};

/// The delay before the first retry, unless the leader changes sooner. It is short, because a new leader is known a few milliseconds
/// before it accepts calls. It doubles with each retry, up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An attempt that took longer than this was waiting on a leader, because a dead connection is detected sooner.
const LONG_WAIT: Duration = Duration::from_millis(
    limits::PEER_CONNECT_MS + limits::PEER_KEEPALIVE_MS + limits::PEER_KEEPALIVE_TIMEOUT_MS + 1_000,
);

/// Where a call or stream is served.
pub enum Route {
    Local,
    Leader(LeaderChannel),
}

/// A connection to the leader.
pub struct LeaderChannel {
    leader: NodeId,
    channel: Channel,
}

impl Api {
    /// Serves a unary call from a client. The future is boxed to keep it out of each RPC's generic code.
    pub(super) fn serve<'a>(&'a self, call: &'a Call, rpc: &'a mut dyn Exchange) -> BoxFuture<'a, Result<(), Status>> {
        match rpc.waits() {
            true => Box::pin(while_granted(call, self.run_or_forward(call, rpc))),
            // A change is not interrupted, because its outcome would be unknown.
            false => Box::pin(self.run_or_forward(call, rpc)),
        }
    }

    /// Serves a stream from this node's applied state.
    pub(crate) async fn stream_locally<Q: Rule, A: 'static>(
        self,
        request: Request<Q>,
        serve: impl FnOnce(&Arc<Core>, &Call, Q) -> Result<BoxStream<A>, Refusal>,
    ) -> Result<Response<BoxStream<A>>, Status> {
        let call = Call::of(&request, self.mode)?;
        self.core.await_served_version(&call).await?;
        if self.core.visible_to(&call).await? != Visible::Everything {
            return self.with_leader(Err(unverified()));
        }
        request.get_ref().check(Check { core: &self.core, call: &call }).map_err(Refusal::from)?;
        self.streamed(
            &call,
            serve(&self.core, &call, request.into_inner())
                .map(|stream| self.core.rechecked(&call, stream))
                .map_err(Status::from),
        )
    }

    /// The response of a streaming call.
    pub(crate) fn streamed<A: 'static>(
        &self,
        call: &Call,
        stream: Result<BoxStream<A>, Status>,
    ) -> Result<Response<BoxStream<A>>, Status> {
        self.with_leader(stream.map(|stream| Response::new(guarded(call, stream))))
    }

    /// Runs a unary call where it belongs, and retries it while the leader changes.
    pub(super) async fn run_or_forward(&self, call: &Call, rpc: &mut dyn Exchange) -> Result<(), Status> {
        if rpc.placement() == Placement::Local {
            return Ok(execute(rpc, &self.core, call).await?);
        }
        self.core.await_served_version(call).await?;
        if rpc.placement() == Placement::AnyNode {
            return Box::pin(self.read_locally(call, rpc)).await;
        }
        let mut standing = self.core.raft.standing();
        let read = rpc.placement() == Placement::LeaderRead;
        let mut until = call.leader_wait_ends();
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let now = standing.borrow_and_update().clone();
            let tried = Instant::now();
            let ends = if rpc.waits() { call.waits_until() } else { Some(call.ends()) };
            match self.route_at(&now, call) {
                Some(Route::Local) => match execute(rpc, &self.core, call).await {
                    Err(Refusal::Propose(ProposeError::NotLeader { .. })) => {}
                    // An unconfirmed read has no effect.
                    Err(Refusal::Propose(ProposeError::Unknown { .. })) if read => {}
                    done => return Ok(done?),
                },
                Some(Route::Leader(target)) => {
                    match self.forward(target, call, rpc.path(), rpc.encode_request(), ends, read).await {
                        Err(ForwardError::Retry) => {}
                        Err(ForwardError::Fatal(status)) => return Err(*status),
                        Ok(response) => return rpc.decode_response(response).map_err(|_| Refusal::HopLost.into()),
                    }
                }
                None => {}
            }
            // The call waited on a leader that is now gone, so it gets a new period in which to find the next.
            if rpc.waits() && tried.elapsed() > LONG_WAIT {
                until = call.renewed().leader_wait_ends();
            }
            let mut is_over = call.forwarded || Instant::now() >= until || self.core.raft.stands_apart();
            if !is_over {
                // Retry after a change or the delay. The channel closes when Raft stops.
                let changed = tokio::time::timeout_at(until.min(Instant::now() + delay), standing.changed()).await;
                delay = if changed.is_ok() { FIRST_RETRY_DELAY } else { MAX_RETRY_DELAY.min(delay * 2) };
                is_over = matches!(changed, Ok(Err(_)));
            }
            if is_over {
                let leader = standing.borrow().leader.clone();
                return Err(Refusal::from(ProposeError::NotLeader { leader }).into());
            }
        }
    }

    async fn read_locally(&self, call: &Call, rpc: &mut dyn Exchange) -> Result<(), Status> {
        let core = &*self.core;
        let visible = core.visible_to(call).await?;
        rpc.check(Check { core, call }).map_err(Refusal::from)?;
        let result =
            execute(rpc, core, &if visible == Visible::Metadata { call.metadata_only() } else { call.clone() }).await;
        core.auth.recheck(call.grant()).map_err(Refusal::from)?;
        match result {
            Err(Refusal::Reject(wharf_machine::Reject::Denied { .. })) if visible == Visible::Metadata => {
                Err(unverified())
            }
            result => Ok(result?),
        }
    }

    /// Decides where to serve a stream, waiting for a leader if none is known.
    pub(crate) async fn route_stream(&self, call: &Call) -> Result<Route, Refusal> {
        let mut standing = self.core.raft.standing();
        loop {
            let now = standing.borrow_and_update().clone();
            if let Some(route) = self.route_at(&now, call) {
                return Ok(route);
            }
            let until = call.leader_wait_ends();
            let changed = tokio::time::timeout_at(until, standing.changed());
            if call.forwarded || self.core.raft.stands_apart() || !matches!(changed.await, Ok(Ok(()))) {
                return Err(ProposeError::NotLeader { leader: now.leader }.into());
            }
        }
    }

    fn route_at(&self, standing: &Standing, call: &Call) -> Option<Route> {
        if standing.leading.is_some() {
            return Some(Route::Local);
        }
        let leader = standing.leader.as_ref()?;
        if call.forwarded || leader.node == self.core.raft.node() {
            return None;
        }
        self.core
            .raft
            .peer_channel(leader.node)
            .map(|channel| Route::Leader(LeaderChannel { leader: leader.node, channel }))
    }

    /// Forwards an encoded request. If `read` is set, it is safe to repeat.
    async fn forward(
        &self,
        target: LeaderChannel,
        call: &Call,
        path: &'static str,
        request: Bytes,
        ends: Option<Instant>,
        read: bool,
    ) -> Result<Bytes, ForwardError> {
        // The connection takes the request when it sends it. If it is still here after a failure, it was never sent.
        let unsent = Arc::new(Mutex::new(Some(request)));
        let taken = Arc::clone(&unsent);
        let mut outgoing = peer_request(call, futures::stream::iter(std::iter::from_fn(move || taken.lock().take())));
        if let Some(ends) = ends {
            outgoing.set_timeout(ends.saturating_duration_since(Instant::now()));
        }
        let response = async {
            client(target.channel).await?.client_streaming(outgoing, PathAndQuery::from_static(path), Raw).await
        };
        let response = unless_given_up(self.core.raft.clone().given_up(target.leader), response);
        let response = match ends {
            Some(ends) => tokio::time::timeout_at(ends, response).await,
            None => Ok(response.await),
        };
        match response {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if is_transport_failure(&status) && unsent.lock().take().is_some() => {
                Err(ForwardError::Retry)
            }
            Ok(Err(status)) => Err(ForwardError::classify(status, read)),
            Err(_) => Err(ForwardError::fatal(Refusal::Deadline)),
        }
    }

    /// Proxies a bidirectional stream to the leader.
    pub(crate) async fn forward_stream<Q, A>(
        &self,
        target: LeaderChannel,
        call: &Call,
        inbound: impl futures::Stream<Item = Result<Q, Status>> + Send + 'static,
        path: &'static str,
    ) -> Result<BoxStream<A>, Status>
    where
        Q: Message + Default + Send + 'static,
        A: Message + Default + Send + 'static,
    {
        let mut given_up = Box::pin(self.core.raft.clone().given_up(target.leader));
        let grpc = unless_given_up(&mut given_up, client(target.channel)).await;
        let mut grpc = grpc.map_err(|_| Refusal::from(ProposeError::NotLeader { leader: None }))?;
        // An error ends the leader's stream cleanly, so this node reports an unreadable request itself.
        let refusal = Arc::new(Mutex::new(None));
        let noted = Arc::clone(&refusal);
        let inbound = inbound
            .take_while(move |item| {
                if let Err(status) = item {
                    *noted.lock() = unreadable(status);
                }
                futures::future::ready(item.is_ok())
            })
            .filter_map(|item| futures::future::ready(item.ok()));
        let opened =
            grpc.streaming(peer_request(call, inbound), PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
        let responses = unless_given_up(&mut given_up, opened).await.map_err(stream_status)?.into_inner();
        let responses = futures::stream::try_unfold(Box::new((responses, given_up)), async |mut hop| {
            let (responses, given_up) = &mut *hop;
            let response = unless_given_up(given_up, responses.message()).await.map_err(stream_status)?;
            Ok(response.map(|response| (response, hop)))
        });
        let last = async move { refusal.lock().take().map(|refusal| Err(refusal.into())) };
        let last = futures::stream::once(last).filter_map(futures::future::ready);
        Ok(Box::pin(responses.chain(last)))
    }
}

/// Fails like a broken connection once `given_up` resolves. The connection to a silent leader takes seconds to break.
async fn unless_given_up<T>(
    given_up: impl Future,
    response: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        response = response => response,
        _ = given_up => Err(Status::unavailable("the leader stopped responding")),
    }
}

/// Returns a client that is ready for a call. That can take a while if calls are queued behind a pending connection.
async fn client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_PEER_MESSAGE_BYTES);
    grpc.ready().await.map_err(|_| Status::unavailable("there is no connection to the leader"))?;
    Ok(grpc)
}

/// A request to another node, with the caller's identity.
pub fn peer_request<T>(call: &Call, message: T) -> Request<T> {
    let mut request = Request::from_parts(call.caller.forwarding_metadata(), Default::default(), message);
    request.metadata_mut().insert(HOP, tonic::metadata::MetadataValue::from_static("1"));
    request
}

/// Why a forwarded call returned no response.
enum ForwardError {
    /// The call was certainly not applied, or is a read.
    Retry,
    Fatal(Box<Status>),
}

impl ForwardError {
    fn fatal(refusal: Refusal) -> Self {
        Self::Fatal(Box::new(refusal.into()))
    }

    fn classify(status: Status, read: bool) -> Self {
        if errors::is_no_leader(&status) || never_sent(&status) {
            return Self::Retry;
        }
        match is_transport_failure(&status) {
            true if read => Self::Retry,
            true => Self::fatal(Refusal::HopLost),
            false => Self::Fatal(Box::new(without_metadata(status))),
        }
    }
}

/// Whether the status is a transport failure. Those carry no reason, unlike the leader's own errors.
fn is_transport_failure(status: &Status) -> bool {
    // HTTP/2's ENHANCE_YOUR_CALM, which closes the connection, arrives as RESOURCE_EXHAUSTED.
    let transport = matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled | Code::ResourceExhausted
    );
    transport && errors::reason(status).is_none()
}

/// Whether the connection could not be established.
fn never_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The error for the client when a forwarded stream fails.
fn stream_status(status: Status) -> Status {
    if never_sent(&status) {
        Refusal::from(ProposeError::NotLeader { leader: None }).into()
    } else if is_transport_failure(&status) {
        Refusal::HopLost.into()
    } else {
        without_metadata(status)
    }
}

/// Removes the headers of the connection to the leader.
pub(super) fn without_metadata(status: Status) -> Status {
    Status::with_details(status.code(), status.message(), status.details().to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_the_leader_closed_leaves_the_outcome_unknown() {
        let closed = || Status::resource_exhausted("h2 protocol error");
        let reason = |status| match ForwardError::classify(status, false) {
            ForwardError::Fatal(status) => errors::reason(&status),
            ForwardError::Retry => None,
        };
        assert_eq!(reason(closed()).as_deref(), Some("OUTCOME_UNKNOWN"));
        assert_eq!(reason(Refusal::from(ProposeError::Overloaded).into()).as_deref(), Some("OVERLOADED"));
        assert!(matches!(ForwardError::classify(closed(), true), ForwardError::Retry));
    }
}
