//! How fast a snapshot is written beside the log, whose syncs wait for it and whose threads share the processors with it.
//!
//! After each frame the disk is left alone for as long as the frame had it. Beside a log that writes little, each sync of which
//! somebody waits for, the snapshot takes only a quarter of the time: it still outruns that log four times. It also
//! offers its processor to others every few dozen microseconds then: the system would let them wait for a millisecond or more.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

use crate::stats::IoStats;

/// A log that writes no more from frame to frame writes little.
const LITTLE_BYTES: u64 = limits::SNAPSHOT_FRAME_BYTES as u64 / 4;

/// So much of the state is made in a few dozen microseconds.
const MADE_BYTES: usize = 8 << 10;
/// A frame that has taken so long yields no more: the others may be such as never let go.
const YIELDS_FOR: Duration = Duration::from_millis(limits::SNAPSHOT_REST_MS);

/// Of one snapshot.
pub struct Pace {
    log: Arc<IoStats>,
    /// What the log had written at the last frame.
    logged: u64,
    /// That was little more than at the frame before.
    is_quiet: bool,
    rested: Instant,
    /// Since it could have yielded last.
    made_bytes: usize,
}

impl Pace {
    pub fn new(log: Arc<IoStats>) -> Self {
        Self { logged: log.counts().bytes_written, log, is_quiet: false, rested: Instant::now(), made_bytes: 0 }
    }

    /// So many bytes were added to the frame.
    #[inline]
    pub fn made(&mut self, bytes: usize) {
        self.made_bytes += bytes;
        if self.made_bytes >= MADE_BYTES {
            self.made_bytes = 0;
            if self.yields() {
                std::thread::yield_now();
            }
        }
    }

    fn yields(&self) -> bool {
        self.is_quiet && self.rested.elapsed() < YIELDS_FOR
    }

    /// Rests after a frame that took the disk so long.
    pub fn wrote_frame(&mut self, on_disk: Duration) {
        rest(self.owed(self.rested.elapsed(), on_disk));
        self.rested = Instant::now();
    }

    fn owed(&mut self, worked: Duration, on_disk: Duration) -> Duration {
        let before = std::mem::replace(&mut self.logged, self.log.counts().bytes_written);
        self.is_quiet = (1..=LITTLE_BYTES).contains(&(self.logged - before));
        if self.is_quiet { 3 * worked } else { on_disk }
    }
}

/// Leaves the disk to others for so long, within a limit.
#[expect(clippy::disallowed_methods, reason = "nothing is waited for")]
pub fn rest(time: Duration) {
    std::thread::sleep(time.min(Duration::from_millis(limits::SNAPSHOT_REST_MS)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a frame beside which the log wrote so much.
    fn beside(logged: u64) -> Pace {
        let mut pace = Pace::new(Arc::default());
        pace.log.flushed(logged as usize, Duration::ZERO);
        pace.wrote_frame(Duration::ZERO);
        pace
    }

    #[test]
    fn only_a_log_that_writes_little_slows_a_snapshot() {
        let (log, ms) = (Arc::new(IoStats::default()), Duration::from_millis);
        let mut pace = Pace::new(log.clone());
        for (logged, owed) in [(0, 1), (300, 6), (LITTLE_BYTES + 1, 1), (LITTLE_BYTES, 6)] {
            log.flushed(logged as usize, Duration::ZERO);
            assert_eq!(pace.owed(ms(2), ms(1)), ms(owed), "{logged} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn it_yields_beside_a_log_that_writes_little_until_the_frame_is_late() {
        assert!(!beside(0).yields() && !beside(LITTLE_BYTES + 1).yields());
        let pace = beside(1);
        assert!(pace.yields());
        tokio::time::advance(YIELDS_FOR).await;
        assert!(!pace.yields());
    }

    #[test]
    fn the_disk_is_left_to_others_for_a_moment() {
        let begin = Instant::now();
        rest(Duration::MAX);
        assert!(begin.elapsed() >= Duration::from_millis(limits::SNAPSHOT_REST_MS));
    }
}
