//! The injected environment: wall clock, network and randomness. The disk is injected separately (`storage::disk`).
//! Elapsed time comes from Tokio, whose clock a simulation can pause.
//!
//! Invariants: no other module opens a socket, reads the wall clock or generates random numbers, which `clippy.toml`
//! enforces. A whole node can therefore run in a seeded simulation.

pub mod link;
mod real;
mod resolving;

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

#[doc(hidden)]
pub use self::resolving::resolving;
use crate::types::Wall;

/// The clock, network and random source of a node or a client. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    pub clock: Arc<dyn Clock>,
    pub net: Arc<dyn Net>,
    pub random: Arc<dyn Random>,
}

impl Env {
    /// The operating system's clock, TCP sockets and random source.
    pub fn real() -> Self {
        Self {
            clock: Arc::new(real::SystemClock),
            net: resolving(Arc::new(real::Tcp)),
            random: Arc::new(real::SystemRandom),
        }
    }
}

/// The wall clock.
pub trait Clock: Send + Sync {
    fn wall(&self) -> Wall;

    /// The time in microseconds, at this clock's resolution. Readings are comparable between processes on a host.
    fn micros(&self) -> u64 {
        self.wall().0.saturating_mul(1_000)
    }

    /// The wall clock, for callers that can accept a reading a few milliseconds old.
    fn roughly(&self) -> Wall {
        self.wall()
    }
}

/// Randomness for ids, incarnations and jitter.
pub trait Random: Send + Sync {
    fn next(&self) -> u64;
}

/// Opens sockets. Addresses are `host:port` and are resolved on each call. All sockets have `TCP_NODELAY` set.
pub trait Net: Send + Sync {
    /// Binds to `addr` and starts listening.
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;
    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>>;

    /// Secures a new connection to the peer at `addr`, if peers use TLS.
    fn secure<'a>(&'a self, _addr: &'a str, stream: BoxStream) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(std::future::ready(Ok(stream)))
    }

    /// The socket addresses of `addr`.
    fn resolve<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Vec<std::net::SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(addr).await?.collect()) })
    }
}

/// Accepts connections.
pub trait Listener: Send + Sync {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, std::net::SocketAddr)>>;
    fn local_addr(&self) -> io::Result<std::net::SocketAddr>;
}

/// A connected stream of bytes.
pub trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// A boxed [`Stream`].
pub type BoxStream = Pin<Box<dyn Stream>>;
