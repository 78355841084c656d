//! Reading ahead: what a command with many packages will touch is asked for before its turn.
//!
//! With many packages, each step of each is a wait for memory. A long row of one queue asks a few packages ahead, so that the
//! memory comes while those before are worked on. Short rows of many queues ask for all at once: their waits at least overlap.
//! Nothing here changes or decides anything.

use wharf_base::types::fetch::fetch_line;

use super::Machine;
use super::entry::{WrittenCompletion, WrittenPackage};
use super::state::{Package, QueueNo, SessionNo, Slot};
use super::tables::ordered::Ordered;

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
pub(super) struct Coming {
    /// Those that are asked for one after the other.
    slots: Vec<Slot>,
    /// They are to be removed.
    leave: bool,
    turn: usize,
    /// For so many turns this holds.
    turns: usize,
}

impl Coming {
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
    fn warm_row(&self, slots: Vec<Slot>, leave: bool) -> Coming {
        slots.iter().take(2 * LEAD).for_each(|slot| self.state.packages.fetch(*slot));
        Coming { turns: slots.len(), slots, leave, turn: 0 }
    }

    /// Before each of them. A slot tells where its body is, which is asked for when the slot has come.
    #[inline(always)]
    pub(super) fn warm_next(&self, coming: &mut Coming) {
        let packages = &self.state.packages;
        if let Some(&slot) = coming.slots.get(coming.turn + LEAD) {
            packages.get(slot).into_iter().for_each(fetch_parts);
            if coming.leave {
                self.index.cards.fetch(slot);
            }
            coming.slots.get(coming.turn + 2 * LEAD).inspect(|slot| packages.fetch(**slot));
        }
        coming.turn += 1;
    }

    /// What these completions will touch; and what has to go for them, if they are of many queues.
    pub(super) fn warm_completions(&self, holder: Option<SessionNo>, all: &[WrittenCompletion<'_>]) -> Coming {
        let (Some(holder), [first, .., last]) = (holder, all) else { return Coming::default() };
        let leases = &self.index.held(holder).leases;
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
            return self.warm_row(slots, false);
        }
        self.warm_all(&slots);
        let mut queues: Vec<QueueNo> = slots.iter().map(|slot| self.state.packages.at(*slot).queue).collect();
        queues.sort_unstable();
        for same in queues.chunk_by(|one, other| one == other).filter(|same| same.len() < MANY) {
            self.warm_finished(same[0], same.len());
        }
        Coming::default()
    }

    /// Before each of these packages is submitted into this queue. Among millions of ids even to ask waits, for the page tables:
    /// several at once wait together.
    #[inline(always)]
    pub(super) fn warm_submit(&self, queue: QueueNo, packages: &[WrittenPackage<'_>], turn: usize) {
        if turn.is_multiple_of(IDS_AT_ONCE) {
            let (ids, asked) = (&self.index.line(queue).ids, if turn == 0 { 0 } else { turn + IDS_AT_ONCE });
            packages.iter().take(turn + 2 * IDS_AT_ONCE).skip(asked).for_each(|new| ids.fetch(new.named.hash));
        }
    }

    /// What removing a tombstone will touch that stands a little behind this one.
    pub(super) fn warm_grave(&self, queue: QueueNo, position: u64) {
        if let Some(later) = self.state.queues.at(queue).tombstones.id_hash(position + MANY as u64) {
            self.index.line(queue).ids.fetch(later);
        }
    }

    /// What leasing the next of about `count` packages will touch: the same number of each queue that has some. `count` is left
    /// with the rest.
    pub(super) fn warm_ready(&self, count: &mut usize) -> Coming {
        let queues = self.index.candidates.len().max(1);
        let each = (*count).min(if queues == 1 { LISTED } else { AT_ONCE.max(2 * queues) }) / queues;
        if each < 2 {
            return Coming::nothing(usize::MAX);
        }
        let mut slots = Vec::with_capacity(each * queues);
        self.index.candidates.iter().copied().for_each(|queue| self.index.line(queue).all.plain.list(each, &mut slots));
        *count = count.saturating_sub(slots.len().max(1));
        if queues == 1 {
            return self.warm_row(slots, false);
        }
        self.warm_all(&slots);
        Coming::nothing(slots.len())
    }

    /// What removing the next finished packages will touch, where many have to go: looked at with the completions, most of it
    /// would have left the caches again.
    pub(super) fn warm_trim(&self, queue: QueueNo) -> Coming {
        let finished = &self.index.line(queue).finished;
        let keeps = self.state.queues.at(queue).settings.keep_finished_count;
        let going = (finished.len() as u64).saturating_sub(keeps).min(LISTED as u64) as usize;
        if going < MANY { Coming::nothing(going) } else { self.warm_row(first(finished, going), true) }
    }

    /// The oldest finished packages of a queue that keeps as many as it may.
    fn warm_finished(&self, queue: QueueNo, count: usize) {
        let line = self.index.line(queue);
        let full = line.finished.len() as u64 + count as u64 > self.state.queues.at(queue).settings.keep_finished_count;
        if full {
            let slots = first(&line.finished, count);
            self.warm_all(&slots);
            slots.iter().for_each(|slot| self.index.cards.fetch(*slot));
        }
    }

    fn warm_all(&self, slots: &[Slot]) {
        let packages = &self.state.packages;
        slots.iter().for_each(|slot| packages.fetch(*slot));
        slots.iter().filter_map(|slot| packages.get(*slot)).for_each(fetch_parts);
    }
}

/// What it has beside its slot.
#[inline(always)]
fn fetch_parts(package: &Package) {
    package.body.fetch();
    if let Some(rare) = package.rare.as_deref() {
        fetch_line(rare);
    }
}

/// The first so many.
fn first(all: &Ordered, count: usize) -> Vec<Slot> {
    let mut slots = Vec::new();
    all.list(count, &mut slots);
    slots
}
