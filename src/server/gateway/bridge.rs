//! Calls the gRPC services in this process on behalf of an HTTP request.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Code, Streaming};
use wharf_base::input;
use wharf_base::proto::Unary;
use wharf_base::proto::codec::Raw;
use wharf_base::types::limits;

use super::error::Error;
use crate::auth::Remote;

/// The request header that sets a call's deadline.
pub const TIMEOUT: &str = "Request-Timeout";
/// The request header for a token where a proxy uses `Authorization` itself.
const TOKEN: &str = "Wharf-Token";
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A request fails if no part of its body arrives for this long.
const BODY_IDLE: Duration = Duration::from_secs(30);
/// How long an unwanted body is read and discarded.
const LINGER: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Bridge {
    pub routes: Routes,
    /// A permit for each request in progress.
    pub calls: Arc<Semaphore>,
}

/// An HTTP request, without its body.
pub struct Call {
    pub head: Parts,
    pub timeout: Option<Duration>,
    routes: Routes,
    _permit: OwnedSemaphorePermit,
}

impl Bridge {
    pub fn begin(self, request: Request) -> Result<(Call, UnreadBody), Error> {
        let (head, body) = request.into_parts();
        let body = UnreadBody::new(body);
        let permit = self.calls.try_acquire_owned().map_err(|_| {
            let message = "this node has too many HTTP requests in progress. Retry, or raise `limits.connections`";
            Error::new(Code::ResourceExhausted, "OVERLOADED", message)
        })?;
        if text(&head, "Content-Encoding")?.is_some_and(|coding| !coding.eq_ignore_ascii_case("identity")) {
            let error = Error::bad_field("Content-Encoding", "is not supported; send the body uncompressed");
            return Err(error.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let timeout = text(&head, TIMEOUT)?.map(|text| wait(TIMEOUT, text)).transpose()?;
        Ok((Call { head, timeout, routes: self.routes, _permit: permit }, body))
    }
}

/// The value of a header that may occur once.
pub fn text<'a>(head: &'a Parts, name: &str) -> Result<Option<&'a str>, Error> {
    let mut values = head.headers.get_all(name).into_iter();
    match (values.next(), values.next()) {
        (Some(value), None) => {
            str::from_utf8(value.as_bytes()).map(Some).map_err(|_| Error::bad_field(name, "must be UTF-8"))
        }
        (None, _) => Ok(None),
        _ => Err(Error::bad_field(name, "must not be repeated")),
    }
}

pub fn wait(field: &str, text: &str) -> Result<Duration, Error> {
    match input::duration(text).map_err(|problem| Error::bad_field(field, problem))? {
        time if time.is_zero() || time > MAX_TIMEOUT => {
            Err(Error::bad_field(field, "must be positive and at most 24h"))
        }
        time => Ok(time),
    }
}

impl Call {
    pub fn query(&self) -> impl Iterator<Item = (String, String)> {
        form_urlencoded::parse(self.head.uri.query().unwrap_or_default().as_bytes()).into_owned()
    }

    /// Calls a unary RPC. `message` is polled only once the service has authenticated the caller.
    pub async fn unary(
        &self,
        path: &str,
        timeout: Option<Duration>,
        message: impl Future<Output = Result<Bytes, Error>> + Send + 'static,
    ) -> Result<Bytes, Error> {
        let failure = Arc::new(Mutex::new(None));
        let slot = failure.clone();
        let messages = message
            .into_stream()
            .filter_map(move |result| std::future::ready(result.map_err(|error| *slot.lock() = Some(error)).ok()));
        let (mut grpc, path) = self.client(path).await?;
        let response = grpc.client_streaming(self.request(messages, timeout), path, Raw).await;
        let failure = failure.lock().take();
        failure.map_or_else(|| Ok(response?.into_inner()), Err)
    }

    /// Like [`Self::unary`], with generated message types.
    pub async fn typed<R: Unary>(
        &self,
        timeout: Option<Duration>,
        request: impl Future<Output = Result<R, Error>> + Send + 'static,
    ) -> Result<R::Response, Error> {
        let message = async { Ok(Bytes::from(request.await?.encode_to_vec())) };
        prost::Message::decode(self.unary(R::PATH, timeout, message).await?).map_err(super::json::internal)
    }

    pub async fn stream(&self, path: &str, message: Bytes) -> Result<Streaming<Bytes>, Error> {
        let (mut grpc, path) = self.client(path).await?;
        Ok(grpc.server_streaming(self.request(message, None), path, Raw).await?.into_inner())
    }

    async fn client(&self, path: &str) -> Result<(Grpc<Routes>, PathAndQuery), Error> {
        let mut grpc = Grpc::new(self.routes.clone()).max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES);
        let Ok(()) = grpc.ready().await;
        Ok((grpc, path.parse().map_err(|_| Error::no_route())?))
    }

    /// Basic credentials are meant for a proxy.
    fn authorization(&self) -> Option<HeaderValue> {
        let is_basic =
            |value: &HeaderValue| value.as_bytes().get(..6).is_some_and(|start| start.eq_ignore_ascii_case(b"basic "));
        match self.head.headers.get(TOKEN) {
            Some(token) => HeaderValue::from_bytes(&[b"Bearer ", token.as_bytes()].concat()).ok(),
            None => self.head.headers.get(header::AUTHORIZATION).filter(|value| !is_basic(value)).cloned(),
        }
    }

    /// Only the caller's credentials are passed on.
    fn request<T>(&self, message: T, timeout: Option<Duration>) -> tonic::Request<T> {
        let token = self.authorization().map(|token| (header::AUTHORIZATION, token));
        let metadata = MetadataMap::from_headers(HeaderMap::from_iter(token));
        let mut request = tonic::Request::from_parts(metadata, Default::default(), message);
        if let Some(remote) = self.head.extensions.get::<Remote>() {
            request.extensions_mut().insert(remote.clone());
        }
        timeout.inspect(|timeout| request.set_timeout(*timeout));
        request
    }
}

/// A request body that has not been read to its end.
pub struct UnreadBody {
    announced: u64,
    chunks: Option<BodyDataStream>,
}

impl UnreadBody {
    pub fn new(body: Body) -> Self {
        Self { announced: body.size_hint().lower(), chunks: (!body.is_end_stream()).then(|| body.into_data_stream()) }
    }

    pub async fn read(mut self, limit: usize) -> Result<Bytes, Error> {
        let too_large = || Error::too_large(format!("the request body exceeds the limit of {limit} bytes"));
        if self.announced > limit as u64 {
            return Err(too_large());
        }
        let mut bytes = Vec::new();
        while let Some(chunks) = &mut self.chunks {
            match timeout(BODY_IDLE, chunks.next()).await {
                Ok(Some(Ok(chunk))) if bytes.len() + chunk.len() > limit => return Err(too_large()),
                Ok(Some(Ok(chunk))) => bytes.extend_from_slice(&chunk),
                Ok(None) => self.chunks = None,
                Ok(Some(Err(_))) | Err(_) => return Err(Error::bad_field("body", "is incomplete")),
            }
        }
        Ok(bytes.into())
    }
}

impl Drop for UnreadBody {
    /// Closing a connection with unread data resets it, and a client that is still sending would miss the error.
    fn drop(&mut self) {
        if let (Some(mut chunks), Ok(runtime)) = (self.chunks.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(timeout(LINGER, async move { while let Some(Ok(_)) = chunks.next().await {} }));
        }
    }
}
