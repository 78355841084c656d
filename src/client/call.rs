//! One call: its tries, pauses and deadline. The one place that decides what is repeated.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Response, Status};
use tower::ServiceExt;
use wharf_base::env::link::Rate;
use wharf_base::proto::Unary;
use wharf_base::proto::codec::Raw;
use wharf_base::proto::v1::GetStatusRequest;
use wharf_base::types::limits;

use super::backoff::Backoff;
use super::error::{malformed, reason};
use super::nodes::Node;
use super::security::Channel;
use super::{Client, Error};

/// The longest that is waited. A clock cannot count as far as a `Duration` may reach.
pub(super) const FOREVER: Duration = Duration::from_millis(limits::CLIENT_FOREVER_MS);

/// Whether a call may be sent again after a try of which nobody knows the outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    /// It changes nothing, so its outcome is never unknown either.
    Read,
    /// The same twice is the same as once.
    Safe,
    /// Only a try that certainly changed nothing is repeated.
    IfNotApplied,
}

/// All that a list has: `page` gives a part by the token of the one before, and the token of the next.
pub(super) async fn pages<T, P>(mut page: impl FnMut(String) -> P) -> Result<Vec<T>, Error>
where
    P: Future<Output = Result<(Vec<T>, String), Error>>,
{
    let (mut all, mut token) = (Vec::new(), String::new());
    loop {
        let (more, next) = page(token).await?;
        all.extend(more);
        if next.is_empty() {
            return Ok(all);
        }
        token = next;
    }
}

/// Err: no node takes a message of so many bytes. Sent all the same, it would break its connection and be tried again.
pub(super) fn fits_a_message(bytes: usize) -> Result<(), Error> {
    const MOST: usize = limits::MAX_CLIENT_MESSAGE_BYTES;
    if bytes <= MOST {
        return Ok(());
    }
    let message = format!("the message of {bytes} bytes exceeds the limit of {MOST} bytes. Send smaller batches");
    Err(Error::refused(Code::InvalidArgument, message))
}

/// The end of a call that deletes something.
pub(super) fn gone<A>(answer: Result<A, Error>) -> Result<(), Error> {
    match answer {
        Ok(_) => Ok(()),
        // An earlier try of this very call may have deleted it; either way it is gone.
        Err(error) if error.code() == Code::NotFound && error.is_unknown() => Ok(()),
        Err(error) => Err(error),
    }
}

/// A unary request, encoded once for all of its attempts.
struct Encoded {
    path: &'static str,
    message: Bytes,
}

impl Encoded {
    fn of<Q: Unary>(request: &Q) -> Result<Self, Error> {
        fits_a_message(request.encoded_len())?;
        Ok(Self { path: Q::PATH, message: request.encode_to_vec().into() })
    }

    /// None: there was no response in time.
    async fn send(&self, channel: Channel, limit: Limit) -> Option<Result<Response<Bytes>, Status>> {
        let mut request = Request::new(self.message.clone());
        request.set_timeout(limit.first_byte);
        let began = Arc::new(AtomicBool::new(false));
        let headers = Arc::clone(&began);
        let channel = channel.map_response(move |response| {
            headers.store(true, Ordering::Relaxed);
            response
        });
        let mut call = pin!(async {
            let mut grpc = Grpc::new(channel).max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES);
            grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            grpc.unary(request, PathAndQuery::from_static(self.path), Raw).await
        });
        match timeout(limit.first_byte, &mut call).await {
            Err(_) if began.load(Ordering::Relaxed) => timeout(limit.whole - limit.first_byte, call).await.ok(),
            result => result.ok(),
        }
    }
}

/// How long one attempt may take.
#[derive(Clone, Copy)]
struct Limit {
    /// For the node's own work. It decides what a timeout says about the node.
    work: Duration,
    /// Until the response begins, which includes sending the request over a slow link.
    first_byte: Duration,
    /// Until the response has arrived. A connection that dies meanwhile is detected by its keepalive.
    whole: Duration,
}

impl Limit {
    fn of(within: Duration) -> Self {
        let within = within.min(FOREVER);
        Self { work: within, first_byte: within, whole: within }
    }

    /// Each earlier timeout doubles the time, in case the attempt waited behind other calls on a slow link.
    fn of_attempt(work: Duration, left: Duration, request: &Encoded, timeouts: u32) -> Self {
        let transfer = |bytes: usize| Rate::CLIENT.time_for(bytes as u64);
        let first_byte = (work.min(left) + transfer(request.message.len())) * (1 << timeouts.min(3));
        let whole = first_byte + transfer(limits::MAX_CLIENT_MESSAGE_BYTES);
        Self { work: work.min(left), first_byte: first_byte.min(left), whole: whole.min(left) }
    }
}

/// Fails if the node at the end of `channel` belongs to another cluster than the channel names, or does not answer.
pub(super) async fn check_cluster(channel: Channel, within: Duration) -> Result<(), Error> {
    let answer = Encoded::of(&GetStatusRequest::default())?.send(channel, Limit::of(within)).await;
    let answer = answer.ok_or_else(|| Error::deadline(format!("no response within {within:?}")))?;
    match answer.map_err(|status| Error::from_status(&status)) {
        Err(error) if error.is_transport() => Err(error),
        _ => Ok(()),
    }
}

fn decoded<A: prost::Message + Default>(response: Bytes) -> Result<A, Error> {
    A::decode(response).map_err(|_| malformed("a response that cannot be decoded"))
}

impl Client {
    /// Calls the leader, or whoever serves for it, until there is an answer or the deadline passed.
    pub(super) async fn call<Q: Unary>(&self, repeat: Repeat, request: Q) -> Result<Q::Response, Error> {
        let try_for = match repeat {
            Repeat::Read | Repeat::Safe => Duration::from_millis(limits::CLIENT_TRY_MS),
            Repeat::IfNotApplied => self.timeout,
        };
        self.call_within(repeat, self.timeout, try_for, request).await
    }

    /// The same for calls that wait for something: long tries, and a deadline of their own.
    pub(super) async fn call_long<Q: Unary>(&self, within: Duration, request: Q) -> Result<Q::Response, Error> {
        let try_for = Duration::from_millis(limits::CLIENT_WAIT_TRY_MS);
        let answer = self.call_within(Repeat::Read, within, try_for, request).await;
        answer.map_err(|error| match error.is_timeout() {
            true => Error::deadline(format!("still not finished after {within:?}")).certain(),
            false => error,
        })
    }

    /// The same with a deadline and a time for each try.
    pub(super) async fn call_within<Q: Unary>(
        &self,
        repeat: Repeat,
        within: Duration,
        try_for: Duration,
        request: Q,
    ) -> Result<Q::Response, Error> {
        decoded(self.retry(repeat, within, try_for, &Encoded::of(&request)?).await?)
    }

    async fn retry(
        &self,
        repeat: Repeat,
        within: Duration,
        try_for: Duration,
        request: &Encoded,
    ) -> Result<Bytes, Error> {
        let deadline = Instant::now() + within.min(FOREVER);
        let mut backoff = Backoff::new(self.nodes.env().random.clone());
        let (mut unknown, mut timeouts) = (false, 0);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (limit, start) = (Limit::of_attempt(try_for, left, request, timeouts), Instant::now());
            let error = match self.try_once(repeat, limit, request).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            // An earlier call for work of the same session, held up on its way, came after this one and ended it.
            let overtaken = error.reason() == reason::EPOCH_OVER;
            let again = error.is_transient() || overtaken;
            let repeatable = again && (repeat != Repeat::IfNotApplied || !error.is_unknown());
            unknown |= error.is_unknown();
            timeouts += u32::from(error.is_timeout() && error.is_transport());
            // The node is alive, but commits take longer than this attempt allowed.
            if !error.is_transport() && error.is_unknown() && start.elapsed() >= limit.first_byte / 5 * 4 {
                timeouts += 3;
            }
            let pause = backoff.pause(error.retry_after());
            if !repeatable || Instant::now() + pause >= deadline {
                return Err(if repeat == Repeat::Read { error.certain() } else { error.or_unknown(unknown) });
            }
            tracing::debug!(error = %error, pause_ms = pause.as_millis() as u64, "retrying the call");
            sleep(pause).await;
        }
    }

    async fn try_once(&self, repeat: Repeat, limit: Limit, request: &Encoded) -> Result<Bytes, Error> {
        let try_for = limit.work;
        // Many callers may wait for one connection.
        let node = timeout(try_for, self.nodes.pick())
            .await
            .map_err(|_| Error::unreachable(format_args!("no connection within {try_for:?}")))??;
        // Not what waits by its nature, nor what may not be said twice.
        if repeat == Repeat::IfNotApplied || try_for > Duration::from_millis(limits::CLIENT_TRY_MS) {
            return self.send(&node, limit, request).await;
        }
        self.unless_deposed(&node, self.send(&node, limit, request)).await?
    }

    /// One try at one node.
    pub(super) async fn call_node<Q: Unary>(
        &self,
        node: &Node,
        try_for: Duration,
        request: Q,
    ) -> Result<Q::Response, Error> {
        decoded(self.send(node, Limit::of(try_for), &Encoded::of(&request)?).await?)
    }

    async fn send(&self, node: &Node, limit: Limit, request: &Encoded) -> Result<Bytes, Error> {
        let try_for = limit.work;
        let late = || Error::deadline(format!("{} did not respond within {:.1?}", node.addr, limit.first_byte));
        match request.send(node.channel.clone(), limit).await {
            Some(Ok(answer)) => {
                self.nodes.learn(answer.metadata());
                Ok(answer.into_inner())
            }
            Some(Err(status)) => {
                let error = Error::from_status(&status);
                let error = if error.is_timeout() && error.is_transport() { late() } else { error };
                self.complain_after(node, &error, try_for);
                self.nodes.learn(status.metadata());
                Err(error)
            }
            None => {
                let error = late();
                self.complain_after(node, &error, try_for);
                Err(error)
            }
        }
    }

    /// A frozen node accepts everything and answers nothing, so an ordinary call that is late
    /// condemns it. A long wait says nothing: a dead connection is noticed by its keepalive.
    fn complain_after(&self, node: &Node, error: &Error, try_for: Duration) {
        let waited = error.is_timeout() && try_for > Duration::from_millis(limits::CLIENT_TRY_MS);
        let hurried = error.is_timeout() && try_for < Duration::from_millis(limits::CLIENT_TRY_MS);
        if !waited && !hurried {
            self.complain(node, error);
        }
    }

    /// Looks for another node after this answer, if it says so.
    pub(super) fn complain(&self, node: &Node, error: &Error) {
        if error.is_transport() {
            self.nodes.lost(node);
        } else if matches!(error.reason(), reason::NO_LEADER | reason::OUTCOME_UNKNOWN) {
            self.nodes.elsewhere(node);
        } else if error.reason() == reason::CREDENTIALS_CHANGED {
            self.nodes.credentials.expire_token();
        }
    }
}
