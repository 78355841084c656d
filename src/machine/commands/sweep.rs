//! Work too large for one command: done in bounded steps, the first at once, the others by
//! `Advance`. A sweep touches only what existed when it began.

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{QueueName, State as Phase, limits, mutant};

use crate::machine::Machine;
use crate::model::alert::targets;
use crate::model::command::{DeleteQueue, Purge, Redrive, Reply};
use crate::model::effect::Effect;
use crate::model::queue::{Sweep, SweepKind, phases};
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, Slot};

/// Slots that one step looks at. Fixed.
const VISITS_PER_STEP: u32 = 20_000;

impl Machine {
    pub(crate) fn on_purge(&mut self, op: &Purge) -> Result<Reply> {
        let queue = self.queue_no(&op.queue)?;
        let phases = phases(&op.states)?;
        self.begin_sweep(queue, SweepKind::Purge { phases })
    }

    pub(crate) fn on_redrive(&mut self, op: &Redrive) -> Result<Reply> {
        let queue = self.queue_no(&op.from)?;
        let to = match op.to.as_str() {
            "" => None,
            name => {
                let target = self.queue_no(name)?;
                if target == queue {
                    let problem = "packages cannot be redriven into the queue they are in".to_owned();
                    return Err(Reject::BadField { field: "to".to_owned(), problem });
                }
                Some(self.state.queues.at(target).name.clone())
            }
        };
        let left = if op.max == 0 { u64::MAX } else { op.max };
        self.begin_sweep(queue, SweepKind::Redrive { to, left })
    }

    pub(crate) fn on_delete_queue(&mut self, op: &DeleteQueue) -> Result<Reply> {
        let number = self.queue_no(&op.name)?;
        let queue_index = self.index.of_queue(number);
        if queue_index.referred > 0 {
            let refers =
                |name: &str| QueueName::parse(name).is_ok_and(|name| name == self.state.queues.at(number).name);
            let queue = op.name.clone();
            if let Some((route, _)) = self.state.routes.iter().find(|(_, route)| refers(&route.stored.queue)) {
                return Err(Reject::QueueRouted { queue, route: route.to_string() });
            }
            let alert = self.state.alerts.iter();
            let mut alert = alert.filter(|(_, alert)| targets(&alert.stored).any(refers));
            if let Some((alert, _)) = alert.next() {
                return Err(Reject::QueueAlerted { queue, alert: alert.to_string() });
            }
            if let Some((schedule, _)) = self.state.schedules.iter().find(|(_, schedule)| refers(schedule.queue())) {
                return Err(Reject::QueueScheduled { queue, schedule: schedule.to_string() });
            }
            let by = self.state.queues.iter().find(|(_, queue)| refers(&queue.settings.dead_letter_queue));
            let by = by.map_or_else(String::new, |(_, queue)| queue.name.to_string());
            return Err(Reject::QueueReferred { queue, by });
        }
        if queue_index.counted() > 0 && !op.force {
            return Err(Reject::QueueNotEmpty { queue: op.name.clone(), packages: queue_index.counted() });
        }
        self.begin_sweep(number, SweepKind::Delete)
    }

    /// Deletes a queue with the routes that lead to it, unless it is a dead-letter queue, an alert tells there, or
    /// it is under a sweep.
    pub(crate) fn expire_queue(&mut self, number: QueueNo) -> bool {
        let (name, referred) = (self.state.queues.at(number).name.as_str(), self.index.of_queue(number).referred);
        // Only as far as there are some: many queues may expire at one time, each with a route of its own.
        let routes = self.state.routes.iter().filter(|(_, route)| route.stored.queue == name);
        let routes: Vec<QueueName> = routes.map(|(name, _)| name.clone()).take(referred as usize).collect();
        let buries = referred > routes.len() as u64;
        if buries || self.is_swept(number) {
            return false;
        }
        for route in routes {
            self.forget_route(&route);
        }
        self.begin_sweep(number, SweepKind::Delete).is_ok()
    }

    pub(crate) fn is_swept(&self, queue: QueueNo) -> bool {
        self.state.sweeps.values().any(|sweep| sweep.queue == queue)
    }

    /// One at a time in a queue.
    pub(crate) fn begin_sweep(&mut self, queue: QueueNo, work: SweepKind) -> Result<Reply> {
        if self.is_swept(queue) {
            return Err(Reject::SweepUnderWay { queue: self.state.queues.at(queue).name.to_string() });
        }
        self.state.queues.at_mut(queue).deleting = work == SweepKind::Delete;
        self.index.arm_queue(&self.state, queue);
        let sweep = self.state.next_sweep;
        self.state.next_sweep += 1;
        let begin = self.state.revision;
        let end = self.state.packages.slots();
        self.state.sweeps.insert(sweep, Sweep { work, queue, begin, cursor: 0, end, changed: 0 });
        if self.state.sweeps.len() == 1 {
            self.step(sweep);
        }
        Ok(Reply::Sweep(sweep))
    }

    pub(crate) fn on_advance(&mut self) -> Result<Reply> {
        // Sessions that are gone hold packages that others could work: they go first.
        self.close_stale();
        // The oldest goes first, to its end; so each step looks at a bounded number of slots.
        if let Some(sweep) = self.state.sweeps.keys().next().copied() {
            self.step(sweep);
        }
        let over_retention: Vec<QueueNo> = self.index.over_retention.iter().copied().collect();
        for queue in over_retention {
            if self.pending.work >= limits::MAX_CHANGES_A_COMMAND {
                break;
            }
            self.trim(queue);
        }
        Ok(Reply::Done)
    }

    /// One bounded step. The last one tells how much was changed.
    fn step(&mut self, number: u64) {
        let Some(mut sweep) = self.state.sweeps.remove(&number) else { return };
        if sweep.work == SweepKind::Delete {
            self.clear(&mut sweep);
        } else {
            self.search(&mut sweep);
        }
        // What went left tombstones, and was perhaps the next to go by age.
        self.index.arm_queue(&self.state, sweep.queue);
        let exhausted = matches!(sweep.work, SweepKind::Redrive { left: 0, .. });
        if sweep.cursor < sweep.end && !exhausted {
            self.state.sweeps.insert(number, sweep);
            return;
        }
        if sweep.work == SweepKind::Delete {
            self.forget_queue(sweep.queue);
        }
        self.pending.effects.push(Effect::SweepFinished { sweep: number, changed: sweep.changed });
    }

    /// A queue that goes takes nothing new: all that is left in it goes, whatever other queues hold.
    fn clear(&mut self, sweep: &mut Sweep) {
        while self.pending.work < limits::MAX_CHANGES_A_COMMAND
            && let Some((_, slot)) = self.index.of_queue(sweep.queue).by_seq.first()
        {
            self.sweep_one(slot, &mut sweep.work);
            sweep.changed += 1;
        }
        if self.index.of_queue(sweep.queue).by_seq.is_empty() {
            sweep.cursor = sweep.end;
        }
    }

    /// Looks at the next slots for what was there when the sweep began.
    fn search(&mut self, sweep: &mut Sweep) {
        if self.index.of_queue(sweep.queue).by_seq.is_empty() {
            // Nothing to look for among what other queues hold.
            sweep.cursor = sweep.end;
        }
        let stop = sweep.end.min(sweep.cursor.saturating_add(VISITS_PER_STEP));
        while sweep.cursor < stop && self.pending.work < limits::MAX_CHANGES_A_COMMAND {
            let slot = sweep.cursor;
            sweep.cursor += 1;
            let package = self.state.packages.get(slot);
            let selected = package.is_some_and(|p| p.queue == sweep.queue && p.create_revision <= sweep.begin);
            if selected && self.sweep_one(slot, &mut sweep.work) {
                sweep.changed += 1;
            }
        }
    }

    fn sweep_one(&mut self, slot: Slot, work: &mut SweepKind) -> bool {
        let package = self.state.packages.at(slot);
        match work {
            SweepKind::Purge { phases } => {
                let selected = *phases & (1 << package.phase as u32) != 0 || mutant::is(Mutant::PurgeAnything);
                if selected {
                    self.end_and_remove(slot, true);
                }
                selected
            }
            SweepKind::Delete => {
                if package.phase == Phase::Leased {
                    let lease = self.lease_ref(slot);
                    let session = self.detach_lease(slot);
                    self.revoke(session, vec![lease], "the queue was deleted");
                    self.end_and_remove(slot, false);
                    self.after_release(session);
                } else {
                    self.end_and_remove(slot, false);
                }
                true
            }
            SweepKind::Redrive { to, left } => {
                let moved = *left > 0 && self.redrive_one(slot, to.as_ref());
                *left -= u64::from(moved);
                moved
            }
        }
    }
}
