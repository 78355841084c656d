//! The order of ready packages: by priority, then by sequence number.

use wharf_base::types::limits::MAX_PRIORITY;

use super::ordered::Ordered;

/// The level of a continuation that was submitted above a limit. It is higher than every priority.
pub const CONTINUATION_LEVEL: u8 = MAX_PRIORITY as u8 + 1;
const LEVELS: usize = CONTINUATION_LEVEL as usize + 1;

/// A waiting package: its level, sequence and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub level: u8,
    pub seq: u64,
    pub slot: u32,
}

impl Head {
    /// Higher level first, then the earlier one.
    pub fn goes_before(&self, other: &Head) -> bool {
        (std::cmp::Reverse(self.level), self.seq) < (std::cmp::Reverse(other.level), other.seq)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ready {
    levels: [Ordered; LEVELS],
    /// Bit n: level n is not empty.
    mask: u16,
}

impl Ready {
    #[inline(always)]
    pub fn insert(&mut self, head: Head) {
        self.levels[head.level as usize].insert(head.seq, head.slot);
        self.mask |= 1 << head.level;
    }

    #[inline(always)]
    pub fn remove(&mut self, level: u8, seq: u64) {
        let order = &mut self.levels[level as usize];
        order.remove(seq);
        if order.is_empty() {
            self.mask &= !(1 << level);
        }
    }

    pub fn head_of(&self, level: u8) -> Option<Head> {
        let (seq, slot) = self.levels[level as usize].first()?;
        Some(Head { level, seq, slot })
    }

    pub fn is_empty(&self) -> bool {
        self.mask == 0
    }

    pub fn has_continuations(&self) -> bool {
        self.mask & (1 << CONTINUATION_LEVEL) != 0
    }

    /// The non-empty levels, lowest first. There is usually one, and the others are not read.
    fn filled(&self) -> impl DoubleEndedIterator<Item = u8> {
        (0..LEVELS as u8).filter(move |level| self.mask & (1 << *level) != 0)
    }

    /// The earliest package of the highest level.
    #[inline(always)]
    pub fn first(&self) -> Option<Head> {
        if self.is_empty() {
            return None;
        }
        self.head_of((15 - self.mask.leading_zeros()) as u8)
    }

    /// Chooses between [`Self::oldest`] and [`Self::first`].
    #[inline(always)]
    pub fn next(&self, oldest: bool) -> Option<Head> {
        if oldest { self.oldest() } else { self.first() }
    }

    /// The number of packages ahead of `head`: in higher levels, and in its own.
    pub fn before(&self, head: &Head) -> (u64, u64) {
        let (level, above) = (head.level as usize, head.level as usize + 1);
        let higher: usize = self.levels[above..].iter().map(Ordered::len).sum();
        (higher as u64, self.levels[level].count_before(head.seq) as u64)
    }

    /// Appends the next `count` slots to `list`, in order.
    pub fn list(&self, count: usize, list: &mut Vec<u32>) {
        let end = list.len() + count;
        for level in self.filled().rev() {
            self.levels[level as usize].list(end - list.len(), list);
        }
    }

    /// The packages of each level, in submit order.
    pub fn levels(&self) -> &[Ordered] {
        &self.levels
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
