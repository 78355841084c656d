//! Sends HTTP/1.1 requests to one host over reused connections. It uses no proxy and follows no redirect.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::task::AbortOnDropHandle;
use wharf_base::env::Env;
use wharf_base::tls;
use wharf_base::types::{Webhook, limits};
use wharf_client::Failure;

use super::early_response;
use crate::output;

/// For the name lookup and the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// An older connection is not reused. Firewalls forget idle ones, and the host's address can change.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(30);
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
    #[error("the connection ended without a response: {0:#}")]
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

impl Error {
    pub fn failure(self) -> Failure {
        Failure::new(self.to_string()).with_code(match self {
            Self::Connect(_) | Self::NoResponse(_) | Self::Invalid(_) | Self::Incomplete(_) => "connection",
            Self::TooLarge => "RESULT_TOO_LARGE",
            Self::Timeout(_) => "timeout",
        })
    }
}

pub struct Transport {
    env: Env,
    addr: String,
    tls: Option<TlsConnector>,
    /// At most one for each concurrent request.
    idle: Mutex<Vec<Connection>>,
}

/// Dropping it closes the socket.
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    opened: Instant,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Transport {
    pub fn new(env: Env, url: &Webhook, ca: Option<&Path>) -> Result<Self, String> {
        let tls = url.is_secure().then(|| connector(ca)).transpose()?;
        Ok(Self { env, addr: url.addr(), tls, idle: Mutex::default() })
    }

    /// Opens a connection and closes it.
    pub async fn probe(&self) -> Result<(), String> {
        self.connect().await.map(drop)
    }

    /// Sends a request. If a reused connection ends without a response, it sends the request again on a new one, because
    /// a server can close an idle connection at any moment.
    pub async fn send(&self, mut request: impl FnMut() -> Request<Bytes>, within: Duration) -> Result<Response, Error> {
        let mut first_error = None;
        if let Some(connection) = self.take_idle() {
            match self.exchange(connection, request(), within).await {
                Err(error @ Error::NoResponse(_)) => first_error = Some(error),
                result => return result,
            }
        }
        // The first request may have crashed the server, so it does not count as unsent.
        let connection = self.connect().await.map_err(|why| first_error.unwrap_or(Error::Connect(why)))?;
        self.exchange(connection, request(), within).await
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| !connection.sender.is_closed() && connection.opened.elapsed() < MAX_CONNECTION_AGE);
        idle.pop()
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        request: Request<Bytes>,
        within: Duration,
    ) -> Result<Response, Error> {
        let exchange = async move {
            connection.sender.ready().await?;
            let response = connection.sender.send_request(request.map(Full::new)).await?;
            let (head, body) = response.into_parts();
            let body = match Limited::new(body, MAX_BODY_BYTES as usize).collect().await {
                Ok(body) => Ok(body.to_bytes()),
                Err(error) if error.is::<LengthLimitError>() => Err(Error::TooLarge),
                Err(error) => Err(Error::Incomplete(error.to_string())),
            };
            // After an error status, the server may not have read the request, and another backend may do better.
            if body.is_ok() && head.status.is_success() {
                self.idle.lock().push(connection);
            }
            Ok(Response::from_parts(head, body))
        };
        timeout(within, exchange).await.unwrap_or(Err(Error::Timeout(within)))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let result = timeout(CONNECT_TIMEOUT, self.handshake()).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.map_err(|error| {
            format!("cannot connect to {}: {}", self.addr, tls::explain(&error).unwrap_or_else(|| error.to_string()))
        })
    }

    async fn handshake(&self) -> io::Result<Connection> {
        let mut stream = self.env.net.connect(&self.addr).await?;
        stream = Box::pin(early_response::keep_reading(stream));
        if let Some(connector) = &self.tls {
            stream = Box::pin(connector.connect(tls::server_name(&self.addr)?, stream).await?);
        }
        let mut builder = http1::Builder::new();
        builder.max_buf_size(MAX_HEAD_BYTES);
        let (sender, driver) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        Ok(Connection { sender, opened: Instant::now(), _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }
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
