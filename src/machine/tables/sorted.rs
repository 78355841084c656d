//! A set in one sorted array, for what leaves at the front and comes back near an end.
//!
//! So does a session's place with every grant. A tree would take several times as long; here at worst half of all are moved.

use std::collections::VecDeque;

#[derive(Clone, Debug, PartialEq)]
pub struct Sorted<T>(VecDeque<T>);

impl<T> Default for Sorted<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Ord> Sorted<T> {
    pub fn first(&self) -> Option<&T> {
        self.0.front()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter()
    }

    #[inline(always)]
    pub fn insert(&mut self, value: T) {
        if self.0.back().is_none_or(|last| *last < value) {
            self.0.push_back(value);
        } else if let Err(place) = self.0.binary_search(&value) {
            self.0.insert(place, value);
        }
    }

    #[inline(always)]
    pub fn remove(&mut self, value: &T) {
        if self.first() == Some(value) {
            self.0.pop_front();
        } else if let Ok(place) = self.0.binary_search(value) {
            self.0.remove(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::ids::hash_of;
    use super::*;

    #[test]
    fn it_holds_what_a_tree_would() {
        let (mut sorted, mut tree) = (Sorted::default(), BTreeSet::new());
        for noise in (0..2_000u32).map(|step| hash_of(step.to_le_bytes())) {
            let value = (noise >> 1) % 9;
            if noise & 1 == 0 {
                sorted.insert(value);
                tree.insert(value);
            } else {
                sorted.remove(&value);
                tree.remove(&value);
            }
            assert!(sorted.iter().eq(&tree), "{sorted:?} {tree:?}");
        }
    }
}
