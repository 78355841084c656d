//! Sends a delivery with the HTTP client of webhooks, and reads the whole response.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::timeout_at;
use wharf_base::env::Env;
use wharf_base::tls;
use wharf_base::types::{Webhook, limits};
use wharf_server::notify::http::{self as client, ConnectError, Endpoint};
use wharf_server::notify::{TlsError, Trust};

use crate::output;

const MAX_BODY_BYTES: u64 = limits::MAX_PAYLOAD_CEILING_BYTES;

/// The status is known even if the body could not be read.
pub type Response = http::Response<Result<Bytes, Error>>;

/// The messages never include the URL's path or query.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was sent.
    #[error("{0}")]
    Connect(String),
    #[error("{0}; the application may have crashed, or be down behind a port forwarder")]
    NoResponse(client::Error),
    #[error("{0}")]
    Invalid(client::Error),
    #[error("the response is incomplete: {0}")]
    Incomplete(String),
    #[error("the response exceeds the result limit of {}", output::size_text(MAX_BODY_BYTES))]
    TooLarge,
    #[error("the request did not finish within {}", output::duration_text(*.0))]
    Timeout(Duration),
}

pub struct Transport(Endpoint);

impl Transport {
    pub fn new(env: Env, url: &Webhook, ca: Option<&Path>) -> Result<Self, String> {
        let trust = ca.filter(|_| url.is_secure()).map(tls::roots).transpose()?.map(Trust::of).unwrap_or_default();
        Ok(Self(Endpoint { env, url: url.clone(), trust, targets: Default::default() }))
    }

    /// Opens a connection and closes it.
    pub async fn probe(&self) -> Result<(), String> {
        self.0.connect().await.map(drop).map_err(explain)
    }

    pub async fn send(&self, request: Request<Bytes>, within: Duration) -> Result<Response, Error> {
        let read = |response: http::Response<Incoming>, deadline| async move {
            let (head, body) = response.into_parts();
            let body = match timeout_at(deadline, Limited::new(body, MAX_BODY_BYTES as usize).collect()).await {
                Ok(Ok(body)) => Ok(body.to_bytes()),
                Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Error::TooLarge),
                Ok(Err(error)) => Err(Error::Incomplete(error.source().unwrap_or(&*error).to_string())),
                Err(_) => Err(Error::Timeout(within)),
            };
            Response::from_parts(head, body)
        };
        self.0.send(request, within, read).await.map_err(|error| match error {
            client::Error::NotSent(why) => Error::Connect(explain(why)),
            client::Error::NoResponse(_) => Error::NoResponse(error),
            client::Error::Invalid(_) => Error::Invalid(error),
            client::Error::Timeout => Error::Timeout(within),
        })
    }
}

fn explain(error: ConnectError) -> String {
    match error {
        ConnectError::Tls { addr, error: TlsError::Untrusted } => {
            format!("cannot connect to {addr}: its certificate is from an unknown CA; name that CA with --url-ca")
        }
        error => error.to_string(),
    }
}
