//! `wharf work --url`: posts a package to a web application, and turns the response into a completion or a failure.
//!
//! `request` describes the package, `credentials` signs it, and `transport` sends it. A response that can come from a
//! proxy or a wrong setting is a *refusal*. `breaker` decides whether it costs an attempt, and pauses deliveries.

mod breaker;
mod credentials;
mod request;
mod settings;
mod transport;

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use wharf_base::env::Env;
use wharf_base::types::{Wall, limits};
use wharf_client::{Completion, Delivery, Failure};

use self::breaker::{Breaker, Pause};
pub use self::credentials::SECRET_VARIABLE;
use self::credentials::Source;
pub use self::settings::{Flags, Settings};
use self::transport::{Error, Response, Transport};
use crate::exit::{self, Exit};
use crate::output;

const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_secs(600);
const DEFAULT_OUTAGE_GRACE: Duration = Duration::from_secs(3_600);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(86_400);
/// The cluster rejects a result with a longer content type.
const MAX_CONTENT_TYPE_BYTES: usize = limits::MAX_IDENTIFIER_BYTES;

/// The web application of one worker.
pub struct Endpoint {
    settings: Settings,
    credentials: Source,
    transport: Transport,
    breaker: Mutex<Breaker>,
    /// Wakes [`Self::monitor`].
    paused: Notify,
    env: Env,
    /// The start of each log line.
    prefix: String,
}

/// How a request ended.
enum Outcome {
    /// The application ran the package.
    Ran(Result<Completion, Failure>),
    /// With the response's `Retry-After`.
    Refused(Failure, Option<Duration>),
    NotSent(String),
}

impl Endpoint {
    /// Reads the files that the settings name, relative to `dir`.
    pub fn open(settings: Settings, dir: &Path, prefix: String) -> Result<Self, exit::Failure> {
        let invalid = |why| exit::Failure::new(Exit::Usage, format!("{prefix}{why}"));
        let env = Env::real();
        let ca = settings.ca.as_ref().map(|path| dir.join(path));
        Ok(Self {
            transport: Transport::new(env.clone(), &settings.url, ca.as_deref()).map_err(invalid)?,
            credentials: Source::open(&settings, dir).map_err(invalid)?,
            breaker: Mutex::new(Breaker::new(settings.outage_grace.unwrap_or(DEFAULT_OUTAGE_GRACE))),
            paused: Notify::new(),
            settings,
            env,
            prefix,
        })
    }

    /// How many packages the worker may hold.
    pub fn credit_limit(&self) -> watch::Receiver<u32> {
        self.breaker.lock().credit_limit()
    }

    pub async fn run(&self, delivery: Delivery) -> Result<Completion, Failure> {
        let Some(sent) = self.breaker.lock().admit() else { return Err(Failure::release()) };
        // It includes the queue, so that a dead letter is a different message from its original.
        let id = format!("msg_{}", delivery.idempotency_key(&delivery.queue));
        // Dropping the future closes the connection.
        let outcome = delivery.cancelled().run_until_cancelled(self.post(&delivery, &id)).await;
        let result = match outcome.ok_or_else(Failure::release)? {
            Outcome::Ran(result) => {
                if self.breaker.lock().ran() {
                    self.note(format_args!("{} is available again", self.settings.url.addr()));
                }
                result
            }
            Outcome::Refused(failure, retry_after) => {
                let is_repeat = delivery.redeliveries > 0;
                let snooze = self.breaker.lock().refused(&sent, id, is_repeat, retry_after, Instant::now());
                self.paused.notify_one();
                if let Some(delay) = snooze {
                    let (lease, wait) = (delivery.lease_name(), output::duration_text(delay));
                    self.note(format_args!("{lease}: {}; retrying in {wait}, no attempt counted", cause(&failure)));
                    return Err(Failure::snooze(delay));
                }
                Err(failure)
            }
            Outcome::NotSent(why) => {
                self.breaker.lock().unreachable(why, Instant::now());
                self.paused.notify_one();
                return Err(Failure::release());
            }
        };
        result.inspect_err(|failure| {
            self.note(format_args!(
                "{}: attempt {} failed: {}",
                delivery.lease_name(),
                delivery.attempt,
                cause(failure)
            ))
        })
    }

    /// Tests the connection at the start and after each pause, and resumes deliveries if it works.
    pub async fn monitor(&self) -> Infallible {
        if let Err(why) = self.transport.probe().await {
            self.breaker.lock().unreachable(why, Instant::now());
        }
        loop {
            let pause = self.breaker.lock().pause();
            let Some(Pause { why, length }) = pause else {
                self.paused.notified().await;
                continue;
            };
            self.note(format_args!("{why}; pausing deliveries for {}", output::duration_text(length)));
            sleep(length).await;
            match self.transport.probe().await {
                Ok(()) => self.breaker.lock().try_one(),
                Err(why) => self.breaker.lock().unreachable(why, Instant::now()),
            }
        }
    }

    async fn post(&self, delivery: &Delivery, id: &str) -> Outcome {
        let credentials = self.credentials.current();
        let mut signature = None;
        let build = || {
            let mut request = request::build(&self.settings.url, &credentials.headers, delivery);
            signature = credentials.sign(&mut request, id, self.env.clock.wall());
            request
        };
        let response = self.transport.send(build, self.settings.run_timeout.unwrap_or(DEFAULT_RUN_TIMEOUT)).await;
        match response {
            Ok(response) => self.interpret(response, |text| credentials.redact(text, signature.as_deref())),
            Err(Error::Connect(why)) => Outcome::NotSent(why),
            Err(error @ Error::NoResponse(_)) => Outcome::Refused(error.failure(), None),
            Err(error) => Outcome::Ran(Err(error.failure())),
        }
    }

    fn interpret(&self, response: Response, redact: impl FnOnce(&str) -> String) -> Outcome {
        let (head, body) = response.into_parts();
        let text = |name| head.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let status = head.status.as_u16();
        if head.status.is_success() {
            let content_type = text(header::CONTENT_TYPE).filter(|text| text.len() <= MAX_CONTENT_TYPE_BYTES);
            let complete = |body| Completion::new(body).with_content_type(content_type.unwrap_or_default());
            return Outcome::Ran(body.map(complete).map_err(Error::failure));
        }
        let hint = if head.status.is_redirection() { " (redirects are not followed)" } else { "" };
        let body = redact(String::from_utf8_lossy(&body.unwrap_or_default()).trim());
        let message = format!("{} returned HTTP {status}{hint}\n{body}", self.settings.url.addr());
        let (message, code) = (message.trim_end(), format!("http:{status}"));
        if self.settings.no_retry_statuses.contains(&status) {
            return Outcome::Ran(Err(Failure::permanent(message).with_code(code)));
        }
        let delay = text(header::RETRY_AFTER).and_then(|value| retry_after(value, self.env.clock.wall()));
        let mut failure = Failure::new(message).with_code(code);
        if let Some(delay) = delay {
            failure = failure.with_retry_delay(delay);
        }
        match head.status {
            StatusCode::INTERNAL_SERVER_ERROR => Outcome::Ran(Err(failure)),
            _ => Outcome::Refused(failure, delay),
        }
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        output::note(format_args!("{}{text}", self.prefix));
    }
}

/// A failure's message without the response body, which can quote the payload.
fn cause(failure: &Failure) -> &str {
    failure.message().lines().next().unwrap_or_default()
}

/// Parses a number of seconds or an HTTP date. A time that is not in the future leaves the usual backoff in place.
fn retry_after(value: &str, now: Wall) -> Option<Duration> {
    let delay = match value.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            httpdate::parse_http_date(value).ok()?.duration_since(UNIX_EPOCH + Duration::from_millis(now.0)).ok()?
        }
    };
    (!delay.is_zero()).then_some(delay.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        for (value, seconds) in [
            ("90", Some(90)),
            ("18446744073709551615", Some(MAX_RETRY_AFTER.as_secs())),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(7)),
            ("Sun Nov  6 08:49:37 1994", Some(7)),
            ("Sun, 06 Nov 1994 08:49:00 GMT", None),
            ("0", None),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(retry_after(value, Wall(784_111_770_000)), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
