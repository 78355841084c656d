//! Downloads a JSON document from an identity provider, with the HTTP client of webhooks.

use std::io;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use wharf_base::env::Env;
use wharf_base::types::Webhook;

use super::post::{Failure, request_to, send};
use super::targets::Targets;
use super::tls::{self, Trust};

/// Returns the body of a 200 response. Redirects are not followed, and the caller limits the time.
///
/// The body can be truncated, which the caller's JSON parser detects. Some servers end a complete body by closing the connection
/// without TLS's `close_notify`.
pub async fn get(env: &Env, trust: &Trust, url: &Webhook, max_bytes: usize) -> Result<Bytes, String> {
    let request = request_to(Method::GET, url).body(Full::default()).map_err(|error| error.to_string())?;
    let read = |response: http::Response<hyper::body::Incoming>| async move {
        if response.status() != StatusCode::OK {
            let code = response.status().as_u16();
            return Err(Failure::Refused { addr: url.addr(), code, retry_after_ms: None }.to_string());
        }
        let (mut body, mut bytes) = (Limited::new(response.into_body(), max_bytes), Vec::new());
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
        Ok(Bytes::from(bytes))
    };
    send(env, trust, url, Targets::default(), request, read).await.map_err(|failure| match failure {
        Failure::Tls { addr, error: tls::Error::Untrusted } => {
            format!("the certificate of {addr} is not trusted; name its CA with --ca")
        }
        failure => failure.to_string(),
    })?
}

fn is_end_of_stream(error: &dyn std::error::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}
