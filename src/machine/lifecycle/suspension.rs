//! Suspends packages, wakes them when their steps finish, and cancels the children of those that end first.

use wharf_base::proto::internal::{AwaitedChild, Suspension};
use wharf_base::types::{Cause, State as Phase, Ticks};

use crate::machine::Machine;
use crate::model::Slot;
use crate::model::change::LeaseEnd;
use crate::model::package::Settlement;
use crate::model::run::{CHILD_FAILED, DurableStep, Run, STEP_LIMIT, completed, failed};
use crate::model::scheduling::Cascade;

impl Machine {
    /// Changes the run of an unfinished or DEAD package without changing its state.
    pub(crate) fn change_run<T>(&mut self, slot: Slot, change: impl FnOnce(&mut Run) -> T) -> T {
        let package = self.state.packages.at_mut(slot);
        let (before, phase, session) = (package.bytes(), package.phase, package.session);
        // The timer of a suspension can move.
        if phase == Phase::Scheduled {
            self.index.unlink(slot, package);
        }
        let result = package.edit_run(change);
        if phase == Phase::Scheduled {
            self.index.link(slot, package);
        }
        self.index.resized(package, before);
        if phase == Phase::Leased {
            self.refresh(session);
        }
        self.state.next_revision();
        self.pending.work += 1;
        result
    }

    /// Ends a lease. The package waits for the end of the snooze or, without one, for its active steps.
    pub(crate) fn suspend(&mut self, slot: Slot, snooze: Option<Suspension>) {
        let now = self.state.wall;
        let waits = self.change_run(slot, |run| {
            run.suspension = Some(snooze.clone().unwrap_or_default());
            snooze.map_or_else(|| run.advance(now), |snooze| snooze.due > now.0)
        });
        let session = self.detach_lease(slot);
        self.settle(slot, Settlement::Released).clear_suspicion();
        self.restore_credit(session);
        if waits {
            self.await_inputs(slot, None);
            self.make_scheduled(slot, Ticks(0), LeaseEnd::free(Cause::Released));
        } else {
            self.make_ready(slot, LeaseEnd::free(Cause::Released));
        }
        self.after_release(session);
    }

    /// Makes a SCHEDULED package READY, unless it still has an active step.
    pub(crate) fn wake(&mut self, slot: Slot) {
        let now = self.state.wall;
        if self.state.packages.at(slot).suspension().is_none_or(|suspension| suspension.is_snooze)
            || !self.change_run(slot, |run| run.advance(now))
        {
            self.make_ready(slot, None);
        }
    }

    pub(super) fn child_finished(&mut self, parent: Slot, outcome: &Cascade) {
        let is_for_it = |step: &&DurableStep| {
            step.child.as_ref().is_some_and(|child| child.create_revision == outcome.create_revision)
        };
        let steps: Vec<_> = self.state.packages.at(parent).active_steps().filter(is_for_it).cloned().collect();
        for step in steps {
            self.finish_call(parent, step, outcome);
        }
        self.wake(parent);
    }

    /// Stores a child's outcome in the step that called it.
    pub(crate) fn finish_call(&mut self, parent: Slot, mut step: DurableStep, outcome: &Cascade) {
        self.update_quota_usage();
        let (package, now, len) = (self.state.packages.at(parent), self.state.wall, outcome.result.len());
        if let Some(child) = &mut step.child {
            let record = self.locate(&child.queue, &child.id).and_then(|slot| self.state.packages.at(slot).carried());
            child.moved_to = record.and_then(|carried| carried.moved_to.as_deref()).unwrap_or_default().to_owned();
        }
        let not_stored = |why| {
            failed(&step, now, STEP_LIMIT, &format!("the child was completed, but its result of {len} bytes {why}"))
        };
        let step = match &outcome.failure {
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

    /// Schedules the cancellation of the children that a finishing package waits for.
    #[cold]
    pub(super) fn abandon_children(&mut self, parent: Slot, phase: Phase) {
        let package = self.state.packages.at(parent);
        // The child's readers need not be allowed to know the parent.
        let failure = Some(format!("the package that waited for it is {}", phase.as_str()).into());
        for child in package.awaited_children() {
            let create_revision = child.create_revision;
            self.index.dependents.remove(&(create_revision, package.create_revision.0));
            self.state.cascades.push_back(Cascade {
                create_revision,
                failure: failure.clone(),
                orphan: Some(child.clone().into()),
                ..Cascade::default()
            });
            self.pending.work += 1;
        }
    }

    pub(super) fn cancel_orphan(&mut self, child: &AwaitedChild, reason: &str) {
        let Some(slot) = self.locate(&child.queue, &child.id) else { return };
        let package = self.state.packages.at(slot);
        if package.create_revision.0 == child.create_revision && !package.phase.is_finished() {
            self.cancel(slot, "PARENT_FINISHED", reason);
        }
    }
}
