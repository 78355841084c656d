//! A simulated firewall that rejects traffic with a TCP reset. Connections break and new ones are refused, as if the peer had
//! died, although it still runs and may believe that it leads. turmoil itself can only drop and hold messages.
//!
//! It can also limit the bandwidth of a link, down to zero, lose large packets and delay name lookups. It counts the bytes that
//! arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use turmoil::net::TcpStream;
use wharf_base::env::BoxStream;

use super::blocked;

/// A source and a destination host.
pub type Direction = (IpAddr, IpAddr);

/// The largest write that fits in a packet which every link carries.
const SMALL_PACKET_BYTES: usize = 1_400;

/// Allows all traffic by default. Clones share their rules.
#[derive(Clone, Default)]
pub struct Firewall {
    rules: Arc<Mutex<BTreeMap<Direction, CancellationToken>>>,
    throttles: Arc<Mutex<BTreeMap<Direction, Throttle>>>,
    received: Arc<Mutex<BTreeMap<Direction, u64>>>,
    loses_large_packets: Arc<Mutex<BTreeSet<Direction>>>,
    drops_connections: Arc<Mutex<BTreeSet<Direction>>>,
    lookup_time: Arc<Mutex<Duration>>,
}

/// The bandwidth that the connections in one direction share.
struct Throttle {
    bytes_per_second: u64,
    /// The simulated time at which the link is free again.
    busy_until: Duration,
}

impl Firewall {
    /// The bytes that the receiver has read in one direction.
    pub fn received(&self, direction: Direction) -> u64 {
        self.received.lock().get(&direction).copied().unwrap_or_default()
    }

    /// Limits the bandwidth in one direction. At zero, connections are still accepted but nothing arrives.
    pub fn throttle(&self, direction: Direction, bytes_per_second: Option<u64>) {
        let mut throttles = self.throttles.lock();
        match bytes_per_second {
            Some(bytes_per_second) => {
                throttles.insert(direction, Throttle { bytes_per_second, busy_until: Duration::ZERO })
            }
            None => throttles.remove(&direction),
        };
    }

    /// Simulates a wrong MTU. After a large write, a connection stays open but carries nothing more in that direction.
    pub fn lose_large_packets(&self, direction: Direction, loses: bool) {
        let mut directions = self.loses_large_packets.lock();
        let _ = if loses { directions.insert(direction) } else { directions.remove(&direction) };
    }

    /// Connections that the source opens from now on carry nothing. Those that the destination opens work in both directions.
    pub fn drop_connections(&self, direction: Direction) {
        self.drops_connections.lock().insert(direction);
    }

    pub fn lookup_time(&self) -> Duration {
        *self.lookup_time.lock()
    }

    pub fn set_lookup_time(&self, time: Duration) {
        *self.lookup_time.lock() = time;
    }

    /// Rejects exactly these directions from now on. Broken connections stay broken.
    pub fn reject(&self, directions: &BTreeSet<Direction>) {
        let mut rules = self.rules.lock();
        rules.retain(|direction, rejected| directions.contains(direction) || !rejected.is_cancelled());
        for direction in directions {
            rules.entry(*direction).or_default().cancel();
        }
    }

    /// Wraps an outgoing connection, or refuses it if its direction is rejected.
    pub fn connected(&self, stream: TcpStream) -> io::Result<BoxStream> {
        let mut guarded = self.guard(stream)?;
        guarded.is_stuck = self.drops_connections.lock().contains(&guarded.direction);
        if guarded.rejected.is_cancelled() {
            return Err(guarded.reset(io::ErrorKind::ConnectionRefused));
        }
        Ok(Box::pin(guarded))
    }

    /// Wraps an incoming connection. If its direction is rejected, it breaks on first use.
    pub fn accepted(&self, stream: TcpStream) -> io::Result<BoxStream> {
        Ok(Box::pin(self.guard(stream)?))
    }

    fn guard(&self, stream: TcpStream) -> io::Result<Guarded> {
        let direction = (stream.local_addr()?.ip(), stream.peer_addr()?.ip());
        let rejected = self.rules.lock().entry(direction).or_default().clone();
        Ok(Guarded {
            stream,
            direction,
            on_reject: Box::pin(rejected.clone().cancelled_owned()),
            rejected,
            firewall: self.clone(),
            pause: None,
            is_stuck: false,
        })
    }
}

struct Guarded {
    stream: TcpStream,
    direction: Direction,
    rejected: CancellationToken,
    /// Wakes a pending read when the direction is rejected.
    on_reject: Pin<Box<WaitForCancellationFutureOwned>>,
    firewall: Firewall,
    /// Ends when a throttled connection may read again.
    pause: Option<Pin<Box<Sleep>>>,
    /// A write was lost, so none after it can be delivered.
    is_stuck: bool,
}

impl Guarded {
    fn reset(&self, kind: io::ErrorKind) -> io::Error {
        blocked::note(self.direction.0, self.direction.1);
        kind.into()
    }

    fn poll_throttled(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.on_reject.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(self.reset(io::ErrorKind::ConnectionReset)));
        }
        const STEP: Duration = Duration::from_millis(10);
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
                self.pause = None;
            }
            let mut throttles = self.firewall.throttles.lock();
            let Some(throttle) = throttles.get_mut(&(self.direction.1, self.direction.0)) else {
                return Pin::new(&mut self.stream).poll_read(cx, buf);
            };
            if throttle.bytes_per_second == 0 {
                self.pause = Some(Box::pin(sleep(STEP)));
                continue;
            }
            let most = buf.remaining().min((throttle.bytes_per_second as f64 * STEP.as_secs_f64()).ceil() as usize);
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(most));
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
            let (read, now) = (part.filled().len(), turmoil::sim_elapsed().unwrap_or_default());
            buf.advance(read);
            // Timers round up, so a link that was busy a moment ago has not been idle.
            let start = throttle.busy_until.max(now.saturating_sub(STEP));
            throttle.busy_until = start + Duration::from_secs_f64(read as f64 / throttle.bytes_per_second as f64);
            self.pause = throttle.busy_until.checked_sub(now).map(|rest| Box::pin(sleep(rest)));
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.poll_throttled(cx, buf))?;
        *self.firewall.received.lock().entry((self.direction.1, self.direction.0)).or_default() +=
            (buf.filled().len() - before) as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.rejected.is_cancelled() {
            return Poll::Ready(Err(self.reset(io::ErrorKind::ConnectionReset)));
        }
        self.is_stuck |=
            buf.len() > SMALL_PACKET_BYTES && self.firewall.loses_large_packets.lock().contains(&self.direction);
        if self.is_stuck {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
