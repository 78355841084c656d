//! Remembers the most recently written lines, so that a redelivered package is not written twice.

use std::collections::{HashSet, VecDeque};

use wharf_base::types::limits;

/// A bounded set of line hashes. The oldest is evicted first.
#[derive(Default)]
pub struct RecentLines {
    keys: HashSet<u128>,
    order: VecDeque<u128>,
}

impl RecentLines {
    /// Returns false if the key was already present.
    pub fn insert(&mut self, key: u128) -> bool {
        if !self.keys.insert(key) {
            return false;
        }
        self.order.push_back(key);
        if self.order.len() > limits::PERSIST_LINES_REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_remembered() {
        let mut recent = RecentLines::default();
        let all = limits::PERSIST_LINES_REMEMBERED as u128;
        assert!((0..all).all(|key| recent.insert(key)));
        assert!(!recent.insert(0) && !recent.insert(all - 1), "the set is full");
        assert!(recent.insert(all), "a new key evicts the oldest");
        assert!(!recent.insert(1) && recent.insert(0));
    }
}
