//! Packages that wait for a worker of another release.
//!
//! A worker gets a call with an argument that it does not know, and snoozes it with that reason. The reason becomes the package's
//! last failure, without costing an attempt. If no release can run the package, it would hold its unique key and block its
//! schedule until its snoozes end. A different call with that key, or the schedule's next occurrence, therefore replaces it.

use std::sync::Arc;

use wharf_base::types::{Cause, State as Phase};

use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::entry::WrittenPackage;
use crate::model::package::{Carried, Package};
use crate::model::scheduling::{KeyClaim, ScheduleView};
use crate::model::view::{FailureView, UNRUNNABLE};
use crate::model::{QueueNo, Slot};

impl Machine {
    /// Records why a package is about to be suspended. An empty `reason` shows that a handler has run it. No session may hold it.
    pub(super) fn note_unrunnable(&mut self, slot: Slot, reason: &str, worker: Arc<str>) {
        let package = self.state.packages.at(slot);
        if !reason.is_empty() {
            let (message, time) = (self.kept_of_failure(package, reason, "").into(), self.state.wall);
            self.note_failure(
                slot,
                FailureView { cause: Cause::Released, message, code: UNRUNNABLE.into(), time, worker },
            );
        } else if package.is_unrunnable() {
            let (before, package) = (package.bytes(), self.state.packages.at_mut(slot));
            package.carried_mut().failure = None;
            // A snapshot does not distinguish empty from absent.
            package.extra().carried.take_if(|carried| **carried == Carried::default());
            self.note_resize(slot, before);
        }
    }

    /// Whether cancelling the package would lose nothing but a call that cannot run.
    fn is_dispensable(&self, package: &Package) -> bool {
        matches!(package.phase, Phase::Scheduled | Phase::Ready)
            && package.is_unrunnable()
            && !package.has_steps()
            && !self.has_dependents(package)
            && package.body.batch().is_none()
    }

    /// The holder of a unique key that a new package replaces instead of being its duplicate.
    pub(super) fn unrunnable_holder(
        &self,
        origin: Origin<'_>,
        queue: QueueNo,
        new: &WrittenPackage<'_>,
    ) -> Option<Slot> {
        let is_new_work =
            matches!(origin, Origin::Submit(_) | Origin::Publish | Origin::Schedule | Origin::Child { .. });
        let claim = KeyClaim::new(new.kind, new.more.flow.as_deref()?).filter(|_| is_new_work)?;
        let slot = self.replaceable_in(queue, claim.scope())?;
        let holder = self.state.packages.at(slot);
        // The same call could not run either, and the first caller may be waiting for its result.
        let is_replaced = holder.content_hash != new.content_hash
            && self.is_dispensable(holder)
            && self.may_replace(new, holder)
            && self.holders_of(queue, Some(claim)).eq([slot]);
        is_replaced.then_some(slot)
    }

    /// The latest package of a schedule that allows no overlap, if its next occurrence replaces that.
    pub(crate) fn unrunnable_occurrence(&self, schedule: &ScheduleView) -> Option<Slot> {
        let slot = self.locate(schedule.queue(), &schedule.last_id).filter(|_| !schedule.stored.allow_overlap)?;
        let last = self.state.packages.at(slot);
        (last.is_from_schedule() && self.is_dispensable(last)).then_some(slot)
    }
}
