//! Limits the rate of submits while completions are arriving (`docs/adr/0009`). Within a short window, the credit is the number
//! of settled packages or a fixed number per millisecond, whichever is higher. It is slightly lower while workers have a backlog,
//! so that they catch up, and slightly higher while they have none, so that the rate can rise.
//!
//! Invariant: in any period, the submitted packages exceed the credit earned by at most `MAX_SUBMIT_CREDIT` plus one command. A
//! command that exceeds the remaining credit passes whole, and later ones wait until the debt is repaid.
//!
//! The copies of a publish are known only after apply. They use a separate credit of their team, so that no other team repays them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

use super::fair_queue::Team;

/// Settlements arrive in bursts, so the two kinds of credit are compared over this long a period.
const WINDOW: Duration = Duration::from_millis(50);

pub struct Pace {
    /// The credit left from earlier windows. A negative value is a debt.
    carried: i64,
    since: Instant,
    /// The credit from this window's settlements, in eighths of a package.
    earned: i64,
    /// The packages settled while workers had a backlog. They are subtracted from the fixed-rate credit.
    settled_behind: i64,
    /// The eighths that were withheld since the backlog was last empty.
    withheld: i64,
    submitted: i64,
    /// The packages that were still ready after the latest completions were applied.
    backlog: Option<u64>,
}

impl Pace {
    pub fn new(now: Instant) -> Self {
        Self { carried: 0, since: now, earned: 0, settled_behind: 0, withheld: 0, submitted: 0, backlog: None }
    }

    /// The number of packages that may be submitted now.
    pub fn allows(&mut self, now: Instant) -> usize {
        let elapsed = now - self.since;
        let steady = elapsed.as_micros() as i64 * limits::SUBMITS_PER_MS_WHILE_BUSY as i64 / 1_000;
        let left = self.carried + (self.earned / 8).max(steady - self.settled_behind) - self.submitted;
        if elapsed >= WINDOW {
            let max = limits::MAX_SUBMIT_CREDIT as i64;
            *self = Self { carried: left.min(max), backlog: self.backlog, withheld: self.withheld, ..Self::new(now) };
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
                self.settled_behind += packages;
                self.withheld += packages;
            }
        }
    }

    pub fn note_backlog(&mut self, packages: u64) {
        self.backlog = Some(packages);
        if packages == 0 {
            // The workers have caught up, so the withheld credit may repay any debt.
            let owed = (8 * (self.submitted - self.carried) - self.earned).max(0);
            self.earned += std::mem::take(&mut self.withheld).min(owed);
        }
    }

    pub fn submitted(&mut self, packages: usize) {
        self.submitted += packages as i64;
    }
}

/// The credit for copies of the teams that have used any. It is earned like that for submits.
#[derive(Default)]
pub struct Copies(BTreeMap<Team, Pace>);

impl Copies {
    pub fn published(&mut self, team: Team, copies: usize, now: Instant) {
        let full = || Pace { carried: limits::MAX_SUBMIT_CREDIT as i64, ..Pace::new(now) };
        self.0.entry(team).or_insert_with(full).submitted(copies);
    }

    pub fn note_backlog(&mut self, packages: u64) {
        self.0.values_mut().for_each(|pace| pace.note_backlog(packages));
    }

    /// Credits the settled packages, and returns the teams that have no credit left.
    pub fn debtors(&mut self, settled: usize, now: Instant) -> Vec<Team> {
        let mut debtors = Vec::new();
        self.0.retain(|team, pace| {
            pace.settled(settled);
            let credit = pace.allows(now);
            debtors.extend((credit == 0).then_some(*team));
            credit < limits::MAX_SUBMIT_CREDIT
        });
        debtors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PER_MS: usize = limits::SUBMITS_PER_MS_WHILE_BUSY;

    /// Simulates 20 s of saturating submits, with workers that can settle `can_settle(ms)` packages in each millisecond. Returns
    /// the final backlog and the number settled in the last millisecond.
    fn saturate(can_settle: impl Fn(u64) -> usize) -> (u64, usize) {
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

    /// During a stall the fixed-rate credit builds a backlog, which must shrink afterwards.
    #[test]
    fn workers_catch_up_after_stalls() {
        for rate in [PER_MS * 3 / 4, 2 * PER_MS] {
            let (backlog, _) = saturate(|ms| if ms % 2_000 < 100 { 0 } else { rate });
            assert!(backlog < 2 * limits::BACKLOG_BEFORE_HOLD, "{backlog} are waiting at {rate} per millisecond");
        }
    }

    /// The fan-out of publishes causes such bursts.
    #[test]
    fn the_debt_of_a_burst_is_repaid_once_it_is_settled() {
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
    fn the_rate_rises_with_fast_workers_and_keeps_its_minimum_with_slow_ones() {
        assert_eq!(saturate(|_| 10 * PER_MS).1, 10 * PER_MS);
        assert!(saturate(|_| 1).0 > 19_000 * PER_MS as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn a_debt_is_repaid_before_more_is_submitted() {
        let mut pace = Pace::new(Instant::now());
        pace.settled(10);
        assert_eq!(pace.allows(Instant::now()), 10);
        pace.submitted(100 * PER_MS);
        assert_eq!(pace.allows(Instant::now()), 0);
        tokio::time::advance(WINDOW).await;
        assert_eq!(pace.allows(Instant::now()), 0, "the debt outlives its window");
        tokio::time::advance(WINDOW - Duration::from_millis(1)).await;
        assert_eq!(pace.allows(Instant::now()), 0);
        pace.settled(60 * PER_MS);
        assert_eq!(pace.allows(Instant::now()), 60 * PER_MS - 50 * PER_MS, "the higher credit applies");
    }

    #[tokio::test(start_paused = true)]
    async fn unused_credit_is_capped() {
        let mut pace = Pace::new(Instant::now());
        pace.settled(10 * limits::MAX_SUBMIT_CREDIT);
        tokio::time::advance(WINDOW).await;
        assert_eq!(pace.allows(Instant::now()), limits::MAX_SUBMIT_CREDIT);
        tokio::time::advance(WINDOW * 100).await;
        assert_eq!(pace.allows(Instant::now()), limits::MAX_SUBMIT_CREDIT);
    }
}
