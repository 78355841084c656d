//! Returns DEAD packages and dead letters to work.

use std::sync::Arc;

use wharf_base::types::{QueueName, State as Phase, Ticks};

use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::Slot;
use crate::model::body::Profile;
use crate::model::command::{Flow, NewPackage};
use crate::model::labels::{as_submitted, dead_letter_origin, metadata_of};
use crate::model::reject::Result;
use crate::model::scheduling::Input;

impl Machine {
    /// Back to work: a dead-letter copy to where it came from, a DEAD package in its own queue, or
    /// either to another queue.
    pub(crate) fn redrive_one(&mut self, slot: Slot, to: Option<&QueueName>) -> bool {
        let package = self.state.packages.at(slot);
        // A dead letter can wait for dependencies after a restore. Its copy would never hear from them.
        if !package.is_dead() || package.awaited().next().is_some() {
            return false;
        }
        let (dead, origin) = (package.phase == Phase::Dead, dead_letter_origin(&package.body));
        // A submitter can forge the origin label, so it must not lead to a queue that the caller was not checked for.
        let is_source = |origin: &QueueName| self.dead_letters_to(origin, package.body.queue().as_str());
        if to.is_none() && self.state.access.is_enabled() && origin.as_ref().is_some_and(|origin| !is_source(origin)) {
            return false;
        }
        let Some(target) = to.cloned().or(origin) else {
            return self.retry(slot).is_ok();
        };
        let Some(number) = self.index.queue_by_name.get(&target).copied() else { return false };
        if number == package.queue {
            return false;
        }
        let mut new = as_submitted(package, self.state.version);
        let batch = self.batch_to_rejoin(package).map(|batch| batch.name.clone());
        if let Some(batch) = &batch {
            new.flow.get_or_insert_default().batch = batch.to_string();
        }
        let Ok(id) = self.admit_derived(Origin::Redrive(slot), number, &new, 0) else { return false };
        if let Some(batch) = batch {
            self.retract_outcome(&batch, Some(Phase::Dead));
        }
        let phase = if dead { Phase::Dead } else { Phase::Cancelled };
        self.finish_as(slot, phase, Some(format!("{target}/{id}").into()), None);
        true
    }

    /// Returns a DEAD package to work in its own queue.
    pub(crate) fn retry(&mut self, slot: Slot) -> Result<()> {
        let package = self.state.packages.at(slot);
        let flow = package.body.unique_key().map(|key| Box::new(Flow { unique: key.to_string(), ..Flow::default() }));
        self.admit_derived(Origin::Retry(slot), package.queue, &NewPackage { flow, ..metadata_of(package) }, 0)
            .map(drop)
    }

    /// A DEAD package goes back to work, as if new. Who tries again means it: an `expire_time` that
    /// has passed is dropped, or it would take the payload with it at once.
    pub(super) fn revive(&mut self, slot: Slot) {
        let wall = self.state.wall;
        self.recount_in_batch(slot);
        self.take_key_back(slot);
        self.transition(slot, None, |package| {
            package.phase = Phase::Ready;
            package.attempts = 0;
            package.clear_suspicion();
            package.ticks = Ticks(0);
            if package.extra.is_some() {
                package.extra().worker = None;
            }
            if package.body.expire().is_some_and(|expire| expire <= wall) {
                let mut profile = Profile::clone(package.body.profile());
                profile.options.expire = None;
                package.body = package.body.with_profile(profile);
            }
        });
    }

    /// Makes the holders of a DEAD package's unique key wait for it. See [`Machine::may_take_key_back`].
    fn take_key_back(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let predecessor = Input::predecessor(package);
        for holder in self.holders_of(package.queue, package.body.unique_key()).collect::<Vec<_>>() {
            self.transition(holder, None, |holder| {
                (holder.phase, holder.ticks) = (Phase::Scheduled, Ticks(0));
                let inputs = Arc::make_mut(holder.carried_mut().inputs.get_or_insert_default());
                inputs.retain(|input| !input.is_predecessor || input.awaits != 0);
                inputs.push(predecessor.clone());
            });
            self.await_inputs(holder, None);
        }
    }
}
