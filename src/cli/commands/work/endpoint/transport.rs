//! Sends HTTP/1.1 requests to one host. It uses no proxy and follows no redirect.
//!
//! Each request has its own connection, and is sent once. On a reused connection, a server that closes it for being idle looks
//! the same as one that crashes during the work.

use std::future::pending;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::either::Either;
use wharf_base::env::{BoxStream, Env};
use wharf_base::tls;
use wharf_base::types::{Webhook, limits};

use super::socket;
use crate::output;

/// For the name lookup and the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server has to close the connection after its response.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_HEAD_BYTES: usize = 64 << 10;
const MAX_BODY_BYTES: u64 = limits::MAX_PAYLOAD_CEILING_BYTES;

/// The status is known even if the body could not be read.
pub type Response = http::Response<Result<Bytes, Error>>;

/// The messages never include the URL's path or query.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was sent.
    #[error("{0}")]
    Connect(String),
    #[error(
        "the connection ended without a response ({0:#}); the application may have crashed, or be down behind a port forwarder"
    )]
    NoResponse(anyhow::Error),
    #[error("the response is invalid: {0}")]
    Invalid(String),
    #[error("the response is incomplete: {0}")]
    Incomplete(String),
    #[error("the response exceeds the result limit of {}", output::size_text(MAX_BODY_BYTES))]
    TooLarge,
    #[error("the request did not finish within {}", output::duration_text(*.0))]
    Timeout(Duration),
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() { Self::Invalid(error.to_string()) } else { Self::NoResponse(error.into()) }
    }
}

pub struct Transport {
    env: Env,
    addr: String,
    tls: Option<TlsConnector>,
}

type Connection = Either<BoxStream, TlsStream<BoxStream>>;

impl Transport {
    pub fn new(env: Env, url: &Webhook, ca: Option<&Path>) -> Result<Self, String> {
        let tls = url.is_secure().then(|| connector(ca)).transpose()?;
        Ok(Self { env, addr: url.addr(), tls })
    }

    /// Opens a connection and closes it.
    pub async fn probe(&self) -> Result<(), String> {
        self.connect().await.map(drop)
    }

    /// Connects, and then builds and sends the request.
    pub async fn send(&self, request: impl FnOnce() -> Request<Bytes>, within: Duration) -> Result<Response, Error> {
        let mut connection = self.connect().await.map_err(Error::Connect)?;
        let response = exchange(&mut connection, request(), within).await?;
        close(connection).await;
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection, String> {
        let result = timeout(CONNECT_TIMEOUT, self.handshake()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.map_err(|error| {
            format!("cannot connect to {}: {}", self.addr, tls::explain(&error).unwrap_or_else(|| error.to_string()))
        })
    }

    async fn handshake(&self) -> io::Result<Connection> {
        let stream: BoxStream = Box::pin(socket::wrap(self.env.net.connect(&self.addr).await?));
        Ok(match &self.tls {
            None => Either::Left(stream),
            Some(connector) => Either::Right(connector.connect(tls::server_name(&self.addr)?, stream).await?),
        })
    }
}

async fn exchange(connection: &mut Connection, request: Request<Bytes>, within: Duration) -> Result<Response, Error> {
    let started = Instant::now();
    let mut builder = http1::Builder::new();
    // Only the size limits a head. Otherwise a 2xx response with many cookies would repeat the work.
    builder.max_buf_size(MAX_HEAD_BYTES).max_headers(MAX_HEAD_BYTES / "a:\r\n".len());
    let (mut sender, driver) = builder.handshake(TokioIo::new(connection)).await?;
    let response = sender.send_request(request.map(Full::new));
    let read = async {
        let (head, body) = timeout(within, response).await.map_err(|_| Error::Timeout(within))??.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES as usize).collect();
        let body = match timeout(within.saturating_sub(started.elapsed()), body).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Error::TooLarge),
            Ok(Err(error)) => Err(Error::Incomplete(error.source().unwrap_or(&*error).to_string())),
            Err(_) => Err(Error::Timeout(within)),
        };
        Ok(Response::from_parts(head, body))
    };
    let drive = async {
        // Its errors also reach the response or the body.
        let _ = driver.await;
        pending().await
    };
    tokio::select! {
        response = read => response,
        never = drive => never,
    }
}

/// Lets the server close first. The side that does keeps the connection in TIME_WAIT, which would use up the worker's ports.
async fn close(mut connection: Connection) {
    let closed = async move {
        // This ends only TLS. Some servers wait for that.
        connection.shutdown().await?;
        let socket = match connection {
            Either::Left(socket) => socket,
            Either::Right(secured) => secured.into_inner().0,
        };
        tokio::io::copy(&mut socket.take(MAX_HEAD_BYTES as u64), &mut tokio::io::sink()).await
    };
    let _ = timeout(CLOSE_TIMEOUT, closed).await;
}

fn connector(ca: Option<&Path>) -> Result<TlsConnector, String> {
    let system = || {
        let mut roots = RootCertStore::empty();
        match roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs) {
            (0, _) => Err("this system has no trusted CA certificates; name a CA file for the URL".to_owned()),
            _ => Ok(roots),
        }
    };
    let roots = ca.map_or_else(system, tls::roots)?;
    let builder = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let config = builder.map_err(|error| error.to_string())?.with_root_certificates(roots).with_no_client_auth();
    Ok(Arc::new(config).into())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_server_can_close_first_but_need_not() {
        let (client, mut server) = tokio::io::duplex(64);
        let mut closing = Box::pin(close(Either::Left(Box::pin(socket::wrap(client)))));
        assert!(closing.as_mut().now_or_never().is_none());
        assert!(server.read(&mut [0]).now_or_never().is_none(), "the worker closed first");
        closing.await;
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    }
}
