//! Groups. At most one package of a group is in the queue's ready order, so matching never sees a blocked package.
//!
//! That package gets its position when the group becomes able to start it. It therefore queues behind the other groups'
//! packages, however old it is, and groups take turns.

use std::sync::Arc;

use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::settings::Settings;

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
        let (Some(group), Some(queue)) = (queue_index.groups.get_mut(key), self.state.queues.get(number)) else {
            return;
        };
        group.dirty = false;
        if group.is_empty() {
            queue_index.groups.remove(key);
            if queue_index.groups.len() < queue_index.groups.capacity() / 8 {
                queue_index.groups.shrink_to(queue_index.groups.len() * 2 + 64);
            }
            return;
        }
        let next = group.next(&queue.settings).ok().filter(|_| !queue.is_throttled(key));
        let offered = std::mem::replace(&mut group.offered, next);
        if offered == next {
            return;
        }
        let turn = offered.map(|slot| {
            let package = self.state.packages.at_mut(slot);
            queue_index.leave_ready(package);
            std::mem::take(&mut package.extra().turn)
        });
        let Some(slot) = next else { return };
        let package = self.state.packages.at_mut(slot);
        package.extra().turn = turn.unwrap_or(self.state.next_seq);
        self.state.next_seq += u64::from(turn.is_none());
        queue_index.enter_ready(slot, package);
        self.index.candidates.insert(number);
    }

    /// Applies changed settings to a queue's groups, rate limits and workers. The work grows with their number.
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
                self.index.note_limits(session, stored);
                self.index.refresh(self.state.leader_index, session, stored);
            }
        }
        if regroup {
            let mut keys: Vec<Arc<str>> = self.index.of_queue(number).groups.keys().cloned().collect();
            keys.sort_unstable();
            keys.iter().for_each(|key| self.index.mark_group_dirty(number, key));
        }
    }
}
