//! Makes connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Endpoint, Uri};
use tower::Service;
use wharf_base::env::BoxStream;
use wharf_base::env::link::{Keepalive, Link, NO_PING_TIMEOUT, Rate};
use wharf_base::types::limits;

use super::{CLUSTER_KEY, Node, Nodes, Task};
use crate::Error;
use crate::call::probe_status;
use crate::security::{Channel, Rejected};

/// Delay between two rounds of connection attempts that were all refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// A caller waits this long for a connection.
pub(super) const CONNECT: Duration = Duration::from_millis(limits::CLIENT_CONNECT_MS);
/// The attempt continues for this long. Starting again would put it at the end of a busy node's queue.
pub(super) const HANDSHAKE: Duration = Duration::from_millis(limits::TLS_HANDSHAKE_MS);
/// After a handshake has timed out, the next one gets twice as long, up to this.
pub(super) const MAX_HANDSHAKE: Duration = HANDSHAKE.saturating_mul(4);

type Connecting = BoxFuture<'static, std::io::Result<TokioIo<BoxStream>>>;

/// The connections that carry the long calls to one node. Each call holds a reference to its own.
pub(super) struct Carriers {
    main: Arc<Channel>,
    extra: Mutex<Vec<Weak<Channel>>>,
    endpoint: Endpoint,
}

impl Nodes {
    /// Fails if connecting to every seed returns an error for the whole of `within`.
    pub async fn check_reachable(&self, within: Duration) -> Result<(), Error> {
        let (seeds, until) = (self.seeds(), Instant::now() + within);
        loop {
            let mut tries: FuturesUnordered<_> = seeds.iter().map(|addr| self.refused(addr)).collect();
            let mut refusals = Vec::new();
            while let Some(refusal) = tries.next().await {
                match refusal {
                    Some(refusal) => refusals.push(refusal),
                    None => return Ok(()),
                }
            }
            if Instant::now() + REFUSED_PAUSE >= until {
                refusals.sort();
                return Err(Error::unreachable(refusals.join("; ")));
            }
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    /// Returns the error if connecting fails, and `None` if it succeeds or times out.
    async fn refused(&self, addr: &str) -> Option<String> {
        let timeout = Duration::from_millis(limits::CLIENT_CONNECT_MS);
        match tokio::time::timeout(timeout, self.env.net.connect(addr)).await {
            Ok(Err(error)) => Some(format!("cannot connect to {addr}: {error}")),
            Ok(Ok(_)) | Err(_) => None,
        }
    }

    /// Returns a connection to `addr`, whether or not that is the leader.
    pub async fn node(self: &Arc<Self>, addr: &str) -> Result<Node, Error> {
        self.node_within(addr, self.patiently(CONNECT)).await
    }

    pub(super) async fn node_within(self: &Arc<Self>, addr: &str, timeout: Duration) -> Result<Node, Error> {
        self.close_outdated();
        if let Some(node) = self.book.lock().open.get(addr) {
            return Ok(node.clone());
        }
        let target = addr.to_owned();
        let open = |nodes: Arc<Self>| async move { nodes.open_within_limit(&target).await };
        within(timeout, addr, self.join(Task::Connect(addr.to_owned()), open)).await
    }

    async fn open_within_limit(&self, addr: &str) -> Result<Node, Error> {
        let (limit, began) = (*self.handshake_limit.lock(), Instant::now());
        let opened = within(limit, addr, self.open(addr, limit)).await;
        if opened.is_ok() {
            *self.handshake_limit.lock() = HANDSHAKE;
        } else if began.elapsed() >= limit {
            *self.handshake_limit.lock() = MAX_HANDSHAKE.min(2 * limit);
        }
        opened
    }

    /// Returns `node` with a connection that has capacity for another stream or wait. A proxy limits the streams of a
    /// connection, and further calls would wait for those to end.
    pub fn for_long_call(&self, node: Node) -> Node {
        let Carriers { main, extra, endpoint } = &*node.carriers.clone();
        let mut extra = extra.lock();
        extra.retain(|carrier| carrier.strong_count() > 0);
        let mut carriers = [main.clone()].into_iter().chain(extra.iter().filter_map(Weak::upgrade));
        let carrier = carriers.find(|carrier| Arc::strong_count(carrier) <= limits::CLIENT_LONG_CALLS_PER_CONNECTION);
        let carrier = carrier.unwrap_or_else(|| {
            let connector = self.connector(&node.addr, Link::default(), node.ping_delay, MAX_HANDSHAKE);
            let carrier =
                Arc::new(Channel { plain: endpoint.connect_with_connector_lazy(connector), ..(**main).clone() });
            extra.push(Arc::downgrade(&carrier));
            carrier
        });
        Node { channel: (*carrier).clone(), _long_call: Some(carrier), ..node }
    }

    /// Connects to `addr`. Unless that is a trusted seed, also checks that the node belongs to the cluster.
    async fn open(&self, addr: &str, limit: Duration) -> Result<Node, Error> {
        self.credentials.check_address(addr).map_err(Error::unreachable)?;
        let is_seed = self.book.lock().seeds.iter().any(|seed| seed == addr);
        let cluster = self.only_cluster.clone().or_else(|| self.cluster.lock().clone().filter(|_| !is_seed));
        let (link, ping_delay) = (Link::default(), *self.fleet_window.lock() / 6);
        let interval = self.keepalive.interval + ping_delay;
        let mut endpoint = endpoint(addr)?
            // A little late, or it would race with a worker's own pings and double their cost.
            .http2_keep_alive_interval(interval + interval.min(self.keepalive.timeout) / 2)
            .keep_alive_timeout(NO_PING_TIMEOUT)
            .keep_alive_while_idle(true);
        if let Some(id) = &cluster {
            endpoint = endpoint.user_agent(format!("{CLUSTER_KEY}/{id}")).map_err(Error::unreachable)?;
        }
        let connected = endpoint.connect_with_connector(self.connector(addr, link.clone(), ping_delay, limit)).await;
        let plain = connected.map_err(|error| self.failed(addr, &error))?;
        if cluster.is_some() {
            // The token is not sent before the cluster is known to be the right one.
            let checked = probe_status(Channel { plain: plain.clone(), credentials: Arc::default() }, limit).await;
            checked.map_err(|error| Error::unreachable(format_args!("cannot use {addr}: {}", error.message())))?;
        }
        self.rejected.lock().clear();
        let channel = Channel { plain, credentials: self.credentials.clone() };
        let carriers = Arc::new(Carriers { main: Arc::new(channel.clone()), extra: Mutex::default(), endpoint });
        let mut book = self.book.lock();
        book.connects += 1;
        let (addr, number) = (Arc::<str>::from(addr), book.connects);
        let node = Node { addr: addr.clone(), channel, link, ping_delay, number, carriers, _long_call: None };
        if is_seed || book.leader() == Some(&addr) {
            book.open.insert(addr.to_string(), node.clone());
        }
        Ok(node)
    }

    fn connector(
        &self,
        addr: &str,
        link: Link,
        ping_delay: Duration,
        handshake_limit: Duration,
    ) -> impl Service<Uri, Response = TokioIo<BoxStream>, Error = std::io::Error, Future = Connecting> + use<> {
        let keepalive = Keepalive { interval: self.keepalive.interval + ping_delay, ..self.keepalive };
        let (tcp_timeout, mut next_total_timeout) = (self.patiently(CONNECT), handshake_limit);
        let (net, credentials, target) = (self.env.net.clone(), self.credentials.clone(), Arc::<str>::from(addr));
        let (checks_every_connection, mut has_dialled) = (self.only_cluster.is_some(), false);
        tower::service_fn(move |_: Uri| -> Connecting {
            // The address may lead to another cluster by now. After this error, the caller opens a connection that is checked.
            if checks_every_connection && std::mem::replace(&mut has_dialled, true) {
                return Box::pin(std::future::ready(Err(std::io::ErrorKind::NotConnected.into())));
            }
            let (net, credentials, target, link) = (net.clone(), credentials.clone(), target.clone(), link.clone());
            // A channel reconnects by itself for its next call, which cannot move to another node meanwhile.
            let total_timeout = std::mem::replace(&mut next_total_timeout, tcp_timeout);
            Box::pin(async move {
                let connect = async {
                    credentials.secure(&target, tokio::time::timeout(tcp_timeout, net.connect(&target)).await??).await
                };
                let stream = tokio::time::timeout(total_timeout, connect).await;
                let stream = stream.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
                stream.map(|stream| TokioIo::new(link.watch(stream, keepalive, Rate::CLIENT)))
            })
        })
    }

    /// The error for a failed connection. It is final once TLS has failed with every seed.
    fn failed(&self, addr: &str, error: &tonic::transport::Error) -> Error {
        let causes = || std::iter::successors(std::error::Error::source(error), |cause| cause.source());
        let cause = causes().next().map_or_else(|| error.to_string(), ToString::to_string);
        let message = format!("cannot connect to {addr}: {cause}");
        let mut inner = causes().filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref());
        if inner.any(|cause| cause.is::<Rejected>()) {
            let (seeds, mut rejected) = (self.seeds(), self.rejected.lock());
            rejected.extend(seeds.iter().find(|seed| *seed == addr).cloned());
            if seeds.iter().all(|seed| rejected.contains(seed)) {
                rejected.clear();
                return Error::tls(message);
            }
        }
        Error::unreachable(message)
    }
}

async fn within<T>(timeout: Duration, addr: &str, attempt: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late = |_| Error::unreachable(format_args!("{addr} did not answer within {timeout:?}"));
    tokio::time::timeout(timeout, attempt).await.map_err(late)?
}

/// Checks the form `host:port`.
pub fn endpoint(addr: &str) -> Result<Endpoint, Error> {
    let bad =
        |why: &str| Error::refused(tonic::Code::InvalidArgument, format!("`{addr}` is not a valid address: {why}"));
    let uri: Uri = format!("http://{addr}").parse().map_err(|_| bad("write host:port"))?;
    if uri.port_u16().is_none() || uri.path() != "/" {
        return Err(bad("write host:port"));
    }
    Ok(Endpoint::from(uri)
        .initial_stream_window_size(limits::CLIENT_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CLIENT_CONNECTION_WINDOW_BYTES)
        .max_frame_size(limits::CLIENT_FRAME_BYTES))
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;

    use super::*;

    #[tokio::test]
    async fn the_cluster_is_unreachable_only_if_every_address_refuses() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.expect("a free port");
        let listening = listener.local_addr().expect("bound").to_string();
        // The discard port, which is never assigned as an ephemeral port.
        let closed = "127.0.0.1:9".to_owned();
        let within = Duration::from_millis(limits::CLIENT_REFUSED_MS);
        let nodes = |addrs: &[&String]| Nodes::new(env.clone(), addrs.iter().map(ToString::to_string).collect(), true);
        let error = nodes(&[&closed]).check_reachable(within).await.expect_err("nothing listens");
        assert_eq!(error.reason(), crate::error::reason::UNREACHABLE);
        assert!(error.message().contains(&closed) && !error.is_unknown(), "{error}");
        nodes(&[&closed, &listening]).check_reachable(within).await.expect("one address accepts");
    }

    #[tokio::test]
    async fn callers_that_give_up_early_do_not_cancel_the_connection() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.expect("a free port");
        let nodes = Arc::new(Nodes::new(env, vec![listener.local_addr().expect("bound").to_string()], true));
        assert!(futures::FutureExt::now_or_never(nodes.pick()).is_none());
        let search = nodes.tasks.lock()[&Task::Search].clone();
        search.await.expect("it connects");
        assert_eq!(nodes.book.lock().connects, 1);
    }

    #[tokio::test]
    async fn long_calls_beyond_the_limit_get_further_connections_until_they_end() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.expect("a free port");
        let nodes = Arc::new(Nodes::new(env, vec![listener.local_addr().expect("bound").to_string()], true));
        let node = nodes.pick().await.expect("it connects");
        let extra_for = |count| {
            let _calls: Vec<_> = (0..count).map(|_| nodes.for_long_call(node.clone())).collect();
            node.carriers.extra.lock().len()
        };
        let limit = limits::CLIENT_LONG_CALLS_PER_CONNECTION;
        assert_eq!([limit - 1, limit + 1, 2 * limit + 1, 1].map(extra_for), [0, 1, 2, 0]);
    }

    #[test]
    fn addresses_are_host_and_port() {
        assert!(endpoint("127.0.0.1:7411").is_ok());
        assert!(endpoint("[::1]:7411").is_ok());
        assert!(endpoint("node-1.example:7411").is_ok());
        for bad in ["", "localhost", "http://localhost:1", "a:b", "a:1/x"] {
            assert!(endpoint(bad).is_err(), "{bad:?}");
        }
    }
}
