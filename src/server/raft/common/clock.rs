//! The clocks from which the leader derives a batch's timestamps: the last applied time, and each node's wall clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::env::Clock;
use wharf_base::types::{Ticks, Wall, limits};

/// The timestamps of the last applied batch. Apply records them, and the leader's `Stamper` continues from them.
#[derive(Default)]
pub struct AppliedTime {
    pub ticks: AtomicU64,
    pub wall: AtomicU64,
}

impl AppliedTime {
    pub fn note(&self, ticks: u64, wall: u64) {
        self.ticks.fetch_max(ticks, Ordering::Relaxed);
        self.wall.store(wall, Ordering::Relaxed);
    }

    pub fn reset(&self, ticks: Ticks, wall: Wall) {
        self.ticks.store(ticks.0, Ordering::Relaxed);
        self.wall.store(wall.0, Ordering::Relaxed);
    }
}

/// A wall clock that follows a step of the system clock only after `CLOCK_JUMP_HOLD_MS`.
pub struct SteadyClock {
    system: Arc<dyn Clock>,
    steady: Mutex<Steady>,
}

struct Steady {
    /// The last reading that was accepted, and when.
    accepted: (Wall, Instant),
    /// Since when readings have been far from it.
    held_since: Option<Instant>,
    last_jump: Option<(Instant, i64)>,
}

#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub system: Wall,
    pub steady: Wall,
}

impl SteadyClock {
    pub fn new(system: Arc<dyn Clock>) -> Self {
        let steady = Steady { accepted: (system.wall(), Instant::now()), held_since: None, last_jump: None };
        Self { system, steady: Mutex::new(steady) }
    }

    pub fn read(&self) -> Reading {
        let mut steady = self.steady.lock();
        let (system, now) = (self.system.wall(), Instant::now());
        let expected = steady.accepted.0.plus((now - steady.accepted.1).as_millis() as u64);
        let jump = system.0 as i64 - expected.0 as i64;
        if jump.unsigned_abs() > limits::CLOCK_SKEW_MS {
            steady.last_jump = Some((now, jump));
            if now - *steady.held_since.get_or_insert(now) < Duration::from_millis(limits::CLOCK_JUMP_HOLD_MS) {
                return Reading { system, steady: expected };
            }
        }
        (steady.accepted, steady.held_since) = ((system, now), None);
        Reading { system, steady: system }
    }

    /// When the system clock last differed much from the steady time, and by how many milliseconds.
    pub fn last_jump(&self) -> Option<(Instant, i64)> {
        self.read();
        self.steady.lock().last_jump
    }
}

/// A wall clock that a test sets.
#[cfg(test)]
pub struct ManualClock(pub AtomicU64);

#[cfg(test)]
impl Clock for ManualClock {
    fn wall(&self) -> Wall {
        Wall(self.0.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_of_the_system_clock_is_followed_only_once_it_has_lasted() {
        const YEAR: u64 = 365 * 24 * 3_600_000;
        let manual = Arc::new(ManualClock(YEAR.into()));
        let clock = SteadyClock::new(manual.clone());
        let read_after = async |ms, system| {
            tokio::time::advance(Duration::from_millis(ms)).await;
            manual.0.store(system, Ordering::Relaxed);
            clock.read().steady.0
        };
        assert_eq!(read_after(100, YEAR + 150).await, YEAR + 150);
        assert_eq!(clock.last_jump(), None);
        assert_eq!(read_after(50, 2 * YEAR + 200).await, YEAR + 200);
        assert_eq!(read_after(1_500, YEAR + 1_700).await, YEAR + 1_700);
        assert_eq!(clock.last_jump().map(|(_, ms)| ms), Some(YEAR as i64));
        assert_eq!(read_after(300, 5).await, YEAR + 2_000);
        assert_eq!(read_after(limits::CLOCK_JUMP_HOLD_MS, 30_005).await, 30_005);
    }
}
