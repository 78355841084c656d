//! The production implementations of the clock, random source and network.

use std::io;
use std::net::SocketAddr;

use futures::FutureExt;
use futures::future::BoxFuture;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};

use super::{BoxStream, Clock, Listener, Net, Random};
use crate::types::{Wall, limits};

pub struct SystemClock;

impl Clock for SystemClock {
    fn wall(&self) -> Wall {
        Wall(self.micros() / 1_000)
    }

    fn micros(&self) -> u64 {
        #[allow(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
        let now = std::time::SystemTime::now();
        // A time before 1970 is wrong anyway, and the quorum's clocks override it.
        let since = now.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        since.as_micros() as u64
    }
}

pub struct SystemRandom;

impl Random for SystemRandom {
    fn next(&self) -> u64 {
        #[allow(clippy::disallowed_methods, reason = "the only source of randomness")]
        rand::random()
    }
}

pub struct Tcp;

impl Net for Tcp {
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        async move {
            #[allow(clippy::disallowed_methods, reason = "the only place that binds")]
            let listener = TcpListener::bind(addr).await?;
            // Raise the default backlog of 128, because all workers reconnect at once after a failover.
            SockRef::from(&listener).listen(limits::LISTEN_BACKLOG)?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        }
        .boxed()
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        async move {
            #[allow(clippy::disallowed_methods, reason = "the only place that connects")]
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            Ok(Box::pin(stream) as BoxStream)
        }
        .boxed()
    }
}

impl Listener for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        async move {
            let (stream, peer) = TcpListener::accept(self).await?;
            stream.set_nodelay(true)?;
            Ok((Box::pin(stream) as BoxStream, peer))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hundreds_connect_before_the_first_is_accepted() {
        let listener = Tcp.bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound").to_string();
        for count in 0..limits::LISTEN_BACKLOG / 8 {
            // A closed connection stays in the backlog.
            let connected = tokio::time::timeout(std::time::Duration::from_secs(10), Tcp.connect(&addr)).await;
            assert!(matches!(connected, Ok(Ok(_))), "the backlog holds only {count}; check net.core.somaxconn");
        }
    }
}
