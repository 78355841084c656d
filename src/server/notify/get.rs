//! Downloads a document from an identity provider, with the HTTP client of webhooks.

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use wharf_base::env::Env;
use wharf_base::types::Webhook;

use super::post::{Failure, request_to, send};
use super::targets::Targets;
use super::tls::{self, Trust};

/// Returns the body of a 200 response. Redirects are not followed, and the caller limits the time.
pub async fn get(env: &Env, trust: &Trust, url: &Webhook, max_bytes: usize) -> Result<Bytes, String> {
    let request = request_to(Method::GET, url).body(Full::default()).map_err(|error| error.to_string())?;
    let read = |response: http::Response<hyper::body::Incoming>| async move {
        if response.status() != StatusCode::OK {
            let code = response.status().as_u16();
            return Err(Failure::Refused { addr: url.addr(), code, retry_after_ms: None }.to_string());
        }
        match Limited::new(response.into_body(), max_bytes).collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) if error.is::<LengthLimitError>() => Err(format!("the response exceeds {max_bytes} bytes")),
            Err(error) => Err(error.to_string()),
        }
    };
    send(env, trust, url, Targets::default(), request, read).await.map_err(|failure| match failure {
        Failure::Tls { addr, error: tls::Error::Untrusted } => {
            format!("the certificate of {addr} is not trusted; name its CA with --ca")
        }
        failure => failure.to_string(),
    })?
}
