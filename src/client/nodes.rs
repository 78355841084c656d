//! Chooses the node to send requests to, and keeps the connections.
//!
//! Requests go to the leader if it is known, and otherwise to the seeds (the configured addresses) in turn. After a
//! failure, the client moves to the next node at once. If the failed node was the leader, it is forgotten.
//!
//! Only the seeds are trusted to be the right cluster. A connection to any other address names the cluster's id, and a
//! node of another cluster rejects its requests.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::{Endpoint, Uri};
use wharf_base::env::Env;
use wharf_base::env::link::{Keepalive, Link, NO_PING_TIMEOUT, Rate};
use wharf_base::types::limits;

use super::Error;
use super::call::check_cluster;
use super::security::{Channel, Credentials, Rejected};

/// Response metadata that names the leader's client address.
pub(super) const LEADER_KEY: &str = "wharf-leader";
/// The response metadata key for the cluster's id. The client sends the id back in its user agent, under the same name.
const CLUSTER_KEY: &str = "wharf-cluster";

/// Delay between two rounds of connection attempts that were all refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// A caller waits this long for a connection before it tries another node.
const CONNECT: Duration = Duration::from_millis(limits::CLIENT_CONNECT_MS);
/// The attempt continues for this long. Starting again would put it at the end of a busy node's queue.
const HANDSHAKE: Duration = Duration::from_millis(limits::TLS_HANDSHAKE_MS);

type Attempt = Shared<BoxFuture<'static, Result<Node, Error>>>;

/// One client's view of a cluster's nodes.
pub(super) struct Nodes {
    env: Env,
    pub keepalive: Keepalive,
    pub credentials: Arc<Credentials>,
    /// Seeds whose TLS handshake was rejected since a connection last succeeded.
    rejected: Mutex<HashSet<String>>,
    follow_leader: bool,
    book: Mutex<AddressBook>,
    /// Serializes connects, so that a waiting caller finds either the connection or the next address to try.
    connecting: Arc<tokio::sync::Mutex<()>>,
    /// The connections that are being made, by address.
    attempts: Mutex<HashMap<String, Attempt>>,
    /// The time over which a large fleet spreads its reconnects; see `worker::spread`. Timeouts and ping intervals grow with it.
    pub fleet_window: Mutex<Duration>,
    /// When the last leader probe started.
    last_probe: Mutex<Option<Instant>>,
    /// The cluster's id, once a node has returned it.
    cluster: Mutex<Option<String>>,
}

struct AddressBook {
    seeds: Vec<String>,
    /// Index of the seed to use while no leader is known.
    cursor: usize,
    leader: Option<String>,
    /// A reported leader that was unreachable, and until when hints to it are ignored.
    avoided: Option<(String, Instant)>,
    /// Holds only seeds and the leader, so it is bounded.
    open: HashMap<String, Node>,
    connects: u64,
}

/// A connected node.
#[derive(Clone)]
pub(super) struct Node {
    pub addr: Arc<str>,
    pub channel: Channel,
    link: Link,
    /// How much later than configured this connection is pinged.
    pub ping_delay: Duration,
    /// Distinguishes connections to one address, so that a late failure report never closes a newer one.
    number: u64,
}

impl Nodes {
    /// `addrs` must contain at least one `host:port`.
    pub fn new(env: Env, addrs: Vec<String>, follow_leader: bool) -> Self {
        let book =
            AddressBook { seeds: addrs, cursor: 0, leader: None, avoided: None, open: HashMap::new(), connects: 0 };
        Self {
            env,
            keepalive: Keepalive::TO_NODES,
            credentials: Arc::default(),
            rejected: Mutex::default(),
            follow_leader,
            book: Mutex::new(book),
            connecting: Arc::default(),
            attempts: Mutex::default(),
            fleet_window: Mutex::default(),
            last_probe: Mutex::new(None),
            cluster: Mutex::new(None),
        }
    }

    /// The same seeds and settings, with new connections that use other credentials.
    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        let nodes = Self::new(self.env.clone(), self.seeds(), self.follow_leader);
        Self { keepalive: self.keepalive, credentials: Arc::new(credentials), ..nodes }
    }

    pub fn env(&self) -> &Env {
        &self.env
    }

    /// The addresses that the client was built with.
    pub fn seeds(&self) -> Vec<String> {
        self.book.lock().seeds.clone()
    }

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

    /// A connection keeps the certificate of its handshake, so new calls need new connections after a renewal.
    fn close_outdated(&self) {
        if self.credentials.take_renewal() {
            self.book.lock().open.clear();
        }
    }

    /// Returns a connection to the preferred node.
    pub async fn pick(self: &Arc<Self>) -> Result<Node, Error> {
        self.close_outdated();
        if let Some(node) = self.book.lock().preferred().1 {
            return Ok(node);
        }
        let one_at_a_time = self.connecting.clone().lock_owned().await;
        let addr = match self.book.lock().preferred() {
            (_, Some(node)) => return Ok(node),
            (addr, None) => addr,
        };
        // Connect in a separate task: under a backlog, the caller that gets the lock is about to time out.
        let nodes = self.clone();
        let connect = tokio::spawn(async move {
            let _turn = one_at_a_time;
            nodes.connect(&addr).await.inspect_err(|_| nodes.book.lock().unreachable(&addr, Instant::now()))
        });
        connect.await.map_err(Error::unreachable)?
    }

    /// Whether a leader is known and is not `node`.
    pub fn other_leads(&self, node: &Node) -> bool {
        self.book.lock().leader.as_deref().is_some_and(|leader| leader != &*node.addr)
    }

    /// Whether the client follows the leader but does not know one.
    pub fn seeks_leader(&self) -> bool {
        self.follow_leader && self.book.lock().leader.is_none()
    }

    /// Closes the connections to other nodes once their calls have ended.
    pub fn close_others(&self, node: &Node) {
        self.book.lock().open.retain(|addr, _| **addr == *node.addr);
    }

    /// Whether a leader probe may start now. All callers share one probe per interval.
    pub fn may_probe(&self, now: Instant, every: Duration) -> bool {
        let mut last_probe = self.last_probe.lock();
        let may = self.follow_leader && last_probe.is_none_or(|at| now.saturating_duration_since(at) >= every);
        if may {
            *last_probe = Some(now);
        }
        may
    }

    /// Returns a connection to `addr`, whether or not that is the leader.
    pub async fn node(self: &Arc<Self>, addr: &str) -> Result<Node, Error> {
        self.close_outdated();
        if let Some(node) = self.book.lock().open.get(addr) {
            return Ok(node.clone());
        }
        self.connect(addr).await
    }

    /// Drops a failed connection and moves on to another node.
    pub fn drop_connection(&self, node: &Node) {
        node.link.distrust();
        let mut book = self.book.lock();
        if book.open.get(&*node.addr).is_some_and(|open| open.number == node.number) {
            book.open.remove(&*node.addr);
            book.leave(&node.addr);
        }
    }

    /// Moves on from a node that responded but cannot serve now. A seed's connection stays open.
    pub fn leave(&self, node: &Node) {
        self.book.lock().leave(&node.addr);
    }

    pub fn leave_or_drop(&self, node: &Node, broken: bool) {
        if broken { self.drop_connection(node) } else { self.leave(node) }
    }

    /// Reads the cluster's id and the leader's address from response metadata.
    pub fn learn(&self, metadata: &MetadataMap) {
        if let Some(id) = metadata.get(CLUSTER_KEY).and_then(|value| value.to_str().ok()) {
            let mut cluster = self.cluster.lock();
            if cluster.as_deref() != Some(id) {
                *cluster = Some(id.to_owned());
            }
        }
        if let Some(addr) = metadata.get(LEADER_KEY).and_then(|value| value.to_str().ok()) {
            self.set_leader(addr);
        }
    }

    /// Records a hint about the leader's address. An empty address is ignored.
    pub fn set_leader(&self, addr: &str) {
        if self.follow_leader && !addr.is_empty() {
            self.book.lock().set_leader(addr, Instant::now());
        }
    }

    /// Starts or joins the attempt to connect to `addr`, which outlives the caller.
    async fn connect(self: &Arc<Self>, addr: &str) -> Result<Node, Error> {
        let start = || {
            let (nodes, addr) = (self.clone(), addr.to_owned());
            let task = tokio::spawn(async move {
                let result = nodes.open(&addr).await;
                nodes.attempts.lock().remove(&addr);
                result
            });
            task.map(|result| result.map_err(Error::unreachable)?).boxed().shared()
        };
        let attempt = {
            let mut attempts = self.attempts.lock();
            // One that has ended without removing itself was cancelled with its runtime.
            attempts.retain(|_, attempt| attempt.peek().is_none());
            attempts.entry(addr.to_owned()).or_insert_with(start).clone()
        };
        within(self.connect_timeout(), addr, attempt).await
    }

    fn connect_timeout(&self) -> Duration {
        CONNECT + 3 * *self.fleet_window.lock()
    }

    async fn open(&self, addr: &str) -> Result<Node, Error> {
        let is_seed = self.book.lock().seeds.iter().any(|seed| seed == addr);
        let cluster = self.cluster.lock().clone().filter(|_| !is_seed);
        let (link, ping_delay) = (Link::default(), *self.fleet_window.lock() / 6);
        let channel = within(HANDSHAKE, addr, self.dial(addr, cluster, link.clone(), ping_delay)).await?;
        self.rejected.lock().clear();
        let mut book = self.book.lock();
        book.connects += 1;
        let node = Node { addr: addr.into(), channel, link, ping_delay, number: book.connects };
        // The avoided leader was only slow to connect.
        if book.avoided.take_if(|(avoided, _)| avoided == addr).is_some() && book.leader.is_none() {
            book.leader = Some(addr.to_owned());
        }
        if is_seed || book.leader.as_deref() == Some(addr) {
            book.open.insert(addr.to_owned(), node.clone());
        }
        Ok(node)
    }
}

async fn within<T>(timeout: Duration, addr: &str, attempt: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late = |_| Error::unreachable(format_args!("{addr} did not answer within {timeout:?}"));
    tokio::time::timeout(timeout, attempt).await.map_err(late)?
}

impl AddressBook {
    fn preferred(&self) -> (String, Option<Node>) {
        let addr = self.leader.as_ref().unwrap_or(&self.seeds[self.cursor]);
        (addr.clone(), self.open.get(addr).cloned())
    }

    fn leave(&mut self, addr: &str) {
        if self.leader.as_deref() == Some(addr) {
            self.forget_leader();
        }
        // Also skip it as a seed.
        if self.seeds[self.cursor] == addr {
            self.cursor = (self.cursor + 1) % self.seeds.len();
        }
    }

    /// Records that connecting to `addr` failed.
    fn unreachable(&mut self, addr: &str, now: Instant) {
        if self.leader.as_deref() == Some(addr) {
            let given = self.seeds.iter().any(|seed| seed == addr);
            let ms = if given { limits::CLIENT_AVOID_SEED_MS } else { limits::CLIENT_AVOID_LEADER_MS };
            self.avoided = Some((addr.to_owned(), now + Duration::from_millis(ms)));
        }
        self.leave(addr);
    }

    fn set_leader(&mut self, addr: &str, now: Instant) {
        if self.avoided.as_ref().is_some_and(|(avoided, until)| avoided == addr && now < *until) {
            return;
        }
        if self.leader.as_deref() != Some(addr) {
            self.forget_leader();
            self.leader = Some(addr.to_owned());
        }
    }

    fn forget_leader(&mut self) {
        if let Some(leader) = self.leader.take()
            && !self.seeds.contains(&leader)
        {
            self.open.remove(&leader);
        }
    }
}

/// Checks the form `host:port`.
pub(super) fn endpoint(addr: &str) -> Result<Endpoint, Error> {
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

impl Nodes {
    /// Connects to `addr`. With `cluster`, also checks that the node belongs to that cluster.
    async fn dial(
        &self,
        addr: &str,
        cluster: Option<String>,
        link: Link,
        ping_delay: Duration,
    ) -> Result<Channel, Error> {
        self.credentials.check_address(addr).map_err(Error::unreachable)?;
        let keepalive = Keepalive { interval: self.keepalive.interval + ping_delay, ..self.keepalive };
        let (tcp_timeout, mut next_total_timeout) = (self.connect_timeout(), HANDSHAKE);
        let mut endpoint = endpoint(addr)?
            // A little late, or it would race with a worker's own pings and double their cost.
            .http2_keep_alive_interval(keepalive.interval + keepalive.interval.min(keepalive.timeout) / 2)
            .keep_alive_timeout(NO_PING_TIMEOUT)
            .keep_alive_while_idle(true);
        if let Some(id) = &cluster {
            endpoint = endpoint.user_agent(format!("{CLUSTER_KEY}/{id}")).map_err(Error::unreachable)?;
        }
        let (net, credentials, target) = (self.env.net.clone(), self.credentials.clone(), Arc::<str>::from(addr));
        let connector = tower::service_fn(move |_: Uri| {
            let (net, credentials, target, link) = (net.clone(), credentials.clone(), target.clone(), link.clone());
            // A channel reconnects by itself for its next call, which cannot move to another node meanwhile.
            let total_timeout = std::mem::replace(&mut next_total_timeout, tcp_timeout);
            async move {
                let connect = async {
                    credentials.secure(&target, tokio::time::timeout(tcp_timeout, net.connect(&target)).await??).await
                };
                let connected = tokio::time::timeout(total_timeout, connect).await;
                let stream = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
                stream.map(|stream| TokioIo::new(link.watch(stream, keepalive, Rate::CLIENT)))
            }
        });
        let plain = endpoint.connect_with_connector(connector).await.map_err(|error| self.failed(addr, &error))?;
        if cluster.is_some() {
            // Failing here makes the client avoid the address, instead of following the same hint after every call. The
            // token is not sent before the cluster is known to be the right one.
            let checked = check_cluster(Channel { plain: plain.clone(), credentials: Arc::default() }, HANDSHAKE).await;
            checked.map_err(|error| Error::unreachable(format_args!("cannot use {addr}: {}", error.message())))?;
        }
        Ok(Channel { plain, credentials: self.credentials.clone() })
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

#[cfg(test)]
mod tests {
    use super::*;

    fn book(seeds: &[&str]) -> AddressBook {
        let seeds = seeds.iter().map(ToString::to_string).collect();
        AddressBook { seeds, cursor: 0, leader: None, avoided: None, open: HashMap::new(), connects: 0 }
    }

    #[test]
    fn a_failed_node_is_skipped() {
        let mut book = book(&["a:1", "b:1", "c:1"]);
        assert_eq!(book.preferred().0, "a:1");
        book.leave("a:1");
        assert_eq!(book.preferred().0, "b:1");
        let now = Instant::now();
        book.set_leader("z:1", now);
        assert_eq!(book.preferred().0, "z:1");
        book.leave("z:1");
        assert_eq!(book.preferred().0, "b:1");
        book.set_leader("b:1", now);
        book.leave("b:1");
        assert_eq!(book.preferred().0, "c:1", "a dead leader is not asked again as a seed");
        book.leave("a:1");
        assert_eq!(book.preferred().0, "c:1", "failures of other nodes change nothing");
    }

    #[test]
    fn an_unreachable_leader_is_avoided_for_a_while() {
        let mut book = book(&["a:1", "b:1"]);
        let now = Instant::now();
        book.set_leader("z:1", now);
        book.unreachable("z:1", now);
        book.set_leader("z:1", now);
        assert_eq!(book.preferred().0, "a:1", "a seed forwards");
        book.set_leader("y:1", now);
        assert_eq!(book.preferred().0, "y:1", "a different leader is followed");
        book.set_leader("z:1", now + Duration::from_millis(limits::CLIENT_AVOID_LEADER_MS));
        assert_eq!(book.preferred().0, "z:1");
    }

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
        drop(nodes.connecting.lock().await);
        assert_eq!(nodes.book.lock().connects, 1);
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
