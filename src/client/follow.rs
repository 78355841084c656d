//! Resumable server streams, on which watches and subscriptions are built.
//!
//! After a disconnect, a watch resumes on any reachable node from the revision after the last one received, so each
//! item arrives once and in order. It fails with `REVISION_COMPACTED` only if no node still has that revision.
//!
//! A subscription cannot resume, and the node ends it when its token expires. So when the token file changes, a second stream
//! is opened with the new token. That *successor* has every publish after the revision of its first heartbeat. The old
//! stream is read until it passes that revision or ends, and then the successor takes its place.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http::HeaderValue;
use tonic::{Status, Streaming};
use wharf_base::types::limits;

use super::backoff::Backoff;
use super::error::reason;
use super::nodes::Node;
use super::security::Channel;
use super::{Client, Error};

/// A stream is considered dead after this long without an item or a bookmark.
const SILENCE: Duration = Duration::from_millis(limits::CLIENT_WATCH_SILENCE_MS);

/// A server-streaming RPC that [`Resumable`] can reopen.
pub(super) trait Feed {
    type Request: Clone;
    type Response;
    type Item;

    async fn open(channel: Channel, request: Self::Request) -> Result<Streaming<Self::Response>, Status>;

    /// The revision up to which the client has received everything.
    fn revision(response: &Self::Response) -> u64;

    /// Extracts the item, if the response has one. `first` is true for the first response after each connect.
    fn item(response: Self::Response, first: bool) -> Option<Self::Item>;

    /// The server's warnings about the request.
    fn warnings(_response: &Self::Response) -> &[String] {
        &[]
    }

    /// Whether the response only reports the node's revision. Needed if the stream cannot resume.
    fn is_heartbeat(_response: &Self::Response) -> bool {
        false
    }

    /// The request's start revision, or `None` if the server stores nothing to resume from.
    fn start(request: &mut Self::Request) -> Option<&mut u64>;
}

/// A stream with a renewed token, which waits to replace the current one.
struct Successor<F: Feed> {
    stream: (Node, Streaming<F::Response>),
    first_response: F::Response,
    /// The current stream returns the items up to this revision, and the successor the later ones.
    boundary: u64,
    /// The current stream's last response was a heartbeat at or after the boundary, so its end loses nothing.
    is_reached: bool,
}

/// A stream that reconnects and resumes. It connects on the first call to [`Resumable::next`].
pub(super) struct Resumable<F: Feed> {
    client: Client,
    pub request: F::Request,
    stream: Option<(Node, Streaming<F::Response>)>,
    /// The token with which the newest stream was opened.
    token: Option<HeaderValue>,
    successor: Option<Successor<F>>,
    /// The highest revision that the current stream has reported.
    revision: u64,
    /// The previous stream has returned the items up to this revision.
    skip_through: u64,
    /// The current stream has not returned a response yet.
    first: bool,
    backoff: Backoff,
    /// When the first failure since the last response occurred.
    failing_since: Option<Instant>,
    /// Whether any response has been received.
    began: bool,
    /// After `REVISION_COMPACTED`: the addresses left to try, last first, and the error to return if all fail.
    fallback: Option<(Vec<String>, Error)>,
}

impl<F: Feed> Resumable<F> {
    pub fn new(client: &Client, request: F::Request) -> Self {
        Self {
            client: client.clone(),
            request,
            stream: None,
            token: None,
            successor: None,
            revision: 0,
            skip_through: 0,
            first: true,
            backoff: Backoff::new(client.nodes.env().random.clone()),
            failing_since: None,
            began: false,
            fallback: None,
        }
    }

    /// Returns the next item, reconnecting as necessary. An error ends the stream. Cancel safe.
    pub async fn next(&mut self) -> Result<F::Item, Error> {
        loop {
            let Some((node, stream)) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            let may_hand_over = !self.first && self.successor.is_none() && F::start(&mut self.request).is_none();
            let received = tokio::select! {
                biased;
                () = self.client.nodes.credentials.renewed(&self.token), if may_hand_over => {
                    let node = self.client.nodes.for_long_call(node.clone());
                    self.open_successor(node).await;
                    continue;
                }
                received = timeout(SILENCE, stream.message()) => received,
            };
            let error = match received {
                Ok(Ok(Some(response))) => match self.unless_superseded(response).and_then(|own| self.take(own)) {
                    Some(item) => return Ok(item),
                    None => continue,
                },
                // Treat an end without a status like a broken connection.
                Ok(Ok(None)) => Error::unreachable("the stream ended"),
                Ok(Err(status)) => Error::from_status(&status),
                Err(_) => Error::unreachable(format_args!("the server sent nothing for {SILENCE:?}")),
            };
            let Some(successor) = self.successor.take() else {
                let node = self.stream.take().map(|(node, _)| node);
                self.on_error(node.as_ref(), error).await?;
                continue;
            };
            let may_have_missed = !successor.is_reached;
            if let Some(item) = F::item(self.hand_over(successor), may_have_missed) {
                return Ok(item);
            }
        }
    }

    /// Makes one attempt for each new token. If it fails, the current stream continues until its own token expires.
    async fn open_successor(&mut self, node: Node) {
        let token = self.client.nodes.credentials.token();
        let opening = async {
            let mut stream = F::open(node.channel.clone(), self.request.clone()).await.ok()?;
            let first_response = stream.message().await.ok()??;
            // Behind a load balancer, the successor can be on a node that lags.
            let boundary = F::revision(&first_response).max(self.revision);
            Some(Successor { stream: (node, stream), first_response, boundary, is_reached: false })
        };
        self.successor = timeout(Duration::from_millis(limits::CLIENT_TRY_MS), opening).await.ok().flatten();
        self.token = token;
    }

    /// Drops a response that the previous stream has returned, or that the successor will.
    fn unless_superseded(&mut self, response: F::Response) -> Option<F::Response> {
        let (revision, is_heartbeat) = (F::revision(&response), F::is_heartbeat(&response));
        if let Some(successor) = self.successor.take_if(|next| !is_heartbeat && revision > next.boundary) {
            self.hand_over(successor);
            return None;
        }
        if let Some(successor) = &mut self.successor {
            successor.is_reached = is_heartbeat && revision >= successor.boundary;
        }
        self.revision = self.revision.max(revision);
        (self.first || revision > self.skip_through).then_some(response)
    }

    /// Closes the current stream, and returns the first response of its successor.
    fn hand_over(&mut self, successor: Successor<F>) -> F::Response {
        self.stream = Some(successor.stream);
        (self.revision, self.skip_through) = (successor.boundary, successor.boundary);
        successor.first_response
    }

    fn take(&mut self, response: F::Response) -> Option<F::Item> {
        if !self.began {
            self.client.warn(F::warnings(&response));
        }
        self.failing_since = None;
        self.began = true;
        self.fallback = None;
        self.backoff = Backoff::new(self.client.nodes.env().random.clone());
        let next = F::revision(&response) + 1;
        let fresh = F::start(&mut self.request).is_none_or(|start| {
            let fresh = next > *start;
            *start = next.max(*start);
            fresh
        });
        let first = std::mem::replace(&mut self.first, false);
        F::item(response, first).filter(|_| fresh)
    }

    /// Makes one attempt to open the stream.
    async fn open(&mut self) -> Result<(), Error> {
        let within = Duration::from_millis(limits::CLIENT_TRY_MS);
        let fallback_addr = self.fallback.as_ref().and_then(|(addrs, _)| addrs.last().cloned());
        let nodes = self.client.nodes.clone();
        let picked = timeout(within, async {
            match &fallback_addr {
                Some(addr) => nodes.node(addr).await,
                None => nodes.pick_for_long_call().await,
            }
        });
        let late = || Error::unreachable(format_args!("no response within {within:?}"));
        let node = match picked.await.unwrap_or_else(|_| Err(late())) {
            Ok(node) => node,
            Err(error) => return self.on_error(None, error).await,
        };
        self.token = nodes.credentials.token();
        match timeout(within, F::open(node.channel.clone(), self.request.clone())).await {
            Ok(Ok(stream)) => {
                self.stream = Some((node, stream));
                (self.first, self.revision, self.skip_through) = (true, 0, 0);
                Ok(())
            }
            Ok(Err(status)) => self.on_error(Some(&node), Error::from_status(&status)).await,
            Err(_) => self.on_error(Some(&node), late()).await,
        }
    }

    /// Returns the error if it is final. Otherwise prepares the next attempt, with backoff.
    async fn on_error(&mut self, node: Option<&Node>, error: Error) -> Result<(), Error> {
        if let Some((addrs, compacted)) = &mut self.fallback {
            addrs.pop();
            // Fail once no node is left that could have the revision.
            return if addrs.is_empty() { Err(compacted.clone().certain()) } else { Ok(()) };
        }
        if error.reason() == reason::REVISION_COMPACTED {
            let mut addrs = self.client.nodes.seeds();
            addrs.retain(|addr| node.is_none_or(|node| *addr != *node.addr));
            if addrs.is_empty() {
                return Err(error.certain());
            }
            self.fallback = Some((addrs, error));
            return Ok(());
        }
        match node {
            Some(node) if error.needs_new_connection() => self.client.nodes.drop_connection(node),
            Some(node) if error.reason() == reason::NO_LEADER => self.client.nodes.pass_over(node),
            Some(node) => self.client.nodes.leave(node),
            None => {}
        }
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        let limit = if self.began { Duration::from_millis(limits::CLIENT_REATTACH_MS) } else { self.client.timeout };
        let awaits_renewal = self.began && self.client.is_temporary_refusal(&error);
        let is_retryable = error.is_transient() || awaits_renewal || error.reason() == reason::READER_TOO_SLOW;
        let pause = self.backoff.pause(error.retry_after());
        if !is_retryable || since.elapsed() + pause >= limit {
            return Err(error.certain());
        }
        tracing::debug!(error = %error, "stream interrupted; reconnecting");
        sleep(pause).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tonic::Code;

    use super::*;

    struct Silent;

    impl Feed for Silent {
        type Request = u64;
        type Response = ();
        type Item = ();

        async fn open(_channel: Channel, _request: u64) -> Result<Streaming<()>, Status> {
            std::future::pending().await
        }

        fn revision(_response: &()) -> u64 {
            0
        }

        fn item(_response: (), _first: bool) -> Option<()> {
            None
        }

        fn start(request: &mut u64) -> Option<&mut u64> {
            Some(request)
        }
    }

    #[tokio::test]
    async fn a_cancelled_attempt_does_not_skip_a_fallback_node() {
        let client = Client::new("127.0.0.1:9").expect("an address");
        let mut follow = Resumable::<Silent>::new(&client, 7);
        let other = vec!["127.0.0.1:9".to_owned()];
        follow.fallback = Some((other.clone(), Error::refused(Code::OutOfRange, "the revision was compacted")));
        assert!(follow.next().now_or_never().is_none(), "there is no connection yet");
        assert_eq!(follow.fallback.map(|(addrs, _)| addrs), Some(other));
    }
}
