//! A common interface to the systems that Wharf is compared with.
//!
//! A peer's client is used as its documentation shows, with explicit acks, one for each package.

pub mod kafka;
pub mod nats;
pub mod rabbit;
pub mod redis;

use anyhow::Result;
use bytes::Bytes;
use futures::future::BoxFuture;

/// A running peer.
pub trait Peer: Clone + Send + Sync + 'static {
    type Producer: Producer;
    type Consumer: Consumer;

    /// Creates the queues, durable on three nodes. Returns the node that leads the first.
    fn declare(&self, queues: usize) -> impl Future<Output = Result<usize>> + Send;

    /// The same peer, for clients that do not connect to `node`.
    fn without(&self, node: usize) -> Self;

    fn producer(&self, number: usize) -> impl Future<Output = Result<Self::Producer>> + Send;

    /// Consumes one queue, with at most `prefetch` unacknowledged packages.
    fn consumer(
        &self,
        number: usize,
        queue: usize,
        prefetch: usize,
    ) -> impl Future<Output = Result<Self::Consumer>> + Send;

    /// Waits until consumers that have just connected can receive packages.
    fn ready(&self, _consumers: &[Self::Consumer]) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// Resolves when a publish is confirmed or has failed.
pub type Confirm = BoxFuture<'static, Result<()>>;

pub type Headers = Vec<(&'static str, String)>;

pub trait Producer: Clone + Send + Sync + 'static {
    /// Sends a package without waiting for its confirmation.
    fn publish(&self, queue: usize, body: Bytes, headers: Headers) -> impl Future<Output = Result<Confirm>> + Send;
}

pub trait Consumer: Send + 'static {
    /// Receives the next package, passes its body to `seen` and acks it. Returns false when the stream has ended.
    fn work_one(&mut self, seen: impl FnOnce(&[u8]) + Send) -> impl Future<Output = Result<bool>> + Send;
}

/// The name of queue `number`.
fn queue_name(number: usize) -> String {
    format!("bench{number}")
}
