//! A firewall between nodes that answers with a TCP reset: connections break and new ones are refused, just as if the process at
//! the other end were gone. But it lives, and may think that it leads. turmoil itself only drops and holds.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use turmoil::net::TcpStream;
use wharf_base::env::BoxStream;

use super::kept_back;

/// From this host to that one.
pub type Way = (IpAddr, IpAddr);

/// Open everywhere until it is told otherwise. Clones share their rules.
#[derive(Clone, Default)]
pub struct Firewall(Arc<Mutex<BTreeMap<Way, CancellationToken>>>);

impl Firewall {
    /// These ways are shut from now on, and no others. What broke stays broken.
    pub fn shut(&self, ways: &BTreeSet<Way>) {
        let mut rules = self.0.lock();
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
        let shut = self.0.lock().entry(way).or_default().clone();
        Ok(Guarded { stream, way, shutting: Box::pin(shut.clone().cancelled_owned()), shut })
    }
}

struct Guarded {
    stream: TcpStream,
    way: Way,
    shut: CancellationToken,
    /// Wakes who waits to read.
    shutting: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Guarded {
    fn reset(&self, kind: io::ErrorKind) -> io::Error {
        kept_back::note(self.way.0, self.way.1);
        kind.into()
    }
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.shutting.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(self.reset(io::ErrorKind::ConnectionReset)));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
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
