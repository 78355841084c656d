//! `wharf work --url`: posts a package to a web application, and turns the response into a completion or a failure.
//!
//! `request` describes the package, `credentials` signs it, and `transport` sends it. A failed request counts as an attempt,
//! unless it has an outage status and `health` finds that the endpoint is down.
//!
//! The worker lowers its credit while the endpoint is in trouble, so that other workers can take the packages: to 0 while
//! connections fail, and to one probe at a time while all requests get an outage status.
//!
//! A 2xx status means that the work is done, so any failure after it is permanent.

mod credentials;
mod health;
mod request;
mod settings;
mod transport;

use std::convert::Infallible;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderValue, header};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use wharf_base::env::Env;
use wharf_base::types::{Wall, limits};
use wharf_client::{Completion, Delivery, Failure};

pub use self::credentials::SECRET_VARIABLE;
use self::credentials::Source;
use self::health::{Health, UNAVAILABLE};
pub use self::settings::{Flags, Settings};
use self::transport::{Error, Response, Transport};
use crate::exit::{self, Exit};
use crate::output;

const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(86_400);
const MIN_SNOOZE: Duration = Duration::from_secs(1);
const MAX_SNOOZE: Duration = Duration::from_secs(300);
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The cluster rejects a result with a longer content type.
const MAX_CONTENT_TYPE_BYTES: usize = limits::MAX_IDENTIFIER_BYTES;

/// The web application of one worker.
pub struct Endpoint {
    settings: Settings,
    credentials: Source,
    transport: Transport,
    state: Mutex<State>,
    /// Follows [`State::credit_limit`].
    credit_limit: watch::Sender<u32>,
    /// Held by the package that waits to be the next probe.
    next_probe: Semaphore,
    env: Env,
    /// The start of each log line.
    prefix: String,
}

#[derive(Default)]
struct State {
    cannot_connect: bool,
    health: Health,
    /// The number of requests in progress.
    requests: u32,
}

impl State {
    fn credit_limit(&self) -> u32 {
        if self.cannot_connect {
            0
        } else if self.health.is_sick() {
            self.requests + 1
        } else {
            u32::MAX
        }
    }
}

/// How a request ended.
enum Outcome {
    /// The application has decided the package's fate: with a 2xx status, or with one that the user declared as final.
    Decided(Result<Completion, Failure>),
    Failed(Failure),
    /// This status may mean that the application is down. The duration is the response's `Retry-After`.
    Outage(Failure, u16, Option<Duration>),
    /// The endpoint asked for the package later, with this `Retry-After`.
    Deferred(String, Option<Duration>),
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
            state: Mutex::default(),
            credit_limit: watch::Sender::new(u32::MAX),
            next_probe: Semaphore::new(1),
            settings,
            env,
            prefix,
        })
    }

    /// How many packages the worker may hold.
    pub fn credit_limit(&self) -> watch::Receiver<u32> {
        self.credit_limit.subscribe()
    }

    pub async fn run(&self, delivery: Delivery) -> Result<Completion, Failure> {
        // It includes the queue, so that a dead letter is a different message from its original.
        let id = format!("msg_{}", delivery.idempotency_key(&delivery.queue));
        if !self.may_send(&id).await {
            return Err(Failure::release());
        }
        let sent = Instant::now();
        self.update(|state| state.requests += 1);
        // Dropping the future closes the connection.
        let outcome = delivery.cancelled().run_until_cancelled(self.post(&delivery, &id)).await;
        self.update(|state| state.requests -= 1);
        match outcome.ok_or_else(Failure::release)? {
            Outcome::Decided(result) => {
                self.update(|state| state.health.succeeded(sent));
                result.map_err(|failure| self.fail(&delivery, failure))
            }
            Outcome::Failed(failure) => {
                self.update(|state| state.health.end_outage());
                Err(self.fail(&delivery, failure))
            }
            Outcome::Outage(failure, status, retry_after) => {
                if self.update(|state| state.health.failed(&id, status, Instant::now())) {
                    return Err(self.fail(&delivery, failure));
                }
                let delay = retry_after.unwrap_or_else(|| backoff(delivery.redeliveries).min(MAX_PAUSE));
                Err(self.snooze(&delivery, cause(&failure), delay))
            }
            Outcome::Deferred(why, retry_after) => {
                Err(self.snooze(&delivery, &why, retry_after.unwrap_or_else(|| backoff(delivery.redeliveries))))
            }
            Outcome::NotSent(why) => {
                self.pause(&why);
                Err(Failure::release())
            }
        }
    }

    /// While the endpoint is sick, one package at a time waits to become a probe, and the others go back to the queue. A
    /// package that is probably bad is no use as a probe, so it is sent at once and does not delay the good ones.
    async fn may_send(&self, id: &str) -> bool {
        let must_wait = self.update(|state| state.health.is_sick() && !state.health.is_suspect(id));
        if must_wait {
            let Ok(_turn) = self.next_probe.try_acquire() else { return false };
            sleep(MIN_PAUSE).await;
        }
        !self.state.lock().cannot_connect
    }

    fn fail(&self, delivery: &Delivery, failure: Failure) -> Failure {
        let (lease, attempt) = (delivery.lease_name(), delivery.attempt);
        self.note(format_args!("{lease}: attempt {attempt} failed: {}", cause(&failure)));
        failure
    }

    fn snooze(&self, delivery: &Delivery, why: &str, delay: Duration) -> Failure {
        let (lease, wait) = (delivery.lease_name(), output::duration_text(delay));
        self.note(format_args!("{lease}: {why}; retrying in {wait}, no attempt counted"));
        // Writing to it cannot fail.
        let _ = writeln!(delivery.log(), "{why}; retrying in {wait}, no attempt counted");
        Failure::snooze_because(delay, why)
    }

    /// Changes the state, adjusts the credit to it, and logs a change of health.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let was_sick = state.health.is_sick();
        let result = change(&mut state);
        let limit = state.credit_limit();
        self.credit_limit.send_if_modified(|old| std::mem::replace(old, limit) != limit);
        if state.health.is_sick() != was_sick {
            let news =
                if was_sick { "is healthy again" } else { "is down for every package; probing with one at a time" };
            self.note(format_args!("{} {news}", self.settings.url.addr()));
        }
        result
    }

    /// Tests the connection at the start and during each pause, and resumes deliveries once it works.
    pub async fn monitor(&self) -> Infallible {
        if let Err(why) = self.transport.probe().await {
            self.pause(&why);
        }
        let mut limit = self.credit_limit();
        loop {
            // This cannot fail, because `self` holds the sender.
            let _ = limit.wait_for(|limit| *limit == 0).await;
            let since = Instant::now();
            sleep(MIN_PAUSE).await;
            while let Err(why) = self.transport.probe().await {
                let wait = (Duration::from_secs(since.elapsed().as_secs()) / 4).clamp(MIN_PAUSE, MAX_PAUSE);
                self.note(format_args!("{why}; retrying in {}", output::duration_text(wait)));
                sleep(wait).await;
            }
            self.note(format_args!("{} is available again", self.settings.url.addr()));
            self.update(|state| state.cannot_connect = false);
        }
    }

    fn pause(&self, why: &str) {
        if !self.update(|state| std::mem::replace(&mut state.cannot_connect, true)) {
            self.note(format_args!("{why}; pausing deliveries"));
        }
    }

    async fn post(&self, delivery: &Delivery, id: &str) -> Outcome {
        let credentials = self.credentials.current();
        let mut request = request::build(&self.settings.url, &credentials.headers, delivery);
        let signature = credentials.sign(&mut request, id, self.env.clock.wall());
        let response = self.transport.send(request, self.settings.run_timeout.unwrap_or(DEFAULT_RUN_TIMEOUT)).await;
        match response {
            Ok(response) => self.interpret(response, |text| credentials.redact(text, signature.as_deref())),
            Err(Error::Connect(why)) => Outcome::NotSent(why),
            Err(error) => {
                let code = if matches!(error, Error::Timeout(_)) { "timeout" } else { "connection" };
                Outcome::Failed(Failure::new(error.to_string()).with_code(code))
            }
        }
    }

    fn interpret(&self, response: Response, redact: impl FnOnce(&str) -> String) -> Outcome {
        let (head, body) = response.into_parts();
        let text = |name| head.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let status = head.status.as_u16();
        if head.status.is_success() {
            let content_type = text(header::CONTENT_TYPE).filter(|text| text.len() <= MAX_CONTENT_TYPE_BYTES);
            return Outcome::Decided(match body {
                // Frameworks also label an empty body as JSON, which no client could decode.
                Ok(body) if body.is_empty() => Ok(Completion::new(body)),
                Ok(body) => Ok(Completion::new(body).with_content_type(content_type.unwrap_or_default())),
                Err(error @ Error::TooLarge) => Err(Failure::result_too_large(error)),
                Err(error) => Err(unusable_result(error).with_code("RESULT_INCOMPLETE")),
            });
        }
        let hint = if head.status.is_redirection() { " (redirects are not followed)" } else { "" };
        let why = format!("{} returned HTTP {status}{hint}", self.settings.url.addr());
        let message = format!("{why}\n{}", redact(String::from_utf8_lossy(&body.unwrap_or_default()).trim()));
        let delay = text(header::RETRY_AFTER).and_then(|value| retry_after(value, self.env.clock.wall()));
        let (message, code) = (message.trim_end(), format!("http:{status}"));
        if self.settings.no_retry_statuses.contains(&status) {
            return Outcome::Decided(Err(Failure::permanent(message).with_code(code)));
        }
        let failure = Failure::new(message).with_code(code);
        let failure = match delay {
            Some(delay) => failure.with_retry_delay(delay),
            None => failure,
        };
        match status {
            429 => Outcome::Deferred(why, delay),
            UNAVAILABLE if head.headers.contains_key(header::RETRY_AFTER) => Outcome::Deferred(why, delay),
            502 | UNAVAILABLE => Outcome::Outage(failure, status, delay),
            _ if self.settings.outage_statuses.contains(&status) => Outcome::Outage(failure, status, delay),
            _ => Outcome::Failed(failure),
        }
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        output::note(format_args!("{}{text}", self.prefix));
    }
}

/// The failure of a package whose work is done, but whose result cannot be stored.
pub fn unusable_result(why: impl std::fmt::Display) -> Failure {
    Failure::permanent(format!("{why}; not retrying, because the application reported success"))
}

/// A failure's message without the response body, which can quote the payload.
fn cause(failure: &Failure) -> &str {
    failure.message().lines().next().unwrap_or_default()
}

/// The length of a snooze without `Retry-After`.
fn backoff(redeliveries: u32) -> Duration {
    MIN_SNOOZE.saturating_mul(2_u32.saturating_pow(redeliveries)).min(MAX_SNOOZE)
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
    fn the_backoff_doubles_up_to_its_limit() {
        assert_eq!([0, 1, 8, 9, u32::MAX].map(|redeliveries| backoff(redeliveries).as_secs()), [1, 2, 256, 300, 300]);
    }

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
