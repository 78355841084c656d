//! When the next entry may join those in flight.
//!
//! A small entry costs the nodes far more than what is in it. One that closely follows a fuller one takes that time from it, and is
//! answered hardly sooner than if its commands had gone with the next. But where a round takes long, nobody should wait for all
//! of it. `docs/adr/performance.md#batching` has the reasons.
//!
//! Invariants: with nothing in flight, nothing waits here. No more than `MAX_PROPOSALS_IN_FLIGHT` are in flight.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits::{MAX_PROPOSALS_IN_FLIGHT, MAX_SMALL_PROPOSALS_IN_FLIGHT, SMALL_PROPOSAL_GAP_MS};

const GAP: Duration = Duration::from_millis(SMALL_PROPOSAL_GAP_MS);

/// What waits for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// So many commands, which together make a small entry.
    Small(usize),
    /// Worth an entry, whatever went before.
    Large,
}

/// When it may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Now,
    /// Or sooner, if more comes or an entry is answered.
    At(Instant),
    /// Not before an entry is answered.
    Later,
}

/// See the module.
pub struct Slots {
    in_flight: usize,
    /// When the last entry went, and with how many commands.
    sent_at: Instant,
    commands: usize,
    /// How long the last that was answered had taken.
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

    pub fn turn(&self, load: Load, now: Instant) -> Turn {
        let commands = match load {
            _ if self.in_flight >= MAX_PROPOSALS_IN_FLIGHT => return Turn::Later,
            Load::Small(commands) if self.in_flight > 0 => commands,
            Load::Small(_) | Load::Large => return Turn::Now,
        };
        // Half as many again, rounded down: single commands follow each other at once.
        let is_fuller = self.in_flight < MAX_SMALL_PROPOSALS_IN_FLIGHT && commands >= self.commands + self.commands / 2;
        // The slots are spread over a long round, or all would be taken at its beginning.
        let due = self.sent_at + GAP.max(self.round / MAX_PROPOSALS_IN_FLIGHT as u32);
        if is_fuller || due <= now { Turn::Now } else { Turn::At(due) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const STEP: Duration = Duration::from_micros(10);

    /// A command every so many microseconds, for a second, where a round takes so many. Of the second half: how many entries
    /// went, and the longest wait in microseconds.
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
            if !waiting.is_empty() && slots.turn(Load::Small(waiting.len()), now) == Turn::Now {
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
    fn many_small_commands_share_one_entry_a_round() {
        let (entries, longest_us) = steady(50, 1_000);
        assert!(entries <= 500 && longest_us < 1_000, "{entries} entries, {longest_us} µs");
    }

    #[test]
    fn nobody_waits_for_much_of_a_long_round() {
        for round_us in [5_000, 10_000, 60_000] {
            let bound_us = (SMALL_PROPOSAL_GAP_MS * 1_000).max(round_us / 4);
            for every_us in [50, 1_000] {
                let (_, longest_us) = steady(every_us, round_us);
                assert!(longest_us <= bound_us, "{longest_us} µs of {round_us}, with a command every {every_us}");
            }
        }
    }

    #[test]
    fn what_is_large_takes_any_slot_and_what_is_small_a_few() {
        let now = Instant::now();
        let mut slots = Slots::new(now);
        for in_flight in 0..MAX_PROPOSALS_IN_FLIGHT {
            let small = if in_flight < MAX_SMALL_PROPOSALS_IN_FLIGHT { Turn::Now } else { Turn::At(now + GAP) };
            assert_eq!([Load::Small(1), Load::Large].map(|load| slots.turn(load, now)), [small, Turn::Now]);
            slots.sent(1, now);
        }
        assert_eq!([Load::Small(1), Load::Large].map(|load| slots.turn(load, now + GAP)), [Turn::Later; 2]);
    }
}
