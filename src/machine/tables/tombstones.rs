//! What is left of a queue's packages that are gone, oldest first.
//!
//! A flood leaves millions. Those that went together mostly ended alike and last alike: that is noted once for each such run.
//!
//! Invariant: no run is empty. The first may have begun with tombstones that are gone.

use std::ops::Range;

use wharf_base::types::{Fence, State as Phase, Ticks};

use crate::tables::Fifo;

/// What is left of a package once it is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    pub id_hash: u128,
    pub content_hash: u64,
    pub fence: Fence,
    pub until: Ticks,
    pub phase: Phase,
}

/// See the module. Positions and the cost of a clone are those of a [`Fifo`].
#[derive(Clone, Debug)]
pub struct Tombstones {
    each: Fifo<Own>,
    runs: Fifo<Run>,
}

#[derive(Clone, Debug)]
struct Own {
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

impl Own {
    fn in_run(&self, &Run { until, phase, .. }: &Run) -> Tombstone {
        let &Self { id_hash, content_hash, fence } = self;
        Tombstone { id_hash, content_hash, fence, until, phase }
    }
}

impl Tombstones {
    pub fn new() -> Self {
        Self { each: Fifo::new(), runs: Fifo::new() }
    }

    pub fn len(&self) -> u64 {
        self.each.len()
    }

    /// Answers its position.
    #[inline(always)]
    pub fn push(&mut self, Tombstone { id_hash, content_hash, fence, until, phase }: Tombstone) -> u64 {
        let position = self.each.push(Own { id_hash, content_hash, fence });
        if self.runs.back().is_none_or(|run| (run.until, run.phase) != (until, phase)) {
            self.runs.push(Run { begin: position as u32, until, phase });
        }
        position
    }

    pub fn front(&self) -> Option<Tombstone> {
        Some(self.each.front()?.in_run(self.runs.front()?))
    }

    /// The oldest and its position.
    pub fn pop(&mut self) -> Option<(u64, Tombstone)> {
        let (position, own) = self.each.pop()?;
        let oldest = own.in_run(self.runs.front()?);
        let second = self.runs.get(self.runs.positions().start + 1);
        if second.map_or(self.len() == 0, |second| second.begin == (position + 1) as u32) {
            self.runs.pop();
        }
        Some((position, oldest))
    }

    /// See [`Fifo::position`].
    pub fn position(&self, low: u32) -> u64 {
        self.each.position(low)
    }

    /// The hash of its id alone, which needs no search.
    pub fn id_hash(&self, position: u64) -> Option<u128> {
        self.each.get(position).map(|own| own.id_hash)
    }

    /// Of all that are there.
    pub fn positions(&self) -> Range<u64> {
        self.each.positions()
    }

    pub fn get(&self, position: u64) -> Option<Tombstone> {
        Some(self.each.get(position)?.in_run(self.runs.get(self.run_of(position))?))
    }

    /// The position of its run.
    fn run_of(&self, position: u64) -> u64 {
        // It is among these, and the first of them does not begin behind it.
        let mut among = self.runs.positions();
        while among.start + 1 < among.end {
            let middle = among.start.midpoint(among.end);
            let is_reached = self.runs.get(middle).is_some_and(|run| self.position(run.begin) <= position);
            among = if is_reached { middle..among.end } else { among.start..middle };
        }
        among.start
    }

    /// In order, with positions.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Tombstone)> {
        self.iter_from(self.positions().start)
    }

    /// The same from one of its positions on, or from its end.
    pub fn iter_from(&self, position: u64) -> impl Iterator<Item = (u64, Tombstone)> {
        let mut runs = self.runs.iter_from(self.run_of(position)).map(|(_, run)| run).peekable();
        let mut run = runs.next();
        self.each.iter_from(position).map_while(move |(position, own)| {
            run = runs.next_if(|next| next.begin == position as u32).or(run);
            Some((position, own.in_run(run?)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::tables::ids::hash_of;

    #[test]
    fn it_holds_what_a_plain_line_would() {
        let (mut line, mut plain) = (Tombstones::new(), VecDeque::new());
        let (mut until, mut emptied) = (Ticks(0), 0);
        for step in 0..30_000_u64 {
            let noise = hash_of(step.to_le_bytes());
            // It grows over pages, and then runs empty again and again.
            if noise % 8 < if step < 8_000 { 2 } else { 5 } {
                assert_eq!(line.pop(), plain.pop_front(), "at step {step}");
                emptied += u32::from(plain.is_empty());
            } else {
                until.0 += u64::from((noise >> 8).is_multiple_of(5));
                let phase = if (noise >> 16).is_multiple_of(7) { Phase::Dead } else { Phase::Completed };
                let tombstone =
                    Tombstone { id_hash: step.into(), content_hash: noise, fence: Fence(!step), until, phase };
                plain.push_back((line.push(tombstone), tombstone));
            }
            assert_eq!(
                (line.len(), line.front()),
                (plain.len() as u64, plain.front().map(|(_, tombstone)| *tombstone))
            );
            if step % 100 == 0 {
                assert!(line.iter().eq(plain.iter().copied()), "at step {step}");
                assert!(
                    plain.iter().all(|(position, tombstone)| line.get(*position) == Some(*tombstone)),
                    "at step {step}"
                );
            }
        }
        assert!(emptied > 100, "{emptied}");
    }

    #[test]
    fn those_that_go_together_take_less_room_and_others_no_more() {
        let mut line = Tombstones::new();
        let tombstone =
            Tombstone { id_hash: 1, content_hash: 2, fence: Fence(3), until: Ticks(4), phase: Phase::Completed };
        for _ in 0..10 {
            line.push(tombstone);
        }
        assert_eq!(line.runs.len(), 1);
        assert_eq!((size_of::<Own>(), size_of::<Own>() + size_of::<Run>()), (32, size_of::<Tombstone>()));
    }
}
