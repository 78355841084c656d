//! Exponential backoff with jitter. Delays stay short at first, while a failover may be in progress.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::env::Random;
use wharf_base::types::limits;

/// The delays of one series of retries.
pub(super) struct Backoff {
    random: Arc<dyn Random>,
    started: Instant,
    next_ms: u64,
}

impl Backoff {
    pub fn new(random: Arc<dyn Random>) -> Self {
        Self { random, started: Instant::now(), next_ms: limits::CLIENT_BACKOFF_FIRST_MS }
    }

    /// Resets the backoff after a successful attempt.
    pub fn restart(&mut self, now: Instant) {
        (self.started, self.next_ms) = (now, limits::CLIENT_BACKOFF_FIRST_MS);
    }

    /// Returns the next delay: 50% to 100% of the current step, and at least the server's `retry_after`.
    pub fn pause(&mut self, retry_after: Option<Duration>) -> Duration {
        let quick = self.started.elapsed() < Duration::from_millis(limits::CLIENT_BACKOFF_QUICK_FOR_MS);
        let max = if quick { limits::CLIENT_BACKOFF_QUICK_MAX_MS } else { limits::CLIENT_BACKOFF_MAX_MS };
        let step_us = self.next_ms.min(max) * 1000;
        self.next_ms = (self.next_ms * 2).min(limits::CLIENT_BACKOFF_MAX_MS);
        let jittered = Duration::from_micros(step_us / 2 + self.random.next() % (step_us / 2 + 1));
        jittered.max(retry_after.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_grow_within_their_bounds() {
        let mut backoff = Backoff::new(Env::real().random);
        let first = backoff.pause(None);
        assert!(first <= Duration::from_millis(limits::CLIENT_BACKOFF_FIRST_MS), "{first:?}");
        for _ in 0..20 {
            assert!(backoff.pause(None) <= Duration::from_millis(limits::CLIENT_BACKOFF_QUICK_MAX_MS));
        }
        tokio::time::advance(Duration::from_millis(limits::CLIENT_BACKOFF_QUICK_FOR_MS)).await;
        let late = backoff.pause(None);
        assert!(late >= Duration::from_millis(limits::CLIENT_BACKOFF_MAX_MS / 2), "{late:?}");
        assert!(late <= Duration::from_millis(limits::CLIENT_BACKOFF_MAX_MS), "{late:?}");
        assert_eq!(backoff.pause(Some(Duration::from_secs(9))), Duration::from_secs(9));
    }
}
