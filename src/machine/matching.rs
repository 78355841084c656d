//! Who gets what. Runs at the end of each batch, so that what one command made ready or freed is
//! leased in the same log entry.
//!
//! Queues take turns by a stored cursor. A queue gives its highest priority first, the oldest
//! within it; every [`limits::OLDEST_EVERY`]th grant takes the oldest of all, so nothing starves.
//! The session with the lowest share of its credit in use takes it, ties to the longest unserved.
//! A suspect goes only to a session that holds none.

use std::collections::BTreeMap;

use wharf_base::types::limits;

use super::Machine;
use super::effect::{Delivery, Effect};
use super::index::Lane;
use super::state::{QueueNo, SessionNo};
use super::tables::ready::Head;
use super::warm::Coming;

/// What waits at the front, and whether it is under suspicion.
#[derive(Clone, Copy)]
struct Choice {
    head: Head,
    suspect: bool,
}

impl Machine {
    /// Grants until nothing more fits or the batch's budget is spent; what is left is match debt. `expected`: about how many
    /// there will be; it decides nothing.
    pub(super) fn match_packages(&mut self, mut expected: usize) {
        let mut coming = Coming::default();
        let mut deliveries: BTreeMap<SessionNo, Vec<Delivery>> = BTreeMap::new();
        let mut budget = limits::MAX_GRANTS_A_BATCH;
        self.settle_groups();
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
                    if coming.is_over() {
                        coming = self.warm_ready(&mut expected);
                    }
                    self.warm_next(&mut coming);
                    self.lease(slot, session);
                    if self.index.line(queue).limited {
                        self.take_tokens(slot);
                    }
                    self.settle_groups();
                    if self.delivers {
                        deliveries.entry(session).or_default().push(self.delivery(slot));
                    }
                    self.state.cursor = queue + 1;
                    budget -= 1;
                    // Nothing is left to come back for: with many queues this is so after most grants.
                    if self.index.line(queue).ready == 0 {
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
            self.now.effects.push(Effect::Deliver { session, epoch, deliveries });
        }
    }

    /// The queue's next package and who takes it, if both are there.
    #[inline(always)]
    pub(super) fn choose(&self, number: QueueNo) -> Option<(Head, SessionNo)> {
        let queue = self.state.queues.get(number)?;
        let line = self.index.line(number);
        let cap = queue.settings.max_in_flight;
        if queue.paused
            || queue.deleting
            || line.ready == 0
            || line.throttled
            || (cap > 0 && line.leased >= u64::from(cap))
        {
            return None;
        }
        let oldest = (queue.grants + 1) % limits::OLDEST_EVERY == 0;
        if let [only] = line.classes[..]
            && let class = &self.index.classes[only as usize]
            && class.key.1.is_empty()
            && line.all.suspects.is_empty()
        {
            // As mostly: all sessions take anything, and anything may go to any.
            return Some((line.all.plain.next(oldest)?, class.next(false)?.session));
        }
        self.choose_among(number, oldest)
    }

    /// The same where sessions or packages differ. `oldest`: priorities do not count.
    fn choose_among(&self, number: QueueNo, oldest: bool) -> Option<(Head, SessionNo)> {
        let line = self.index.line(number);
        let mut best: Option<Choice> = None;
        for class in self.index.classes_of(number) {
            for suspect in [false, true] {
                if line.all.of(suspect).is_empty() || class.next(suspect).is_none() {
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
                    offer(&line.all);
                }
                kinds.iter().filter_map(|kind| line.kinds.get(kind)).for_each(|kind| offer(line.lane(kind)));
            }
        }
        let choice = best?;
        let place = if let [only] = line.classes[..] {
            // It takes what was found for it: the package itself need not be read.
            self.index.classes[only as usize].next(choice.suspect)?
        } else {
            let kind = self.state.packages.at(choice.head.slot).body.kind();
            let takers = self.index.classes_of(number).filter(|class| class.takes(kind));
            takers.filter_map(|class| class.next(choice.suspect)).min()?
        };
        Some((choice.head, place.session))
    }
}
