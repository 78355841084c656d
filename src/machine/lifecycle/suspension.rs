//! Suspends packages, and wakes them when their steps finish.

use wharf_base::proto::internal::{AwaitingParent, Suspension};
use wharf_base::types::{Cause, State as Phase, Ticks, Wall};

use super::children::ChildEnd;
use crate::index::{Alarm, rearm};
use crate::machine::Machine;
use crate::model::change::LeaseEnd;
use crate::model::package::Settlement;
use crate::model::run::{CHILD_FAILED, DurableStep, ROLLED_BACK, Run, STEP_LIMIT, completed, failed};
use crate::model::scheduling::Cascade;
use crate::model::{Slot, version};

impl Machine {
    /// Changes the run of an unfinished or DEAD package without changing its state. Completing a step excuses the failed attempts.
    pub(crate) fn change_run<T>(&mut self, slot: Slot, change: impl FnOnce(&mut Run) -> T) -> T {
        let package = self.state.packages.at_mut(slot);
        let (before, phase, session) = (package.bytes(), package.phase, package.session);
        // The timer of a suspension can move.
        if phase == Phase::Scheduled {
            self.index.unlink(slot, package);
        }
        let (deadline, unread) = (package.next_deadline(), package.unread_messages());
        let failed_attempts = package.attempts;
        let result = package.edit_run(|run| {
            let before = (failed_attempts > run.excused_attempts).then(|| run.completed_calls());
            let result = change(run);
            if before.is_some_and(|before| run.completed_calls() > before) {
                run.excused_attempts = failed_attempts;
            }
            result
        });
        rearm(&mut self.index.alarms, Alarm::Deadline(slot), deadline, package.next_deadline());
        if phase == Phase::Scheduled {
            self.index.link(slot, package);
        } else {
            let total = &mut self.index.by_queue[package.queue as usize].unread_messages;
            *total = *total + package.unread_messages() - unread;
        }
        self.index.resized(package, before);
        if phase == Phase::Leased {
            self.refresh(session);
        }
        self.state.next_revision();
        self.pending.work += 1;
        result
    }

    /// Ends a lease. The package waits for the end of the snooze or, without one, for its active steps. `unrunnable` is
    /// why the worker could not run it, or empty.
    pub(crate) fn suspend(&mut self, slot: Slot, snooze: Option<Suspension>, unrunnable: &str) {
        let now = self.state.wall;
        self.await_inputs(slot);
        self.pass_on_cancellation(slot);
        let waits = match snooze {
            Some(snooze) => self.change_run(slot, |run| run.suspension.insert(snooze).due > now.0),
            None => self.advance_steps(slot, Run::advance),
        };
        let session = self.detach_lease(slot);
        self.settle(slot, Settlement::Released).clear_suspicion();
        self.restore_credit(session);
        if self.state.has(version::UNRUNNABLE) {
            self.note_unrunnable(slot, unrunnable, self.state.sessions.at(session).worker.clone());
        }
        if waits {
            self.make_scheduled(slot, Ticks(0), LeaseEnd::free(Cause::Released));
        } else {
            self.make_ready(slot, LeaseEnd::free(Cause::Released));
        }
        self.after_release(session);
    }

    /// Makes a SCHEDULED package READY, unless it still waits for steps.
    pub(crate) fn wake(&mut self, slot: Slot) {
        if !self.state.packages.at(slot).waits_for_steps() || !self.advance_steps(slot, Run::advance) {
            self.make_ready(slot, None);
        }
    }

    /// Call it when a step may have finished. A package that is not suspended finds that out at its next suspension.
    pub(crate) fn review_waits(&mut self, slot: Slot) {
        if self.state.packages.at(slot).waits_for_steps() {
            self.wake(slot);
        }
    }

    pub(crate) fn deadline_due(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        if package.pending_cancel_deadline().is_some_and(|deadline| deadline <= self.state.wall) {
            self.cancel_overdue(slot);
        } else if package.waits_for_steps() {
            self.wake(slot);
        } else {
            self.advance_steps(slot, Run::finish_steps);
        }
    }

    /// Cancels the children whose calls `advance` is about to time out.
    fn advance_steps<T>(&mut self, slot: Slot, advance: fn(&mut Run, Wall) -> T) -> T {
        let now = self.state.wall;
        self.cancel_children(
            slot,
            |step| step.active && (1..=now.0).contains(&step.due),
            "its parent's call has timed out",
            ChildEnd::Abandoned,
        );
        self.change_run(slot, |run| advance(run, now))
    }

    pub(super) fn child_finished(&mut self, parent: Slot, outcome: &Cascade) {
        let is_for_it = |step: &&DurableStep| {
            step.child.as_ref().is_some_and(|child| child.create_revision == outcome.create_revision)
        };
        let steps: Vec<_> = self.state.packages.at(parent).active_steps().filter(is_for_it).cloned().collect();
        let is_blocked =
            |machine: &Self| machine.state.packages.at(parent).run().is_some_and(|run| run.is_compensation_blocked());
        let was_blocked = is_blocked(self);
        for step in steps {
            if outcome.failure.is_some() && self.state.has(version::ROLLBACKS) {
                self.note_parent(parent, &step);
            }
            self.finish_call(parent, step, outcome);
        }
        if is_blocked(self) && !was_blocked {
            self.pass_on_cancellation(parent);
        }
        self.review_waits(parent);
    }

    /// Records who waited for the child of a step, unless that has ended for good. See `queries::parents`.
    pub(super) fn note_parent(&mut self, parent: Slot, step: &DurableStep) {
        let child = step.child.as_ref().and_then(|child| self.current_of_run(&child.run_id));
        let Some(child) = child.filter(|child| !self.state.packages.at(*child).is_removable()) else { return };
        let parent = self.state.packages.at(parent);
        let (queue, id) = (parent.body.queue().to_string(), parent.body.id().to_string());
        let parent = AwaitingParent { queue, id, run_id: parent.run_id().into() };
        self.edit_identity(child, |run| run.parent = Some(parent.into()));
    }

    /// Stores a child's outcome in the step that called it.
    pub(crate) fn finish_call(&mut self, parent: Slot, step: DurableStep, outcome: &Cascade) {
        let step = self.with_outcome(parent, step, outcome);
        self.change_run(parent, |run| run.put(step));
    }

    pub(super) fn with_outcome(&mut self, parent: Slot, mut step: DurableStep, outcome: &Cascade) -> DurableStep {
        self.update_quota_usage();
        let (package, now, len) = (self.state.packages.at(parent), self.state.wall, outcome.result.len());
        if let Some(child) = &mut step.child {
            let stored = self.locate(&child.queue, &child.id).map(|slot| self.state.packages.at(slot));
            let record = stored.and_then(|stored| stored.carried());
            child.code = outcome.code.as_deref().unwrap_or_default().to_owned();
            // A handler can fail with the same code.
            child.is_rolled_back = child.code == ROLLED_BACK
                && self.state.has(version::ROLLBACKS)
                && stored.is_none_or(|stored| stored.phase == Phase::Cancelled);
            child.moved_to = record.and_then(|carried| carried.moved_to.as_deref()).unwrap_or_default().to_owned();
        }
        let not_stored = |why| {
            failed(&step, now, STEP_LIMIT, &format!("the child was completed, but its result of {len} bytes {why}"))
        };
        match &outcome.failure {
            // The parent gets its own cancellation instead.
            Some(_) if package.is_rolling_back() || package.run().is_some_and(|run| run.is_cancelling()) => {
                DurableStep { active: false, ..step }
            }
            Some(failure) => failed(&step, now, CHILD_FAILED, &failure.replacen("dependency", "child", 1)),
            None if self.check_step_limits(package, &step.name, 0, len).is_err() => {
                not_stored("exceeds what is left of the 2 MiB for a package's steps")
            }
            None if self.is_result_beyond_margin(package, len) => {
                not_stored("does not fit in the quota or the memory budget")
            }
            None => DurableStep {
                value: outcome.result.to_bytes(),
                content_type: outcome.content_type.as_deref().unwrap_or_default().to_owned(),
                ..completed(&step, now)
            },
        }
    }
}
