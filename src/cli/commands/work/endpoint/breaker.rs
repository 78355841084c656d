//! The circuit breaker, which distinguishes an endpoint that refuses everything from a package that is always refused.
//!
//! An outage lasts from a refusal or a failed connection until the application next runs a package. Delays grow with its
//! age. The breaker pauses deliveries by setting the worker's credit to 0, so that other workers can take the packages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Deliveries pause once this many different packages have been refused in a row.
const REFUSALS_TO_PAUSE: usize = 3;
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const MIN_SNOOZE: Duration = Duration::from_secs(1);
const MAX_SNOOZE: Duration = Duration::from_secs(300);
const UNLIMITED: u32 = u32::MAX;

pub struct Breaker {
    /// How long refusals can last before they all cost attempts.
    grace: Duration,
    /// Whether the application ran the package of the latest response.
    is_working: bool,
    outage: Option<Outage>,
    pause: Option<Pause>,
    credit_limit: watch::Sender<u32>,
    /// Each request in progress holds a clone.
    requests: Arc<()>,
}

struct Outage {
    since: Instant,
    first_refusal: Option<Instant>,
    /// The ids of the first [`REFUSALS_TO_PAUSE`] refused packages.
    refused: BTreeSet<String>,
}

#[derive(Clone)]
pub struct Pause {
    pub why: String,
    pub length: Duration,
}

/// A request in progress.
pub struct Sent {
    was_working: bool,
    _counted: Arc<()>,
}

impl Breaker {
    pub fn new(grace: Duration) -> Self {
        let credit_limit = watch::Sender::new(UNLIMITED);
        Self { grace, is_working: false, outage: None, pause: None, credit_limit, requests: Arc::default() }
    }

    pub fn credit_limit(&self) -> watch::Receiver<u32> {
        self.credit_limit.subscribe()
    }

    pub fn pause(&self) -> Option<Pause> {
        self.pause.clone()
    }

    /// Returns `None` during a pause.
    pub fn admit(&self) -> Option<Sent> {
        self.pause.is_none().then(|| Sent { was_working: self.is_working, _counted: self.requests.clone() })
    }

    /// Records that the application ran a package. Returns true if that restores the full credit.
    pub fn ran(&mut self) -> bool {
        (self.is_working, self.outage) = (true, None);
        self.pause.is_none() && self.limit(UNLIMITED)
    }

    /// Records a refusal. Returns how long to snooze the package, or `None` if the refusal costs an attempt.
    pub fn refused(
        &mut self,
        sent: &Sent,
        id: String,
        is_repeat: bool,
        retry_after: Option<Duration>,
        now: Instant,
    ) -> Option<Duration> {
        let retry_after = retry_after.unwrap_or_default();
        let outage = self.outage(now);
        let age = now - *outage.first_refusal.get_or_insert(now);
        if outage.refused.len() < REFUSALS_TO_PAUSE {
            outage.refused.insert(id);
        }
        if outage.refused.len() == REFUSALS_TO_PAUSE {
            self.start_pause("the endpoint keeps refusing packages".to_owned(), retry_after, now);
        }
        // A first delivery may only have met the start of an outage.
        let costs_attempt = (is_repeat && sent.was_working) || age >= self.grace;
        (!costs_attempt).then(|| whole_seconds(age).clamp(MIN_SNOOZE, MAX_SNOOZE).max(retry_after))
    }

    /// Records a failure to connect.
    pub fn unreachable(&mut self, why: String, now: Instant) {
        self.start_pause(why, Duration::ZERO, now);
    }

    /// Ends the pause, and allows one more package than those in progress.
    pub fn try_one(&mut self) {
        self.pause = None;
        self.limit(Arc::strong_count(&self.requests) as u32);
    }

    fn outage(&mut self, now: Instant) -> &mut Outage {
        self.is_working = false;
        self.outage.get_or_insert(Outage { since: now, first_refusal: None, refused: BTreeSet::new() })
    }

    fn start_pause(&mut self, why: String, at_least: Duration, now: Instant) {
        let age = whole_seconds(now - self.outage(now).since);
        self.pause = Some(Pause { why, length: (age / 4).max(at_least).clamp(MIN_PAUSE, MAX_PAUSE) });
        self.limit(0);
    }

    /// Returns true if the limit changed.
    fn limit(&self, packages: u32) -> bool {
        self.credit_limit.send_if_modified(|limit| std::mem::replace(limit, packages) != packages)
    }
}

fn whole_seconds(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn refuse(breaker: &mut Breaker, id: &str, is_repeat: bool, now: Instant) -> Option<Duration> {
        let sent = breaker.admit().expect("deliveries are not paused");
        breaker.refused(&sent, id.to_owned(), is_repeat, None, now)
    }

    #[test]
    fn one_refused_package_spends_attempts_and_pauses_nothing() {
        let (mut breaker, start) = (Breaker::new(HOUR), Instant::now());
        breaker.ran();
        assert_eq!(refuse(&mut breaker, "a", false, start), Some(MIN_SNOOZE));
        breaker.ran();
        assert_eq!(refuse(&mut breaker, "a", true, start), None);
        assert_eq!(refuse(&mut breaker, "a", true, start + HOUR / 2), Some(MAX_SNOOZE));
        assert_eq!(refuse(&mut breaker, "a", true, start + HOUR), None);
        assert_eq!(*breaker.credit_limit().borrow(), UNLIMITED);
    }

    #[test]
    fn an_outage_makes_few_requests_and_spends_nothing_within_the_grace_period() {
        let (mut breaker, start) = (Breaker::new(HOUR), Instant::now());
        let (mut now, mut requests) = (start, 0);
        while refuse(&mut breaker, &requests.to_string(), true, now).is_some() {
            requests += 1;
            assert!(requests < 160);
            now += breaker.pause().map_or(Duration::ZERO, |pause| pause.length);
            breaker.try_one();
        }
        assert!(now - start >= HOUR);
        assert_eq!(breaker.pause().unwrap().length, MAX_PAUSE);
    }

    #[test]
    fn failed_connections_do_not_use_up_the_grace_period() {
        let (mut breaker, start) = (Breaker::new(HOUR), Instant::now());
        let _slow = breaker.admit();
        breaker.unreachable(String::new(), start);
        assert!(breaker.admit().is_none());
        breaker.try_one();
        assert_eq!(*breaker.credit_limit().borrow(), 2, "a slow request leaves a slot for the trial");
        assert_eq!(refuse(&mut breaker, "a", true, start + 2 * HOUR), Some(MIN_SNOOZE));
        assert!(breaker.ran());
    }
}
