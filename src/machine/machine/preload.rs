//! Reading ahead: what a command with many packages will touch is asked for before its turn.
//!
//! With many packages, each step of each is a wait for memory. A long row of one queue asks a few packages ahead, so that the
//! memory comes while those before are worked on. Short rows of many queues ask for all at once: their waits at least overlap.
//! Nothing here changes or decides anything.

use wharf_base::types::fetch::fetch_line;

use crate::machine::Machine;
use crate::model::entry::{WrittenCompletion, WrittenPackage};
use crate::model::package::Package;
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ordered::Ordered;

/// So many packages are worked on while one wait for memory passes.
const LEAD: usize = 4;
/// Ids that are asked for together, and as many ahead.
const IDS_AT_ONCE: usize = 8;
/// Packages that are asked for together: so few that nothing of them has left the caches when the last one has its turn.
const AT_ONCE: usize = 64;
/// A row is long from so many on.
const MANY: usize = 16;
/// Of a long row so many are listed at a time.
const LISTED: usize = 512;

/// The packages that will probably be worked on next, in their order.
#[derive(Default)]
pub(crate) struct Lookahead {
    /// Those that are asked for one after the other.
    slots: Vec<Slot>,
    /// They are to be removed.
    leave: bool,
    turn: usize,
    /// For so many turns this holds.
    turns: usize,
}

impl Lookahead {
    /// Nothing is to be asked for during so many turns.
    fn nothing(turns: usize) -> Self {
        Self { turns, ..Self::default() }
    }

    /// It is time to look what comes next.
    pub fn is_over(&self) -> bool {
        self.turn >= self.turns
    }
}

impl Machine {
    /// Asks for the first of a row, which are not behind anybody.
    fn preload_row(&self, slots: Vec<Slot>, leave: bool) -> Lookahead {
        slots.iter().take(2 * LEAD).for_each(|slot| self.state.packages.fetch(*slot));
        Lookahead { turns: slots.len(), slots, leave, turn: 0 }
    }

    /// Before each of them. A slot tells where its body is, which is asked for when the slot has come.
    #[inline(always)]
    pub(crate) fn preload_next(&self, lookahead: &mut Lookahead) {
        let packages = &self.state.packages;
        if let Some(&slot) = lookahead.slots.get(lookahead.turn + LEAD) {
            packages.get(slot).into_iter().for_each(fetch_parts);
            if lookahead.leave {
                self.index.id_entries.fetch(slot);
            }
            lookahead.slots.get(lookahead.turn + 2 * LEAD).inspect(|slot| packages.fetch(**slot));
        }
        lookahead.turn += 1;
    }

    /// What these completions will touch; and what has to go for them, if they are of many queues.
    pub(crate) fn preload_completions(&self, holder: Option<SessionNo>, all: &[WrittenCompletion<'_>]) -> Lookahead {
        let (Some(holder), [first, .., last]) = (holder, all) else { return Lookahead::default() };
        let leases = &self.index.of_session(holder).leases;
        // Rows name a queue once, for as long as it is the same.
        let is_row = all.len() >= MANY && std::ptr::eq(first.queue, last.queue);
        let mut slots = Vec::new();
        // Mostly they end in the order in which they were granted.
        if leases.nth(all.len() - 1) == leases.get(last.fence) {
            leases.list(all.len(), &mut slots);
        } else {
            slots.extend(all.iter().filter_map(|one| leases.get(one.fence)));
        }
        if is_row {
            return self.preload_row(slots, false);
        }
        self.preload_all(&slots);
        let mut queues: Vec<QueueNo> = slots.iter().map(|slot| self.state.packages.at(*slot).queue).collect();
        queues.sort_unstable();
        for same in queues.chunk_by(|one, other| one == other).filter(|same| same.len() < MANY) {
            self.preload_finished(same[0], same.len());
        }
        Lookahead::default()
    }

    /// Before each of these packages is submitted into this queue. Among millions of ids even to ask waits, for the page tables:
    /// several at once wait together.
    #[inline(always)]
    pub(crate) fn preload_submit(&self, queue: QueueNo, packages: &[WrittenPackage<'_>], turn: usize) {
        if turn.is_multiple_of(IDS_AT_ONCE) {
            let (ids, asked) = (&self.index.of_queue(queue).ids, if turn == 0 { 0 } else { turn + IDS_AT_ONCE });
            packages.iter().take(turn + 2 * IDS_AT_ONCE).skip(asked).for_each(|new| ids.fetch(new.named.hash));
        }
    }

    /// What removing a tombstone will touch that stands a little behind this one.
    pub(crate) fn preload_tombstone(&self, queue: QueueNo, position: u64) {
        if let Some(later) = self.state.queues.at(queue).tombstones.id_hash(position + MANY as u64) {
            self.index.of_queue(queue).ids.fetch(later);
        }
    }

    /// What leasing the next of about `count` packages will touch: the same number of each queue that has some. `count` is left
    /// with the rest.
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
            return self.preload_row(slots, false);
        }
        self.preload_all(&slots);
        Lookahead::nothing(slots.len())
    }

    /// What removing the next finished packages will touch, where many have to go: looked at with the completions, most of it
    /// would have left the caches again.
    pub(crate) fn preload_trim(&self, queue: QueueNo) -> Lookahead {
        let finished = &self.index.of_queue(queue).finished;
        let keeps = self.state.queues.at(queue).settings.keep_finished_count;
        let going = (finished.len() as u64).saturating_sub(keeps).min(LISTED as u64) as usize;
        if going < MANY { Lookahead::nothing(going) } else { self.preload_row(first(finished, going), true) }
    }

    /// The oldest finished packages of a queue that keeps as many as it may.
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

/// What it has beside its slot.
#[inline(always)]
fn fetch_parts(package: &Package) {
    package.body.fetch();
    if let Some(extra) = package.extra.as_deref() {
        fetch_line(extra);
    }
}

/// The first so many.
fn first(all: &Ordered, count: usize) -> Vec<Slot> {
    let mut slots = Vec::new();
    all.list(count, &mut slots);
    slots
}
