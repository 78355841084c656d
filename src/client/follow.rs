//! Following what a node tells, over every break: the one place that decides where it goes on.
//!
//! What is kept is followed from the revision after the last that was told, on whichever node can be reached: each item comes
//! once, in order. Only if no node knows any more what happened since then does it end, with `REVISION_COMPACTED`.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};
use wharf_base::types::limits;

use super::backoff::Backoff;
use super::error::reason;
use super::nodes::Node;
use super::security::Channel;
use super::{Client, Error};

/// A node that says nothing, not even how far it is, for so long is dead.
const SILENCE: Duration = Duration::from_millis(limits::CLIENT_WATCH_SILENCE_MS);

/// A stream that nodes tell.
pub(super) trait Feed {
    type Request: Clone;
    type Response;
    type Item;

    async fn open(channel: Channel, request: Self::Request) -> Result<Streaming<Self::Response>, Status>;

    /// Up to which revision the client knows all now.
    fn revision(response: &Self::Response) -> u64;

    /// What it tells the user; `first`: of this stream. It need not be anything.
    fn item(response: Self::Response, first: bool) -> Option<Self::Item>;

    /// The server's warnings about the request.
    fn warnings(_response: &Self::Response) -> &[String] {
        &[]
    }

    /// The next revision to be told. None: nothing is kept that could be told later.
    fn start(request: &mut Self::Request) -> Option<&mut u64>;
}

/// See the module. Nothing is asked before the first [`Follow::next`].
pub(super) struct Follow<F: Feed> {
    client: Client,
    pub request: F::Request,
    stream: Option<(Node, Streaming<F::Response>)>,
    /// The stream was told nothing yet.
    first: bool,
    backoff: Backoff,
    /// When the first of the tries that failed since the last word was made.
    broken: Option<Instant>,
    /// It was told something once.
    began: bool,
    /// No longer known at one node: these are to be asked yet, the last one next, and the answer if none knows.
    elsewhere: Option<(Vec<String>, Error)>,
}

impl<F: Feed> Follow<F> {
    pub fn new(client: &Client, request: F::Request) -> Self {
        Self {
            client: client.clone(),
            request,
            stream: None,
            first: true,
            backoff: Backoff::new(client.nodes.env().random.clone()),
            broken: None,
            began: false,
            elsewhere: None,
        }
    }

    /// The next item. An error ends it; what is only a break is mended inside. May be dropped and called again: nothing is
    /// lost.
    pub async fn next(&mut self) -> Result<F::Item, Error> {
        loop {
            let told = match &mut self.stream {
                Some((_, stream)) => timeout(SILENCE, stream.message()).await,
                None => {
                    self.open().await?;
                    continue;
                }
            };
            let error = match told {
                Ok(Ok(Some(response))) => match self.take(response) {
                    Some(item) => return Ok(item),
                    None => continue,
                },
                // It ended without a reason: as good as a break.
                Ok(Ok(None)) => Error::unreachable("the stream ended"),
                Ok(Err(status)) => Error::from_status(&status),
                Err(_) => Error::unreachable(format_args!("the server sent nothing for {SILENCE:?}")),
            };
            let node = self.stream.take().map(|(node, _)| node);
            self.broke(node.as_ref(), error).await?;
        }
    }

    fn take(&mut self, response: F::Response) -> Option<F::Item> {
        if !self.began {
            self.client.warn(F::warnings(&response));
        }
        self.broken = None;
        self.began = true;
        self.elsewhere = None;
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

    /// One try.
    async fn open(&mut self) -> Result<(), Error> {
        let within = Duration::from_millis(limits::CLIENT_TRY_MS);
        let asked = self.elsewhere.as_ref().and_then(|(addrs, _)| addrs.last().cloned());
        let nodes = self.client.nodes.clone();
        let picked = timeout(within, async {
            match &asked {
                Some(addr) => nodes.node(addr).await,
                None => nodes.pick().await,
            }
        });
        let late = || Error::unreachable(format_args!("no response within {within:?}"));
        let node = match picked.await.unwrap_or_else(|_| Err(late())) {
            Ok(node) => node,
            Err(error) => return self.broke(None, error).await,
        };
        match timeout(within, F::open(node.channel.clone(), self.request.clone())).await {
            Ok(Ok(stream)) => {
                self.stream = Some((node, stream));
                self.first = true;
                Ok(())
            }
            Ok(Err(status)) => self.broke(Some(&node), Error::from_status(&status)).await,
            Err(_) => self.broke(Some(&node), late()).await,
        }
    }

    /// Decides whether it goes on after this; if so, after a pause.
    async fn broke(&mut self, node: Option<&Node>, error: Error) -> Result<(), Error> {
        if let Some((addrs, compacted)) = &mut self.elsewhere {
            addrs.pop();
            // Of those that could be asked, none knows.
            return if addrs.is_empty() { Err(compacted.clone().certain()) } else { Ok(()) };
        }
        if error.reason() == reason::REVISION_COMPACTED {
            let mut addrs = self.client.nodes.seeds();
            addrs.retain(|addr| node.is_none_or(|node| *addr != *node.addr));
            if addrs.is_empty() {
                return Err(error.certain());
            }
            self.elsewhere = Some((addrs, error));
            return Ok(());
        }
        if let Some(node) = node {
            self.client.nodes.elsewhere_or_lost(node, error.is_transport());
        }
        let since = *self.broken.get_or_insert_with(Instant::now);
        let most = if self.began { Duration::from_millis(limits::CLIENT_REATTACH_MS) } else { self.client.timeout };
        let again = error.is_transient() || error.reason() == reason::READER_TOO_SLOW;
        let pause = self.backoff.pause(error.retry_after());
        if !again || since.elapsed() + pause >= most {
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
    async fn who_was_not_waited_for_is_asked_again() {
        let client = Client::new("127.0.0.1:9").expect("an address");
        let mut follow = Follow::<Silent>::new(&client, 7);
        let other = vec!["127.0.0.1:9".to_owned()];
        follow.elsewhere = Some((other.clone(), Error::refused(Code::OutOfRange, "it is not known here any more")));
        assert!(follow.next().now_or_never().is_none(), "there is no connection yet");
        assert_eq!(follow.elsewhere.map(|(addrs, _)| addrs), Some(other));
    }
}
