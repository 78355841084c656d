//! How fast a snapshot is written beside the log, whose syncs wait for it and whose threads share the processors with it.
//!
//! After each frame the disk is left alone for as long as the frame had it. Beside a log that writes little, each sync of which
//! somebody waits for, the snapshot takes only a quarter of the time: it still outruns that log four times.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::storage::stats::IoStats;
use crate::types::limits;

/// A log that writes no more from frame to frame writes little.
const LITTLE_BYTES: u64 = limits::SNAPSHOT_FRAME_BYTES as u64 / 4;

/// Of one snapshot.
pub struct Pace {
    log: Arc<IoStats>,
    /// What the log had written at the last frame.
    logged: u64,
    rested: Instant,
}

impl Pace {
    pub fn new(log: Arc<IoStats>) -> Self {
        Self { logged: log.counts().bytes_written, log, rested: Instant::now() }
    }

    /// Rests after a frame that took the disk so long.
    pub fn wrote_frame(&mut self, on_disk: Duration) {
        rest(self.owed(self.rested.elapsed(), on_disk));
        self.rested = Instant::now();
    }

    fn owed(&mut self, worked: Duration, on_disk: Duration) -> Duration {
        let before = std::mem::replace(&mut self.logged, self.log.counts().bytes_written);
        if (1..=LITTLE_BYTES).contains(&(self.logged - before)) { 3 * worked } else { on_disk }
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

    #[test]
    fn only_a_log_that_writes_little_slows_a_snapshot() {
        let (log, ms) = (Arc::new(IoStats::default()), Duration::from_millis);
        let mut pace = Pace::new(log.clone());
        for (logged, owed) in [(0, 1), (300, 6), (LITTLE_BYTES + 1, 1), (LITTLE_BYTES, 6)] {
            log.flushed(logged as usize, Duration::ZERO);
            assert_eq!(pace.owed(ms(2), ms(1)), ms(owed), "{logged} bytes");
        }
    }

    #[test]
    fn the_disk_is_left_to_others_for_a_moment() {
        let begin = Instant::now();
        rest(Duration::MAX);
        assert!(begin.elapsed() >= Duration::from_millis(limits::SNAPSHOT_REST_MS));
    }
}
