//! Chooses the queue that loses rows when the history is too large: the largest one in the largest namespace. So one team's
//! traffic cannot evict all of another's history, and a busy queue does not evict the few failures of a quiet one.

use std::collections::{BTreeMap, BTreeSet};

use super::Error;
use super::kv::{Kv, Writes, counters, set_counter};

/// The names of the counters that store the shares begin with this.
pub const COUNTER: &str = "share/";

type Name = Vec<u8>;

/// The bytes of each queue's rows.
#[derive(Default)]
pub struct Shares {
    namespaces: Ranking,
    /// By namespace.
    queues: BTreeMap<Name, Ranking>,
    /// By queue: it has no row from before this time.
    oldest: BTreeMap<Name, u64>,
    /// What each queue has gained since the last [`Shares::settle`].
    changes: BTreeMap<Name, i64>,
    unsaved: BTreeMap<Name, u64>,
}

/// Names with a size above zero.
#[derive(Default)]
struct Ranking {
    bytes: BTreeMap<Name, u64>,
    by_bytes: BTreeSet<(u64, Name)>,
}

impl Ranking {
    /// Returns the new size.
    fn add(&mut self, name: &[u8], change: i64) -> u64 {
        let before = self.bytes.remove(name).unwrap_or(0);
        self.by_bytes.remove(&(before, name.to_vec()));
        let after = before.saturating_add_signed(change);
        if after > 0 {
            self.bytes.insert(name.to_vec(), after);
            self.by_bytes.insert((after, name.to_vec()));
        }
        after
    }

    fn largest(&self) -> Option<&Name> {
        self.by_bytes.last().map(|(_, name)| name)
    }
}

fn namespace(queue: &[u8]) -> &[u8] {
    &queue[..queue.iter().position(|byte| *byte == b'/').unwrap_or(0)]
}

impl Shares {
    pub fn load(kv: &dyn Kv) -> Result<Self, Error> {
        let mut shares = Self::default();
        for (queue, bytes) in counters(kv, COUNTER)? {
            shares.count(&queue, bytes as i64);
            shares.note_time(&queue, 0);
        }
        shares.settle();
        shares.unsaved.clear();
        Ok(shares)
    }

    /// Adds the changed shares to a batch.
    pub fn save(&mut self, writes: &mut Writes) {
        self.settle();
        for (queue, bytes) in std::mem::take(&mut self.unsaved) {
            set_counter(writes, [COUNTER.as_bytes(), &queue].concat(), bytes);
        }
    }

    pub fn count(&mut self, queue: &[u8], change: i64) {
        match self.changes.get_mut(queue) {
            Some(sum) => *sum += change,
            None => drop(self.changes.insert(queue.to_vec(), change)),
        }
    }

    /// Updates the rankings, once for each queue that has changed.
    fn settle(&mut self) {
        for (queue, change) in std::mem::take(&mut self.changes) {
            let namespace = namespace(&queue);
            let bytes = self.queues.entry(namespace.to_vec()).or_default().add(&queue, change);
            if self.namespaces.add(namespace, change) == 0 {
                self.queues.remove(namespace);
            }
            if bytes == 0 {
                self.oldest.remove(&queue);
            }
            self.unsaved.insert(queue, bytes);
        }
    }

    pub fn largest(&mut self) -> Option<Name> {
        self.settle();
        self.queues.get(self.namespaces.largest()?)?.largest().cloned()
    }

    /// Notes that the queue has a row from this time.
    pub fn note_time(&mut self, queue: &[u8], time_ms: u64) {
        match self.oldest.get_mut(queue) {
            Some(oldest) => *oldest = time_ms.min(*oldest),
            None => drop(self.oldest.insert(queue.to_vec(), time_ms)),
        }
    }

    /// Notes that the queue has no row from before this time.
    pub fn set_oldest(&mut self, queue: &[u8], time_ms: u64) {
        self.oldest.insert(queue.to_vec(), time_ms);
    }

    /// The queues that may have rows from before this time.
    pub fn older_than(&self, time_ms: u64) -> Vec<Name> {
        self.oldest.iter().filter(|(_, oldest)| **oldest < time_ms).map(|(queue, _)| queue.clone()).collect()
    }
}
