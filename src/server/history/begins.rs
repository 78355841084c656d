//! When the leases under way began, by fence.
//!
//! Fences grow, and most leases end soon. So the latest stand in a table, each at its fence's place, where they are noted
//! and found without a search; the few that are still there when another needs the place move into a map.

use hashbrown::HashMap;

/// Fences are revisions, of which a package takes about three: this is for ten thousand leases under way.
const PLACES: usize = 1 << 15;

/// See the module. No lease has fence 0.
#[derive(Default)]
pub struct Begins {
    /// Each with its fence; with 0 where there is no lease, or none any more. Empty until the first.
    latest: Vec<(u64, u64)>,
    old: HashMap<u64, u64, foldhash::fast::FixedState>,
    len: usize,
}

impl Begins {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Notes a lease.
    #[inline]
    pub fn insert(&mut self, fence: u64, begin_ms: u64) {
        if self.latest.is_empty() {
            self.latest = vec![(0, 0); PLACES];
        }
        let before = std::mem::replace(&mut self.latest[place(fence)], (fence, begin_ms));
        if before.0 != 0 {
            self.old.insert(before.0, before.1);
        }
        self.len += 1;
    }

    /// A lease ended; when it began, if that was noted.
    #[inline]
    pub fn remove(&mut self, fence: &u64) -> Option<u64> {
        if self.is_empty() {
            return None;
        }
        let latest = &mut self.latest[place(*fence)];
        let begin_ms = if latest.0 == *fence { std::mem::take(latest).1 } else { self.old.remove(fence)? };
        self.len -= 1;
        Some(begin_ms)
    }
}

fn place(fence: u64) -> usize {
    fence as usize % PLACES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_keeps_what_a_map_would() {
        let (mut begins, mut all) = (Begins::default(), BTreeMap::new());
        let (mut fence, mut dice) = (0, 1u64);
        for step in 0..300_000 {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let roll = dice >> 33;
            // The state was replaced by one far ahead, now and then.
            fence += if roll % 50_000 == 0 { 1 << 40 } else { 1 + roll % 4 };
            begins.insert(fence, step);
            all.insert(fence, step);
            // Most end soon; of the others the oldest, and some never.
            let ends = match roll % 100 {
                0 => all.keys().next(),
                1 => None,
                lately => all.range(fence.saturating_sub(lately)..).map(|(fence, _)| fence).next(),
            };
            let ends = ends.copied().unwrap_or(fence + 1);
            assert_eq!(begins.remove(&ends), all.remove(&ends), "step {step}");
            assert_eq!(begins.len(), all.len());
        }
        assert!(begins.old.len() > 100, "some outlived their place");
        for (fence, begin_ms) in all {
            assert_eq!(begins.remove(&fence), Some(begin_ms));
        }
        assert!(begins.is_empty() && begins.old.is_empty());
    }
}
