//! The gRPC connections to the other nodes. They are made through `env::Net`, which resolves the address again each time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use wharf_base::env::link::{Keepalive, Link, NO_PING_TIMEOUT, Rate};
use wharf_base::env::{BoxStream, Net};
use wharf_base::proto::internal::peer_client::PeerClient;
use wharf_base::types::{NodeId, limits};

use super::greeting::greet;
use super::peers::Peers;

/// After a connect times out, forwarded calls fail at once for this long. Otherwise each queued call would make its own attempt,
/// one after the other.
const FAIL_TOGETHER: Duration = Duration::from_millis(50);

/// What a connection is used for. Each purpose has its own, so that a large transfer cannot delay heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Heartbeats, votes and other small messages.
    Raft,
    Log,
    Snapshot,
    /// Client calls that a follower forwards.
    Forward,
    /// Probes of a node that may not be a member, or of a member at a different address.
    Probe,
}

/// This node's connections, one per peer and purpose. Each is kept until the peer's address changes.
pub struct Channels {
    peers: Arc<Peers>,
    keepalive: Keepalive,
    open: Mutex<BTreeMap<(NodeId, Purpose), (String, Channel)>>,
}

impl Channels {
    pub fn new(peers: Arc<Peers>, keepalive: Keepalive) -> Self {
        Self { peers, keepalive, open: Mutex::default() }
    }

    /// A channel to `addr`, which connects on first use and reconnects after a failure.
    pub fn get(&self, node: NodeId, addr: &str, purpose: Purpose) -> Channel {
        let mut open = self.open.lock();
        if let Some((known, channel)) = open.get(&(node, purpose))
            && known == addr
        {
            return channel.clone();
        }
        let channel = self.dial(node, addr, purpose);
        open.insert((node, purpose), (addr.to_owned(), channel.clone()));
        channel
    }

    /// Drops the connections to the nodes for which `members` returns false.
    pub fn keep(&self, members: impl Fn(NodeId) -> bool) {
        self.open.lock().retain(|(node, _), _| members(*node));
    }

    /// Makes the next call use a new connection.
    pub fn forget(&self, node: NodeId, purpose: Purpose) {
        self.open.lock().remove(&(node, purpose));
    }

    fn dial(&self, node: NodeId, addr: &str, purpose: Purpose) -> Channel {
        let peers = Arc::clone(&self.peers);
        let (addr, keepalive) = (addr.to_owned(), self.keepalive);
        let silent = Arc::new(Mutex::new(None::<Instant>));
        let connector = tower::service_fn(move |_: http::Uri| {
            let net = Arc::clone(&peers.env().net);
            let limit = peers.timeouts(node).of(limits::PEER_CONNECT_MS);
            let addr = addr.clone();
            let silent = Arc::clone(&silent);
            async move {
                let just_now = silent.lock().is_some_and(|at| at.elapsed() < FAIL_TOGETHER);
                if just_now && purpose == Purpose::Forward {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                let connected = connect(&*net, &addr, limit).await;
                if connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                    *silent.lock() = Some(Instant::now());
                }
                connected.map(|stream| TokioIo::new(Link::default().watch(stream, keepalive, Rate::PEER)))
            }
        });
        // The connector knows the address; the URI only fills the `:authority` header.
        let mut endpoint = Endpoint::from_static("http://peer");
        // Raft's own calls have the cluster id in their envelope. See `api::request::cluster_id`.
        if purpose == Purpose::Forward {
            let cluster = format!("wharf-cluster/{:x}", self.peers.cluster_id());
            endpoint = endpoint.user_agent(cluster).expect("it is ASCII");
        }
        endpoint
            .initial_stream_window_size(limits::PEER_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(limits::PEER_CONNECTION_WINDOW_BYTES)
            .max_frame_size(limits::PEER_FRAME_BYTES)
            .http2_keep_alive_interval(keepalive.interval)
            .keep_alive_timeout(NO_PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(connector)
    }

    pub fn client(&self, node: NodeId, addr: &str, purpose: Purpose) -> PeerClient<Channel> {
        client_of(self.get(node, addr, purpose))
    }
}

/// Each step takes one round trip and has its own timeout, so a dead host is noticed soon, and a distant one has time.
async fn connect(net: &dyn Net, addr: &str, limit: Duration) -> io::Result<BoxStream> {
    let stream = timeout(limit, net.connect(addr)).await??;
    let stream = timeout(limit, net.secure(addr, stream)).await??;
    timeout(limit, greet(stream)).await?
}

pub fn client_of(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
}
