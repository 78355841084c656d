//! Chooses the connection for each request, by the rules of `docs/reference/client-protocol.md`.
//!
//! Requests use the *current* connection. If there is none, they wait for a search among the seeds (the configured
//! addresses). When a response names another leader, a background probe connects to it, and that connection becomes the
//! current one once the leader has answered. [`search`] does both, [`dial`] makes connections, and [`book`] holds the state.
//!
//! Only the seeds are trusted to be the right cluster. A connection to any other address names the cluster's id, and a
//! node of another cluster rejects its requests.

mod book;
mod dial;
mod search;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use wharf_base::env::Env;
use wharf_base::env::link::{Keepalive, Link};

use self::book::AddressBook;
pub(super) use self::dial::endpoint;
use super::Error;
use super::security::{Channel, Credentials};

/// Response metadata that names the leader's client address.
pub(super) const LEADER_KEY: &str = "wharf-leader";
/// The response metadata key for the cluster's id. The client sends the id back in its user agent, under the same name.
const CLUSTER_KEY: &str = "wharf-cluster";

/// Work that callers share. It runs in its own task, because under a backlog the caller that starts it is about to time out.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Task {
    Connect(String),
    Search,
    Follow(String),
}

type Outcome = Shared<BoxFuture<'static, Result<Node, Error>>>;

/// One client's view of a cluster's nodes.
pub(super) struct Nodes {
    env: Env,
    pub keepalive: Keepalive,
    pub credentials: Arc<Credentials>,
    /// Seeds whose TLS handshake was rejected since a connection last succeeded.
    rejected: Mutex<HashSet<String>>,
    follow_leader: bool,
    book: Mutex<AddressBook>,
    tasks: Mutex<HashMap<Task, Outcome>>,
    /// The time over which a large fleet spreads its reconnects; see `worker::spread`. Timeouts and ping intervals grow with it.
    pub fleet_window: Mutex<Duration>,
    /// How long the next handshake may take. It grows until a connection succeeds.
    handshake_limit: Mutex<Duration>,
    /// When the last leader probe started.
    last_probe: Mutex<Option<Instant>>,
    /// The cluster's id, once a node has returned it.
    cluster: Mutex<Option<String>>,
    /// Whether the cluster has ever accepted a call or a session of this client.
    pub was_accepted: std::sync::atomic::AtomicBool,
    /// The id that the seeds must have too, because the token belongs to that cluster.
    pub only_cluster: Option<String>,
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
    carriers: Arc<dial::Carriers>,
    /// Counts a long call against its connection.
    _long_call: Option<Arc<Channel>>,
}

impl Nodes {
    /// `addrs` must contain at least one `host:port`.
    pub fn new(env: Env, addrs: Vec<String>, follow_leader: bool) -> Self {
        Self {
            env,
            keepalive: Keepalive::TO_NODES,
            credentials: Arc::default(),
            rejected: Mutex::default(),
            follow_leader,
            book: Mutex::new(AddressBook::new(addrs)),
            tasks: Mutex::default(),
            fleet_window: Mutex::default(),
            handshake_limit: Mutex::new(dial::HANDSHAKE),
            last_probe: Mutex::new(None),
            cluster: Mutex::new(None),
            was_accepted: Default::default(),
            only_cluster: None,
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

    /// A connection keeps the certificate of its handshake, so new calls need new connections after a renewal.
    fn close_outdated(&self) {
        if self.credentials.take_renewal() {
            self.book.lock().close_all();
        }
    }

    /// Whether the client follows the leader but does not know one.
    pub fn seeks_leader(&self) -> bool {
        self.follow_leader && self.book.lock().leader().is_none()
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

    /// Closes a connection once its calls have ended, because it has failed or its node is cut off. The same address may
    /// lead to another node next time.
    pub fn drop_connection(&self, node: &Node) {
        node.link.distrust();
        self.book.lock().close(node, Instant::now());
    }

    /// Moves on from a node that responded but cannot serve now. A seed's connection stays open.
    pub fn leave(&self, node: &Node) {
        self.book.lock().leave(node);
    }

    /// Moves on from a node that has no leader, or holds a call as if it had none. It may be cut off from the others, so the
    /// connection is closed if its address can lead to another node. Otherwise the next search checks the connection.
    pub fn pass_over(&self, node: &Node) {
        let mut book = self.book.lock();
        if book.has_own_address(node) {
            book.leave(node);
            book.maybe_cut_off = true;
        } else {
            drop(book);
            self.drop_connection(node);
        }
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
            self.book.lock().set_leader(addr);
        }
    }

    /// Starts `task`, unless it is running.
    fn join<F>(self: &Arc<Self>, task: Task, work: impl FnOnce(Arc<Self>) -> F) -> Outcome
    where
        F: Future<Output = Result<Node, Error>> + Send + 'static,
    {
        let start = |task: &Task| {
            let (nodes, task, work) = (self.clone(), task.clone(), work(self.clone()));
            let running = tokio::spawn(async move {
                let result = work.await;
                nodes.tasks.lock().remove(&task);
                result
            });
            running.map(|result| result.map_err(Error::unreachable)?).boxed().shared()
        };
        let mut tasks = self.tasks.lock();
        // One that has ended without removing itself was cancelled with its runtime.
        tasks.retain(|_, outcome| outcome.peek().is_none());
        tasks.entry(task).or_insert_with_key(start).clone()
    }

    /// Extends a timeout in a large fleet, whose members all reconnect at once.
    fn patiently(&self, timeout: Duration) -> Duration {
        timeout + 3 * *self.fleet_window.lock()
    }
}
