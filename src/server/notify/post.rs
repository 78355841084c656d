//! Makes one webhook call: signs and sends the POST and interprets the status.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, Method, Request, header};
use ring::hmac;
use tokio::time::timeout;
use wharf_base::env::Env;
use wharf_base::types::{Wall, Webhook, limits};

use super::http::{ConnectError, Endpoint, Error, request};
use super::targets::Targets;
use super::tls::Trust;

#[derive(Default)]
pub struct Firing<'a> {
    /// Unique to the firing and the same for each attempt, so that the receiver can deduplicate.
    pub id: &'a str,
    /// Starts at 1.
    pub attempt: u32,
    pub payload: Bytes,
    pub headers: BTreeMap<String, String>,
    /// The HMAC key. If it is empty, the call is not signed.
    pub secret: &'a str,
    pub targets: Targets,
}

/// Why a call failed. The messages include only the host and port of the URL.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("the alert was deleted or no longer has a webhook")]
    NoWebhook,
    #[error(transparent)]
    NotSent(ConnectError),
    #[error("request to {addr} failed: {error}")]
    Request { addr: String, error: Error },
    #[error("{addr} did not respond within {ms} ms")]
    Timeout { addr: String, ms: u64 },
    #[error("{addr} returned HTTP {code}{}", redirect(*code))]
    Refused { addr: String, code: u16, retry_after_ms: Option<u64> },
    #[error("cannot build the HTTP request: {0}")]
    Malformed(#[from] http::Error),
}

impl Failure {
    pub fn of(hook: &Webhook, error: Error) -> Self {
        match error {
            Error::NotSent(error) => Self::NotSent(error),
            Error::Timeout => Self::Timeout { addr: hook.addr(), ms: limits::NOTIFY_TIMEOUT_MS },
            error => Self::Request { addr: hook.addr(), error },
        }
    }
}

fn redirect(code: u16) -> &'static str {
    if (300..400).contains(&code) { ": redirects are not followed" } else { "" }
}

/// Sends the firing, and returns the status code if it is 2xx. The response body is not read.
pub async fn post(env: &Env, trust: &Trust, hook: &Webhook, firing: Firing<'_>) -> Result<u16, Failure> {
    let (within, attempt) = (Duration::from_millis(limits::NOTIFY_TIMEOUT_MS), u64::from(firing.attempt));
    let endpoint =
        Endpoint { env: env.clone(), url: hook.clone(), trust: trust.clone(), targets: firing.targets.clone() };
    let sent =
        endpoint.send(build(hook, firing, env.clock.wall())?, within, async |response, _| response.into_parts().0);
    // The limit includes connecting.
    let response =
        timeout(within, sent).await.unwrap_or(Err(Error::Timeout)).map_err(|error| Failure::of(hook, error))?;
    match response.status.as_u16() {
        code @ 200..300 => Ok(code),
        code => {
            let header = response.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
            let requested = header.and_then(|value| retry_after_ms(value, env.clock.wall()));
            // At least a second per attempt so far: `Retry-After: 0` must not use up all attempts at once.
            let retry_after_ms = requested.map(|ms| ms.max(attempt * 1_000).min(limits::WEBHOOK_RETRY_AFTER_MS));
            Err(Failure::Refused { addr: hook.addr(), code, retry_after_ms })
        }
    }
}

/// Parses a `Retry-After` header: a number of seconds or an HTTP date.
fn retry_after_ms(value: &str, now: Wall) -> Option<u64> {
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(seconds.saturating_mul(1_000));
    }
    let at = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?;
    Some(u64::try_from(at.as_millisecond()).ok()?.saturating_sub(now.0))
}

/// `t=SECONDS,v1=HEX`, where HEX is the HMAC-SHA256 of `SECONDS.BODY`.
fn sign(secret: &str, now: Wall, body: &[u8]) -> String {
    let (key, seconds) = (hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), now.0 / 1_000);
    let tag = hmac::sign(&key, &[format!("{seconds}.").as_bytes(), body].concat());
    tag.as_ref().iter().fold(format!("t={seconds},v1="), |text, byte| text + &format!("{byte:02x}"))
}

fn build(hook: &Webhook, firing: Firing<'_>, now: Wall) -> Result<Request<Bytes>, Failure> {
    let mut request = request(Method::POST, hook)
        .header(header::CONTENT_TYPE, "application/json")
        .header("wharf-firing", firing.id)
        .header("wharf-attempt", firing.attempt)
        .body(firing.payload.clone())?;
    let signature = (!firing.secret.is_empty()).then(|| sign(firing.secret, now, &firing.payload));
    for (name, value) in firing.headers.into_iter().chain(signature.map(|value| ("wharf-signature".to_owned(), value)))
    {
        let name = HeaderName::try_from(name).map_err(http::Error::from)?;
        request.headers_mut().insert(name, value.try_into().map_err(http::Error::from)?);
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Serves one call with this response. Returns the call's result and the request.
    async fn call_with_response(reply: impl Into<Vec<u8>>) -> (Result<u16, Failure>, String) {
        let env = Env::real();
        let mut listener = env.net.bind("127.0.0.1:0").await.unwrap();
        let hook = Webhook::parse(&format!("http://{}/hook?key=secret", listener.local_addr().unwrap())).unwrap();
        let reply = reply.into();
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received = vec![0; 4096];
            let mut len = 0;
            while !received[..len].ends_with(b"{}") {
                len += stream.read(&mut received[len..]).await.unwrap();
            }
            // The client may have closed the connection already.
            let _ = stream.write_all(&reply).await;
            String::from_utf8_lossy(&received[..len]).into_owned()
        });
        let firing = Firing { id: "a#1", attempt: 2, payload: Bytes::from_static(b"{}"), ..Firing::default() };
        let response = post(&env, &Trust::default(), &hook, firing).await;
        (response, serving.await.unwrap())
    }

    #[tokio::test]
    async fn a_firing_is_posted_and_only_2xx_succeeds() {
        let (code, received) = call_with_response("HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(code.unwrap(), 204);
        assert!(received.starts_with("POST /hook?key=secret HTTP/1.1\r\n"), "{received}");
        for line in ["content-type: application/json", "wharf-firing: a#1", "wharf-attempt: 2", "content-length: 2"] {
            assert!(received.contains(line), "{received}");
        }
        for (raw, expected) in [
            ("HTTP/1.1 500 Oh\r\ncontent-length: 3\r\n\r\noh!", "returned HTTP 500"),
            ("HTTP/1.1 302 Found\r\nlocation: http://elsewhere/\r\n\r\n", "redirects are not followed"),
            ("nonsense\r\n\r\n", "request to "),
            ("", "request to "),
        ] {
            let message = call_with_response(raw).await.0.unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn the_signature_is_what_other_libraries_compute() {
        // printf '1700000000.{}' | openssl dgst -sha256 -hmac 0123456789abcdef
        let expected = "t=1700000000,v1=e4f8e2ecae2295b2ddb2f0b5584c8275e226c0ebe9b3b819e70156bb67122e3e";
        assert_eq!(sign("0123456789abcdef", Wall(1_700_000_000_999), b"{}"), expected);
    }

    #[tokio::test]
    async fn retry_after_sets_the_delay_within_bounds() {
        let max = Some(limits::WEBHOOK_RETRY_AFTER_MS);
        for (value, expected) in [
            ("60", Some(60_000)),
            ("0", Some(2_000)),
            ("18446744073709551615", max),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(2_000)),
            ("Thu, 01 Jan 2099 00:00:00 GMT", max),
            ("soon", None),
        ] {
            let failure =
                call_with_response(format!("HTTP/1.1 429 Busy\r\nRetry-After: {value}\r\n\r\n")).await.0.unwrap_err();
            assert!(
                matches!(failure, Failure::Refused { retry_after_ms, .. } if retry_after_ms == expected),
                "{value}"
            );
        }
    }

    #[tokio::test]
    async fn the_response_size_is_limited() {
        // The body is not read.
        let endless = [b"HTTP/1.1 200 OK\r\n\r\n".to_vec(), vec![b'x'; 1 << 20]].concat();
        assert_eq!(call_with_response(endless).await.0.unwrap(), 200);
        let head = format!("HTTP/1.1 200 OK\r\nx: {}\r\n\r\n", "x".repeat(2 * limits::HTTP_HEAD_BYTES));
        assert!(matches!(call_with_response(head).await.0, Err(Failure::Request { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_server_times_out() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let hook = Webhook::parse(&url).unwrap();
        let firing = Firing { id: "a#1", attempt: 1, ..Firing::default() };
        let result = post(&env, &Trust::default(), &hook, firing).await;
        assert!(matches!(result, Err(Failure::Timeout { ms: limits::NOTIFY_TIMEOUT_MS, .. })), "{result:?}");
    }
}
