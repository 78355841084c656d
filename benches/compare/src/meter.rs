//! Counts and times confirmations and deliveries. A package's body begins with its number and due time, so that
//! producers and consumers can identify it.
//!
//! Latency is measured from the due time rather than the send time, which avoids coordinated omission when a peer stalls.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep, sleep_until};

use crate::figures::Quantiles;
use crate::peer::Headers;

/// The start of every body, followed by the number and due time in hex.
const HEAD: &str = r#"{"stamp":""#;
/// Latencies up to ten minutes, in microseconds.
const LONGEST_US: u64 = 600_000_000;
/// The polling interval for the end of a run. The figures use the time of the last delivery instead.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The stamp in a package's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub number: u64,
    pub due_us: u64,
}

impl Stamp {
    /// A JSON object of at least `bytes`, like that of `wharf bench --typical`.
    pub fn body(self, bytes: usize) -> Bytes {
        let mut body = format!(r#"{HEAD}{:016x}{:016x}","data":""#, self.number, self.due_us).into_bytes();
        body.resize(body.len().max(bytes.saturating_sub(2)), b'x');
        body.extend_from_slice(br#""}"#);
        body.into()
    }

    /// The kind, content type and labels of `wharf bench --typical`.
    pub fn headers(self) -> Headers {
        vec![
            ("kind", "send-email".to_owned()),
            ("content-type", "application/json".to_owned()),
            ("region", "eu-west".to_owned()),
            ("tenant", format!("tenant-{}", self.number % 100)),
            ("request", format!("{:016x}", self.number)),
        ]
    }

    pub fn of(body: &[u8]) -> Option<Self> {
        let stamp = str::from_utf8(body.strip_prefix(HEAD.as_bytes())?.get(..32)?).ok()?;
        let (number, due_us) = stamp.split_at_checked(16)?;
        Some(Self { number: u64::from_str_radix(number, 16).ok()?, due_us: u64::from_str_radix(due_us, 16).ok()? })
    }
}

/// Statistics of either confirmations or deliveries.
pub struct EventStats {
    latency_us: Histogram<u64>,
    seen: Vec<bool>,
    /// Packages seen at least once.
    pub distinct: u64,
    /// Events for packages that were already seen.
    pub repeats: u64,
    last_us: Option<u64>,
    longest_gap_us: u64,
}

impl EventStats {
    fn new(count: u64) -> Self {
        Self {
            latency_us: Histogram::new_with_bounds(1, LONGEST_US, 3).expect("the bounds are in order"),
            seen: vec![false; count as usize],
            distinct: 0,
            repeats: 0,
            last_us: None,
            longest_gap_us: 0,
        }
    }

    fn note(&mut self, sent: Stamp, now_us: u64) {
        let Some(seen) = self.seen.get_mut(sent.number as usize) else { return };
        match std::mem::replace(seen, true) {
            true => self.repeats += 1,
            false => self.distinct += 1,
        }
        self.latency_us.saturating_record(now_us.saturating_sub(sent.due_us));
        if let Some(last) = self.last_us {
            self.longest_gap_us = self.longest_gap_us.max(now_us.saturating_sub(last));
        }
        self.last_us = Some(now_us);
    }

    pub fn quantiles(&self) -> Quantiles {
        Quantiles::of(&self.latency_us)
    }

    /// The time of the last event, in seconds since the run began.
    pub fn last_seconds(&self) -> f64 {
        self.last_us.unwrap_or(0) as f64 / 1e6
    }

    pub fn longest_gap_ms(&self) -> f64 {
        self.longest_gap_us as f64 / 1e3
    }

    /// Packages that were seen here but not in `other`.
    pub fn missing_in(&self, other: &EventStats) -> u64 {
        self.seen.iter().zip(&other.seen).filter(|(here, there)| **here && !**there).count() as u64
    }
}

/// The measurements of one run, shared by all its tasks.
pub struct Meter {
    start: Instant,
    confirmed: Mutex<EventStats>,
    delivered: Mutex<EventStats>,
}

impl Meter {
    /// The clock starts now.
    pub fn start(count: u64) -> Self {
        Self {
            start: Instant::now(),
            confirmed: Mutex::new(EventStats::new(count)),
            delivered: Mutex::new(EventStats::new(count)),
        }
    }

    fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    pub fn seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// Waits until package `number` is due at `rate` per second. With a rate of 0 it is due now.
    pub async fn due(&self, number: u64, rate: u64) -> Stamp {
        if rate == 0 {
            return Stamp { number, due_us: self.now_us() };
        }
        let due_us = number * 1_000_000 / rate;
        sleep_until(self.start + Duration::from_micros(due_us)).await;
        Stamp { number, due_us }
    }

    pub fn confirm(&self, sent: Stamp) {
        let now_us = self.now_us();
        self.confirmed().note(sent, now_us);
    }

    /// Ignores bodies without a stamp.
    pub fn deliver(&self, body: &[u8]) {
        let now_us = self.now_us();
        if let Some(sent) = Stamp::of(body) {
            self.delivered().note(sent, now_us);
        }
    }

    pub fn confirmed(&self) -> MutexGuard<'_, EventStats> {
        self.confirmed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn delivered(&self) -> MutexGuard<'_, EventStats> {
        self.delivered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until every confirmed package is delivered. Returns false if none arrives for `stall_timeout`.
    pub async fn all_delivered(&self, stall_timeout: Duration) -> bool {
        let (mut seen, mut since) = (0, Instant::now());
        loop {
            let now = {
                let (confirmed, delivered) = (self.confirmed(), self.delivered());
                if delivered.distinct >= confirmed.distinct && confirmed.missing_in(&delivered) == 0 {
                    return true;
                }
                delivered.distinct
            };
            if now != seen {
                (seen, since) = (now, Instant::now());
            } else if since.elapsed() > stall_timeout {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(number: u64) -> Stamp {
        Stamp { number, due_us: number * 1_000 }
    }

    #[test]
    fn a_body_identifies_its_package() {
        let body = sent(7).body(256);
        assert_eq!((body.len(), Stamp::of(&body)), (256, Some(sent(7))));
        assert!(serde_json::from_slice::<serde_json::Value>(&sent(7).body(0)).is_ok());
        assert_eq!(Stamp::of(b"short"), None);
    }

    #[test]
    fn stats_count_repeats_gaps_and_missing_packages() {
        let (mut confirmed, mut delivered) = (EventStats::new(4), EventStats::new(4));
        [(0, 1_000), (1, 3_000), (2, 10_000)].into_iter().for_each(|(n, at)| confirmed.note(sent(n), at));
        [(0, 1_000), (0, 2_000), (9, 2_000), (2, 3_000)].into_iter().for_each(|(n, at)| delivered.note(sent(n), at));
        assert_eq!((confirmed.distinct, confirmed.longest_gap_ms()), (3, 7.0));
        assert_eq!((delivered.distinct, delivered.repeats), (2, 1), "number 9 is not part of this run");
        assert_eq!(confirmed.missing_in(&delivered), 1);
        assert_eq!(confirmed.quantiles().max.round(), 8.0, "counted from when it was due");
    }

    #[tokio::test(start_paused = true)]
    async fn packages_are_due_at_their_rate_and_waiting_ends_when_nothing_comes() {
        let meter = Meter::start(3);
        let late = meter.due(2, 4).await;
        assert_eq!((late.due_us, meter.seconds()), (500_000, 0.5));
        meter.confirm(late);
        assert!(!meter.all_delivered(Duration::from_secs(1)).await);
        meter.deliver(&late.body(20));
        assert!(meter.all_delivered(Duration::from_secs(1)).await);
    }
}
