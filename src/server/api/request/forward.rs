//! Any node serves any call: what only the leader can do goes there, over the peer listener, one hop
//! at most, with the caller's identity.
//!
//! Invariants: a call is tried again only when it was certainly not applied (NO_LEADER, or no
//! connection ever took it) or when repeating it changes nothing (reads). A hop that died with the
//! call is `OUTCOME_UNKNOWN`, and so is one to a leader that fell silent and was replaced. A forwarded call goes no
//! further. While no leader is known, a call waits for one within its deadline, but not on a node that belongs to no cluster.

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
use super::rpc::{Exchange, Place};
use super::rules::Rule;
use super::{Api, BoxStream, Core};
use crate::api::errors::{self, Refusal};
use crate::raft::handle::{ProposeError, Standing};

/// While nothing is heard of a change, the leader is asked again after this.
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// A call that was away for longer than this waited at a leader: a connection that leads nowhere is given up sooner.
const WAITED: Duration = Duration::from_millis(
    limits::PEER_CONNECT_MS + limits::PEER_KEEPALIVE_MS + limits::PEER_KEEPALIVE_TIMEOUT_MS + 1_000,
);

/// Where a stream goes.
pub enum Route {
    Here,
    There(Way),
}

/// The way to a leader.
pub struct Way {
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

    /// Serves a stream of what this node applies.
    pub(crate) async fn stream_here<Q: Rule, A: 'static>(
        &self,
        request: Request<Q>,
        serve: impl FnOnce(&Arc<Core>, &Call, Q) -> Result<BoxStream<A>, Refusal>,
    ) -> Result<Response<BoxStream<A>>, Status> {
        let call = Call::of(&request, self.mode)?;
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
        match rpc.place() {
            Place::Node => return Ok(execute(rpc, &self.core, call).await?),
            Place::Anybody => return Box::pin(self.read_here(call, rpc)).await,
            Place::Leader | Place::LeaderRead => {}
        }
        let mut standing = self.core.raft.standing();
        let read = rpc.place() == Place::LeaderRead;
        let mut until = call.leader_wait_ends();
        loop {
            let now = standing.borrow_and_update().clone();
            let tried = Instant::now();
            let ends = if rpc.waits() { call.waits_until() } else { Some(call.ends()) };
            match self.route_at(&now, call) {
                Some(Route::Here) => match execute(rpc, &self.core, call).await {
                    Err(Refusal::Propose(ProposeError::NotLeader { .. })) => {}
                    // A read that was not confirmed read nothing.
                    Err(Refusal::Propose(ProposeError::Unknown { .. })) if read => {}
                    done => return Ok(done?),
                },
                Some(Route::There(way)) => {
                    match self.hop(way, call, rpc.path(), rpc.encode_request(), ends, read).await {
                        Err(Hop::Again) => {}
                        Err(Hop::Over(status)) => return Err(*status),
                        Ok(answer) => return rpc.decode_response(answer).map_err(|_| Refusal::HopLost.into()),
                    }
                }
                None => {}
            }
            // It waited at a leader that is gone: looking for the next one takes its own time.
            if rpc.waits() && tried.elapsed() > WAITED {
                until = call.anew().leader_wait_ends();
            }
            let mut over = call.forwarded || Instant::now() >= until || self.core.raft.stands_apart();
            if !over {
                // A change or the time: either way it is tried again, unless Raft has stopped and nothing changes any more.
                let changed = tokio::time::timeout_at(until.min(Instant::now() + TRY_AGAIN), standing.changed()).await;
                over = matches!(changed, Ok(Err(_)));
            }
            if over {
                let leader = standing.borrow().leader.clone();
                return Err(Refusal::from(ProposeError::NotLeader { leader }).into());
            }
        }
    }

    async fn read_here(&self, call: &Call, rpc: &mut dyn Exchange) -> Result<(), Status> {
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

    /// Where a stream goes, waiting for a leader if none is known.
    pub(crate) async fn place(&self, call: &Call) -> Result<Route, Refusal> {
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
            return Some(Route::Here);
        }
        let leader = standing.leader.as_ref()?;
        if call.forwarded || leader.node == self.core.raft.node() {
            return None;
        }
        self.core.raft.peer_channel(leader.node).map(|channel| Route::There(Way { leader: leader.node, channel }))
    }

    /// Forwards an encoded request. `read`: repeating it changes nothing.
    async fn hop(
        &self,
        way: Way,
        call: &Call,
        path: &'static str,
        request: Bytes,
        ends: Option<Instant>,
        read: bool,
    ) -> Result<Bytes, Hop> {
        // Whoever takes it first: the connection, or this when it gives up.
        let unsent = Arc::new(Mutex::new(Some(request)));
        let taken = Arc::clone(&unsent);
        let mut onward = onward(call, futures::stream::iter(std::iter::from_fn(move || taken.lock().take())));
        if let Some(ends) = ends {
            onward.set_timeout(ends.saturating_duration_since(Instant::now()));
        }
        let answer =
            async { client(way.channel).await?.client_streaming(onward, PathAndQuery::from_static(path), Raw).await };
        let answer = unless(self.core.raft.clone().given_up(way.leader), answer);
        let answer = match ends {
            Some(ends) => tokio::time::timeout_at(ends, answer).await,
            None => Ok(answer.await),
        };
        match answer {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) if lost(&status) && unsent.lock().take().is_some() => Err(Hop::Again),
            Ok(Err(status)) => Err(Hop::judge(status, read)),
            Err(_) => Err(Hop::over(Refusal::Deadline)),
        }
    }

    /// Joins a client's stream with the leader's.
    pub(crate) async fn hop_stream<Q, A>(
        &self,
        way: Way,
        call: &Call,
        inbound: impl futures::Stream<Item = Result<Q, Status>> + Send + 'static,
        path: &'static str,
    ) -> Result<BoxStream<A>, Status>
    where
        Q: Message + Default + Send + 'static,
        A: Message + Default + Send + 'static,
    {
        let mut given_up = Box::pin(self.core.raft.clone().given_up(way.leader));
        let grpc = unless(&mut given_up, client(way.channel)).await;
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
            grpc.streaming(onward(call, inbound), PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
        let answers = unless(&mut given_up, opened).await.map_err(stream_status)?.into_inner();
        let answers = futures::stream::try_unfold(Box::new((answers, given_up)), async |mut hop| {
            let (answers, given_up) = &mut *hop;
            let answer = unless(given_up, answers.message()).await.map_err(stream_status)?;
            Ok(answer.map(|answer| (answer, hop)))
        });
        let last = async move { refusal.lock().take().map(|refusal| Err(refusal.into())) };
        let last = futures::stream::once(last).filter_map(futures::future::ready);
        Ok(Box::pin(answers.chain(last)))
    }
}

/// A leader that is given up is like one whose connection broke, which that of a silent one does only after seconds.
async fn unless<T>(given_up: impl Future, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::select! {
        biased;
        answer = answer => answer,
        _ = given_up => Err(Status::unavailable("the leader stopped responding")),
    }
}

/// With room for a call, which it waits for while many stand before a connection that is not made.
async fn client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_PEER_MESSAGE_BYTES);
    grpc.ready().await.map_err(|_| Status::unavailable("there is no connection to the leader"))?;
    Ok(grpc)
}

/// A request to another node, with the caller's identity.
pub fn onward<T>(call: &Call, message: T) -> Request<T> {
    let mut request = Request::from_parts(call.caller.onto_hop(), Default::default(), message);
    request.metadata_mut().insert(HOP, tonic::metadata::MetadataValue::from_static("1"));
    request
}

/// A forwarded call that brought no answer.
enum Hop {
    /// It was certainly not applied, or repeating it changes nothing.
    Again,
    Over(Box<Status>),
}

impl Hop {
    fn over(refusal: Refusal) -> Self {
        Self::Over(Box::new(refusal.into()))
    }

    fn judge(status: Status, read: bool) -> Self {
        if errors::is_no_leader(&status) || never_sent(&status) {
            return Self::Again;
        }
        match lost(&status) {
            true if read => Self::Again,
            true => Self::over(Refusal::HopLost),
            false => Self::Over(Box::new(bare(status))),
        }
    }
}

/// The leader's own statuses carry a reason; what the transport says of a broken hop does not.
fn lost(status: &Status) -> bool {
    // HTTP/2's ENHANCE_YOUR_CALM, which closes the connection, arrives as RESOURCE_EXHAUSTED.
    let transport = matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled | Code::ResourceExhausted
    );
    transport && errors::reason(status).is_none()
}

/// The connection could not be made.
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

/// What a stream's client is told of the hop's end.
fn stream_status(status: Status) -> Status {
    if never_sent(&status) {
        Refusal::from(ProposeError::NotLeader { leader: None }).into()
    } else if lost(&status) {
        Refusal::HopLost.into()
    } else {
        bare(status)
    }
}

/// Without the hop's own headers.
pub(super) fn bare(status: Status) -> Status {
    Status::with_details(status.code(), status.message(), status.details().to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_the_leader_closed_leaves_the_outcome_unknown() {
        let closed = || Status::resource_exhausted("h2 protocol error");
        let reason = |status| match Hop::judge(status, false) {
            Hop::Over(status) => errors::reason(&status),
            Hop::Again => None,
        };
        assert_eq!(reason(closed()).as_deref(), Some("OUTCOME_UNKNOWN"));
        assert_eq!(reason(Refusal::from(ProposeError::Overloaded).into()).as_deref(), Some("OVERLOADED"));
        assert!(matches!(Hop::judge(closed(), true), Hop::Again));
    }
}
