//! Pauses of groups, and a handler's pause of a whole queue. They stop deliveries, and last for a number of logged ticks.

use std::sync::Arc;

use wharf_base::types::{Ticks, limits};

use crate::machine::Machine;
use crate::model::QueueNo;

impl Machine {
    /// Starts, moves or ends the pause of a group, or with the empty key that of the queue.
    pub(crate) fn set_pause(&mut self, number: QueueNo, key: Arc<str>, end: Option<Ticks>) {
        let end = end.filter(|end| *end > self.state.ticks);
        let (pauses, queue_index) = (&mut self.state.queues.at_mut(number).pauses, self.index.of_queue_mut(number));
        let before = pauses.remove(&key);
        if before.is_none() && end.is_none() {
            return;
        }
        if let Some(before) = before {
            queue_index.pauses.remove(&(before, key.clone()));
        }
        pauses.extend(end.map(|end| (key.clone(), end)));
        queue_index.pauses.extend(end.map(|end| (end, key.clone())));
        self.index.count_flow_entries(number, before.is_some().into(), end.is_some().into());
        self.index.mark_group_dirty(number, &key);
        self.index.candidates.insert(number);
        self.index.arm_queue(&self.state, number);
        self.state.next_revision();
    }

    pub(crate) fn pauses_due(&mut self, number: QueueNo) {
        self.index.of_queue_mut(number).pause_timer = None;
        while self.pending.work < limits::MAX_CHANGES_PER_COMMAND
            && let Some((_, key)) =
                self.index.of_queue(number).pauses.first().filter(|(end, _)| *end <= self.state.ticks)
        {
            self.set_pause(number, key.clone(), None);
            self.pending.work += 1;
        }
        self.index.arm_queue(&self.state, number);
    }
}
