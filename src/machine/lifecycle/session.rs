//! A session's credit, grace period and end, and what these do to its leases.

use wharf_base::types::{Cause, Fence, Ticks, limits};

use crate::index::Timer;
use crate::machine::Machine;
use crate::model::command::Speaker;
use crate::model::effect::Effect;
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::session::Session;
use crate::model::{SessionNo, Slot, version};

impl Machine {
    /// Updates a session's credit after a lease has ended, or removes the session if it has drained.
    pub(crate) fn after_release(&mut self, number: SessionNo) {
        let session = self.state.sessions.at(number);
        let empty = self.index.of_session(number).leases.is_empty();
        // A unary session must stay until its next call, to learn that it has drained.
        let can_notify = !session.unary || session.is_attached(self.state.leader_index);
        if session.draining && empty && can_notify {
            self.remove_session(number, "drained");
            return;
        }
        if session.unary && empty {
            self.arm_grace(number);
        }
        self.refresh(number);
    }

    /// Starts a session's grace period, because its stream or unary call has ended.
    pub(crate) fn detach(&mut self, number: SessionNo) {
        let before = self.state.sessions.at(number).clone();
        self.disarm_grace(number, &before);
        self.state.sessions.at_mut(number).detached = Some(self.state.ticks);
        self.arm_grace(number);
        self.state.next_revision();
        self.refresh(number);
    }

    fn arm_grace(&mut self, number: SessionNo) {
        if let Some(since) = self.state.sessions.at(number).detached {
            let due = since.plus(self.state.cluster.session_grace_ms);
            self.index.timers.insert((due, Timer::Grace(number)));
        }
    }

    pub(crate) fn refresh(&mut self, number: SessionNo) {
        self.index.refresh(self.state.leader_index, number, self.state.sessions.at(number));
    }

    /// Checks the sender's epoch, marks its session as alive, and records the highest fence that it has received.
    pub(crate) fn note_activity(&mut self, speaker: Option<&Speaker>) -> Result<SessionNo> {
        let speaker = speaker.ok_or_else(|| Reject::SessionNotFound { session: String::new() })?;
        let number = self.session_no(&speaker.session)?;
        let session = self.state.sessions.at_mut(number);
        if session.epoch.0 != speaker.epoch {
            return Err(Reject::EpochOver { current: session.epoch.0 });
        }
        session.received = session.received.max(Fence(speaker.received_fence));
        let runs_batches = session.runs_batches;
        if session.silent {
            session.silent = false;
            self.refresh(number);
        }
        if runs_batches {
            self.promote(number);
        }
        Ok(number)
    }

    /// Restores withheld credit after a Done or Fail.
    pub(crate) fn restore_credit(&mut self, number: SessionNo) {
        let session = self.state.sessions.at_mut(number);
        if session.withheld > 0 {
            session.withheld = 0;
            self.refresh(number);
        }
    }

    /// Closes a session and ends its leases. With `died`, its running packages are suspected of crashing the worker.
    pub(crate) fn close(&mut self, number: SessionNo, died: bool, cause: Cause, reason: &'static str) {
        if cause == Cause::WorkerLost {
            self.note_loss(number);
        }
        let session = self.state.sessions.at(number);
        // A platform kills a worker whose drain outlasts its grace period, which says nothing about the packages.
        let died = died && !(session.draining && self.state.has(version::KILLED_DRAINS));
        let (received, worker, max_running) = (session.received, session.worker.clone(), session.max_running());
        let slots: Vec<Slot> = self.index.of_session(number).leases.slots().collect();
        let held = || slots.iter().map(|slot| self.state.packages.at(*slot)).enumerate();
        // A worker that dies on receipt never confirms it, so repeated losses count as receipt.
        let begun = |(older, package): (usize, &Package)| {
            older < max_running && (package.fence <= received || package.losses() >= limits::MAX_UNCOUNTED_LOSSES)
        };
        let culprit = held().find(|lease| begun(*lease) && session.isolates(lease.1)).map(|(older, _)| slots[older]);
        // The suspect may be innocent. Unless the others become suspects too, one of them could get each suspect charged in turn.
        let suspects_others = died && (culprit.is_none() || self.state.has(version::ALL_SUSPECTED));
        let marks: Vec<bool> = held().map(|lease| suspects_others && begun(lease)).collect();
        let batch = if session.runs_batches { marks.iter().filter(|mark| **mark).count() } else { 0 };
        for (older, (slot, mark)) in slots.into_iter().zip(marks).enumerate() {
            // Not `detach_lease`, which would start prefetched leases.
            let package = self.state.packages.at(slot);
            self.index.candidates.insert(package.queue);
            self.index.remove_lease(package);
            if died && culprit == Some(slot) {
                self.fail_lost_attempt(slot, worker.clone());
                continue;
            }
            if died && older < max_running && package.fence > received {
                self.count_loss(slot);
            }
            if mark {
                self.state.packages.at_mut(slot).mark_suspect(batch);
            }
            self.requeue(slot, cause);
        }
        self.remove_session(number, reason);
    }

    /// Removes a session that has no leases.
    pub(crate) fn remove_session(&mut self, number: SessionNo, reason: &'static str) {
        let session = self.state.sessions.at(number).clone();
        if session.is_attached(self.state.leader_index) {
            let (id, epoch) = (session.id.clone(), session.epoch);
            self.pending.effects.push(Effect::SessionClosed { session: id, epoch, reason });
        }
        self.disarm_grace(number, &session);
        self.leave(number, &session);
        self.index.session_by_id.remove(&session.id);
        self.index.forget_session(number);
        self.state.sessions.remove(number);
        self.state.next_revision();
    }

    pub(crate) fn disarm_grace(&mut self, number: SessionNo, session: &Session) {
        if let Some(since) = session.detached {
            let due = since.plus(self.state.cluster.session_grace_ms);
            self.index.timers.remove(&(due, Timer::Grace(number)));
        }
    }

    /// Splits a session's leases into running and prefetched after a Hello, which may change `concurrency`. Leases that
    /// keep running are renewed: see [`Machine::renew`].
    pub(crate) fn reassign_running(&mut self, number: SessionNo) {
        let running = self.running_leases(number);
        let slots: Vec<Slot> = self.index.of_session(number).leases.slots().collect();
        self.index.of_session_mut(number).running = running;
        for (index, slot) in slots.into_iter().enumerate() {
            if index < running {
                match self.state.packages.at(slot).is_running() {
                    true => self.renew(slot),
                    false => self.start_running(slot, 1),
                }
            } else {
                self.state.packages.at_mut(slot).ticks = Ticks(0);
            }
        }
    }

    /// How many of the session's leases it runs. They are the oldest.
    pub(crate) fn running_leases(&self, number: SessionNo) -> usize {
        let (session, leases) = (self.state.sessions.at(number), self.index.of_session(number).leases.iter());
        leases.enumerate().take_while(|(older, (fence, _))| session.runs(*older, Fence(*fence))).count()
    }

    /// Subscribes a session to its queues.
    pub(crate) fn join(&mut self, number: SessionNo) {
        let session = self.state.sessions.at(number);
        self.index.join_class(number, session);
        for queue in &session.queues {
            self.index.arm_queue(&self.state, *queue);
        }
    }

    /// Unsubscribes a session from its queues.
    pub(crate) fn leave(&mut self, number: SessionNo, session: &Session) {
        self.index.leave_class(number, session);
        for queue in &session.queues {
            if self.index.of_queue(*queue).sessions == 0 {
                self.reset_idle_timer(*queue);
            }
        }
    }

    /// Whether `failover_grace` replaces the session's own grace period. If so, [`Machine::close_stale`] will handle
    /// it.
    pub(crate) fn is_in_failover_grace(&self, number: SessionNo) -> bool {
        let is_pending = self.state.failover_armed || self.state.stale_cursor.is_some_and(|next| next <= number);
        is_pending && self.state.sessions.at(number).attached < self.state.leader_index
    }

    /// Whether a unary session holds leases. Its grace period applies only once they have ended.
    pub(crate) fn has_unary_leases(&self, number: SessionNo) -> bool {
        self.state.sessions.at(number).unary && !self.index.of_session(number).leases.is_empty()
    }
}
