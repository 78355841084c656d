//! Throttles the writing of a snapshot, which competes with the log for the disk and the CPU.
//!
//! After each frame, the writer pauses for as long as the frame took to write. Under light load, where clients wait for each of
//! the log's syncs, the snapshot uses only a quarter of the time, which is still four times the log's write rate. It then also
//! yields the CPU every few dozen microseconds, because the scheduler would otherwise delay other threads by a millisecond or
//! more.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

use crate::stats::IoStats;

/// The log is lightly loaded if it writes at most this much per snapshot frame.
const LIGHT_LOAD_BYTES: u64 = limits::SNAPSHOT_FRAME_BYTES as u64 / 4;

/// The bytes of state between yields, which take a few dozen microseconds to serialize.
const YIELD_BYTES: usize = 8 << 10;
/// A frame that has taken this long stops yielding, so that busy threads cannot starve the snapshot.
const MAX_YIELD_TIME: Duration = Duration::from_millis(limits::SNAPSHOT_PAUSE_MS);

pub struct Throttle {
    log: Arc<IoStats>,
    /// The log's `bytes_written` at the last frame.
    logged: u64,
    /// Whether the log was lightly loaded during the last frame.
    is_quiet: bool,
    frame_start: Instant,
    /// The bytes serialized since the last chance to yield.
    unyielded_bytes: usize,
}

impl Throttle {
    pub fn new(log: Arc<IoStats>) -> Self {
        Self {
            logged: log.counts().bytes_written,
            log,
            is_quiet: false,
            frame_start: Instant::now(),
            unyielded_bytes: 0,
        }
    }

    /// Counts bytes that were added to the frame, and yields the CPU if that is due.
    #[inline]
    pub fn serialized(&mut self, bytes: usize) {
        self.unyielded_bytes += bytes;
        if self.unyielded_bytes >= YIELD_BYTES {
            self.unyielded_bytes = 0;
            if self.yields() {
                std::thread::yield_now();
            }
        }
    }

    fn yields(&self) -> bool {
        self.is_quiet && self.frame_start.elapsed() < MAX_YIELD_TIME
    }

    /// Pauses after a frame whose write and sync took `on_disk`.
    pub fn wrote_frame(&mut self, on_disk: Duration) {
        pause(self.delay(self.frame_start.elapsed(), on_disk));
        self.frame_start = Instant::now();
    }

    fn delay(&mut self, worked: Duration, on_disk: Duration) -> Duration {
        let before = std::mem::replace(&mut self.logged, self.log.counts().bytes_written);
        self.is_quiet = (1..=LIGHT_LOAD_BYTES).contains(&(self.logged - before));
        if self.is_quiet { 3 * worked } else { on_disk }
    }
}

/// Sleeps for `time`, but at most `SNAPSHOT_PAUSE_MS`, to leave the disk to the log.
#[expect(clippy::disallowed_methods, reason = "this is a throttle, not a wait for a condition")]
pub fn pause(time: Duration) {
    std::thread::sleep(time.min(Duration::from_millis(limits::SNAPSHOT_PAUSE_MS)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A throttle after one frame, during which the log wrote `logged` bytes.
    fn after_frame(logged: u64) -> Throttle {
        let mut throttle = Throttle::new(Arc::default());
        throttle.log.flushed(logged as usize, Duration::ZERO);
        throttle.wrote_frame(Duration::ZERO);
        throttle
    }

    #[test]
    fn only_a_lightly_loaded_log_slows_a_snapshot() {
        let (log, ms) = (Arc::new(IoStats::default()), Duration::from_millis);
        let mut throttle = Throttle::new(log.clone());
        for (logged, delay) in [(0, 1), (300, 6), (LIGHT_LOAD_BYTES + 1, 1), (LIGHT_LOAD_BYTES, 6)] {
            log.flushed(logged as usize, Duration::ZERO);
            assert_eq!(throttle.delay(ms(2), ms(1)), ms(delay), "{logged} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn it_yields_under_light_load_until_the_frame_is_overdue() {
        assert!(!after_frame(0).yields() && !after_frame(LIGHT_LOAD_BYTES + 1).yields());
        let throttle = after_frame(1);
        assert!(throttle.yields());
        tokio::time::advance(MAX_YIELD_TIME).await;
        assert!(!throttle.yields());
    }

    #[test]
    fn a_long_pause_is_capped() {
        let begin = Instant::now();
        pause(Duration::MAX);
        assert!(begin.elapsed() >= Duration::from_millis(limits::SNAPSHOT_PAUSE_MS));
    }
}
