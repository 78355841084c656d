//! The tombstones of a queue, oldest first.
//!
//! Heavy load leaves millions. Packages that are removed together usually share their final state and expiry time, so
//! those are run-length encoded.
//!
//! Invariant: no run is empty. The first run may start at a tombstone that was already popped.

use std::ops::Range;

use wharf_base::types::{Fence, State as Phase, Ticks};

use crate::tables::Fifo;

/// The record of a removed package, kept for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    pub id_hash: u128,
    pub content_hash: u64,
    pub fence: Fence,
    pub until: Ticks,
    pub phase: Phase,
}

/// Positions and the cost of a clone are those of a [`Fifo`].
#[derive(Clone, Debug)]
pub struct Tombstones {
    entries: Fifo<Entry>,
    runs: Fifo<Run>,
}

#[derive(Clone, Debug)]
struct Entry {
    id_hash: u128,
    content_hash: u64,
    fence: Fence,
}

#[derive(Clone, Debug)]
struct Run {
    /// The low half of its first position.
    begin: u32,
    until: Ticks,
    phase: Phase,
}

impl Entry {
    fn in_run(&self, &Run { until, phase, .. }: &Run) -> Tombstone {
        let &Self { id_hash, content_hash, fence } = self;
        Tombstone { id_hash, content_hash, fence, until, phase }
    }
}

impl Tombstones {
    pub fn new() -> Self {
        Self { entries: Fifo::new(), runs: Fifo::new() }
    }

    pub fn len(&self) -> u64 {
        self.entries.len()
    }

    /// Returns the tombstone's position.
    #[inline(always)]
    pub fn push(&mut self, Tombstone { id_hash, content_hash, fence, until, phase }: Tombstone) -> u64 {
        let position = self.entries.push(Entry { id_hash, content_hash, fence });
        if self.runs.back().is_none_or(|run| (run.until, run.phase) != (until, phase)) {
            self.runs.push(Run { begin: position as u32, until, phase });
        }
        position
    }

    pub fn front(&self) -> Option<Tombstone> {
        Some(self.entries.front()?.in_run(self.runs.front()?))
    }

    /// The oldest and its position.
    pub fn pop(&mut self) -> Option<(u64, Tombstone)> {
        let (position, entry) = self.entries.pop()?;
        let oldest = entry.in_run(self.runs.front()?);
        let second = self.runs.get(self.runs.positions().start + 1);
        if second.map_or(self.len() == 0, |second| second.begin == (position + 1) as u32) {
            self.runs.pop();
        }
        Some((position, oldest))
    }

    /// See [`Fifo::position`].
    pub fn position(&self, low: u32) -> u64 {
        self.entries.position(low)
    }

    /// Cheaper than [`Self::get`], which searches for the run.
    pub fn id_hash(&self, position: u64) -> Option<u128> {
        self.entries.get(position).map(|entry| entry.id_hash)
    }

    pub fn positions(&self) -> Range<u64> {
        self.entries.positions()
    }

    pub fn get(&self, position: u64) -> Option<Tombstone> {
        Some(self.entries.get(position)?.in_run(self.runs.get(self.run_of(position))?))
    }

    /// The position of the run that contains this tombstone.
    fn run_of(&self, position: u64) -> u64 {
        // Binary search. The first run of the range never starts after `position`.
        let mut range = self.runs.positions();
        while range.start + 1 < range.end {
            let middle = range.start.midpoint(range.end);
            let is_reached = self.runs.get(middle).is_some_and(|run| self.position(run.begin) <= position);
            range = if is_reached { middle..range.end } else { range.start..middle };
        }
        range.start
    }

    /// In order, with positions.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Tombstone)> {
        self.iter_from(self.positions().start)
    }

    /// Iterates from `position`, which must be that of an element or the end.
    pub fn iter_from(&self, position: u64) -> impl Iterator<Item = (u64, Tombstone)> {
        let mut runs = self.runs.iter_from(self.run_of(position)).map(|(_, run)| run).peekable();
        let mut run = runs.next();
        self.entries.iter_from(position).map_while(move |(position, entry)| {
            run = runs.next_if(|next| next.begin == position as u32).or(run);
            Some((position, entry.in_run(run?)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::tables::ids::hash_of;

    #[test]
    fn behaves_like_a_plain_queue() {
        let (mut tombstones, mut plain) = (Tombstones::new(), VecDeque::new());
        let (mut until, mut emptied) = (Ticks(0), 0);
        for step in 0..30_000_u64 {
            let noise = hash_of(step.to_le_bytes());
            // Grow to several pages, then drain repeatedly.
            if noise % 8 < if step < 8_000 { 2 } else { 5 } {
                assert_eq!(tombstones.pop(), plain.pop_front(), "at step {step}");
                emptied += u32::from(plain.is_empty());
            } else {
                until.0 += u64::from((noise >> 8).is_multiple_of(5));
                let phase = if (noise >> 16).is_multiple_of(7) { Phase::Dead } else { Phase::Completed };
                let tombstone =
                    Tombstone { id_hash: step.into(), content_hash: noise, fence: Fence(!step), until, phase };
                plain.push_back((tombstones.push(tombstone), tombstone));
            }
            assert_eq!(
                (tombstones.len(), tombstones.front()),
                (plain.len() as u64, plain.front().map(|(_, tombstone)| *tombstone))
            );
            if step % 100 == 0 {
                assert!(tombstones.iter().eq(plain.iter().copied()), "at step {step}");
                assert!(
                    plain.iter().all(|(position, tombstone)| tombstones.get(*position) == Some(*tombstone)),
                    "at step {step}"
                );
            }
        }
        assert!(emptied > 100, "{emptied}");
    }

    #[test]
    fn runs_save_memory_and_never_add_any() {
        let mut tombstones = Tombstones::new();
        let tombstone =
            Tombstone { id_hash: 1, content_hash: 2, fence: Fence(3), until: Ticks(4), phase: Phase::Completed };
        for _ in 0..10 {
            tombstones.push(tombstone);
        }
        assert_eq!(tombstones.runs.len(), 1);
        assert_eq!((size_of::<Entry>(), size_of::<Entry>() + size_of::<Run>()), (32, size_of::<Tombstone>()));
    }
}
