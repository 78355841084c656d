//! Decides when the next entry may be proposed while others are in flight.
//!
//! A small entry is mostly overhead. If it closely follows a fuller one, it slows that one down, and commits hardly sooner than
//! if its commands had joined the next entry. But when rounds are slow, commands should not wait for a whole round. See
//! `docs/adr/performance.md#batching`.
//!
//! Invariants: nothing is delayed while no entry is in flight. At most `MAX_PROPOSALS_IN_FLIGHT` entries are in flight.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits::{MAX_PROPOSALS_IN_FLIGHT, MAX_SMALL_PROPOSALS_IN_FLIGHT, SMALL_PROPOSAL_GAP_MS};

const GAP: Duration = Duration::from_millis(SMALL_PROPOSAL_GAP_MS);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// This many commands, which together make a small entry.
    Small(usize),
    /// Enough for an entry, regardless of the previous one.
    Large,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    Now,
    /// At this time, or earlier if more commands arrive or an entry completes.
    At(Instant),
    /// Not before an entry completes.
    Later,
}

pub struct Slots {
    in_flight: usize,
    /// When the last entry was proposed, and its number of commands.
    sent_at: Instant,
    commands: usize,
    /// The latency of the last completed entry.
    round: Duration,
}

impl Slots {
    pub fn new(now: Instant) -> Self {
        Self { in_flight: 0, sent_at: now, commands: 0, round: Duration::ZERO }
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub fn sent(&mut self, commands: usize, now: Instant) {
        (self.in_flight, self.sent_at, self.commands) = (self.in_flight + 1, now, commands);
    }

    pub fn answered(&mut self, after: Duration) {
        (self.in_flight, self.round) = (self.in_flight - 1, after);
    }

    pub fn schedule(&self, load: Load, now: Instant) -> Schedule {
        let commands = match load {
            _ if self.in_flight >= MAX_PROPOSALS_IN_FLIGHT => return Schedule::Later,
            Load::Small(commands) if self.in_flight > 0 => commands,
            Load::Small(_) | Load::Large => return Schedule::Now,
        };
        // At least 1.5 times the previous entry, rounded down so that single commands follow each other at once.
        let is_fuller = self.in_flight < MAX_SMALL_PROPOSALS_IN_FLIGHT && commands >= self.commands + self.commands / 2;
        // Spread the slots over a long round. Otherwise all would be used at its start.
        let due = self.sent_at + GAP.max(self.round / MAX_PROPOSALS_IN_FLIGHT as u32);
        if is_fuller || due <= now { Schedule::Now } else { Schedule::At(due) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const STEP: Duration = Duration::from_micros(10);

    /// Simulates one second with a command every `every_us` and rounds of `round_us`. Returns the number of entries and the
    /// longest wait in microseconds, both for the second half.
    fn steady(every_us: u32, round_us: u64) -> (u32, u64) {
        let (began, round) = (Instant::now(), Duration::from_micros(round_us));
        let mut slots = Slots::new(began);
        let (mut waiting, mut sent) = (Vec::new(), VecDeque::new());
        let (mut entries, mut longest) = (0, Duration::ZERO);
        for step in 0..100_000 {
            let now = began + STEP * step;
            while sent.front().is_some_and(|at| *at + round <= now) {
                sent.pop_front();
                slots.answered(round);
            }
            waiting.extend((step * 10 % every_us == 0).then_some(now));
            if !waiting.is_empty() && slots.schedule(Load::Small(waiting.len()), now) == Schedule::Now {
                if step >= 50_000 {
                    (entries, longest) = (entries + 1, longest.max(now - waiting[0]));
                }
                slots.sent(std::mem::take(&mut waiting).len(), now);
                sent.push_back(now);
            }
            assert!(slots.in_flight() <= MAX_PROPOSALS_IN_FLIGHT);
        }
        (entries, longest.as_micros() as u64)
    }

    #[test]
    fn single_commands_do_not_wait_for_the_one_before() {
        assert_eq!(steady(500, 400), (1_000, 0));
        assert_eq!(steady(500, 900), (1_000, 0));
    }

    #[test]
    fn many_small_commands_share_one_entry_per_round() {
        let (entries, longest_us) = steady(50, 1_000);
        assert!(entries <= 500 && longest_us < 1_000, "{entries} entries, {longest_us} µs");
    }

    #[test]
    fn a_command_waits_for_only_a_fraction_of_a_long_round() {
        for round_us in [5_000, 10_000, 60_000] {
            let bound_us = (SMALL_PROPOSAL_GAP_MS * 1_000).max(round_us / 4);
            for every_us in [50, 1_000] {
                let (_, longest_us) = steady(every_us, round_us);
                assert!(longest_us <= bound_us, "{longest_us} µs of {round_us}, with a command every {every_us}");
            }
        }
    }

    #[test]
    fn large_entries_use_every_slot_and_small_ones_only_a_few() {
        let now = Instant::now();
        let mut slots = Slots::new(now);
        for in_flight in 0..MAX_PROPOSALS_IN_FLIGHT {
            let small = if in_flight < MAX_SMALL_PROPOSALS_IN_FLIGHT { Schedule::Now } else { Schedule::At(now + GAP) };
            assert_eq!([Load::Small(1), Load::Large].map(|load| slots.schedule(load, now)), [small, Schedule::Now]);
            slots.sent(1, now);
        }
        assert_eq!([Load::Small(1), Load::Large].map(|load| slots.schedule(load, now + GAP)), [Schedule::Later; 2]);
    }
}
