//! Start times of the active leases, by fence.
//!
//! Fences increase, and most leases are short. So a lease is stored in a direct-mapped table, at its fence modulo the table's
//! size, which needs no hashing. The few that are still active when their slot is reused move to a hash map.

use hashbrown::HashMap;

/// Enough for about 10,000 active leases, because fences are revisions and a package uses about three.
const SLOTS: usize = 1 << 15;

/// A map from fence to start time. 0 is not a valid fence.
#[derive(Default)]
pub struct LeaseStarts {
    /// `(fence, start time)`, with fence 0 in empty slots. Allocated on the first insert.
    table: Vec<(u64, u64)>,
    overflow: HashMap<u64, u64, foldhash::fast::FixedState>,
    len: usize,
}

impl LeaseStarts {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    #[inline]
    pub fn insert(&mut self, fence: u64, begin_ms: u64) {
        if self.table.is_empty() {
            self.table = vec![(0, 0); SLOTS];
        }
        let evicted = std::mem::replace(&mut self.table[slot(fence)], (fence, begin_ms));
        if evicted.0 != 0 {
            self.overflow.insert(evicted.0, evicted.1);
        }
        self.len += 1;
    }

    /// Returns the lease's start time, if it was recorded.
    #[inline]
    pub fn remove(&mut self, fence: &u64) -> Option<u64> {
        if self.is_empty() {
            return None;
        }
        let table = &mut self.table[slot(*fence)];
        let begin_ms = if table.0 == *fence { std::mem::take(table).1 } else { self.overflow.remove(fence)? };
        self.len -= 1;
        Some(begin_ms)
    }
}

fn slot(fence: u64) -> usize {
    fence as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn behaves_like_a_map() {
        let (mut starts, mut all) = (LeaseStarts::default(), BTreeMap::new());
        let (mut fence, mut rng) = (0, 1u64);
        for step in 0..300_000 {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let roll = rng >> 33;
            // Occasionally jump far ahead, as after installing a snapshot.
            fence += if roll % 50_000 == 0 { 1 << 40 } else { 1 + roll % 4 };
            starts.insert(fence, step);
            all.insert(fence, step);
            // Usually end a recent lease, sometimes the oldest, and sometimes none.
            let ends = match roll % 100 {
                0 => all.keys().next(),
                1 => None,
                age => all.range(fence.saturating_sub(age)..).map(|(fence, _)| fence).next(),
            };
            let ends = ends.copied().unwrap_or(fence + 1);
            assert_eq!(starts.remove(&ends), all.remove(&ends), "step {step}");
            assert_eq!(starts.len(), all.len());
        }
        assert!(starts.overflow.len() > 100, "some leases moved to the map");
        for (fence, begin_ms) in all {
            assert_eq!(starts.remove(&fence), Some(begin_ms));
        }
        assert!(starts.is_empty() && starts.overflow.is_empty());
    }
}
