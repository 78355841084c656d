//! Stranded packages: those that were cancelled because a dependency died, and that return when it is retried.
//!
//! A stranded package is CANCELLED for replies, batches, groups and unique keys. But it keeps its payload, counts against limits
//! like a DEAD one, and still receives the outcomes of its dependencies. Its inputs follow a dead job from record to record.
//! Cascades run in order, so it sees every death and retry, and passes its own on to its dependents.
//!
//! Its submitter's permission was for the queue that it named. While the job runs in another, it stays stranded, and so learns
//! neither the name of that queue nor an error or a result from there.

use std::sync::Arc;

use wharf_base::proto::internal::Successor;
use wharf_base::types::{QueueName, State as Phase, Ticks};

use crate::lifecycle::finish::drop_payload;
use crate::machine::Machine;
use crate::model::Slot;
use crate::model::scheduling::{Cascade, DEPENDENCY_FAILED};

impl Machine {
    /// Handles a dependency that has not been completed.
    pub(super) fn fail_dependent(&mut self, slot: Slot, outcome: &Cascade) {
        let package = self.state.packages.at(slot);
        // A parent acts on the failure of its child, and starts it again itself.
        let can_return = !package.is_letter() && package.extra.as_ref().is_none_or(|extra| !extra.is_awaited);
        let was_stranded = package.is_stranded();
        match outcome.successor.as_ref().filter(|_| can_return) {
            Some(successor) => self.hand_over(slot, outcome.create_revision, successor, false),
            None if was_stranded => self.abandon(slot),
            None => {}
        }
        if !was_stranded {
            self.note_cancellation(slot, DEPENDENCY_FAILED, outcome.failure.as_deref().unwrap_or_default());
            self.finish(slot, Phase::Cancelled);
        }
    }

    /// Handles the retry of the record that was created at revision `dead`.
    pub(super) fn follow_retry(&mut self, slot: Slot, dead: u64, successor: &Successor) {
        let package = self.state.packages.at(slot);
        if !package.dead_dependencies().contains(&dead) {
            return;
        }
        let is_back = successor.is_visible
            || package.each_input().any(|input| input.awaits == dead && input.queue.as_str() == successor.queue);
        self.hand_over(slot, dead, successor, is_back);
        self.return_if_free(slot);
    }

    /// Handles the completion of a dependency in a queue that the package may not see, so that it gets no result.
    pub(super) fn follow_completion(&mut self, slot: Slot, completed: u64) {
        let package = self.state.packages.at_mut(slot);
        let before = package.bytes();
        let inputs = package.carried_mut().inputs.iter_mut().flat_map(Arc::make_mut);
        inputs.filter(|input| input.awaits == completed).for_each(|input| (input.awaits, input.omitted) = (0, true));
        package.extra().stranded.get_or_insert_default().dead.retain(|revision| *revision != completed);
        self.note_resize(slot, before);
        self.pending.work += 1;
        self.return_if_free(slot);
    }

    fn return_if_free(&mut self, slot: Slot) {
        if self.state.packages.at(slot).is_retriable() {
            // If its unique key is held, it stays among the failures until an operator retries it.
            drop(self.retry(slot));
        }
    }

    /// Makes a package wait for the next record of a dependency.
    fn hand_over(&mut self, slot: Slot, from: u64, to: &Successor, is_back: bool) {
        let package = self.state.packages.at_mut(slot);
        let (before, own) = (package.bytes(), package.create_revision.0);
        let inputs = package.carried_mut().inputs.iter_mut().flat_map(Arc::make_mut);
        for input in inputs.filter(|input| input.awaits == from) {
            input.awaits = if input.is_predecessor { 0 } else { to.create_revision };
            if is_back && let Ok(queue) = QueueName::parse(&to.queue) {
                (input.queue, input.id) = (queue, to.id.as_str().into());
            }
        }
        let dead = &mut package.extra().stranded.get_or_insert_default().dead;
        dead.retain(|revision| *revision != from);
        dead.extend((!is_back).then_some(to.create_revision));
        self.index.dependents.remove(&(from, own));
        self.index.dependents.insert((to.create_revision, own), slot);
        self.note_resize(slot, before);
        self.pending.work += 1;
    }

    /// Makes a stranded package wait for its dependencies again.
    pub(super) fn bring_back(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let mut seq = package.seq;
        // A package never goes ahead of one that it waits for: in one group, neither would ever start.
        if package.each_input().filter_map(|input| self.awaited_package(input)).any(|awaited| awaited.seq > seq) {
            let order = &mut self.index.of_queue_mut(package.queue).by_seq;
            order.remove(seq);
            seq = self.state.next_seq;
            order.insert(seq, slot);
            self.state.next_seq += 1;
        }
        let is_due = !package.awaits_inputs() && package.body.not_before().is_none_or(|due| due <= self.state.wall);
        self.transition(slot, None, |package| {
            (package.phase, package.ticks, package.seq) = (Phase::Scheduled, Ticks(0), seq);
            package.extra().stranded = None;
            package.carried_mut().failure = None;
        });
        if is_due { self.make_ready(slot, None) } else { self.expire_if_due(slot) }
    }

    /// Makes the cancellation of a stranded package final. Its state stays the same, so no change is reported.
    pub(crate) fn abandon(&mut self, slot: Slot) {
        self.notify_of_loss(slot);
        self.state.next_revision();
        let package = self.state.packages.at_mut(slot);
        let (before, queue) = (package.bytes(), package.queue);
        self.index.unlink(slot, package);
        self.index.payloads.remove(&package.body);
        self.index.count_results(package, false);
        package.extra().stranded = None;
        drop_payload(package);
        (package.ticks, package.finish_seq) = (self.state.ticks, self.state.next_finish);
        self.state.next_finish += 1;
        self.index.link(slot, package);
        self.note_resize(slot, before);
        self.pending.work += 1;
        self.trim(queue);
    }
}
