//! Leaves it to the server to end a connection.
//!
//! A server can respond and close before it has read a large request, as with 413 or 429. hyper would report the failed write
//! and lose that response. hyper would also shut down the socket as soon as it has a response, often before the server does.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite};

/// Discards what is written after the peer has closed. Reads return its response, if any, and then the end of the stream.
/// Only dropping the stream closes it.
pub fn wrap(stream: impl AsyncRead + AsyncWrite) -> impl AsyncRead + AsyncWrite {
    let (reader, writer) = tokio::io::split(stream);
    tokio::io::join(reader, Writer(writer))
}

struct Writer<W>(W);

impl<W: AsyncWrite + Unpin> AsyncWrite for Writer<W> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes).map(|result| {
            result.or_else(|error| match error.kind() {
                io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Ok(bytes.len()),
                _ => Err(error),
            })
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
