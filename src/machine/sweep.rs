//! Work too large for one command: done in bounded steps, the first at once, the others by
//! `Advance`. A sweep touches only what existed when it began.

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{QueueName, State as Phase, limits};

use super::command::{DeleteQueue, Purge, Redrive};
use super::effect::Effect;
use super::state::{QueueNo, Slot, Sweep, Work};
use super::view::Profile;
use super::{Machine, Reject, Reply, Result, alerts, letters};

/// Slots that one step looks at. Fixed.
const LOOKS_A_STEP: u32 = 20_000;

impl Machine {
    pub(super) fn on_purge(&mut self, op: &Purge) -> Result<Reply> {
        let queue = self.queue_no(&op.queue)?;
        let phases = phases(&op.states)?;
        self.begin_sweep(queue, Work::Purge { phases })
    }

    pub(super) fn on_redrive(&mut self, op: &Redrive) -> Result<Reply> {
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
        self.begin_sweep(queue, Work::Redrive { to, left })
    }

    pub(super) fn on_delete_queue(&mut self, op: &DeleteQueue) -> Result<Reply> {
        let number = self.queue_no(&op.name)?;
        let line = self.index.line(number);
        if line.referred > 0 {
            let refers =
                |name: &str| QueueName::parse(name).is_ok_and(|name| name == self.state.queues.at(number).name);
            let queue = op.name.clone();
            if let Some((route, _)) = self.state.routes.iter().find(|(_, route)| refers(&route.stored.queue)) {
                return Err(Reject::QueueRouted { queue, route: route.to_string() });
            }
            let alert = self.state.alerts.iter();
            let mut alert = alert.filter(|(_, alert)| alerts::targets(&alert.stored).any(refers));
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
        if line.counted() > 0 && !op.force {
            return Err(Reject::QueueNotEmpty { queue: op.name.clone(), packages: line.counted() });
        }
        self.begin_sweep(number, Work::Delete)
    }

    /// Deletes a queue with the routes that lead to it, unless it is a dead-letter queue, an alert tells there, or
    /// it is under a sweep.
    pub(super) fn expire_queue(&mut self, number: QueueNo) -> bool {
        let (name, referred) = (self.state.queues.at(number).name.as_str(), self.index.line(number).referred);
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
        self.begin_sweep(number, Work::Delete).is_ok()
    }

    pub(super) fn is_swept(&self, queue: QueueNo) -> bool {
        self.state.sweeps.values().any(|sweep| sweep.queue == queue)
    }

    /// One at a time in a queue.
    pub(super) fn begin_sweep(&mut self, queue: QueueNo, work: Work) -> Result<Reply> {
        if self.is_swept(queue) {
            return Err(Reject::SweepUnderWay { queue: self.state.queues.at(queue).name.to_string() });
        }
        self.state.queues.at_mut(queue).deleting = work == Work::Delete;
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

    pub(super) fn on_advance(&mut self) -> Result<Reply> {
        // Sessions that are gone hold packages that others could work: they go first.
        self.close_stale();
        // The oldest goes first, to its end; so each step looks at a bounded number of slots.
        if let Some(sweep) = self.state.sweeps.keys().next().copied() {
            self.step(sweep);
        }
        let overfull: Vec<QueueNo> = self.index.overfull.iter().copied().collect();
        for queue in overfull {
            if self.now.changes >= limits::MAX_CHANGES_A_COMMAND {
                break;
            }
            self.trim(queue);
        }
        Ok(Reply::Done)
    }

    /// One bounded step. The last one tells how much was changed.
    fn step(&mut self, number: u64) {
        let Some(mut sweep) = self.state.sweeps.remove(&number) else { return };
        if sweep.work == Work::Delete {
            self.clear(&mut sweep);
        } else {
            self.search(&mut sweep);
        }
        // What went left tombstones, and was perhaps the next to go by age.
        self.index.arm_queue(&self.state, sweep.queue);
        let exhausted = matches!(sweep.work, Work::Redrive { left: 0, .. });
        if sweep.cursor < sweep.end && !exhausted {
            self.state.sweeps.insert(number, sweep);
            return;
        }
        if sweep.work == Work::Delete {
            self.forget_queue(sweep.queue);
        }
        self.now.effects.push(Effect::SweepFinished { sweep: number, changed: sweep.changed });
    }

    /// A queue that goes takes nothing new: all that is left in it goes, whatever other queues hold.
    fn clear(&mut self, sweep: &mut Sweep) {
        while self.now.changes < limits::MAX_CHANGES_A_COMMAND
            && let Some((_, slot)) = self.index.line(sweep.queue).roll.first()
        {
            self.sweep_one(slot, &mut sweep.work);
            sweep.changed += 1;
        }
        if self.index.line(sweep.queue).roll.is_empty() {
            sweep.cursor = sweep.end;
        }
    }

    /// Looks at the next slots for what was there when the sweep began.
    fn search(&mut self, sweep: &mut Sweep) {
        if self.index.line(sweep.queue).roll.is_empty() {
            // Nothing to look for among what other queues hold.
            sweep.cursor = sweep.end;
        }
        let stop = sweep.end.min(sweep.cursor.saturating_add(LOOKS_A_STEP));
        while sweep.cursor < stop && self.now.changes < limits::MAX_CHANGES_A_COMMAND {
            let slot = sweep.cursor;
            sweep.cursor += 1;
            let package = self.state.packages.get(slot);
            let meant = package.is_some_and(|p| p.queue == sweep.queue && p.create_revision <= sweep.begin);
            if meant && self.sweep_one(slot, &mut sweep.work) {
                sweep.changed += 1;
            }
        }
    }

    fn sweep_one(&mut self, slot: Slot, work: &mut Work) -> bool {
        let package = self.state.packages.at(slot);
        match work {
            Work::Purge { phases } => {
                let meant = *phases & (1 << package.phase as u32) != 0 || mutant::is(Mutant::PurgeAnything);
                if meant {
                    self.end_and_remove(slot, true);
                }
                meant
            }
            Work::Delete => {
                if package.phase == Phase::Leased {
                    let lease = self.lease_ref(slot);
                    let session = self.unhold(slot);
                    self.revoke(session, vec![lease], "the queue was deleted");
                    self.end_and_remove(slot, false);
                    self.after_release(session);
                } else {
                    self.end_and_remove(slot, false);
                }
                true
            }
            Work::Redrive { to, left } => {
                let moved = *left > 0 && self.redrive_one(slot, to.as_ref());
                *left -= u64::from(moved);
                moved
            }
        }
    }

    /// What still waited ends as CANCELLED first, so that its outcome is told and kept. It pushes out no
    /// other package: only what the sweep means goes.
    pub(super) fn end_and_remove(&mut self, slot: Slot, mourned: bool) {
        if !self.state.packages.at(slot).phase.is_finished() {
            self.end(slot, Phase::Cancelled, None, None);
        }
        self.remove(slot, mourned);
    }

    /// Back to work: a dead-letter copy to where it came from, a DEAD package in its own queue, or
    /// either to another queue.
    pub(super) fn redrive_one(&mut self, slot: Slot, to: Option<&QueueName>) -> bool {
        let package = self.state.packages.at(slot);
        // A dead letter can wait for dependencies after a restore. Its copy would never hear from them.
        if !package.is_dead() || package.awaited().next().is_some() {
            return false;
        }
        let (dead, origin) = (package.phase == Phase::Dead, letters::buried_in(&package.body));
        // A submitter can forge the origin label, so it must not lead to a queue that the caller was not checked for.
        let is_source = |origin: &QueueName| self.dead_letters_to(origin, package.body.queue().as_str());
        if to.is_none() && self.state.access.is_enabled() && origin.as_ref().is_some_and(|origin| !is_source(origin)) {
            return false;
        }
        let Some(target) = to.cloned().or(origin) else {
            let is_free = self.holder_of(package.queue, package.body.unique_key()).is_none();
            if is_free {
                self.revive(slot);
            }
            return is_free;
        };
        let Some(number) = self.index.queue_by_name.get(&target).copied() else { return false };
        let (id, content_hash) = (package.body.id().clone(), package.content_hash);
        if number == package.queue
            || self.find(number, &(&id).into()).is_some()
            || self.state.queues.at(number).deleting
        {
            return false;
        }
        let options = letters::as_submitted(&package.body, self.state.version);
        if self.holder_of(number, options.relations.as_ref().and_then(|relations| relations.unique.as_ref())).is_some()
        {
            return false;
        }
        let kind = package.body.kind().clone();
        let body = package.body.with_profile(Profile { queue: target.clone(), kind, options });
        self.insert_with(number, body, content_hash, package.inputs());
        let phase = if dead { Phase::Dead } else { Phase::Cancelled };
        self.finish_as(slot, phase, Some(format!("{target}/{id}").into()), None);
        true
    }

    /// The queue is empty: forget it, and who subscribed to it.
    fn forget_queue(&mut self, number: QueueNo) {
        let name = self.state.queues.at(number).name.clone();
        let sessions = self.state.sessions.iter();
        let subscribers = sessions.filter(|(_, session)| session.queues.binary_search(&number).is_ok());
        // Mostly there is none, and many queues may expire at one time.
        let workers = self.index.line(number).sessions as usize;
        let subscribers: Vec<_> = subscribers.take(workers).map(|(session, _)| session).collect();
        for session in subscribers {
            let (id, epoch) = self.address(session);
            let before = self.state.sessions.at(session).clone();
            self.index.leave_class(session, &before);
            let after = self.state.sessions.at_mut(session);
            after.queues.retain(|queue| *queue != number);
            let after = after.clone();
            self.index.join_class(session, &after);
            self.refresh(session);
            if after.is_attached(self.state.leader_index) {
                self.now.effects.push(Effect::EndOfWork { session: id, epoch, queue: name.clone() });
            }
        }
        self.now.effects.push(Effect::QueueEnded { queue: name.clone() });
        let queue = self.state.queues.remove(number);
        self.refer(&queue.settings.dead_letter_queue, false);
        self.index.schemas -= u64::from(queue.settings.has_schema());
        self.index.queue_by_name.remove(&name);
        self.index.tombstones -= queue.tombstones.len();
        let line = self.index.line_mut(number);
        let timers = [
            (line.finished_timer, super::index::Timer::Finished(number)),
            (line.grave_timer, super::index::Timer::Tombstone(number)),
            (line.idle_timer, super::index::Timer::Idle(number)),
            (line.bucket_timer, super::index::Timer::Bucket(number)),
        ];
        *line = Default::default();
        for (due, timer) in timers {
            if let Some(due) = due {
                self.index.timers.remove(&(due, timer));
            }
        }
        self.index.candidates.remove(&number);
        self.index.overfull.remove(&number);
        self.index.keepers.remove(&number);
        self.rewatch(&name);
        self.state.bump();
        // Many may expire at one time.
        self.now.changes += 1;
    }
}

/// The states to purge, as bits. Empty: all but LEASED.
pub(super) fn phases(states: &[u32]) -> Result<u32> {
    let mut bits = 0;
    for (place, number) in states.iter().enumerate() {
        let phase = Phase::from_number(*number).filter(|phase| *phase != Phase::Leased);
        let Some(phase) = phase else {
            let problem = "must be a state other than LEASED; cancel leased packages first".to_owned();
            return Err(Reject::BadField { field: format!("states[{place}]"), problem });
        };
        bits |= 1 << phase as u32;
    }
    if states.is_empty() {
        bits =
            Phase::ALL.iter().filter(|phase| **phase != Phase::Leased).fold(0, |bits, phase| bits | 1 << *phase as u32);
    }
    Ok(bits)
}
