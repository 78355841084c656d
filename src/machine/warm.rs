//! Reading ahead: what a command with many packages will touch is looked at first, all at once.
//!
//! With many packages, each step of each is a wait for memory. One after the other the waits add up; where all of it is asked
//! for before any is read, they overlap. Nothing here changes or decides anything.

use super::Machine;
use super::entry::WrittenPackage;
use super::state::{QueueNo, SessionNo, Slot};
use super::tables::ids::Named;
use crate::types::fetch::fetch;

/// Packages that are looked at together: so few that nothing of them has left the caches when the last one has its turn.
const AT_ONCE: usize = 64;
/// So many finished packages of one queue are looked at when they go; fewer with those of other queues.
const MANY: usize = 16;

impl Machine {
    /// What completing packages with these fences will touch, and what has to go for them, whatever queues they are of.
    pub(super) fn warm_completions(&self, holder: Option<SessionNo>, fences: impl ExactSizeIterator<Item = u64>) {
        let Some(holder) = holder.filter(|_| fences.len() > 1) else { return };
        let leases = &self.index.held(holder).leases;
        // Mostly they end in the order in which they were granted.
        let slot = |(fence, (oldest, slot))| if fence == oldest { Some(slot) } else { leases.get(fence) };
        let slots = listed(fences.len(), fences.zip(leases.iter()).filter_map(slot));
        self.warm_packages(&slots);
        let mut queues: Vec<QueueNo> = slots.iter().map(|slot| self.state.packages.at(*slot).queue).collect();
        queues.sort_unstable();
        for same in queues.chunk_by(|one, other| one == other).filter(|same| same.len() < MANY) {
            self.warm_finished(same[0], same.len());
        }
    }

    /// What submitting these packages into this queue will touch.
    pub(super) fn warm_submits(&self, queue: QueueNo, packages: &[WrittenPackage<'_>]) {
        self.warm_ids(queue, packages.iter().map(|new| new.named.hash));
    }

    /// What removing a tombstone will touch that stands a little behind this one.
    pub(super) fn warm_grave(&self, queue: QueueNo, position: u64) {
        let later = self.state.queues.at(queue).tombstones.get(position + MANY as u64);
        self.warm_ids(queue, later.into_iter().map(|grave| grave.id_hash));
    }

    /// Where ids with these hashes stand in the table of the queue, or would.
    fn warm_ids(&self, queue: QueueNo, hashes: impl Iterator<Item = u128>) {
        let line = self.index.line(queue);
        for hash in hashes {
            line.ids.fetch(hash);
        }
    }

    /// What leasing the next of about `count` packages will touch: the same number of each queue that has some. Returns for how
    /// many of them this need not be asked again.
    pub(super) fn warm_ready(&self, count: usize) -> usize {
        let queues = self.index.candidates.len().max(1);
        let each = count.min(AT_ONCE.max(2 * queues)) / queues;
        if each < 2 {
            return usize::MAX;
        }
        let fronts = self.index.candidates.iter().map(|queue| self.index.line(queue).all.plain.in_order().take(each));
        let slots = listed(each * queues, fronts.flatten());
        self.warm_packages(&slots);
        slots.len().max(1)
    }

    fn warm_packages(&self, slots: &[Slot]) {
        let packages = &self.state.packages;
        slots.iter().for_each(|slot| packages.fetch(*slot));
        for package in slots.iter().filter_map(|slot| packages.get(*slot)) {
            package.body.fetch();
            if let Some(rare) = package.rare.as_deref() {
                fetch(rare);
            }
        }
    }

    /// What removing the next finished packages will touch, where many have to go: looked at with the completions, most of it
    /// would have left the caches again. Returns for how many this need not be asked again.
    pub(super) fn warm_trim(&self, queue: QueueNo) -> usize {
        let keeps = self.state.queues.at(queue).settings.keep_finished_count;
        let going = (self.index.line(queue).finished.len() as u64).saturating_sub(keeps).min(AT_ONCE as u64) as usize;
        if going >= MANY {
            self.warm_finished(queue, going);
        }
        going.max(1)
    }

    /// The oldest finished packages of a queue that keeps as many as it may.
    fn warm_finished(&self, queue: QueueNo, count: usize) {
        let line = self.index.line(queue);
        let full = line.finished.len() as u64 + count as u64 > self.state.queues.at(queue).settings.keep_finished_count;
        if !full {
            return;
        }
        let slots = listed(count, line.finished.slots().take(count));
        self.warm_packages(&slots);
        let going = slots.iter().filter_map(|slot| self.state.packages.get(*slot));
        self.warm_ids(queue, going.map(|package| Named::hash_of(package.body.id())));
    }
}

/// All of them, with room for `most` at once: these do not tell how many they are, and a list that grows moves often.
fn listed<T>(most: usize, items: impl Iterator<Item = T>) -> Vec<T> {
    let mut list = Vec::with_capacity(most);
    list.extend(items);
    list
}
