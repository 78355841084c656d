//! The order of ready packages: by level, then by sequence number. A level is a priority, or above those, the depth of a
//! continuation that was submitted near a ceiling.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use wharf_base::types::limits::{MAX_CONTINUATION_DEPTH, MAX_PRIORITY};

use super::ordered::Ordered;

const PRIORITIES: u8 = MAX_PRIORITY as u8 + 1;
pub const MAX_LEVEL: u8 = level_of(MAX_CONTINUATION_DEPTH);

pub const fn level_of(depth: u32) -> u8 {
    MAX_PRIORITY as u8 + depth as u8
}

/// 0 for a priority.
#[inline(always)]
pub fn depth_of(level: u8) -> u32 {
    u32::from(level).saturating_sub(MAX_PRIORITY)
}

/// A waiting package: its level, sequence and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub level: u8,
    pub seq: u64,
    pub slot: u32,
}

impl Head {
    /// Higher level first, then the earlier one. With `oldest`, priorities are ignored.
    pub fn goes_before(&self, other: &Head, oldest: bool) -> bool {
        let key = |head: &Head| (Reverse(if oldest { depth_of(head.level) } else { head.level.into() }), head.seq);
        key(self) < key(other)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ready {
    priorities: [Ordered; PRIORITIES as usize],
    /// The higher levels that are not empty.
    continuations: BTreeMap<u8, Ordered>,
    /// Bit n: priority n is not empty. The next bit: there are continuations.
    mask: u16,
}

impl Ready {
    #[inline(always)]
    pub fn insert(&mut self, head: Head) {
        let order = match self.priorities.get_mut(head.level as usize) {
            Some(order) => order,
            None => self.continuations.entry(head.level).or_default(),
        };
        order.insert(head.seq, head.slot);
        self.mask |= 1 << head.level.min(PRIORITIES);
    }

    #[inline(always)]
    pub fn remove(&mut self, level: u8, seq: u64) {
        let Some(order) = self.priorities.get_mut(level as usize) else { return self.remove_continuation(level, seq) };
        order.remove(seq);
        if order.is_empty() {
            self.mask &= !(1 << level);
        }
    }

    #[cold]
    fn remove_continuation(&mut self, level: u8, seq: u64) {
        let Some(order) = self.continuations.get_mut(&level) else { return };
        order.remove(seq);
        if order.is_empty() {
            self.continuations.remove(&level);
        }
        if self.continuations.is_empty() {
            self.mask &= !(1 << PRIORITIES);
        }
    }

    #[inline(always)]
    fn order(&self, level: u8) -> Option<&Ordered> {
        self.priorities.get(level as usize).or_else(|| self.continuations.get(&level))
    }

    pub fn head_of(&self, level: u8) -> Option<Head> {
        let (seq, slot) = self.order(level)?.first()?;
        Some(Head { level, seq, slot })
    }

    pub fn is_empty(&self) -> bool {
        self.mask == 0
    }

    pub fn has_continuations(&self) -> bool {
        self.mask & (1 << PRIORITIES) != 0
    }

    /// The non-empty levels, lowest first. There is usually one, and the others are not read.
    fn filled(&self) -> impl DoubleEndedIterator<Item = u8> {
        (0..PRIORITIES).filter(move |level| self.mask & (1 << *level) != 0).chain(self.continuations.keys().copied())
    }

    /// The earliest package of the highest level.
    #[inline(always)]
    pub fn first(&self) -> Option<Head> {
        match self.mask.checked_ilog2()? as u8 {
            PRIORITIES => self.head_of(*self.continuations.last_key_value()?.0),
            priority => self.head_of(priority),
        }
    }

    /// Chooses between [`Self::oldest`] and [`Self::first`].
    #[inline(always)]
    pub fn next(&self, oldest: bool) -> Option<Head> {
        if oldest && !self.has_continuations() { self.oldest() } else { self.first() }
    }

    /// The number of packages ahead of `head`: with higher priorities, and in its own level.
    pub fn before(&self, head: &Head) -> (u64, u64) {
        let higher: usize = self.priorities.iter().skip(head.level as usize + 1).map(Ordered::len).sum();
        (higher as u64, self.order(head.level).map_or(0, |order| order.count_before(head.seq)) as u64)
    }

    /// Appends the next `count` slots to `list`, in order.
    pub fn list(&self, count: usize, list: &mut Vec<u32>) {
        let end = list.len() + count;
        for order in self.levels().rev() {
            order.list(end - list.len(), list);
        }
    }

    /// The packages of each level, in submit order.
    pub fn levels(&self) -> impl DoubleEndedIterator<Item = &Ordered> {
        self.filled().filter_map(|level| self.order(level))
    }

    /// The earliest package of each level.
    pub fn heads(&self) -> impl Iterator<Item = Head> {
        self.filled().filter_map(|level| self.head_of(level))
    }

    /// The earliest of all levels' heads.
    pub fn oldest(&self) -> Option<Head> {
        self.heads().min_by_key(|head| head.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_then_sequence() {
        let mut ready = Ready::default();
        for (level, seq) in [(4, 1), (9, 7), (9, 5), (0, 0)] {
            ready.insert(Head { level, seq, slot: seq as u32 });
        }
        let mut listed = vec![9];
        ready.list(3, &mut listed);
        ready.list(100, &mut listed);
        assert_eq!(listed, [9, 5, 7, 1, 5, 7, 1, 0]);
        assert_eq!(ready.oldest(), Some(Head { level: 0, seq: 0, slot: 0 }));
        let order: Vec<_> = std::iter::from_fn(|| {
            let head = ready.first()?;
            ready.remove(head.level, head.seq);
            Some(head.seq)
        })
        .collect();
        assert_eq!(order, [5, 7, 1, 0]);
        assert_eq!(ready.first(), None);
        assert_eq!(ready.oldest(), None);
    }
}
