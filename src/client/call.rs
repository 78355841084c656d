//! Unary calls: attempts, timeouts and backoff, and the rules for which errors are retried.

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
use super::{Client, Error, NodeStatus};

/// The longest timeout. Adding a larger `Duration` to an `Instant` could overflow.
pub(super) const FOREVER: Duration = Duration::from_millis(limits::CLIENT_FOREVER_MS);

/// Whether a call may be retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    /// The call changes nothing, so its outcome is never unknown.
    Read,
    /// The call is idempotent.
    Safe,
    /// The call is retried only if the previous attempt certainly had no effect.
    IfNotApplied,
}

/// Collects a paginated list. `page` takes a page token, and returns the items and the next token.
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

/// Rejects an oversized message locally. Sending it would break the connection, and it would be retried in vain.
pub(super) fn check_message_size(bytes: usize) -> Result<(), Error> {
    const MAX: usize = limits::MAX_CLIENT_MESSAGE_BYTES;
    if bytes <= MAX {
        return Ok(());
    }
    let message = format!("the message of {bytes} bytes exceeds the limit of {MAX} bytes. Send smaller batches");
    Err(Error::refused(Code::InvalidArgument, message))
}

/// Converts the response of a delete call.
pub(super) fn deleted<A>(outcome: Result<A, Error>) -> Result<(), Error> {
    match outcome {
        Ok(_) => Ok(()),
        // An earlier attempt of this call may have deleted it.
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
        check_message_size(request.encoded_len())?;
        Ok(Self { path: Q::PATH, message: request.encode_to_vec().into() })
    }

    /// Returns `None` on a timeout.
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

/// Asks a node for its status. Returns `None` if it refuses, and fails if it does not answer or belongs to another cluster
/// than the channel names.
pub(super) async fn probe_status(channel: Channel, within: Duration) -> Result<Option<Response<NodeStatus>>, Error> {
    let outcome = Encoded::of(&GetStatusRequest::default())?.send(channel, Limit::of(within)).await;
    let outcome = outcome.ok_or_else(|| Error::deadline(format!("no response within {within:?}")))?;
    match outcome.map_err(|status| Error::from_status(&status)) {
        Ok(response) => Ok(Some(response.map(|status| decoded(status).unwrap_or_default()))),
        Err(error) if error.is_transport() => Err(error),
        Err(_) => Ok(None),
    }
}

/// Whether the client created the status itself, for lack of a response.
fn is_local(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

fn decoded<A: prost::Message + Default>(response: Bytes) -> Result<A, Error> {
    A::decode(response).map_err(|_| malformed("a response that cannot be decoded"))
}

impl Client {
    /// Calls the leader, or a node that forwards to it, and retries until the client's timeout.
    pub(super) async fn call<Q: Unary>(&self, repeat: Repeat, request: Q) -> Result<Q::Response, Error> {
        let attempt_timeout = match repeat {
            Repeat::Read | Repeat::Safe => Duration::from_millis(limits::CLIENT_TRY_MS),
            Repeat::IfNotApplied => self.timeout,
        };
        self.call_within(repeat, self.timeout, attempt_timeout, request).await
    }

    /// Like [`Self::call`], for RPCs that wait. It uses long attempts and the deadline `within`.
    pub(super) async fn call_long<Q: Unary>(&self, within: Duration, request: Q) -> Result<Q::Response, Error> {
        let attempt_timeout = Duration::from_millis(limits::CLIENT_WAIT_TRY_MS);
        let outcome = self.call_within(Repeat::Read, within, attempt_timeout, request).await;
        outcome.map_err(|error| match error.is_timeout() {
            true => Error::deadline(format!("still not finished after {within:?}")).certain(),
            false => error,
        })
    }

    /// Like [`Self::call`], with an overall timeout and a timeout for each attempt.
    pub(super) async fn call_within<Q: Unary>(
        &self,
        repeat: Repeat,
        within: Duration,
        attempt_timeout: Duration,
        request: Q,
    ) -> Result<Q::Response, Error> {
        decoded(self.retry(repeat, within, attempt_timeout, &Encoded::of(&request)?).await?)
    }

    async fn retry(
        &self,
        repeat: Repeat,
        within: Duration,
        attempt_timeout: Duration,
        request: &Encoded,
    ) -> Result<Bytes, Error> {
        let deadline = Instant::now() + within.min(FOREVER);
        let mut backoff = Backoff::new(self.nodes.env().random.clone());
        let (mut unknown, mut timeouts, mut previous) = (false, 0, None);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (limit, start) = (Limit::of_attempt(attempt_timeout, left, request, timeouts), Instant::now());
            let error = match self.attempt(repeat, limit, request).await {
                Ok(outcome) => return Ok(outcome),
                // The call ran out of time before this attempt was sent, so the previous one says why it failed.
                Err(error) if error.reason() == reason::UNREACHABLE && Instant::now() >= deadline => {
                    previous.unwrap_or(error)
                }
                Err(error) => error,
            };
            // A delayed earlier lease call of the same session arrived after this one and ended it.
            let overtaken = error.reason() == reason::EPOCH_OVER;
            let awaits_renewal = self.is_renewable(&error) && self.nodes.was_accepted.load(Ordering::Relaxed);
            let again = error.is_transient() || overtaken || awaits_renewal;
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
            previous = Some(error);
            sleep(pause).await;
        }
    }

    async fn attempt(&self, repeat: Repeat, limit: Limit, request: &Encoded) -> Result<Bytes, Error> {
        let attempt_timeout = limit.work;
        // Many callers may wait for one connection.
        let node = timeout(attempt_timeout, self.nodes.pick())
            .await
            .map_err(|_| Error::unreachable(format_args!("no connection within {attempt_timeout:?}")))??;
        // Long waits are silent by design, and a call that is not idempotent cannot move to another node.
        if repeat == Repeat::IfNotApplied || attempt_timeout > Duration::from_millis(limits::CLIENT_TRY_MS) {
            return self.send_to(&self.nodes.for_long_call(node), limit, request).await;
        }
        self.unless_deposed(&node, self.send_to(&node, limit, request)).await?
    }

    /// Makes a single attempt on `node`.
    pub(super) async fn call_node<Q: Unary>(
        &self,
        node: &Node,
        attempt_timeout: Duration,
        request: Q,
    ) -> Result<Q::Response, Error> {
        decoded(self.send_to(node, Limit::of(attempt_timeout), &Encoded::of(&request)?).await?)
    }

    async fn send_to(&self, node: &Node, limit: Limit, request: &Encoded) -> Result<Bytes, Error> {
        let attempt_timeout = limit.work;
        let late = || Error::deadline(format!("{} did not respond within {:.1?}", node.addr, limit.first_byte));
        let is_wait = attempt_timeout > Duration::from_millis(limits::CLIENT_TRY_MS);
        let mut due = self.nodes.due(node, (!is_wait).then(Instant::now));
        let outcome = request.send(node.channel.clone(), limit).await;
        due.since.take_if(|_| outcome.as_ref().is_some_and(|outcome| !outcome.as_ref().is_err_and(is_local)));
        drop(due);
        match outcome {
            Some(Ok(outcome)) => {
                self.nodes.learn(outcome.metadata());
                self.nodes.was_accepted.store(true, Ordering::Relaxed);
                Ok(outcome.into_inner())
            }
            Some(Err(status)) => {
                let error = Error::from_status(&status);
                let error = if error.is_timeout() && error.is_transport() { late() } else { error };
                self.report_attempt_error(node, &error, attempt_timeout);
                self.nodes.learn(status.metadata());
                Err(error)
            }
            None => {
                let error = late();
                self.report_attempt_error(node, &error, attempt_timeout);
                Err(error)
            }
        }
    }

    /// A frozen node accepts requests and never responds, so a timeout of an ordinary attempt counts against it. A
    /// timeout of a long wait does not, and one of a shortened attempt only makes the next call check the node.
    fn report_attempt_error(&self, node: &Node, error: &Error, attempt_timeout: Duration) {
        let was_long_wait = error.is_timeout() && attempt_timeout > Duration::from_millis(limits::CLIENT_TRY_MS);
        let was_shortened = error.is_timeout() && attempt_timeout < Duration::from_millis(limits::CLIENT_TRY_MS);
        if !was_long_wait && !was_shortened {
            self.report_error(node, error);
        }
    }

    /// Whether a refusal can be expected to pass, given that the cluster has accepted this client before: a proxy's error
    /// page, or the expiry of a credential whose file may be renewed late. At startup, both are more likely mistakes.
    pub(super) fn is_temporary_refusal(&self, error: &Error) -> bool {
        error.is_proxy_page() || self.is_renewable(error)
    }

    fn is_renewable(&self, error: &Error) -> bool {
        let is_in_file = || self.security().token_file.is_some() || self.security().token.is_none();
        error.reason() == reason::TOKEN_EXPIRED && is_in_file()
    }

    /// Switches to another node or reloads the credentials, if the error calls for it.
    pub(super) fn report_error(&self, node: &Node, error: &Error) {
        if error.needs_new_connection() {
            self.nodes.drop_connection(node);
        } else if error.reason() == reason::NO_LEADER {
            self.nodes.pass_over(node);
        } else if error.reason() == reason::OUTCOME_UNKNOWN {
            self.nodes.leave(node);
        } else if error.reason() == reason::CREDENTIALS_CHANGED {
            self.nodes.credentials.expire_token();
        }
    }
}
