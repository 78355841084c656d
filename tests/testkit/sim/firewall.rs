//! A firewall between nodes that answers with a TCP reset: connections break and new ones are refused, just as if the process at
//! the other end were gone. But it lives, and may think that it leads. turmoil itself only drops and holds.
//!
//! It can also limit the bandwidth of a link, down to zero, and it counts the bytes that arrive.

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

use super::kept_back;

/// From this host to that one.
pub type Way = (IpAddr, IpAddr);

/// Open everywhere until it is told otherwise. Clones share their rules.
#[derive(Clone, Default)]
pub struct Firewall {
    rules: Arc<Mutex<BTreeMap<Way, CancellationToken>>>,
    throttles: Arc<Mutex<BTreeMap<Way, Throttle>>>,
    received: Arc<Mutex<BTreeMap<Way, u64>>>,
}

/// The bandwidth that the connections in one direction share.
struct Throttle {
    bytes_per_second: u64,
    /// The simulated time at which the link is free again.
    busy_until: Duration,
}

impl Firewall {
    /// The bytes that the receiver has read in one direction.
    pub fn received(&self, way: Way) -> u64 {
        self.received.lock().get(&way).copied().unwrap_or_default()
    }

    /// Limits the bandwidth in one direction. At zero, connections are still accepted but nothing arrives.
    pub fn throttle(&self, way: Way, bytes_per_second: Option<u64>) {
        let mut throttles = self.throttles.lock();
        match bytes_per_second {
            Some(bytes_per_second) => throttles.insert(way, Throttle { bytes_per_second, busy_until: Duration::ZERO }),
            None => throttles.remove(&way),
        };
    }

    /// These ways are shut from now on, and no others. What broke stays broken.
    pub fn shut(&self, ways: &BTreeSet<Way>) {
        let mut rules = self.rules.lock();
        rules.retain(|way, shut| ways.contains(way) || !shut.is_cancelled());
        for way in ways {
            rules.entry(*way).or_default().cancel();
        }
    }

    /// One that was just made, unless its way is shut.
    pub fn connected(&self, stream: TcpStream) -> io::Result<BoxStream> {
        let guarded = self.guard(stream)?;
        if guarded.shut.is_cancelled() {
            return Err(guarded.reset(io::ErrorKind::ConnectionRefused));
        }
        Ok(Box::pin(guarded))
    }

    /// One that came. If its way is shut, it breaks when it is first used.
    pub fn accepted(&self, stream: TcpStream) -> io::Result<BoxStream> {
        Ok(Box::pin(self.guard(stream)?))
    }

    fn guard(&self, stream: TcpStream) -> io::Result<Guarded> {
        let way = (stream.local_addr()?.ip(), stream.peer_addr()?.ip());
        let shut = self.rules.lock().entry(way).or_default().clone();
        Ok(Guarded {
            stream,
            way,
            shutting: Box::pin(shut.clone().cancelled_owned()),
            shut,
            firewall: self.clone(),
            pause: None,
        })
    }
}

struct Guarded {
    stream: TcpStream,
    way: Way,
    shut: CancellationToken,
    /// Wakes who waits to read.
    shutting: Pin<Box<WaitForCancellationFutureOwned>>,
    firewall: Firewall,
    /// Ends when a throttled connection may read again.
    pause: Option<Pin<Box<Sleep>>>,
}

impl Guarded {
    fn reset(&self, kind: io::ErrorKind) -> io::Error {
        kept_back::note(self.way.0, self.way.1);
        kind.into()
    }

    fn poll_throttled(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.shutting.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(self.reset(io::ErrorKind::ConnectionReset)));
        }
        const STEP: Duration = Duration::from_millis(10);
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
                self.pause = None;
            }
            let mut throttles = self.firewall.throttles.lock();
            let Some(throttle) = throttles.get_mut(&(self.way.1, self.way.0)) else {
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
        *self.firewall.received.lock().entry((self.way.1, self.way.0)).or_default() +=
            (buf.filled().len() - before) as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.shut.is_cancelled() {
            return Poll::Ready(Err(self.reset(io::ErrorKind::ConnectionReset)));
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
