//! Groups. At most one package of a group is in the queue's ready order, so matching never sees a blocked package.
//!
//! That package gets its position when the group becomes able to start it. It therefore queues behind the other groups'
//! packages, however old it is, and groups take turns. Only a start uses up the turn: if the package is replaced,
//! cancelled or expires, the group's next package inherits it.
//!
//! After a change of settings, a *review* updates the groups in bounded steps. Until it ends, matching updates a group
//! before it starts its package, so stricter settings apply at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::index::group::Group;
use crate::machine::Machine;
use crate::model::settings::Settings;
use crate::model::{QueueNo, Slot, version};

/// The packages whose groups one step of a review updates. Part of the machine version.
const REVIEW_STEP: usize = 2_000;

impl Machine {
    /// Offers the next package of every group that has changed.
    #[inline(always)]
    pub(crate) fn update_groups(&mut self) {
        while let Some((queue, key)) = self.index.dirty.pop_front() {
            self.update_group(queue, &key);
        }
    }

    #[inline(never)]
    fn update_group(&mut self, number: QueueNo, key: &Arc<str>) {
        let queue_index = &mut self.index.by_queue[number as usize];
        // The queue may have been deleted.
        let Some(group) = queue_index.groups.get_mut(key) else { return };
        group.dirty = false;
        let keeps_turns = self.state.has(version::GROUP_TURNS);
        let queue = self.state.queues.at_mut(number);
        let unused = Some(std::mem::take(&mut group.unused_turn)).filter(|turn| *turn != 0 && keeps_turns);
        let saved = queue.saved_turns.remove(key).or(unused);
        if group.is_empty() {
            queue_index.groups.remove(key);
            if queue_index.groups.len() < queue_index.groups.capacity() / 8 {
                queue_index.groups.shrink_to(queue_index.groups.len() * 2 + 64);
            }
            return;
        }
        let next = group.next(&queue.settings, &queue_index.served_kinds).ok().filter(|_| !queue.is_throttled(key));
        let offered = std::mem::replace(&mut group.offered, next);
        if offered == next && next.is_some() {
            return;
        }
        let turn = offered.map(|slot| {
            let package = self.state.packages.at_mut(slot);
            queue_index.leave_ready(package);
            std::mem::take(&mut package.turn)
        });
        let turn = turn.or(saved);
        let Some(slot) = next else {
            return queue.saved_turns.extend(turn.filter(|_| keeps_turns).map(|turn| (key.clone(), turn)));
        };
        let package = self.state.packages.at_mut(slot);
        package.begin_turn(turn.unwrap_or(self.state.next_seq));
        self.state.next_seq += u64::from(turn.is_none());
        queue_index.enter_ready(slot, package);
        self.index.candidates.insert(number);
    }

    /// Applies changed settings to a queue's groups, rate limits and workers.
    pub(crate) fn apply_scheduling_settings(&mut self, number: QueueNo, before: &Settings) {
        let queue = self.state.queues.at_mut(number);
        let rules =
            |settings: &Settings| (settings.group_concurrency, settings.dead_blocks_group, settings.group_rate_limit);
        let regroup = rules(before) != rules(&queue.settings);
        let keeps = [
            before.rate_limit == queue.settings.rate_limit,
            before.group_rate_limit == queue.settings.group_rate_limit,
        ];
        if keeps != [true; 2] {
            queue.buckets.retain(|key, _| keeps[usize::from(!key.is_empty())]);
            self.index.by_queue[number as usize].index_rate_limits(queue);
        }
        if before.is_rate_limited() != queue.settings.is_rate_limited() {
            for (session, stored) in self.state.sessions.iter().filter(|(_, session)| session.queues.contains(&number))
            {
                self.index.update_limited(session, stored);
                self.index.refresh(self.state.leader_index, session, stored);
            }
        }
        if regroup && self.state.has(version::GROUP_REVIEW) {
            self.state.queues.at_mut(number).group_review = Some(0..self.state.next_seq);
            self.index.in_review.insert(number);
            self.review_groups(number);
        } else if regroup {
            let mut keys: Vec<Arc<str>> = self.index.of_queue(number).groups.keys().cloned().collect();
            keys.sort_unstable();
            keys.iter().for_each(|key| self.index.mark_group_dirty(number, key));
        }
    }

    /// Takes the next step of a queue's review.
    pub(crate) fn review_groups(&mut self, number: QueueNo) {
        let Some(rest) = self.state.queues.at(number).group_review.clone() else { return };
        let (step, next) = {
            let mut ready = self.index.of_queue(number).grouped.from(rest.start).take_while(|(seq, _)| *seq < rest.end);
            (ready.by_ref().take(REVIEW_STEP).collect::<Vec<_>>(), ready.next())
        };
        for key in step.iter().filter_map(|(_, slot)| self.state.packages.at(*slot).body.group()) {
            self.index.mark_group_dirty(number, key);
        }
        self.state.queues.at_mut(number).group_review = next.map(|(seq, _)| seq..rest.end);
        if next.is_none() {
            self.index.in_review.remove(&number);
        }
    }

    /// Updates the group of an offered package. Returns whether that has withdrawn the package.
    #[cold]
    pub(crate) fn withdraw_if_outdated(&mut self, slot: Slot) -> bool {
        let package = self.state.packages.at(slot);
        if let Some(key) = package.body.group().cloned() {
            self.update_group(package.queue, &key);
        }
        self.state.packages.at(slot).position().is_none()
    }

    /// Lets unordered groups offer another kind after workers have come or gone. Each keeps its turn, so their order
    /// does not matter.
    pub(crate) fn apply_subscription_changes(&mut self) {
        while let Some(number) = self.index.resubscribed.pop_first() {
            if self.index.update_served_kinds(&self.state, number)
                && self.state.queues.get(number).is_some_and(|queue| queue.settings.group_concurrency != 1)
            {
                let mixed = self.index.of_queue(number).groups.iter().filter(|(_, group)| group.has_several_kinds());
                for key in mixed.map(|(key, _)| key.clone()).collect::<BTreeSet<_>>() {
                    self.update_group(number, &key);
                }
            }
        }
    }

    /// The positions in a queue's ready order that its groups have or may return to.
    pub(crate) fn turns(&self, queue: QueueNo) -> BTreeSet<u64> {
        let turn = |group: &Group| {
            group.offered.and_then(|slot| self.state.packages.at(slot).position()).unwrap_or(group.unused_turn)
        };
        let current = self.index.of_queue(queue).groups.values().map(turn).filter(|turn| *turn != 0);
        current.chain(self.state.queues.at(queue).saved_turns.values().copied()).collect()
    }
}
