//! Slows down a worker that releases packages and asks for them again in a loop. A release costs no attempt, so nothing else
//! would stop such a loop from filling the log.

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use wharf_base::types::limits;
use wharf_machine::command::Lease;

const FIRST: Duration = Duration::from_millis(10);
const MOST: Duration = Duration::from_millis(limits::MAX_RELEASE_DELAY_MS);
/// Packages whose unary releases are remembered. Two that share a slot only reset each other's count.
const SLOTS: usize = 1024;

/// Consecutive rounds of releasing.
#[derive(Clone, Copy, Default)]
pub struct Rounds {
    count: u32,
    /// When the last round's delay ended.
    last: Option<Instant>,
}

impl Rounds {
    /// Counts a round and returns its delay.
    pub fn delay(&mut self, now: Instant) -> Duration {
        let continues = self.last.is_some_and(|last| now.saturating_duration_since(last) < MOST);
        self.count = if continues { self.count.saturating_add(1) } else { 1 };
        let doublings = self.count.checked_sub(limits::FREE_RELEASE_ROUNDS + 1);
        let delay = doublings.map_or(Duration::ZERO, |doublings| MOST.min(FIRST * (1 << doublings.min(16))));
        self.last = Some(now + delay);
        delay
    }
}

/// The rounds of unary workers. A unary release names no session, so they are counted by package.
pub struct ByPackage(Mutex<Vec<(u64, Rounds)>>);

impl Default for ByPackage {
    fn default() -> Self {
        Self(Mutex::new(vec![Default::default(); SLOTS]))
    }
}

impl ByPackage {
    pub fn delay(&self, lease: &Lease) -> Duration {
        let key = xxhash_rust::xxh3::xxh3_64(format!("{}\n{}", lease.queue, lease.id).as_bytes());
        let slot = &mut self.0.lock()[key as usize % SLOTS];
        if slot.0 != key {
            *slot = (key, Rounds::default());
        }
        slot.1.delay(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_delay_grows_for_one_package_and_ends_after_a_pause() {
        let all = ByPackage::default();
        let delay = |id: &str| all.delay(&Lease { queue: "q".into(), id: id.into(), fence: 1 }).as_millis() as u64;
        let delays: Vec<_> = (0..limits::FREE_RELEASE_ROUNDS + 9).map(|_| delay("a")).collect();
        assert_eq!(delays, [0, 0, 0, 10, 20, 40, 80, 160, 320, 640, 1_000, limits::MAX_RELEASE_DELAY_MS]);
        assert_eq!(delay("b"), 0);
        tokio::time::advance(2 * MOST).await;
        assert_eq!(delay("a"), 0);
    }
}
