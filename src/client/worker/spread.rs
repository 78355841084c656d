//! Keeps a large fleet from overwhelming a new or slow leader.
//!
//! A few workers reconnect at once and ask the other nodes as soon as the leader is late, which makes a failover fast. If
//! thousands did so, their attempts would time out and be repeated without end. The leader therefore reports the fleet's size.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use wharf_base::env::Random;
use wharf_base::types::limits;

/// About what a reconnect costs the cluster.
const PER_WORKER: Duration = Duration::from_micros(300);

/// Runs an attempt to reconnect once few others of this process are running. Thousands of concurrent handshakes would all time out.
pub(super) async fn in_turn<T>(attempt: impl Future<Output = T>) -> T {
    static TURNS: Semaphore = Semaphore::const_new(32);
    let (turn, mut attempt) = (TURNS.acquire().await, Box::pin(attempt));
    // An attempt at a frozen node must not hold up the others for long.
    match timeout(Duration::from_secs(2), &mut attempt).await {
        Ok(result) => result,
        Err(_) => {
            drop(turn);
            attempt.await
        }
    }
}

/// The time over which the fleet's reconnects are spread.
pub(super) struct Spread {
    random: Arc<dyn Random>,
    pub workers: u32,
    pub session_grace: Duration,
}

impl Spread {
    pub fn new(random: Arc<dyn Random>) -> Self {
        Self { random, workers: 0, session_grace: Duration::ZERO }
    }

    /// Zero in a small fleet. It leaves time to reconnect before the session's grace period ends.
    pub fn window(&self) -> Duration {
        let by_size = PER_WORKER * self.workers.saturating_sub(limits::CLIENT_LARGE_FLEET);
        by_size.min(Duration::from_millis(limits::CLIENT_RECONNECT_SPREAD_MS)).min(self.session_grace * 3 / 5)
    }

    /// After this long without a response, running handlers are cancelled. A large fleet takes longer to reconnect.
    pub fn cancel_after(&self) -> Duration {
        self.session_grace + Duration::from_secs(if self.window().is_zero() { 10 } else { 40 })
    }

    /// A random time within the window.
    pub fn pause(&self) -> Duration {
        match self.window().as_micros() as u64 {
            0 => Duration::ZERO,
            window => Duration::from_micros(self.random.next() % window),
        }
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;

    use super::*;

    #[test]
    fn the_window_grows_with_the_fleet_and_stays_within_the_grace_period() {
        let spread = |workers, grace_ms| Spread {
            workers,
            session_grace: Duration::from_millis(grace_ms),
            ..Spread::new(Env::real().random)
        };
        let window_ms = |workers, grace_ms| spread(workers, grace_ms).window().as_millis() as u64;
        assert_eq!([0, limits::CLIENT_LARGE_FLEET, 4_000].map(|workers| window_ms(workers, 5_000)), [0, 0, 1_125]);
        assert_eq!(window_ms(u32::MAX, 60_000), limits::CLIENT_RECONNECT_SPREAD_MS);
        assert_eq!(window_ms(10_000, 1_000), 600);
        assert!((0..100).all(|_| spread(4_000, 5_000).pause() < Duration::from_millis(1_125)));
    }
}
