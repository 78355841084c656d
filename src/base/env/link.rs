//! Detects dead connections without mistaking slow ones for them.
//!
//! An HTTP/2 ping waits behind everything that was written before it, so a fixed ping timeout closes connections that are
//! busy and slow. Here HTTP/2 only sends the pings. A connection is dead if it has received no byte at all for the
//! keepalive time, counted from when the slowest supported link would have delivered everything that was written.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::BoxStream;
use crate::types::limits;

/// The HTTP/2 ping timeout to use on a watched connection. It never expires.
pub const NO_PING_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// When a connection is probed, and when it is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// A connection is pinged after receiving nothing for this long.
    pub interval: Duration,
    /// It is closed after receiving nothing for this much longer.
    pub timeout: Duration,
}

impl Keepalive {
    /// The default of a node towards its clients.
    pub const TO_CLIENTS: Self = Self::of_millis(limits::KEEPALIVE_EVERY_MS, limits::KEEPALIVE_TIMEOUT_MS);
    /// The default between nodes.
    pub const TO_PEERS: Self = Self::of_millis(limits::PEER_KEEPALIVE_MS, limits::PEER_KEEPALIVE_TIMEOUT_MS);
    /// The default of a client towards a node.
    pub const TO_NODES: Self = Self::of_millis(limits::CLIENT_PING_EVERY_MS, limits::CLIENT_SILENCE_MS);

    const fn of_millis(interval: u64, timeout: u64) -> Self {
        Self { interval: Duration::from_millis(interval), timeout: Duration::from_millis(timeout) }
    }
}

/// The slowest link that timeouts allow for, in bytes per second.
#[derive(Clone, Copy, Debug)]
pub struct Rate(u64);

impl Rate {
    /// Between a client and a node.
    pub const CLIENT: Self = Self(limits::CLIENT_MIN_BYTES_PER_SECOND);
    /// Between nodes.
    pub const PEER: Self = Self(limits::PEER_MIN_BYTES_PER_SECOND);

    /// How long such a link takes to carry `bytes`.
    pub fn time_for(self, bytes: u64) -> Duration {
        Duration::from_micros(bytes.saturating_mul(1_000_000) / self.0)
    }
}

/// A handle on a watched connection, for the calls that run on it.
#[derive(Clone, Debug, Default)]
pub struct Link(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    tolerance_ms: AtomicU64,
    distrusted: AtomicBool,
    /// The last read returned data, so more may be waiting.
    unread: AtomicBool,
    write_blocked: AtomicBool,
}

impl Link {
    /// Makes reads and writes of `stream` fail once it is dead.
    pub fn watch(&self, stream: BoxStream, keepalive: Keepalive, rate: Rate) -> BoxStream {
        let period = (keepalive.interval.min(keepalive.timeout) / 4).max(Duration::from_millis(500));
        let mut ticks = interval_at(Instant::now() + period, period);
        // Time in which this process did not run is not the other side's silence.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Box::pin(Watched {
            stream,
            link: self.clone(),
            limit: keepalive.interval + keepalive.timeout,
            rate,
            ticks,
            heard: false,
            written: 0,
            in_transit: Duration::ZERO,
            silent: Duration::ZERO,
        })
    }

    /// Allows the other side to be silent for at least this long from now on.
    pub fn tolerate(&self, silence: Duration) {
        self.0.tolerance_ms.fetch_max(silence.as_millis() as u64, Relaxed);
    }

    /// Stops allowing for bytes in transit, because a call has already waited for them in vain.
    pub fn distrust(&self) {
        self.0.distrusted.store(true, Relaxed);
    }

    /// Whether HTTP/2 has stopped reading until it can write. Messages from the other side are then held up here.
    pub fn is_congested(&self) -> bool {
        self.0.unread.load(Relaxed) && self.0.write_blocked.load(Relaxed)
    }
}

struct Watched {
    stream: BoxStream,
    link: Link,
    limit: Duration,
    rate: Rate,
    ticks: Interval,
    /// Whether any byte arrived since the last tick.
    heard: bool,
    /// Bytes written since the last tick.
    written: u64,
    /// How long the slowest link would still need for what was written.
    in_transit: Duration,
    silent: Duration,
}

impl Watched {
    /// The result of an operation that would block.
    fn pending<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while self.ticks.poll_tick(cx).is_ready() {
            self.tick();
        }
        let limit = self.limit.max(Duration::from_millis(self.link.0.tolerance_ms.load(Relaxed)));
        if self.silent < limit || self.heard {
            return Poll::Pending;
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response for {limit:?}"))))
    }

    fn tick(&mut self) {
        let period = self.ticks.period();
        let added = self.rate.time_for(std::mem::take(&mut self.written));
        let mut in_transit = (self.in_transit + added).min(self.rate.time_for(limits::MAX_BYTES_IN_TRANSIT));
        if self.link.0.distrusted.swap(false, Relaxed) {
            in_transit = Duration::ZERO;
        }
        self.silent = match std::mem::take(&mut self.heard) {
            true => Duration::ZERO,
            false if in_transit > period => self.silent,
            false => self.silent + period,
        };
        self.in_transit = in_transit.saturating_sub(period);
    }

    fn wrote(&mut self, result: Poll<io::Result<usize>>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.link.0.write_blocked.store(result.is_pending(), Relaxed);
        match result {
            Poll::Pending => self.pending(cx),
            Poll::Ready(result) => Poll::Ready(result.inspect(|bytes| self.written += *bytes as u64)),
        }
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.as_mut().poll_read(cx, buf);
        self.link.0.unread.store(result.is_ready(), Relaxed);
        self.heard |= result.is_ready();
        if result.is_ready() { result } else { self.pending(cx) }
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = self.stream.as_mut().poll_write(cx, buf);
        self.wrote(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = self.stream.as_mut().poll_write_vectored(cx, bufs);
        self.wrote(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.as_mut().poll_flush(cx);
        self.link.0.write_blocked.store(result.is_pending(), Relaxed);
        if result.is_ready() { result } else { self.pending(cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.as_mut().poll_shutdown(cx);
        if result.is_ready() { result } else { self.pending(cx) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Seconds until a connection fails whose other side never answers.
    async fn lifetime(written: u64, prepare: impl FnOnce(&Link)) -> u64 {
        let (link, (near, _far)) = (Link::default(), duplex(written as usize + 1));
        let mut near = link.watch(Box::pin(near), Keepalive::TO_CLIENTS, Rate::CLIENT);
        let began = Instant::now();
        near.write_all(&vec![0; written as usize]).await.expect("it is buffered");
        prepare(&link);
        assert_eq!(near.read_u8().await.expect_err("it is dead").kind(), io::ErrorKind::TimedOut);
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_from_when_written_bytes_can_have_arrived() {
        let second = limits::CLIENT_MIN_BYTES_PER_SECOND;
        assert_eq!(lifetime(17, |_| {}).await, 5);
        assert_eq!(lifetime(20 * second + 100, |_| {}).await, 25);
        assert_eq!(lifetime(20 * second, Link::distrust).await, 5);
        assert_eq!(lifetime(2 * limits::MAX_BYTES_IN_TRANSIT, |_| {}).await, 5 + limits::MAX_BYTES_IN_TRANSIT / second);
        assert_eq!(lifetime(0, |link| link.tolerate(Duration::from_secs(60))).await, 60);
        assert_eq!(Rate::PEER.time_for(limits::PEER_MIN_BYTES_PER_SECOND), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn any_received_byte_keeps_a_connection_alive() {
        let (near, mut far) = duplex(1);
        let mut near = Link::default().watch(Box::pin(near), Keepalive::TO_CLIENTS, Rate::CLIENT);
        tokio::spawn(async move {
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_secs(4)).await;
                far.write_u8(1).await.expect("it is read");
            }
        });
        assert_eq!(near.read_to_end(&mut Vec::new()).await.expect("it stays open"), 10);
    }
}
