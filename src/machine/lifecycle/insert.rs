//! Builds and stores a package that has passed admission.

use std::sync::Arc;

use wharf_base::types::{PackageId, State as Phase, limits};

use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::body::{PackageBody, Profile};
use crate::model::command::{Flow, Submitted};
use crate::model::entry::WrittenPackage;
use crate::model::options::{has_options, is_profile_of, options_of};
use crate::model::scheduling::{Input, key};

impl Machine {
    #[inline(always)]
    pub(crate) fn body_of(&self, new: &WrittenPackage<'_>, profile: Arc<Profile>) -> PackageBody {
        let priority = new.more.priority.map(|priority| priority.min(limits::MAX_PRIORITY) as u8);
        let (id, now) = (new.named.id.clone(), self.state.wall);
        match self.pending.fan_out.as_ref().and_then(|fan_out| fan_out.share(new.payload)) {
            Some(shared) => PackageBody::external(profile, id, priority, now, triomphe::ArcUnion::from_second(shared)),
            None => PackageBody::new(profile, id, priority, now, new.payload),
        }
    }

    /// What the package has in common with others of its queue, shared with them where that is easily seen: it takes
    /// more room than what is left of a package that has ended.
    #[inline(always)]
    pub(crate) fn profile_of(&self, queue: QueueNo, new: &WrittenPackage<'_>) -> Arc<Profile> {
        let queue_index = self.index.of_queue(queue);
        let plain = queue_index.kinds.get(new.kind).map(|kind| &kind.profile);
        if let Some(plain) = plain.filter(|_| !has_options(new)) {
            return plain.clone();
        }
        // Who sets options mostly sets them as before.
        let last = queue_index.by_seq.last().map(|(_, slot)| self.state.packages.at(slot).body.profile());
        if let Some(last) = last.filter(|last| is_profile_of(last, new)) {
            return last.clone();
        }
        let options = options_of(new, self.state.wall);
        match plain {
            Some(plain) => plain.with(options),
            None => {
                let (queue, kind) = (self.state.queues.at(queue).name.clone(), Arc::from(new.kind));
                Arc::new(Profile { queue, kind, options })
            }
        }
    }

    /// Adds a package that was checked. Earlier packages of the same command may have taken its unique key since.
    #[inline(never)]
    pub(crate) fn insert_related(
        &mut self,
        queue: QueueNo,
        new: &WrittenPackage<'_>,
        flow: &Flow,
        mut profile: Arc<Profile>,
    ) -> Submitted {
        if let Some(holder) = self.duplicate_of(queue, flow) {
            return Submitted { duplicate: true, holder: Some(holder) };
        }
        let debounced = (flow.debounce_ms > 0).then(|| self.debounce(queue, &new.named.id, flow, &mut profile));
        let (position, predecessor) = debounced.unwrap_or_default();
        let (mut inputs, failure) = self.inputs_for(&flow.after);
        // A replacement takes the position of the package that it replaces, unless it waits for a dependency: that could be
        // behind this position in the group, and neither would ever start.
        let position = position.filter(|_| inputs.iter().all(|input| input.awaits == 0));
        inputs.extend(predecessor);
        let body = self.body_of(new, profile);
        let next_seq = position.map(|seq| std::mem::replace(&mut self.state.next_seq, seq));
        let inputs = (!inputs.is_empty()).then(|| Arc::new(inputs));
        let slot = self.insert_as(new.named.hash, queue, body, new.content_hash, inputs);
        self.state.next_seq = next_seq.unwrap_or(self.state.next_seq);
        if position.is_some() && self.state.packages.at(slot).body.cached_bytes() > 0 {
            self.index.replacements.insert(slot);
        }
        self.await_inputs(slot, failure);
        self.join_batch(&flow.batch);
        Submitted::default()
    }

    /// Removes the package that a debounced one replaces, and sets the times in its profile. Returns the position of the
    /// replaced package, and the package to wait for.
    pub(crate) fn debounce(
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
            self.pending.is_replacing = true;
            self.end_and_remove(slot, true);
            self.pending.is_replacing = false;
            self.index.arm_queue(&self.state, queue);
        }
        let options = &mut Arc::make_mut(profile).options;
        options.not_before = Some(now.plus(flow.debounce_ms).min(deadline));
        options.relations.get_or_insert_default().deadline = Some(deadline);
        let predecessor = self.holder_of(queue, key.as_ref()).map(|slot| Input::awaiting(self.state.packages.at(slot)));
        (position, predecessor.map(|input| Input { is_predecessor: true, ..input }))
    }
}
