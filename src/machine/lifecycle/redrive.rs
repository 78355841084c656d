//! Returns DEAD packages and dead letters to work.

use wharf_base::types::{QueueName, State as Phase};

use crate::lifecycle::derive::as_submitted;
use crate::machine::Machine;
use crate::model::Slot;
use crate::model::body::Profile;
use crate::model::labels::dead_letter_origin;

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
        let options = as_submitted(&package.body, self.state.version);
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
}
