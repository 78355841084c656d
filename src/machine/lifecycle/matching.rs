//! Who gets what. Runs at the end of each batch, so that what one command made ready or freed is
//! leased in the same log entry.
//!
//! Queues take turns by a stored cursor. A queue gives its highest priority first, the oldest
//! within it; every [`limits::OLDEST_EVERY`]th grant takes the oldest of all, so nothing starves.
//! The session with the lowest share of its credit in use takes it, ties to the longest unserved.
//! A suspect goes only to a session that holds none.

use std::collections::BTreeMap;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{limits, mutant};

use crate::index::queue::Lane;
use crate::machine::Machine;
use crate::machine::preload::Lookahead;
use crate::model::effect::{Delivery, Effect};
use crate::model::{QueueNo, SessionNo};
use crate::tables::ready::Head;

/// What waits at the front, and whether it is under suspicion.
#[derive(Clone, Copy)]
struct Choice {
    head: Head,
    suspect: bool,
}

impl Machine {
    /// Grants until nothing more fits or the batch's budget is spent; what is left is match debt. `expected`: about how many
    /// there will be; it decides nothing.
    pub(crate) fn match_packages(&mut self, mut expected: usize) {
        let mut lookahead = Lookahead::default();
        let mut deliveries: BTreeMap<SessionNo, Vec<Delivery>> = BTreeMap::new();
        let mut budget = limits::MAX_GRANTS_A_BATCH;
        self.update_groups();
        self.apply_subscription_changes();
        while budget > 0 {
            let cursor = self.state.cursor;
            let turn = self
                .index
                .candidates
                .range(cursor..)
                .next()
                .copied()
                .or_else(|| self.index.candidates.first().copied());
            let Some(queue) = turn else { break };
            match self.choose(queue) {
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
                    self.state.cursor = queue + 1;
                    budget -= 1;
                    // Nothing is left to come back for: with many queues this is so after most grants.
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

    /// The queue's next package and who takes it, if both are there.
    #[inline(always)]
    pub(crate) fn choose(&self, number: QueueNo) -> Option<(Head, SessionNo)> {
        let queue = self.state.queues.get(number)?;
        let queue_index = self.index.of_queue(number);
        let cap = queue.settings.max_in_flight;
        if queue.paused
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
            && class.key.1.is_empty()
            && queue_index.all.suspects.is_empty()
        {
            // As mostly: all sessions take anything, and anything may go to any.
            return Some((queue_index.all.plain.next(oldest)?, class.next(false)?.session));
        }
        self.choose_among(number, oldest)
    }

    /// The same where sessions or packages differ. `oldest`: priorities do not count.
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
                let (_, kinds) = &class.key;
                if kinds.is_empty() {
                    offer(&queue_index.all);
                }
                kinds
                    .iter()
                    .filter_map(|kind| queue_index.kinds.get(kind))
                    .for_each(|kind| offer(queue_index.lane(kind)));
            }
        }
        let choice = best?;
        let place = if let [only] = queue_index.classes[..] {
            // It takes what was found for it: the package itself need not be read.
            self.index.classes[only as usize].next(choice.suspect)?
        } else {
            let kind = self.state.packages.at(choice.head.slot).body.kind();
            let workers_for = self.index.classes_of(number).filter(|class| class.takes(kind));
            workers_for.filter_map(|class| class.next(choice.suspect)).min()?
        };
        Some((choice.head, place.session))
    }
}
