//! The default credit of a worker, which follows the speed of its handler.
//!
//! A fast handler needs packages waiting locally, or it idles for a round trip after each one. Behind a slow handler they
//! only delay packages of higher priority. So a worker prefetches what it finishes in `CLIENT_PREFETCH_MS` plus two round
//! trips. It takes two, because the credit changes only once it is off by a factor of two.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

const AHEAD: Duration = Duration::from_millis(limits::CLIENT_PREFETCH_MS);
const MAX_AHEAD: Duration = Duration::from_millis(limits::CLIENT_PREFETCH_MAX_MS);
/// Prefetched packages that would wait longer than this are released.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Each change of credit is a log entry, so the credit does not grow again this soon after it shrank.
const HOLD: Duration = Duration::from_millis(500);

pub(super) struct Prefetch {
    concurrency: u32,
    /// The maximum number of packages to prefetch.
    max: u32,
    /// The current number of packages to prefetch.
    ahead: u32,
    /// A moving average of the handler's time.
    average: Option<Duration>,
    grows_after: Option<Instant>,
    /// The time from a handler's end until the cluster has confirmed its result. It rises slowly and falls at once.
    round_trip: Option<Duration>,
    /// The lease with which that is being measured, and when its handler ended.
    timed: Option<(u64, Instant)>,
}

impl Prefetch {
    pub fn new(concurrency: u32) -> Self {
        let concurrency = concurrency.min(limits::MAX_IN_FLIGHT_CEILING);
        let max = limits::MAX_IN_FLIGHT_CEILING - concurrency;
        Self { concurrency, max, ahead: max.min(1), average: None, grows_after: None, round_trip: None, timed: None }
    }

    pub fn credit(&self) -> u32 {
        self.concurrency + self.ahead
    }

    /// Records how long a handler took. Returns true if the credit changed.
    pub fn finished(&mut self, fence: u64, took: Duration, now: Instant) -> bool {
        // A lease that was lost or suspended has no outcome.
        if self.timed.is_none_or(|(_, since)| now - since > MAX_AHEAD) {
            self.timed = Some((fence, now));
        }
        self.average = Some(self.average.map_or(took, |average| (average * 3 + took) / 4));
        let ahead = (AHEAD + 2 * self.round_trip.unwrap_or_default()).min(MAX_AHEAD);
        let wanted = self.finishes_in(ahead).max(1).min(self.max);
        let grows = wanted >= 2 * self.ahead || wanted == self.max;
        if wanted > self.ahead && grows && self.grows_after.is_none_or(|at| at <= now) {
            self.ahead = wanted.min(8 * self.ahead);
        } else if wanted < self.ahead && 2 * wanted <= self.ahead {
            (self.ahead, self.grows_after) = (wanted, Some(now + HOLD));
        } else {
            return false;
        }
        true
    }

    /// Records that the outcome of a lease has arrived.
    pub fn settled(&mut self, fence: u64, now: Instant) {
        if let Some((_, since)) = self.timed.take_if(|(timed, _)| *timed == fence) {
            let took = now.saturating_duration_since(since);
            self.round_trip = Some(self.round_trip.map_or(took, |known| took.min((3 * known + took) / 4)));
        }
    }

    /// How many of the packages that have not started are to be released.
    pub fn surplus(&self, waiting: usize) -> usize {
        waiting.saturating_sub(self.finishes_in(MAX_WAIT).max(self.credit()) as usize)
    }

    fn finishes_in(&self, time: Duration) -> u32 {
        let each = self.average.unwrap_or_default().as_nanos().max(1);
        (time.as_nanos() * u128::from(self.concurrency) / each).try_into().unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credit_follows_the_handler() {
        let (mut prefetch, now, ms) = (Prefetch::new(2), Instant::now(), Duration::from_millis);
        let mut credits = |took, count, at| -> Vec<u32> {
            (0..count).filter_map(|_| prefetch.finished(1, took, at).then_some(prefetch.credit())).collect()
        };
        assert_eq!(
            credits(ms(3 * limits::CLIENT_PREFETCH_MS), 10, now),
            [0; 0],
            "a slow handler keeps the first credit"
        );
        assert_eq!(credits(ms(0), 100, now).last(), Some(&limits::MAX_IN_FLIGHT_CEILING));
        assert_eq!(credits(ms(4_000), 1, now), [3]);
        assert_eq!(credits(ms(0), 100, now), [0; 0], "it has just shrunk");
        assert_eq!(credits(ms(0), 100, now + HOLD), [10, 66, 514, limits::MAX_IN_FLIGHT_CEILING]);
    }

    #[test]
    fn the_credit_covers_the_round_trip_up_to_a_limit() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let ahead_ms = |round_trip| {
            let mut prefetch = Prefetch::new(1);
            for fence in 0..10 {
                prefetch.finished(fence, ms(10), now);
                prefetch.settled(fence, now + ms(round_trip));
            }
            10 * u64::from(prefetch.credit() - 1)
        };
        assert!(ahead_ms(0) <= limits::CLIENT_PREFETCH_MS);
        assert!([80, 160, 600].iter().all(|round_trip| ahead_ms(*round_trip) > *round_trip));
        assert!(ahead_ms(60_000) <= limits::CLIENT_PREFETCH_MAX_MS);
    }

    #[test]
    fn packages_are_released_only_if_they_would_wait_long() {
        let surplus = |took_ms| {
            let mut prefetch = Prefetch::new(1);
            prefetch.finished(1, Duration::from_millis(took_ms), Instant::now());
            prefetch.surplus(63)
        };
        assert_eq!([10, 100, 5_000].map(surplus), [0, 53, 61]);
    }
}
