//! Suspends packages, wakes them when their steps finish, and cancels the children of those that end first.

use wharf_base::proto::internal::{AwaitedChild, AwaitingParent, Suspension};
use wharf_base::types::{Cause, State as Phase, Ticks, Wall};

use crate::index::{Alarm, rearm};
use crate::machine::Machine;
use crate::model::change::LeaseEnd;
use crate::model::package::Settlement;
use crate::model::run::{CHILD_FAILED, DurableStep, ROLLED_BACK, Run, STEP_LIMIT, Status, completed, failed};
use crate::model::scheduling::Cascade;
use crate::model::{Slot, version};

/// How a parent cancels a running child.
#[derive(Clone, Copy)]
pub(crate) enum ChildEnd {
    /// Gracefully, by this deadline. The parent gets the child's outcome.
    Awaited(Wall),
    /// The parent has no more use for the child. One that has an undo is cancelled gracefully, and any other at once.
    Abandoned,
    /// At once, without running its undos.
    Plain,
}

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
        if package.cancel_deadline().is_some_and(|deadline| deadline <= self.state.wall) {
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

    /// If the child of a step is dead, records who waited for it. See `queries::parents`.
    fn note_parent(&mut self, parent: Slot, step: &DurableStep) {
        let child = step.child.as_ref().and_then(|child| self.current_of_run(&child.run_id));
        let Some(child) = child.filter(|child| !self.state.packages.at(*child).is_removable()) else { return };
        let parent = self.state.packages.at(parent);
        let (queue, id) = (parent.body.queue().to_string(), parent.body.id().to_string());
        let parent = AwaitingParent { queue, id, run_id: parent.run_id().into() };
        self.edit_identity(child, |run| run.parent = Some(parent.into()));
    }

    /// Stores a child's outcome in the step that called it.
    pub(crate) fn finish_call(&mut self, parent: Slot, mut step: DurableStep, outcome: &Cascade) {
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
        let step = match &outcome.failure {
            // The parent gets its own cancellation instead.
            Some(_) if package.is_rolling_back() || package.run().is_some_and(|run| run.is_cancelling()) => {
                DurableStep { active: false, ..step }
            }
            Some(failure) => failed(&step, now, CHILD_FAILED, &failure.replacen("dependency", "child", 1)),
            None if package.check_step_limits(&step.name, 0, len).is_err() => {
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
        };
        self.change_run(parent, |run| run.put(step));
    }

    /// Cancels the children and the deadline of a finishing package.
    #[cold]
    pub(super) fn end_waits(&mut self, slot: Slot, phase: Phase) {
        rearm(&mut self.index.alarms, Alarm::Deadline(slot), self.state.packages.at(slot).next_deadline(), None);
        let end = if phase == Phase::Completed { ChildEnd::Abandoned } else { ChildEnd::Plain };
        self.cancel_children(slot, |_| true, &format!("the package that waited for it is {}", phase.as_str()), end);
    }

    /// Schedules the cancellation of some running children. Unless they are awaited, the caller deactivates their steps. `reason`
    /// must not name the parent, which a child's readers may not know.
    pub(crate) fn cancel_children(
        &mut self,
        parent: Slot,
        is_selected: impl Fn(&DurableStep) -> bool,
        reason: &str,
        end: ChildEnd,
    ) {
        let package = self.state.packages.at(parent);
        let steps = package.run().into_iter().flat_map(|run| run.for_handler()).filter(|step| is_selected(step));
        let children: Vec<_> = steps.filter_map(|step| self.running_child(step)).collect();
        for child in children {
            let deadline = match end {
                ChildEnd::Awaited(deadline) => Some(deadline),
                ChildEnd::Abandoned => self.deadline_to_roll_back(&child),
                ChildEnd::Plain => None,
            };
            let (create_revision, failure, orphan) = (child.create_revision, Some(reason.into()), Some(child));
            if !matches!(end, ChildEnd::Awaited(_)) {
                self.index.dependents.remove(&(create_revision, package.create_revision.0));
            }
            self.state.cascades.push_back(Cascade { create_revision, failure, orphan, deadline, ..Cascade::default() });
            self.pending.work += 1;
        }
    }

    /// The child that a step waits for, or that was restored with the step and has no parent yet.
    pub(crate) fn running_child(&self, step: &DurableStep) -> Option<Box<AwaitedChild>> {
        if step.active {
            return step.child.clone();
        }
        let former = step.child.as_deref().filter(|_| step.tracked && step.status() == Status::Pending)?;
        let child = self.state.packages.at(self.find_child(former)?);
        let has_parent = child.extra.as_ref().is_some_and(|extra| extra.is_awaited);
        (!has_parent && !child.phase.is_finished())
            .then(|| AwaitedChild { create_revision: child.create_revision.0, ..former.clone() }.into())
    }

    pub(super) fn cancel_orphan(&mut self, child: &AwaitedChild, reason: &str, deadline: Option<Wall>) {
        let Some(slot) = self.locate(&child.queue, &child.id) else { return };
        let package = self.state.packages.at(slot);
        if package.create_revision.0 == child.create_revision && !package.phase.is_finished() {
            match deadline {
                Some(deadline) => self.cancel_gracefully(slot, reason, deadline),
                // The end of its parent must not leave a rollback half done.
                None if package.is_rolling_back() || package.is_due_for_rollback() => {}
                None => self.cancel(slot, "PARENT_FINISHED", reason),
            }
        }
    }
}
