//! CPU prefetching for commands that touch many packages.
//!
//! In a large state, every access is a cache miss. A long run in one queue prefetches a few packages ahead. Short runs
//! in many queues prefetch everything at once, so that the misses overlap. Nothing here affects behaviour.

use wharf_base::types::fetch::{fetch, fetch_line};

use crate::machine::Machine;
use crate::model::entry::{WrittenCompletion, WrittenPackage};
use crate::model::package::Package;
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ordered::Ordered;

/// The number of packages that are processed in the time of one cache miss.
const LEAD: usize = 4;
/// The number of ids that are prefetched together, and the prefetch distance.
const IDS_AT_ONCE: usize = 8;
/// The number of packages whose groups are looked up together.
const GROUPS_AT_ONCE: usize = 16;
/// The number of packages that are prefetched together: few enough to stay cached until they are used.
const AT_ONCE: usize = 64;
/// The minimum length of a long run.
const LONG_RUN: usize = 16;
/// How many slots of a long run are listed at a time.
const LISTED: usize = 512;

/// The packages that will probably be processed next, in order.
#[derive(Default)]
pub(crate) struct Lookahead {
    /// The slots to prefetch, one per turn.
    slots: Vec<Slot>,
    /// Whether the packages will be removed.
    will_remove: bool,
    turn: usize,
    /// The number of turns that this lookahead covers.
    turns: usize,
}

impl Lookahead {
    /// Prefetches nothing for this many turns.
    fn nothing(turns: usize) -> Self {
        Self { turns, ..Self::default() }
    }

    /// Whether a new lookahead is needed.
    pub fn is_over(&self) -> bool {
        self.turn >= self.turns
    }
}

impl Machine {
    /// Starts a run by prefetching its first slots.
    fn preload_run(&self, slots: Vec<Slot>, will_remove: bool) -> Lookahead {
        slots.iter().take(2 * LEAD).for_each(|slot| self.state.packages.fetch(*slot));
        Lookahead { turns: slots.len(), slots, will_remove, turn: 0 }
    }

    /// Call before each package. Slots are prefetched further ahead than bodies, because a slot holds its body's
    /// address.
    #[inline(always)]
    pub(crate) fn preload_next(&self, lookahead: &mut Lookahead) {
        let packages = &self.state.packages;
        if let Some(&slot) = lookahead.slots.get(lookahead.turn + LEAD) {
            packages.get(slot).into_iter().for_each(fetch_parts);
            if lookahead.will_remove {
                self.index.id_entries.fetch(slot);
            }
            lookahead.slots.get(lookahead.turn + 2 * LEAD).inspect(|slot| packages.fetch(**slot));
        }
        if let Some(package) = lookahead.slots.get(lookahead.turn + LEAD / 2).and_then(|slot| packages.get(*slot)) {
            package.body.profile().fetch();
            package.extra.as_deref().inspect(|extra| fetch_line(*extra));
        }
        if lookahead.turn.is_multiple_of(GROUPS_AT_ONCE) && lookahead.turn < lookahead.slots.len() {
            self.preload_groups(lookahead);
        }
        lookahead.turn += 1;
    }

    /// A package's group is five pointers away from its slot. Each pass follows one of them for several packages, so
    /// that their misses overlap.
    #[inline(never)]
    fn preload_groups(&self, lookahead: &Lookahead) {
        let slots = &lookahead.slots[lookahead.turn..];
        let slots = &slots[..slots.len().min(GROUPS_AT_ONCE)];
        let packages = slots.iter().filter_map(|slot| self.state.packages.get(*slot));
        if packages.clone().next().is_none_or(|first| first.body.relations().is_none()) {
            return;
        }
        self.preload_all(slots);
        packages.clone().for_each(|package| package.body.profile().fetch());
        packages.clone().filter_map(|package| package.body.relations()).for_each(fetch);
        let keys = packages.filter_map(|package| Some((package.queue, &**package.body.group()?)));
        keys.clone().for_each(|(_, key)| fetch_line(key.as_ptr()));
        if !lookahead.will_remove {
            keys.for_each(|(queue, key)| self.preload_group(queue, key));
        }
    }

    #[inline]
    fn preload_group(&self, queue: QueueNo, key: &str) {
        self.index.of_queue(queue).groups.get(key).inspect(|group| fetch(*group));
    }

    /// Prefetches the packages of these completions and, unless they form a long run, those that they will evict.
    pub(crate) fn preload_completions(&self, holder: Option<SessionNo>, all: &[WrittenCompletion<'_>]) -> Lookahead {
        let (Some(holder), [first, .., last]) = (holder, all) else { return Lookahead::default() };
        let leases = &self.index.of_session(holder).leases;
        // Consecutive rows of one queue share the same string.
        let is_long_run = all.len() >= LONG_RUN && std::ptr::eq(first.queue, last.queue);
        let mut slots = Vec::new();
        // Leases usually complete in grant order.
        if leases.nth(all.len() - 1) == leases.get(last.fence) {
            leases.list(all.len(), &mut slots);
        } else {
            slots.extend(all.iter().filter_map(|one| leases.get(one.fence)));
        }
        if is_long_run {
            return self.preload_run(slots, false);
        }
        self.preload_all(&slots);
        let mut queues: Vec<QueueNo> = slots.iter().map(|slot| self.state.packages.at(*slot).queue).collect();
        queues.sort_unstable();
        for same in queues.chunk_by(|one, other| one == other).filter(|same| same.len() < LONG_RUN) {
            self.preload_finished(same[0], same.len());
        }
        Lookahead::default()
    }

    /// Call before submitting each package. With millions of ids, even a prefetch stalls on a TLB miss, so several are
    /// issued together.
    #[inline(always)]
    pub(crate) fn preload_submit(&self, queue: QueueNo, packages: &[WrittenPackage<'_>], turn: usize) {
        if turn.is_multiple_of(IDS_AT_ONCE) {
            let (ids, prefetched) = (&self.index.of_queue(queue).ids, if turn == 0 { 0 } else { turn + IDS_AT_ONCE });
            packages.iter().take(turn + 2 * IDS_AT_ONCE).skip(prefetched).for_each(|new| ids.fetch(new.named.hash));
        }
        if turn.is_multiple_of(GROUPS_AT_ONCE) && packages[turn].more.flow.is_some() {
            let flows = packages[turn..].iter().take(GROUPS_AT_ONCE).filter_map(|new| new.more.flow.as_deref());
            flows.for_each(|flow| self.preload_group(queue, &flow.group));
        }
    }

    /// Prefetches the id entry of a tombstone shortly after `position`, ahead of its removal.
    pub(crate) fn preload_tombstone(&self, queue: QueueNo, position: u64) {
        if let Some(later) = self.state.queues.at(queue).tombstones.id_hash(position + LONG_RUN as u64) {
            self.index.of_queue(queue).ids.fetch(later);
        }
    }

    /// Prefetches for the next of about `count` grants, evenly across the candidate queues, and subtracts them from
    /// `count`.
    pub(crate) fn preload_ready(&self, count: &mut usize) -> Lookahead {
        let queues = self.index.candidates.len().max(1);
        let each = (*count).min(if queues == 1 { LISTED } else { AT_ONCE.max(2 * queues) }) / queues;
        if each < 2 {
            return Lookahead::nothing(usize::MAX);
        }
        let mut slots = Vec::with_capacity(each * queues);
        self.index
            .candidates
            .iter()
            .copied()
            .for_each(|queue| self.index.of_queue(queue).all.plain.list(each, &mut slots));
        *count = count.saturating_sub(slots.len().max(1));
        if queues == 1 {
            return self.preload_run(slots, false);
        }
        self.preload_all(&slots);
        Lookahead::nothing(slots.len())
    }

    /// Prefetches for the removal of many finished packages. If that were done with the completions, most would have
    /// left the cache again.
    pub(crate) fn preload_trim(&self, queue: QueueNo) -> Lookahead {
        let finished = &self.index.of_queue(queue).finished;
        let keeps = self.state.queues.at(queue).settings.keep_finished_count;
        let excess = (finished.len() as u64).saturating_sub(keeps).min(LISTED as u64) as usize;
        if excess < LONG_RUN { Lookahead::nothing(excess) } else { self.preload_run(first(finished, excess), true) }
    }

    /// Prefetches the oldest finished packages of a queue at its retention limit.
    fn preload_finished(&self, queue: QueueNo, count: usize) {
        let queue_index = self.index.of_queue(queue);
        let full =
            queue_index.finished.len() as u64 + count as u64 > self.state.queues.at(queue).settings.keep_finished_count;
        if full {
            let slots = first(&queue_index.finished, count);
            self.preload_all(&slots);
            slots.iter().for_each(|slot| self.index.id_entries.fetch(*slot));
        }
    }

    fn preload_all(&self, slots: &[Slot]) {
        let packages = &self.state.packages;
        slots.iter().for_each(|slot| packages.fetch(*slot));
        slots.iter().filter_map(|slot| packages.get(*slot)).for_each(fetch_parts);
    }
}

/// Prefetches a package's heap allocations.
#[inline(always)]
fn fetch_parts(package: &Package) {
    package.body.fetch();
    fetch_line(&**package);
}

fn first(all: &Ordered, count: usize) -> Vec<Slot> {
    let mut slots = Vec::new();
    all.list(count, &mut slots);
    slots
}
