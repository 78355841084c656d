//! Matches ready packages to sessions. It runs at the end of each log entry, so a package is leased in the same entry
//! that made it ready or freed the credit.
//!
//! Queues are served round-robin from a stored cursor. A queue offers the oldest package of its highest priority. To
//! prevent starvation, every [`limits::OLDEST_EVERY`]th grant ignores priorities. The session that uses the lowest
//! share of its credit gets the package, and ties go to the least recently served. A package that is suspected of
//! crashing workers goes only to a session that holds no other suspect.
//!
//! Continuations that were submitted above a limit go before every priority, and their queues are served out of turn. A
//! worker that runs every stage of a pipeline therefore finishes what it has begun before it begins more.

use std::collections::{BTreeMap, VecDeque};

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{State as Phase, limits, mutant};

use crate::index::queue::Lane;
use crate::machine::Machine;
use crate::machine::preload::Lookahead;
use crate::model::effect::{Delivery, Effect};
use crate::model::queue::SweepKind;
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ready::Head;

/// 2^64 divided by the golden ratio, for Fibonacci hashing.
const FIBONACCI: u64 = 0x9E37_79B9_7F4A_7C15;

/// A candidate for the next grant.
#[derive(Clone, Copy)]
struct Choice {
    head: Head,
    suspect: bool,
}

impl Machine {
    /// Grants leases until nothing matches or the entry's budget is spent. Queues with work left stay in `candidates`.
    /// `expected` estimates the number of grants, and affects only CPU prefetching.
    pub(crate) fn match_packages(&mut self, mut expected: usize) {
        let mut lookahead = Lookahead::default();
        let mut deliveries: BTreeMap<SessionNo, Vec<Delivery>> = BTreeMap::new();
        let mut budget = limits::MAX_GRANTS_PER_BATCH;
        self.update_groups();
        self.apply_subscription_changes();
        self.index.candidates.extend(self.state.sweeps.values().map(|sweep| sweep.queue));
        let mut continuing: VecDeque<QueueNo> =
            self.index.candidates.iter().copied().filter(|queue| self.can_continue(*queue)).collect();
        while budget > 0 {
            let out_of_turn = self.next_out_of_turn(&mut continuing);
            let cursor = self.state.cursor;
            let turn = self
                .index
                .candidates
                .range(cursor..)
                .next()
                .copied()
                .or_else(|| self.index.candidates.first().copied());
            let Some(queue) = out_of_turn.or(turn) else { break };
            match self.choose(queue) {
                Some((head, _)) if self.index.in_review.contains(&queue) && self.withdraw_if_outdated(head.slot) => {
                    budget -= 1
                }
                Some((Head { slot, .. }, session)) => {
                    if lookahead.is_over() {
                        lookahead = self.preload_ready(&mut expected);
                    }
                    self.preload_next(&mut lookahead);
                    self.lease(slot, session);
                    if self.index.of_queue(queue).limited && !mutant::is(Mutant::IgnoreRateLimit) {
                        self.take_tokens(slot);
                    }
                    self.update_groups();
                    if self.delivers {
                        deliveries.entry(session).or_default().push(self.delivery(slot));
                    }
                    if out_of_turn.is_none() {
                        self.state.cursor = queue + 1;
                    }
                    budget -= 1;
                    // Avoid revisiting an empty queue. With many queues, most grants leave theirs empty.
                    if self.index.of_queue(queue).ready == 0 {
                        self.index.candidates.remove(&queue);
                    }
                }
                None => {
                    self.index.candidates.remove(&queue);
                }
            }
        }
        for (number, deliveries) in deliveries {
            let (session, epoch) = self.address(number);
            self.pending.effects.push(Effect::Deliver { session, epoch, deliveries });
        }
    }

    /// Whether a queue has continuations that go first, and a session to lease to.
    #[inline(always)]
    fn can_continue(&self, number: QueueNo) -> bool {
        self.state.queues.get(number).is_some()
            && self.index.of_queue(number).all.plain.has_continuations()
            && self.choose(number).is_some()
    }

    /// Rotates through the queues that can continue. To prevent starvation, one grant in [`limits::OLDEST_EVERY`] is left
    /// to the round-robin. A hash selects it, because every n-th grant could always be another worker's.
    #[inline(always)]
    fn next_out_of_turn(&self, continuing: &mut VecDeque<QueueNo>) -> Option<QueueNo> {
        if continuing.is_empty() || self.state.grants.wrapping_mul(FIBONACCI) < u64::MAX / limits::OLDEST_EVERY {
            return None;
        }
        while let Some(queue) = continuing.pop_front() {
            if self.can_continue(queue) {
                continuing.push_back(queue);
                return Some(queue);
            }
        }
        None
    }

    /// The queue's next package and the session to lease it to.
    #[inline(always)]
    pub(crate) fn choose(&self, number: QueueNo) -> Option<(Head, SessionNo)> {
        self.best_match(number).filter(|(head, _)| self.state.sweeps.is_empty() || !self.is_being_purged(head.slot))
    }

    /// A purge takes several steps, and what it is about to remove must not start meanwhile.
    #[cold]
    fn is_being_purged(&self, slot: Slot) -> bool {
        let package = self.state.packages.at(slot);
        self.state.sweeps.values().any(|sweep| {
            sweep.covers(package)
                && sweep.progress.is_some_and(|progress| package.seq >= progress.next_seq)
                && matches!(sweep.work, SweepKind::Purge { phases } if phases & (1 << Phase::Ready as u32) != 0)
        })
    }

    #[inline(always)]
    fn best_match(&self, number: QueueNo) -> Option<(Head, SessionNo)> {
        let queue = self.state.queues.get(number)?;
        let queue_index = self.index.of_queue(number);
        let cap = queue.settings.max_in_flight;
        if queue.is_paused()
            || queue.deleting
            || queue_index.ready == 0
            || queue_index.throttled
            || (cap > 0 && queue_index.leased >= u64::from(cap))
        {
            return None;
        }
        let oldest = (queue.grants + 1) % limits::OLDEST_EVERY == 0;
        if let [only] = queue_index.classes[..]
            && let class = &self.index.classes[only as usize]
            && class.kinds(number).is_empty()
            && queue_index.all.suspects.is_empty()
            && queue_index.kind_limits.is_none()
        {
            // Fast path: one subscription class, no kind filter or limit, and no suspects.
            return Some((queue_index.all.plain.next(oldest)?, class.next(false)?.session));
        }
        self.choose_among(number, oldest)
    }

    /// The general case of [`Machine::choose`]. With `oldest`, priorities are ignored.
    fn choose_among(&self, number: QueueNo, oldest: bool) -> Option<(Head, SessionNo)> {
        let queue_index = self.index.of_queue(number);
        let mut best: Option<Choice> = None;
        for class in self.index.classes_of(number) {
            for suspect in [false, true] {
                if queue_index.all.of(suspect).is_empty() || class.next(suspect).is_none() {
                    continue;
                }
                let mut offer = |lane: &Lane| {
                    let Some(head) = lane.of(suspect).next(oldest) else { return };
                    let better = best.is_none_or(|best| match oldest {
                        true => head.seq < best.head.seq,
                        false => head.goes_before(&best.head),
                    });
                    if better {
                        best = Some(Choice { head, suspect });
                    }
                };
                let kinds = class.kinds(number);
                let limits = queue_index.kind_limits.as_ref().filter(|_| kinds.is_empty());
                if kinds.is_empty() {
                    offer(limits.map_or(&queue_index.all, |limits| &limits.others));
                }
                let limited = limits.into_iter().flat_map(|limits| limits.kinds.keys().map(String::as_str));
                limited
                    .chain(kinds.iter().map(|kind| &**kind))
                    .filter(|kind| queue_index.reached_limit(kind).is_none())
                    .filter_map(|kind| queue_index.kinds.get(kind))
                    .for_each(|kind| offer(queue_index.lane(kind)));
            }
        }
        let choice = best?;
        let rank = if let [only] = queue_index.classes[..] {
            // The package was chosen for this class, so its kind need not be read.
            self.index.classes[only as usize].next(choice.suspect)?
        } else {
            let kind = self.state.packages.at(choice.head.slot).body.kind();
            let classes = self.index.classes_of(number).filter(|class| class.takes(number, kind));
            classes.filter_map(|class| class.next(choice.suspect)).min()?
        };
        Some((choice.head, rank.session))
    }
}
