//! Exchanges JSON documents with an identity provider, with the HTTP client of webhooks.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use wharf_base::env::Env;
use wharf_base::types::{Webhook, limits};

use super::http::{ConnectError, Endpoint, Error, request};
use super::post::Failure;
use super::targets::Targets;
use super::tls::{self, Trust};

/// Longer than any caller waits.
const NO_LIMIT: Duration = Duration::from_hours(1);

/// Returns the body of a 200 response.
pub async fn get(env: &Env, trust: &Trust, url: &Webhook) -> Result<Vec<u8>, String> {
    let response = fetch(env, trust, Method::GET, url, HeaderMap::new(), Bytes::new()).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(Failure::Refused { addr: url.addr(), code: status.as_u16(), retry_after_ms: None }.to_string()),
    }
}

/// Returns a response of any status. Redirects are not followed, and the caller limits the time.
///
/// The body can be truncated, which the caller's JSON parser detects. Some servers end a complete body by closing the connection
/// without TLS's `close_notify`.
pub async fn fetch(
    env: &Env,
    trust: &Trust,
    method: Method,
    url: &Webhook,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response<Vec<u8>>, String> {
    let mut request = request(method, url).body(body).map_err(|error| error.to_string())?;
    request.headers_mut().extend(headers);
    let read = |response: Response<hyper::body::Incoming>, _| async move {
        let ((head, body), max_bytes) = (response.into_parts(), limits::MAX_PROVIDER_BYTES);
        let (mut body, mut bytes) = (Limited::new(body, max_bytes), Vec::new());
        while let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Err(error) if error.is::<LengthLimitError>() => {
                    return Err(format!("the response exceeds {max_bytes} bytes"));
                }
                Err(error) if is_end_of_stream(&*error) => break,
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(Response::from_parts(head, bytes))
    };
    let endpoint = Endpoint { env: env.clone(), url: url.clone(), trust: trust.clone(), targets: Targets::default() };
    endpoint.send(request, NO_LIMIT, read).await.map_err(|error| match error {
        Error::NotSent(ConnectError::Tls { addr, error: tls::Error::Untrusted }) => {
            format!("the certificate of {addr} is not trusted; name its CA with --ca in `wharf auth provider set`")
        }
        error => Failure::of(url, error).to_string(),
    })?
}

fn is_end_of_stream(error: &dyn std::error::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}
