//! An ordered map keyed by fence, or a set if the values are `()`.
//!
//! A session's fences increase, and its packages finish roughly in that order. Most inserts are therefore at the back
//! and most removals at the front, where a sorted deque is faster than a tree.

use std::collections::VecDeque;

pub(super) struct ByFence<V = ()> {
    items: VecDeque<(u64, V)>,
    /// The index after the last `get_mut`, because consecutive lookups are usually in order.
    next: usize,
}

impl<V> Default for ByFence<V> {
    fn default() -> Self {
        Self { items: VecDeque::new(), next: 0 }
    }
}

impl<V> ByFence<V> {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn clear(&mut self) {
        self.items.clear();
    }

    /// Like `binary_search`, with fast paths for both ends.
    #[inline]
    fn find(&self, fence: u64) -> Result<usize, usize> {
        match (self.items.front(), self.items.back()) {
            (Some((first, _)), _) if *first == fence => Ok(0),
            (_, Some((last, _))) if *last < fence => Err(self.items.len()),
            _ => self.search(fence),
        }
    }

    #[inline(never)]
    fn search(&self, fence: u64) -> Result<usize, usize> {
        self.items.binary_search_by_key(&fence, |(at, _)| *at)
    }

    pub fn get(&self, fence: u64) -> Option<&V> {
        self.items.get(self.find(fence).ok()?).map(|(_, value)| value)
    }

    #[inline]
    pub fn get_mut(&mut self, fence: u64) -> Option<&mut V> {
        let is_next = self.items.get(self.next).is_some_and(|(at, _)| *at == fence);
        let at = if is_next { self.next } else { self.find(fence).ok()? };
        self.next = at + 1;
        self.items.get_mut(at).map(|(_, value)| value)
    }

    /// Inserts a value. If the fence is already present, returns `None` and keeps the old value.
    #[inline]
    pub fn add(&mut self, fence: u64, value: V) -> Option<&mut V> {
        let at = self.find(fence).err()?;
        if at == self.items.len() {
            self.items.push_back((fence, value));
        } else {
            self.items.insert(at, (fence, value));
        }
        self.items.get_mut(at).map(|(_, value)| value)
    }

    pub fn remove(&mut self, fence: u64) -> Option<V> {
        let at = self.find(fence).ok()?;
        (if at == 0 { self.items.pop_front() } else { self.items.remove(at) }).map(|(_, value)| value)
    }

    pub fn pop_first(&mut self) -> Option<u64> {
        self.items.pop_front().map(|(fence, _)| fence)
    }

    pub fn pop_last(&mut self) -> Option<u64> {
        self.items.pop_back().map(|(fence, _)| fence)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.items.iter().map(|(_, value)| value)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut V)> {
        self.items.iter_mut().map(|(fence, value)| (*fence, value))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Uses fences that mostly increase.
    #[test]
    fn behaves_like_a_btree_map() {
        let (mut ours, mut tree) = (ByFence::default(), BTreeMap::new());
        let mut seed = 7_u64;
        for step in 0..20_000_u64 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let fence = step / 4 + (seed >> 33) % 50;
            match (seed >> 50) % 8 {
                0..=2 => {
                    let is_new = !tree.contains_key(&fence);
                    tree.entry(fence).or_insert(step);
                    assert_eq!(ours.add(fence, step).copied(), is_new.then_some(step));
                }
                3 => assert_eq!(ours.remove(fence), tree.remove(&fence)),
                4 => assert_eq!(ours.get(fence), tree.get(&fence)),
                5 => assert_eq!(ours.get_mut(fence), tree.get_mut(&fence)),
                6 => assert_eq!(ours.pop_first(), tree.pop_first().map(|(fence, _)| fence)),
                _ => assert_eq!(ours.pop_last(), tree.pop_last().map(|(fence, _)| fence)),
            }
            assert_eq!((ours.len(), ours.is_empty()), (tree.len(), tree.is_empty()));
        }
        ours.add(u64::MAX, 0);
        tree.insert(u64::MAX, 0);
        assert!(ours.values().eq(tree.values()));
        assert!(tree.iter().all(|(fence, step)| ours.get_mut(*fence).copied() == Some(*step)), "in order");
        assert!(ours.iter_mut().map(|(fence, _)| fence).eq(tree.into_keys()));
        ours.clear();
        assert!(ours.is_empty());
    }
}
