//! The usage of each quota. A change only marks its queue, and the totals are updated before they are read.

use std::collections::BTreeSet;

use crate::index::Index;
use crate::model::QueueNo;
use crate::model::state::State;

/// The bytes that a tombstone counts against a quota. Part of the machine version.
pub(crate) const TOMBSTONE_BYTES: u64 = 64;

/// The resources that queues use, or that a request would add.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub queues: u64,
    /// Unfinished and DEAD packages.
    pub packages: u64,
    /// The size of those packages and of tombstones.
    pub bytes: u64,
    /// The bytes that those packages count against the memory budget.
    pub memory: u64,
    pub finished_bytes: u64,
    pub tombstones: u64,
}

impl Usage {
    /// Data that is added to a package, and never moves to disk.
    pub fn in_memory(bytes: usize) -> Self {
        Self { bytes: bytes as u64, memory: bytes as u64, ..Self::default() }
    }

    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Self, by: fn(u64, u64) -> u64) -> Self {
        Self {
            queues: by(self.queues, other.queues),
            packages: by(self.packages, other.packages),
            bytes: by(self.bytes, other.bytes),
            memory: by(self.memory, other.memory),
            finished_bytes: by(self.finished_bytes, other.finished_bytes),
            tombstones: by(self.tombstones, other.tombstones),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct QuotaIndex {
    pub usage: Usage,
    pub queues: BTreeSet<QueueNo>,
}

/// A queue's part in its quotas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Charge {
    /// Positions in `State::quotas`.
    pub quotas: Vec<usize>,
    /// What their totals include of this queue.
    usage: Usage,
    is_outdated: bool,
}

impl Charge {
    #[inline(always)]
    pub fn mark(&mut self, queue: QueueNo, outdated: &mut Vec<QueueNo>) {
        if !self.quotas.is_empty() && !self.is_outdated {
            self.is_outdated = true;
            outdated.push(queue);
        }
    }
}

impl Index {
    pub fn usage_of(&self, state: &State, queue: QueueNo) -> Usage {
        let (index, tombstones) = (self.of_queue(queue), state.queues.at(queue).tombstones.len());
        let bytes = index.bytes - index.finished_bytes - index.repeated_result_bytes;
        Usage {
            queues: 1,
            packages: index.counted(),
            bytes: bytes + tombstones * TOMBSTONE_BYTES,
            memory: bytes - index.movable_bytes + index.overhead - index.finished_overhead,
            finished_bytes: index.finished_bytes + index.finished_overhead,
            tombstones,
        }
    }

    pub fn mark_usage(&mut self, queue: QueueNo) {
        self.by_queue[queue as usize].charge.mark(queue, &mut self.outdated_usage);
    }

    pub fn update_usage(&mut self, state: &State) {
        while let Some(queue) = self.outdated_usage.pop() {
            let usage = self.usage_of(state, queue);
            let charge = &mut self.by_queue[queue as usize].charge;
            for at in &charge.quotas {
                self.quotas[*at].usage = self.quotas[*at].usage.plus(usage).minus(charge.usage);
            }
            (charge.usage, charge.is_outdated) = (usage, false);
        }
    }

    /// Makes a queue count against exactly these quotas.
    pub fn charge(&mut self, state: &State, queue: QueueNo, quotas: Vec<usize>) {
        self.update_usage(state);
        let before = std::mem::take(&mut self.of_queue_mut(queue).charge);
        for at in before.quotas {
            self.quotas[at].usage = self.quotas[at].usage.minus(before.usage);
            self.quotas[at].queues.remove(&queue);
        }
        for at in &quotas {
            self.quotas[*at].queues.insert(queue);
        }
        self.of_queue_mut(queue).charge.quotas = quotas;
        self.mark_usage(queue);
        self.update_usage(state);
    }

    /// Counts from scratch, after the list of quotas has changed.
    pub fn index_quotas(&mut self, state: &State) {
        self.quotas = vec![QuotaIndex::default(); state.quotas.len()];
        self.outdated_usage.clear();
        for (number, queue) in state.queues.iter() {
            self.of_queue_mut(number).charge = Charge::default();
            self.charge(state, number, state.quotas_for(queue.name.as_str()));
        }
    }
}
