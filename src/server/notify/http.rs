//! The HTTP/1.1 client of webhooks, identity providers and `wharf work --url`. It uses no proxy and follows no redirect.
//!
//! Each request has its own connection, and is sent once. On a reused connection, a server that closes it for being idle looks
//! the same as one that crashes during the work.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use wharf_base::env::{BoxStream, Env};
use wharf_base::types::{Webhook, limits};

use super::socket::{Passive, Socket};
use super::targets::Targets;
use super::tls::{self, Trust};

/// For the name lookup and the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server has to close the connection after a call.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Why nothing was sent.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot connect to {addr}: {error}")]
    Connect { addr: String, error: Arc<io::Error> },
    #[error("{addr} is not a permitted webhook target; see `webhooks.allow` in the node's configuration")]
    Forbidden { addr: String },
    #[error("TLS handshake with {addr} failed: {error}")]
    Tls { addr: String, error: tls::Error },
}

/// The messages never include the URL's path or query.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    NotSent(ConnectError),
    #[error("the connection ended without a response ({0})")]
    NoResponse(String),
    #[error("the response is invalid: {0}")]
    Invalid(String),
    #[error("there was no response in time")]
    Timeout,
}

impl From<legacy::Error> for Error {
    fn from(error: legacy::Error) -> Self {
        let cause = error.source().unwrap_or(&error);
        if let Some(not_sent) = cause.downcast_ref::<ConnectError>() {
            return Self::NotSent(not_sent.clone());
        }
        let message = cause.source().map_or_else(|| cause.to_string(), |inner| format!("{cause}: {inner}"));
        match cause.downcast_ref().is_some_and(hyper::Error::is_parse) {
            true => Self::Invalid(message),
            false => Self::NoResponse(message),
        }
    }
}

/// A URL, and the rules for connecting to it.
#[derive(Clone)]
pub struct Endpoint {
    pub env: Env,
    pub url: Webhook,
    pub trust: Trust,
    pub targets: Targets,
}

/// A request to `url` with the headers that every request has.
pub fn request(method: Method, url: &Webhook) -> http::request::Builder {
    // The connection does not depend on the URI's scheme and host, and only its path and query are sent.
    Request::builder()
        .method(method)
        .uri(format!("http://endpoint{}", url.target()))
        .header(header::HOST, url.host())
        .header(header::USER_AGENT, concat!("wharf/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
}

impl Endpoint {
    /// Sends a [`request`]. The response must begin `within` that time of connecting. `read` gets it with that deadline, and the
    /// connection stays open until `read` has finished.
    pub async fn send<F: Future>(
        &self,
        request: Request<Bytes>,
        within: Duration,
        read: impl FnOnce(Response<Incoming>, Instant) -> F,
    ) -> Result<F::Output, Error> {
        let (endpoint, ended) = (self.clone(), CancellationToken::new());
        let connector = tower::service_fn(move |_| {
            let endpoint = endpoint.clone();
            Box::pin(async move { endpoint.connect().await.map(|stream| TokioIo::new(Socket(stream))) })
        });
        let client = Client::builder(UntilEnded(ended.clone()))
            .pool_max_idle_per_host(0)
            .retry_canceled_requests(false)
            // Only the size limits a head. Otherwise a 2xx response with many cookies would repeat the work.
            .http1_max_buf_size(limits::HTTP_HEAD_BYTES)
            .http1_max_headers(limits::HTTP_HEAD_BYTES / "a:\r\n".len())
            .build(connector);
        let _end = ended.drop_guard();
        let mut request = request.map(Full::new);
        let mut connection = capture_connection(&mut request);
        let mut response = client.request(request);
        let early = tokio::select! {
            biased;
            result = &mut response => Some(result?),
            () = async { drop(connection.wait_for_connection_metadata().await) } => None,
        };
        let deadline = Instant::now() + within;
        let response = match early {
            Some(response) => response,
            None => timeout_at(deadline, response).await.map_err(|_| Error::Timeout)??,
        };
        Ok(read(response, deadline).await)
    }

    /// Opens a connection, with TLS if the URL asks for it.
    pub async fn connect(&self) -> Result<BoxStream, ConnectError> {
        let connect = async {
            let stream: BoxStream = Box::pin(Passive(self.dial().await?));
            if !self.url.is_secure() {
                return Ok(stream);
            }
            let secured = self.trust.secure(self.url.name(), stream).await;
            secured.map_err(|error| ConnectError::Tls { addr: self.url.addr(), error })
        };
        timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(self.failed(elapsed.into())))
    }

    async fn dial(&self) -> Result<BoxStream, ConnectError> {
        let (net, addr) = (&self.env.net, self.url.addr());
        if !self.targets.is_restricted() {
            return net.connect(&addr).await.map_err(|error| self.failed(error));
        }
        let resolved = net.resolve(&addr).await.map_err(|error| self.failed(error))?;
        let mut last = ConnectError::Forbidden { addr };
        for permitted in resolved.iter().filter(|to| self.targets.permits(to.ip())) {
            match net.connect(&permitted.to_string()).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = self.failed(error),
            }
        }
        Err(last)
    }

    fn failed(&self, error: io::Error) -> ConnectError {
        ConnectError::Connect { addr: self.url.addr(), error: Arc::new(error) }
    }
}

/// Runs the task of a connection until shortly after its call has ended, whatever the server does.
#[derive(Clone)]
struct UntilEnded(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for UntilEnded {
    fn execute(&self, task: F) {
        let ended = self.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = task => {}
                () = async { ended.cancelled().await; sleep(CLOSE_TIMEOUT).await } => {}
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn endpoint(addr: &str, targets: Targets) -> Endpoint {
        let url = Webhook::parse(&format!("http://{addr}")).unwrap();
        Endpoint { env: Env::real(), url, trust: Trust::default(), targets }
    }

    #[tokio::test]
    async fn the_allow_list_applies_to_resolved_and_literal_addresses() {
        let listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        for host in ["localhost", "127.0.0.1"] {
            let addr = format!("{host}:{}", listener.local_addr().unwrap().port());
            for (net, permitted) in [("127.0.0.1/32", true), ("127.0.0.2/32", false)] {
                let targets = Targets { allow: vec![net.parse().unwrap()], deny_link_local: true };
                let result = endpoint(&addr, targets).connect().await;
                let is_forbidden = matches!(result, Err(ConnectError::Forbidden { .. }));
                assert_eq!((result.is_ok(), is_forbidden), (permitted, !permitted));
            }
        }
    }

    #[tokio::test]
    async fn a_connection_is_closed_even_if_the_server_keeps_it_open() {
        let mut listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        let endpoint = endpoint(&listener.local_addr().unwrap().to_string(), Targets::default());
        let request = request(Method::GET, &endpoint.url).body(Bytes::new()).unwrap();
        let call = endpoint.send(request, Duration::from_secs(60), async |response, _| response.status());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = vec![stream.read_u8().await.unwrap()];
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            stream.read_to_end(&mut received).await.unwrap();
            received
        };
        let (status, received) = tokio::join!(call, serve);
        assert_eq!(status.unwrap(), 204);
        assert!(received.starts_with(b"GET / HTTP/1.1\r\n"));
    }
}
