//! A network that drops a node's writes on its outgoing connections while it still receives, like a one-way firewall.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use wharf_base::env::{BoxStream, Env, Listener, Net};

/// The node is muted while the returned sender holds true.
pub fn env() -> (Env, watch::Sender<bool>) {
    let real = Env::real();
    let (mute, muted) = watch::channel(false);
    let net = Arc::new(Muted { net: real.net.clone(), muted });
    (Env { net, ..real }, mute)
}

struct Muted {
    net: Arc<dyn Net>,
    muted: watch::Receiver<bool>,
}

impl Net for Muted {
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.net.bind(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        async move {
            let muted = *self.muted.borrow();
            if muted {
                std::future::pending::<()>().await;
            }
            let stream = self.net.connect(addr).await?;
            Ok(Box::pin(Line { stream, muted: self.muted.clone() }) as BoxStream)
        }
        .boxed()
    }
}

struct Line {
    stream: BoxStream,
    muted: watch::Receiver<bool>,
}

impl AsyncRead for Line {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for Line {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if *self.muted.borrow() {
            return Poll::Ready(Ok(buf.len()));
        }
        self.stream.as_mut().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
