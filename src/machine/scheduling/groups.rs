//! Groups. At most one package of a group is in the queue's ready order, so matching never sees a blocked package.
//!
//! That package gets its position when the group becomes able to start it. It therefore queues behind the other groups'
//! packages, however old it is, and groups take turns.

use std::sync::Arc;

use crate::Machine;
use crate::explain::Why;
use crate::index::Blocked;
use crate::settings::Settings;
use crate::state::{QueueNo, Slot};

impl Machine {
    /// Offers the next package of every group that has changed.
    #[inline(always)]
    pub(crate) fn settle_groups(&mut self) {
        while let Some((queue, key)) = self.index.unsettled.pop_front() {
            self.settle_group(queue, &key);
        }
    }

    #[inline(never)]
    fn settle_group(&mut self, number: QueueNo, key: &Arc<str>) {
        let line = &mut self.index.lines[number as usize];
        // The queue may have been deleted.
        let (Some(group), Some(queue)) = (line.groups.get_mut(key), self.state.queues.get(number)) else { return };
        group.unsettled = false;
        if group.is_empty() {
            line.groups.remove(key);
            if line.groups.len() < line.groups.capacity() / 8 {
                line.groups.shrink_to(line.groups.len() * 2 + 64);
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
            line.leave_ready(package);
            std::mem::take(&mut package.rare().turn)
        });
        let Some(slot) = next else { return };
        let package = self.state.packages.at_mut(slot);
        package.rare().turn = turn.unwrap_or(self.state.next_seq);
        self.state.next_seq += u64::from(turn.is_none());
        line.enter_ready(slot, package);
        self.index.candidates.insert(number);
    }

    /// Applies changed settings to a queue's groups, rate limits and workers. The work grows with their number.
    pub(crate) fn follow_settings(&mut self, number: QueueNo, before: &Settings) {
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
            self.index.lines[number as usize].follow_limits(queue);
        }
        if before.is_rate_limited() != queue.settings.is_rate_limited() {
            for (session, stored) in self.state.sessions.iter().filter(|(_, session)| session.queues.contains(&number))
            {
                self.index.note_limits(session, stored);
                self.index.refresh(self.state.leader_index, session, stored);
            }
        }
        if regroup {
            let mut keys: Vec<Arc<str>> = self.index.line(number).groups.keys().cloned().collect();
            keys.sort_unstable();
            keys.iter().for_each(|key| self.index.unsettle(number, key));
        }
    }

    /// Why its group or a rate limit keeps a READY package from starting.
    pub(crate) fn why_held_back(&self, slot: Slot) -> Vec<Why> {
        let package = self.state.packages.at(slot);
        let (queue, mut reasons) = (self.state.queues.at(package.queue), Vec::new());
        let key = package.body.group();
        if let Some((key, group)) = key.and_then(|key| self.index.line(package.queue).groups.get_key_value(key)) {
            match group.next(&queue.settings) {
                Ok(next) if next == slot => {}
                Ok(by) | Err(Blocked::Behind(by)) => {
                    let by = self.state.packages.at(by);
                    reasons.push(Why::GroupBlocked { group: key.clone(), by: by.body.id().clone(), state: by.phase });
                }
                Err(Blocked::Full | Blocked::NothingReady) => {
                    reasons.push(Why::GroupCap { group: key.clone(), limit: queue.settings.group_concurrency });
                }
            }
        }
        for group in key.map(Some).into_iter().chain([None]) {
            if let Some(bucket) = queue.buckets.get(group.map_or("", |key| &**key)).filter(|bucket| bucket.empty) {
                reasons
                    .push(Why::RateLimited { group: group.cloned(), until: self.state.stamps().wall_of(bucket.due) });
            }
        }
        reasons
    }
}
