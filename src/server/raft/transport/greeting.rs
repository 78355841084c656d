//! Waits for a peer's first bytes before a connection is used.
//!
//! HTTP/2 clients send requests without waiting for the server. A leader that receives nothing would then keep sending
//! heartbeats through a proxy, and its followers would elect no other.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use wharf_base::env::BoxStream;

/// A listener that accepts both TLS and plaintext says nothing before it has seen the start of this.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Sends the HTTP/2 preface and waits for a response. The returned stream drops the preface when HTTP/2 writes it again.
pub async fn greet(stream: BoxStream) -> io::Result<BoxStream> {
    let mut stream = BufReader::with_capacity(1, stream);
    stream.write_all(PREFACE).await?;
    stream.flush().await?;
    if stream.fill_buf().await?.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Box::pin(Greeted { stream, skip: PREFACE.len() }))
}

struct Greeted {
    stream: BufReader<BoxStream>,
    skip: usize,
}

impl AsyncRead for Greeted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Greeted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.skip == 0 {
            return Pin::new(&mut self.stream).poll_write(cx, buf);
        }
        let skipped = self.skip.min(buf.len());
        self.skip -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match bufs.iter().find(|buf| !buf.is_empty()) {
            Some(first) if self.skip > 0 => self.poll_write(cx, first),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
