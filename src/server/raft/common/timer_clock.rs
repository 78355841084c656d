//! The clock that openraft's timers run on.
//!
//! openraft's lease and its election and read timeouts are fixed at startup, before any round trip is known. On a slow
//! network, this clock therefore runs slower, which stretches them all alike. `transport::timeouts` decides by how much.
//!
//! Invariants: the clock never goes back. It is years ahead of real time, so a reading that is taken without it is in its past.
//! Such a reading can never extend a lease or confirm a read.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const LEAD: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Clones share the clock.
#[derive(Clone)]
pub struct TimerClock(watch::Sender<Rate>);

/// Since `real`, when it showed `shown`, the clock has been this many times slower than real time.
#[derive(Clone, Copy)]
struct Rate {
    real: Instant,
    shown: TimerInstant,
    slowdown: u32,
}

impl Rate {
    fn now(&self) -> TimerInstant {
        self.shown + self.real.elapsed() / self.slowdown
    }
}

impl TimerClock {
    pub fn new() -> Self {
        let real = Instant::now();
        Self(watch::Sender::new(Rate { real, shown: TimerInstant(real + LEAD), slowdown: 1 }))
    }

    pub fn now(&self) -> TimerInstant {
        self.0.borrow().now()
    }

    pub fn slowdown(&self) -> u32 {
        self.0.borrow().slowdown
    }

    /// Returns whether that is a change.
    pub fn set_slowdown(&self, slowdown: u32) -> bool {
        self.0.send_if_modified(|rate| {
            let is_change = rate.slowdown != slowdown;
            if is_change {
                *rate = Rate { shown: rate.now(), real: Instant::now(), slowdown };
            }
            is_change
        })
    }

    pub async fn sleep_until(self, deadline: TimerInstant) {
        let mut rate = self.0.subscribe();
        while let left = deadline - self.now()
            && !left.is_zero()
        {
            let _ = timeout(left.saturating_mul(self.slowdown()), rate.changed()).await;
        }
    }
}

/// A reading of a [`TimerClock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerInstant(pub(super) Instant);

impl Add<Duration> for TimerInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for TimerInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for TimerInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for TimerInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for TimerInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_sleep_follows_every_change_of_the_rate() {
        let (clock, began) = (TimerClock::new(), Instant::now());
        let sleep = tokio::spawn(clock.clone().sleep_until(clock.now() + 3 * SECOND));
        for (slowdown, lasts) in [(1, SECOND), (10, 10 * SECOND), (2, Duration::ZERO)] {
            clock.set_slowdown(slowdown);
            tokio::time::sleep(lasts).await;
        }
        sleep.await.expect("it ends");
        assert_eq!(began.elapsed(), 13 * SECOND);
        assert!(clock.now() > TimerInstant(Instant::now()));
    }
}
