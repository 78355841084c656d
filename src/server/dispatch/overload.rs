//! Extends worker timeouts while the leader is overloaded, so that its own delays do not look like worker failures.
//!
//! The leader is overloaded while tasks queue on the threads that serve clients, or while a large fleet is reconnecting after a
//! leader change. Silence timeouts are then extended, and cluster time, by which leases and grace periods expire, runs slower.
//! Neither stops, so a dead worker is detected even under permanent overload.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use tokio::time::{Duration, Instant};
use wharf_base::types::limits;

/// Cluster time runs this many times slower.
const SLOWDOWN: u32 = 8;
/// Added to a worker's `max_silence`.
const EXTRA_SILENCE: Duration = Duration::from_secs(30);
/// How long the leader counts as overloaded after one signal.
const HOLD: Duration = Duration::from_secs(2);
/// Later in a term, many new streams are not the result of the leader change.
const RECONNECT_PERIOD: Duration = Duration::from_secs(45);

/// What other tasks have observed since the last check.
#[derive(Default)]
pub(super) struct Signals {
    pub is_delayed: AtomicBool,
    pub new_streams: AtomicU32,
}

/// The state of one leader term.
pub(super) struct Overload {
    term_start: Instant,
    checked: Instant,
    /// The start of the current window, and the new streams in it.
    streams: (Instant, u32),
    until: Instant,
}

/// The consequences of overload. Both are zero without it.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Allowance {
    /// How much of the time since the last check does not count.
    pub discount: Duration,
    pub silence: Duration,
}

impl Overload {
    pub fn new(now: Instant) -> Self {
        Self { term_start: now, checked: now, streams: (now, 0), until: now }
    }

    pub fn check(&mut self, signals: &Signals, now: Instant) -> Allowance {
        if now - self.streams.0 > HOLD {
            self.streams = (now, 0);
        }
        self.streams.1 += signals.new_streams.swap(0, Relaxed);
        let is_reconnecting = self.streams.1 > limits::CLIENT_LARGE_FLEET && now - self.term_start < RECONNECT_PERIOD;
        if signals.is_delayed.swap(false, Relaxed) || is_reconnecting {
            self.until = now + HOLD;
        }
        let elapsed = now - std::mem::replace(&mut self.checked, now);
        match now < self.until {
            true => Allowance { discount: elapsed - elapsed / SLOWDOWN, silence: EXTRA_SILENCE },
            false => Allowance::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_and_a_reconnecting_fleet_slow_time_down_for_a_while() {
        let (start, many) = (Instant::now(), limits::CLIENT_LARGE_FLEET + 1);
        let mut overload = Overload::new(start);
        let mut discount_ms = |seconds, is_delayed: bool, new_streams: u32| {
            let signals = Signals { is_delayed: is_delayed.into(), new_streams: new_streams.into() };
            overload.check(&signals, start + Duration::from_secs(seconds)).discount.as_millis()
        };
        assert_eq!(discount_ms(1, false, 10), 0);
        assert_eq!(discount_ms(2, false, many), 875);
        assert_eq!(discount_ms(3, false, 0), 875);
        assert_eq!(discount_ms(4, false, 0), 0);
        assert_eq!(discount_ms(500, false, many), 0);
        assert_eq!(discount_ms(501, true, 0), 875);
    }
}
