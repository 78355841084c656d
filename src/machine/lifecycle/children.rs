//! What happens to a child whose parent stops waiting for it (`docs/adr/0040`).
//!
//! The parent only schedules this, as a [`Cascade`], so that the work of a command stays bounded. A child that its parent no longer
//! wants is *unwanted*. If it has an undo, it is rolled back, whether it is running or dead. Otherwise it is cancelled, and its own
//! children are unwanted in turn. A plain cancel, a purge and an expiry make no child unwanted.
//!
//! A death undoes nothing. The children that have undos keep running, and their results still reach the dead parent's steps.
//! Purging that parent cancels them, and retrying it without their steps makes them unwanted.

use std::collections::BTreeSet;

use wharf_base::proto::internal::AwaitedChild;
use wharf_base::types::{State as Phase, Wall};

use crate::index::{Alarm, rearm};
use crate::machine::Machine;
use crate::model::package::Package;
use crate::model::run::{DurableStep, Status};
use crate::model::scheduling::Cascade;
use crate::model::{Slot, version};

/// How long children have to clean up, unless a cancellation has a deadline. Part of the machine version.
pub(super) const CHILD_DEADLINE_MS: u64 = 600_000;
const PARENT_FINISHED: &str = "PARENT_FINISHED";

/// How a parent cancels a running child.
#[derive(Clone, Copy)]
pub(crate) enum ChildEnd {
    /// Gracefully, by this deadline. The parent gets the child's outcome.
    Awaited(Wall),
    /// The same, and the child is unwanted, because the parent is rolling back.
    RolledBack(Wall),
    /// The child is unwanted, and the parent does not wait for it.
    Abandoned,
    /// At once, without running its undos.
    Plain,
}

impl Machine {
    /// Ends the children and the deadline of a finishing package.
    #[cold]
    pub(super) fn end_waits(&mut self, slot: Slot, phase: Phase) {
        rearm(&mut self.index.alarms, Alarm::Deadline(slot), self.state.packages.at(slot).next_deadline(), None);
        let reason = format!("the package that waited for it is {}", phase.as_str());
        if phase == Phase::Dead && self.state.has(version::FAMILY_ROLLBACKS) {
            let kept = self.keep_children_with_undos(slot);
            return self.cancel_children(slot, |step| !kept.contains(&step.name), &reason, ChildEnd::Abandoned);
        }
        let end = if phase == Phase::Completed { ChildEnd::Abandoned } else { ChildEnd::Plain };
        self.cancel_children(slot, |_| true, &reason, end);
    }

    /// Detaches those children from a dying parent, and returns the names of their steps. A retry finds them again.
    fn keep_children_with_undos(&mut self, parent: Slot) -> BTreeSet<String> {
        let package = self.state.packages.at(parent);
        let own = package.create_revision.0;
        let steps = package.run().into_iter().flat_map(|run| run.for_handler());
        let running = steps.filter_map(|step| Some((step.clone(), self.stored_child(&*self.running_child(step)?)?)));
        let kept: Vec<_> = running.filter(|(_, child)| self.state.packages.at(*child).has_undos()).collect();
        for (step, child) in &kept {
            self.note_parent(parent, step);
            let child = self.state.packages.at_mut(*child);
            child.extra().is_awaited = false;
            self.index.dependents.remove(&(child.create_revision.0, own));
        }
        kept.into_iter().map(|(step, _)| step.name).collect()
    }

    /// Stores the result of a completed package in the step of a parent that stopped waiting for it by dying.
    #[cold]
    pub(crate) fn report_to_former_parent(&mut self, slot: Slot) {
        let child = self.state.packages.at(slot);
        let reference = child.run().and_then(|run| run.parent.as_deref());
        let Some(parent) = reference.and_then(|parent| self.current_of_run(&parent.run_id)) else { return };
        let package = self.state.packages.at(parent);
        // The parent's worker had permission only for the queue that it named.
        let is_for_child = |step: &&DurableStep| {
            let is_same = |called: &AwaitedChild| {
                *called.run_id == *child.run_id() && called.queue == child.body.queue().as_str()
            };
            step.status() == Status::Pending && !step.active && step.child.as_deref().is_some_and(is_same)
        };
        let run = package.run().filter(|run| !package.is_removable() && run.rollback_of_job().is_none());
        let Some(step) = run.and_then(|run| run.steps().find(is_for_child)).cloned() else { return };
        let step = self.with_outcome(parent, step, &Cascade::of(child));
        self.change_run(parent, |run| run.replace(step));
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
        let own = package.create_revision.0;
        let steps = package.run().into_iter().flat_map(|run| run.for_handler()).filter(|step| is_selected(step));
        let children: Vec<_> = steps.filter_map(|step| self.running_child(step)).collect();
        let is_unwanted =
            matches!(end, ChildEnd::RolledBack(_) | ChildEnd::Abandoned) && self.state.has(version::FAMILY_ROLLBACKS);
        for child in children {
            let deadline = match end {
                ChildEnd::Awaited(deadline) | ChildEnd::RolledBack(deadline) => Some(deadline),
                ChildEnd::Abandoned if !is_unwanted => self.deadline_to_roll_back(&child),
                ChildEnd::Abandoned | ChildEnd::Plain => None,
            };
            if matches!(end, ChildEnd::Abandoned | ChildEnd::Plain) {
                self.index.dependents.remove(&(child.create_revision, own));
            }
            self.schedule_orphan(child, reason, deadline, is_unwanted);
        }
    }

    /// Cancels the children that have outlived a dead job, as a purge of a running job would.
    #[cold]
    pub(super) fn cancel_kept_children(&mut self, parent: Slot) {
        let steps = self.state.packages.at(parent).run().into_iter().flat_map(|run| run.steps());
        let kept = steps.filter(|step| !step.of_letter && !step.active).filter_map(|step| self.running_child(step));
        for child in kept.collect::<Vec<_>>() {
            self.schedule_orphan(child, "the package that waited for it was purged", None, false);
        }
    }

    /// Makes the running children of the step `first` and the later ones unwanted, because their steps are about to be forgotten.
    pub(crate) fn abandon_children_from(&mut self, parent: Slot, first: &str) {
        let steps = self
            .state
            .packages
            .at(parent)
            .run()
            .into_iter()
            .flat_map(|run| run.steps().skip(run.find_call(first).unwrap_or(usize::MAX)));
        let forgotten: BTreeSet<_> = steps.map(|step| step.name.clone()).collect();
        let reason = "the package that waited for it was retried from an earlier step";
        self.cancel_children(parent, |step| forgotten.contains(&step.name), reason, ChildEnd::Abandoned);
    }

    /// Makes the children that nothing waits for unwanted, if they are dead or have undos. `of_letter` selects the handler.
    pub(super) fn abandon_former_children(&mut self, parent: Slot, of_letter: bool, reason: &str) {
        let steps = self.state.packages.at(parent).run().into_iter().flat_map(|run| run.steps());
        let ended =
            steps.filter(|step| step.of_letter == of_letter && !step.active && step.status() != Status::Completed);
        let children = ended.filter_map(|step| {
            let called = step.child.as_deref()?;
            let child = self.state.packages.at(self.find_child(called)?);
            let has_effects = child.is_dead() || child.has_undos();
            has_effects.then(|| AwaitedChild { create_revision: child.create_revision.0, ..called.clone() })
        });
        for child in children.collect::<Vec<_>>() {
            self.schedule_orphan(child.into(), reason, None, true);
        }
    }

    fn schedule_orphan(&mut self, child: Box<AwaitedChild>, reason: &str, deadline: Option<Wall>, is_unwanted: bool) {
        let (create_revision, failure, orphan) = (child.create_revision, Some(reason.into()), Some(child));
        let cascade = Cascade { create_revision, failure, orphan, deadline, is_unwanted, ..Cascade::default() };
        self.state.cascades.push_back(cascade);
        self.pending.work += 1;
    }

    /// Up to machine version 8: the deadline for an abandoned child. None: it has no undo, or its rollback has already started.
    fn deadline_to_roll_back(&self, child: &AwaitedChild) -> Option<Wall> {
        let run = self.state.packages.at(self.locate(&child.queue, &child.id)?).run()?;
        (run.undos().next().is_some() && run.rollback().is_none()).then(|| self.state.wall.plus(CHILD_DEADLINE_MS))
    }

    /// The child that a step waits for, or that has had no parent since a restore or the parent's death.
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

    /// The record that the reference names, if it is unfinished.
    fn stored_child(&self, child: &AwaitedChild) -> Option<Slot> {
        let is_it =
            |package: &Package| package.create_revision.0 == child.create_revision && !package.phase.is_finished();
        self.locate(&child.queue, &child.id).filter(|slot| is_it(self.state.packages.at(*slot)))
    }

    pub(super) fn cancel_orphan(&mut self, child: &AwaitedChild, reason: &str, deadline: Option<Wall>) {
        let Some(slot) = self.stored_child(child) else { return };
        let package = self.state.packages.at(slot);
        match deadline {
            Some(deadline) => self.cancel_gracefully(slot, reason, deadline, false),
            // The end of its parent must not leave a rollback half done.
            None if package.is_rolling_back() || package.is_due_for_rollback() => {}
            None => self.cancel(slot, PARENT_FINISHED, reason),
        }
    }

    /// With a `deadline`, the parent waits for the child, so one without undos is cancelled gracefully too.
    pub(super) fn cancel_unwanted(&mut self, child: &AwaitedChild, reason: &str, deadline: Option<Wall>) {
        let Some(slot) = self.stored_child(child).or_else(|| self.find_child(child)) else { return };
        let (package, until) =
            (self.state.packages.at(slot), deadline.unwrap_or(self.state.wall.plus(CHILD_DEADLINE_MS)));
        if package.has_failed_rollback() {
            // Only an operator resumes it, because a forward step that outlasted its deadline may yet have its effect.
        } else if package.is_dead_with_undos() {
            // If it cannot return to its queue, it stays dead, where an operator finds it.
            drop(self.roll_back_dead(slot, reason, until));
        } else if package.is_dead() {
            self.abandon_former_children(slot, false, reason);
        } else if package.phase.is_finished() || package.is_letter_of_its_job() {
            // It has completed, or the worker of a dead-letter queue has it.
        } else if deadline.is_some() || package.has_undos() {
            self.cancel_gracefully(slot, reason, until, true);
        } else {
            self.cancel_with_children(slot, PARENT_FINISHED, reason);
        }
    }

    /// Cancels a package that has no undo by force. Its children are unwanted.
    pub(super) fn cancel_with_children(&mut self, slot: Slot, code: &str, reason: &str) {
        if self.state.has(version::FAMILY_ROLLBACKS) {
            let why = "the package that waited for it is CANCELLED";
            self.cancel_children(slot, |_| true, why, ChildEnd::Abandoned);
            self.abandon_former_children(slot, self.state.packages.at(slot).is_letter_of_its_job(), why);
        }
        self.cancel(slot, code, reason);
    }
}
