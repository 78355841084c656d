//! Accepts connections for the node's listeners: limits their number, runs TLS handshakes, and adapts them for tonic.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::{FutureExt, Stream, StreamExt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::server::{Connected, TcpConnectInfo};
use wharf_base::env::link::{Keepalive, Link, Rate};
use wharf_base::env::{BoxStream, Listener};

use crate::auth::{Proof, Remote};
use crate::config::ListenerKind;
use crate::tls::Tls;

/// The pause after a failed `accept`, for example when file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A connection that has waited this long for its handshake to start is closed, so that CPU time goes to handshakes that can
/// finish before their clients give up.
const MAX_HANDSHAKE_QUEUE: Duration = Duration::from_secs(3);

/// Clients get half of this many open files, and most of those beyond.
const SHARED_FILES: usize = 8_192;

/// Raises the soft limit on open files, often only 1,024, to the hard limit.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// The connection limits of the client listener and of each other listener.
///
/// Together they leave a quarter of the open-file limit, up to 2,048 files, for the log, snapshots and outgoing connections.
pub(super) fn connection_limits(configured: usize) -> (usize, usize) {
    let files = getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok()).unwrap_or(usize::MAX);
    let shared = files.min(SHARED_FILES);
    let other = shared / 8 + (files - shared) / 16;
    let (client, other) = (configured.min(files - shared / 4 - 2 * other), configured.min(other));
    if client < configured {
        tracing::info!(files, client, "the limit on open files (ulimit -n) allows fewer than limits.connections");
    }
    (client, other)
}

/// The connections of a listener, at most `limit` at a time. Further ones wait in the kernel's backlog.
pub fn incoming(
    listener: Box<dyn Listener>,
    name: &'static str,
    limit: usize,
) -> impl Stream<Item = io::Result<Connection>> {
    futures::stream::unfold(Limited::new(listener, limit), move |mut listener| async move {
        loop {
            match listener.connection().await {
                Ok(connection) => return Some((Ok(connection), listener)),
                Err(error) => {
                    tracing::warn!(listener = name, %error, "could not accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    })
}

/// A listener with a connection limit, so that clients cannot use up the file descriptors that the log needs.
pub struct Limited {
    listener: Box<dyn Listener>,
    permits: Arc<Semaphore>,
}

impl Limited {
    pub fn new(listener: Box<dyn Listener>, limit: usize) -> Self {
        Self { listener, permits: Arc::new(Semaphore::new(limit)) }
    }

    async fn connection(&mut self) -> io::Result<Connection> {
        let permit = self.permits.clone().acquire_owned().await.map_err(io::Error::other)?;
        let (stream, peer) = self.listener.accept().await?;
        Ok(Connection { stream, local: self.listener.local_addr().ok(), peer, _permit: permit })
    }
}

impl Listener for Limited {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        async move {
            let connection = self.connection().await?;
            let peer = connection.peer;
            Ok((Box::pin(connection) as BoxStream, peer))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A listener, and how its connections are secured and limited.
pub(super) struct Port {
    pub kind: ListenerKind,
    pub listener: Box<dyn Listener>,
    pub limit: usize,
    pub tls: Option<Arc<Tls>>,
    /// Runs TLS handshakes, if they are not to run on the caller's threads.
    pub handshakes: Option<tokio::runtime::Handle>,
}

impl Port {
    /// The connections that have passed the handshake, if there is one.
    pub fn connections(self) -> Pin<Box<dyn Stream<Item = (BoxStream, Remote)> + Send>> {
        let Self { kind, listener, limit, tls, handshakes: runtime } = self;
        let remote = |addr, proof| Remote { addr, link: Link::default(), proof };
        let accepted = incoming(listener, kind.as_str(), limit).filter_map(|connection| ready(connection.ok()));
        let accepted = accepted.map(|connection| (connection.peer, Box::pin(connection) as BoxStream));
        let Some(tls) = tls.filter(|tls| tls.covers(kind)) else {
            return accepted.map(move |(addr, stream)| (stream, remote(addr, Proof::Nothing))).boxed();
        };
        let handshakes = accepted.map(move |(addr, stream)| {
            let (tls, accepted) = (tls.clone(), tokio::time::Instant::now());
            runtime.clone().unwrap_or_else(tokio::runtime::Handle::current).spawn(async move {
                if accepted.elapsed() > MAX_HANDSHAKE_QUEUE {
                    return None;
                }
                tls.accept(kind, stream, addr).await.map(|(stream, proof)| (stream, remote(addr, proof)))
            })
        });
        handshakes.buffer_unordered(limit).filter_map(|secured| ready(secured.ok().flatten())).boxed()
    }
}

/// A gRPC connection that is closed once it is dead.
pub(super) struct Accepted {
    stream: BoxStream,
    remote: Remote,
    /// Held while it is one of the connections that share their threads with Raft.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Accepted {
    pub fn new(
        (stream, remote): (BoxStream, Remote),
        keepalive: Keepalive,
        rate: Rate,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { stream: remote.link.watch(stream, keepalive, rate), remote, _permit: permit }
    }
}

impl Connected for Accepted {
    type ConnectInfo = Remote;

    fn connect_info(&self) -> Remote {
        self.remote.clone()
    }
}

/// An accepted connection, which counts against the limit until it is dropped.
pub struct Connection {
    stream: BoxStream,
    local: Option<SocketAddr>,
    peer: SocketAddr,
    _permit: OwnedSemaphorePermit,
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        TcpConnectInfo { local_addr: self.local, remote_addr: Some(self.peer) }
    }
}

/// Implements reading and writing through the field `stream`.
macro_rules! delegate_io {
    ($name:ident) => {
        impl AsyncRead for $name {
            fn poll_read(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                self.stream.as_mut().poll_read(cx, buf)
            }
        }

        impl AsyncWrite for $name {
            fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
                self.stream.as_mut().poll_write(cx, buf)
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                self.stream.as_mut().poll_write_vectored(cx, bufs)
            }

            fn is_write_vectored(&self) -> bool {
                self.stream.is_write_vectored()
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                self.stream.as_mut().poll_flush(cx)
            }

            fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                self.stream.as_mut().poll_shutdown(cx)
            }
        }
    };
}

delegate_io!(Connection);
delegate_io!(Accepted);

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use wharf_base::env::Env;

    use super::*;

    #[test]
    fn connections_leave_files_for_the_log() {
        let files = getrlimit(Resource::Nofile).current.expect("Linux has a limit") as usize;
        let (client, other) = connection_limits(usize::MAX);
        assert!(other > 0 && client + 2 * other + files.min(SHARED_FILES) / 4 <= files);
        assert_eq!(connection_limits(2), (2, 2));
    }

    #[tokio::test]
    async fn a_connection_over_the_limit_waits_until_another_closes() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound").to_string();
        let mut connections = std::pin::pin!(incoming(listener, "test", 2));
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(env.net.connect(&addr).await.expect("the backlog has room"));
        }
        let one = connections.next().await.expect("accepted").expect("no error");
        let _two = connections.next().await.expect("accepted").expect("no error");
        assert!(connections.next().now_or_never().is_none(), "the limit is reached");
        drop(one);
        connections.next().await.expect("accepted").expect("no error");
    }

    #[tokio::test]
    async fn the_limit_also_applies_through_the_listener_trait() {
        let env = Env::real();
        let mut listener = Limited::new(env.net.bind("127.0.0.1:0").await.expect("a free port"), 1);
        let addr = listener.local_addr().expect("bound").to_string();
        let _clients =
            [env.net.connect(&addr).await, env.net.connect(&addr).await].map(|client| client.expect("connected"));
        let one = listener.accept().await.expect("accepted");
        assert!(listener.accept().now_or_never().is_none(), "the limit is reached");
        drop(one);
        listener.accept().await.expect("accepted");
    }
}
