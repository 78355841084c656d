//! How much may be submitted beside completions: as many packages as are settled, or a fixed number a
//! millisecond, whichever is more, counted over a short window. A little less while workers are behind, so that
//! they catch up; a little more while nothing waits for them, so that the pace can rise. Arithmetic only.
//!
//! Invariant: over any time the packages that pass are at most what was earned in it, plus
//! `MAX_SUBMITS_EARNED` and one command. A command that is larger than the rest of what was earned
//! passes whole, and the next ones wait until that is made good.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

/// What is settled comes in lumps: the two measures are compared over so long a time.
const WINDOW: Duration = Duration::from_millis(50);

/// See the module.
pub struct Pace {
    /// What earlier windows left; negative: passed ahead of its time.
    carried: i64,
    since: Instant,
    /// What was settled, in eighths of the submits that it earns.
    earned: i64,
    /// What was settled while workers were behind: it takes the place of as many of the fixed number.
    pressing: i64,
    /// Eighths that were not earned since nothing was ready last.
    withheld: i64,
    submitted: i64,
    /// Packages that were left ready where completions were applied last.
    backlog: Option<u64>,
}

impl Pace {
    pub fn new(now: Instant) -> Self {
        Self { carried: 0, since: now, earned: 0, pressing: 0, withheld: 0, submitted: 0, backlog: None }
    }

    /// Packages that may be submitted now.
    pub fn allows(&mut self, now: Instant) -> usize {
        let elapsed = now - self.since;
        let steady = elapsed.as_micros() as i64 * limits::SUBMITS_A_MS_WHILE_BUSY as i64 / 1_000;
        let left = self.carried + (self.earned / 8).max(steady - self.pressing) - self.submitted;
        if elapsed >= WINDOW {
            let most = limits::MAX_SUBMITS_EARNED as i64;
            *self = Self { carried: left.min(most), backlog: self.backlog, withheld: self.withheld, ..Self::new(now) };
            return self.carried.max(0) as usize;
        }
        left.max(0) as usize
    }

    pub fn settled(&mut self, packages: usize) {
        let packages = packages as i64;
        match self.backlog {
            Some(0) => self.earned += 9 * packages,
            None | Some(..=limits::BACKLOG_BEFORE_HOLD) => self.earned += 8 * packages,
            Some(_) => {
                self.earned += 7 * packages;
                self.pressing += packages;
                self.withheld += packages;
            }
        }
    }

    pub fn note_backlog(&mut self, packages: u64) {
        self.backlog = Some(packages);
        if packages == 0 {
            // They have caught up: nobody waits for what was withheld to that end.
            let owed = (8 * (self.submitted - self.carried) - self.earned).max(0);
            self.earned += std::mem::take(&mut self.withheld).min(owed);
        }
    }

    pub fn submitted(&mut self, packages: usize) {
        self.submitted += packages as i64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A_MS: usize = limits::SUBMITS_A_MS_WHILE_BUSY;

    /// A flood beside workers that can settle so many in each millisecond: the backlog after 20 s, and what they settled last.
    fn flood(can_settle: impl Fn(u64) -> usize) -> (u64, usize) {
        let began = Instant::now();
        let (mut pace, mut backlog, mut settled) = (Pace::new(began), 0, 0);
        for ms in 0..20_000 {
            let submitted = pace.allows(began + Duration::from_millis(ms));
            pace.submitted(submitted);
            settled = can_settle(ms).min(backlog + submitted);
            backlog = backlog + submitted - settled;
            pace.settled(settled);
            pace.note_backlog(backlog as u64);
        }
        (backlog as u64, settled)
    }

    /// What happened: each stall let the fixed number pass, and that was never worked off.
    #[test]
    fn workers_catch_up_after_stalls() {
        for rate in [A_MS * 3 / 4, 2 * A_MS] {
            let (backlog, _) = flood(|ms| if ms % 2_000 < 100 { 0 } else { rate });
            assert!(backlog < 2 * limits::BACKLOG_BEFORE_HOLD, "{backlog} wait at {rate} a millisecond");
        }
    }

    /// As the copies of many publishes are.
    #[test]
    fn a_burst_is_made_good_once_it_is_worked_off() {
        let now = Instant::now();
        let mut pace = Pace::new(now);
        pace.submitted(100_000);
        pace.note_backlog(100_000);
        pace.settled(100_000);
        pace.note_backlog(0);
        pace.settled(8);
        assert_eq!(pace.allows(now), 9);
    }

    #[test]
    fn the_pace_rises_to_that_of_fast_workers_and_slow_ones_hold_nobody_to_theirs() {
        assert_eq!(flood(|_| 10 * A_MS).1, 10 * A_MS);
        assert!(flood(|_| 1).0 > 19_000 * A_MS as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn what_passed_ahead_of_its_time_is_made_good() {
        let mut pace = Pace::new(Instant::now());
        pace.settled(10);
        assert_eq!(pace.allows(Instant::now()), 10);
        pace.submitted(100 * A_MS);
        assert_eq!(pace.allows(Instant::now()), 0);
        tokio::time::advance(WINDOW).await;
        assert_eq!(pace.allows(Instant::now()), 0, "the debt outlives its window");
        tokio::time::advance(WINDOW - Duration::from_millis(1)).await;
        assert_eq!(pace.allows(Instant::now()), 0);
        pace.settled(60 * A_MS);
        assert_eq!(pace.allows(Instant::now()), 60 * A_MS - 50 * A_MS, "what is settled counts if it is more");
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_earned_long_ago_lets_no_flood_through() {
        let mut pace = Pace::new(Instant::now());
        pace.settled(10 * limits::MAX_SUBMITS_EARNED);
        tokio::time::advance(WINDOW).await;
        assert_eq!(pace.allows(Instant::now()), limits::MAX_SUBMITS_EARNED);
        tokio::time::advance(WINDOW * 100).await;
        assert_eq!(pace.allows(Instant::now()), limits::MAX_SUBMITS_EARNED);
    }
}
