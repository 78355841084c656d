//! Unique keys and debouncing. A key has at most two unfinished packages, and then the second waits for the first.

use std::sync::Arc;

use wharf_base::types::{PackageId, State as Phase};

use super::key;
use super::view::Input;
use crate::Machine;
use crate::command::Flow;
use crate::state::{QueueNo, Slot};
use crate::view::Profile;

impl Machine {
    /// The latest unfinished package with this key. A package that is being completed has released it to its children.
    pub(crate) fn holder_of(&self, queue: QueueNo, key: Option<&Arc<str>>) -> Option<Slot> {
        let holders = self.index.line(queue).unique.range((key?.clone(), 0)..=(key?.clone(), u64::MAX));
        holders.rev().map(|(_, slot)| *slot).find(|slot| Some(*slot) != self.now.parent)
    }

    /// The package that a submit returns instead of creating one.
    pub(super) fn duplicate_of(&self, queue: QueueNo, flow: &Flow) -> Option<PackageId> {
        let holder = self.holder_of(queue, key(&flow.unique).as_ref().filter(|_| flow.debounce_ms == 0))?;
        Some(self.state.packages.at(holder).body.id().clone())
    }

    /// Removes the package that a debounced one replaces, and sets the times in its profile. Returns the position of the
    /// replaced package, and the package to wait for.
    pub(super) fn debounce(
        &mut self,
        queue: QueueNo,
        id: &PackageId,
        flow: &Flow,
        profile: &mut Arc<Profile>,
    ) -> (Option<u64>, Option<Input>) {
        let (key, now) = (key(&flow.unique), self.state.wall);
        let (mut position, mut deadline) = (None, now.plus(flow.debounce_max_ms));
        let waiting =
            self.holder_of(queue, key.as_ref()).filter(|slot| self.state.packages.at(*slot).phase != Phase::Leased);
        if let Some(slot) = waiting {
            let replaced = self.state.packages.at(slot);
            position = Some(replaced.seq);
            // A package that has been leased has ended its burst.
            let burst = replaced.body.relations().filter(|_| replaced.fence.0 == 0);
            deadline = burst.and_then(|relations| relations.deadline).unwrap_or(deadline);
            self.note_cancellation(slot, "REPLACED", &format!("replaced by package `{id}`"));
            // Its reply could take the id of a package that was checked together with the replacement.
            self.now.is_replacing = true;
            self.end_and_remove(slot, true);
            self.now.is_replacing = false;
            self.index.arm_queue(&self.state, queue);
        }
        let options = &mut Arc::make_mut(profile).options;
        options.not_before = Some(now.plus(flow.debounce_ms).min(deadline));
        options.relations.get_or_insert_default().deadline = Some(deadline);
        let predecessor = self.holder_of(queue, key.as_ref()).map(|slot| Input::awaiting(self.state.packages.at(slot)));
        (position, predecessor.map(|input| Input { is_predecessor: true, ..input }))
    }
}
