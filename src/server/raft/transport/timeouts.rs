//! Derives every timeout between nodes from measured round trips.
//!
//! Each node times its heartbeats and probes. There are two rules:
//!
//! 1. A timeout is its constant, which suffices on a LAN, plus four round trips. A call that must connect first takes that many:
//!    TCP, TLS, HTTP/2 and the call itself.
//! 2. Raft's own timers, such as the election timeout, are stretched by a common factor, until `election_min` lasts three round
//!    trips. See `common::timer_clock`.

use std::collections::VecDeque;
use std::time::Duration;

use wharf_base::env::link::Rate;
use wharf_base::types::limits;

const SAMPLES: usize = 4;
/// A longer round trip counts as this. The member is then too slow to be useful, and must not slow the others without limit.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);

/// How long the latest small calls to one member took.
#[derive(Default)]
pub struct RoundTrips(VecDeque<Duration>);

impl RoundTrips {
    pub fn record(&mut self, took: Duration) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(took);
    }

    /// The shortest, because a call may also have connected, or waited for a busy node. For the same reason, one is not enough.
    pub fn estimate(&self) -> Option<Duration> {
        self.0.iter().min().copied().filter(|_| self.0.len() > 1)
    }
}

/// The timeouts for one round trip time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeouts {
    round_trip: Duration,
}

impl Timeouts {
    pub fn new(round_trip: Option<Duration>) -> Self {
        Self { round_trip: round_trip.unwrap_or_default().min(MAX_ROUND_TRIP) }
    }

    /// The timeout whose constant is `ms`.
    pub fn of(self, ms: u64) -> Duration {
        Duration::from_millis(ms) + 4 * self.round_trip
    }

    /// The timeout of a small call that may have to connect first. Its constant alone covers four of the longest supported round
    /// trips, so that a link can be measured.
    pub fn call(self) -> Duration {
        self.of(limits::PEER_CONNECT_MS + limits::PROBE_MS)
    }

    /// The timeout of a call that carries this many bytes, and may wait for a disk.
    pub fn append(self, bytes: u64) -> Duration {
        self.of(limits::PEER_APPEND_TIMEOUT_MS) + Rate::PEER.time_for(bytes)
    }

    /// The factor by which Raft's timers are stretched.
    pub fn slowdown(self, election_min_ms: u64) -> u32 {
        (3 * self.round_trip.as_millis() as u64).div_ceil(election_min_ms.max(1)).max(1) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_ignores_outliers_and_follows_a_lasting_change() {
        let mut round_trips = RoundTrips::default();
        let estimates = [900, 1, 700, 300, 300, 300, 2].map(|ms| {
            round_trips.record(Duration::from_millis(ms));
            round_trips.estimate().map(|estimate| estimate.as_millis())
        });
        assert_eq!(estimates, [None, Some(1), Some(1), Some(1), Some(1), Some(300), Some(2)]);
    }

    #[test]
    fn raft_keeps_its_configured_timers_until_they_are_too_short() {
        let slowdown = |ms, election_min_ms| Timeouts::new(Some(Duration::from_millis(ms))).slowdown(election_min_ms);
        assert_eq!([0, 100, 101, 300, 60_000].map(|ms| slowdown(ms, limits::ELECTION_MIN_MS)), [1, 1, 2, 3, 10]);
        assert_eq!(slowdown(300, 1_000), 1);
    }
}
