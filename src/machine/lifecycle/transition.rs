//! How a package moves between states: the only place that changes a package's state, so that
//! orders, counts, timers and revisions always move with it.

use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Cause, Fence, State as Phase, Ticks, limits, mutant};

use crate::machine::Machine;
use crate::model::body::{PackageBody, Profile};
use crate::model::change::LeaseEnd;
use crate::model::package::{Package, Settlement};
use crate::model::scheduling::Inputs;
use crate::model::settings::Settings;
use crate::model::view::FailureView;
use crate::model::{NONE, QueueNo, Slot};
use crate::tables::ids::HashedId;

impl Machine {
    /// Changes a package: out of its orders, changed, into those of its new state. `end`: how its lease
    /// ended, if it had one.
    #[inline(always)]
    pub(crate) fn transition(&mut self, slot: Slot, end: Option<LeaseEnd>, change: impl FnOnce(&mut Package)) {
        let (revision, now) = (self.state.next_revision(), self.state.clocks());
        let package = self.state.packages.at_mut(slot);
        let (queue, from, holder) = (package.queue, package.phase, package.session);
        self.index.unlink(slot, package);
        let (before, was_live) = (package.bytes(), !package.phase.is_finished());
        package.end_turn();
        change(package);
        package.revision = revision;
        self.index.link(slot, package);
        // `place` counted the finished bytes anew; the other sums only know the difference.
        let after = package.bytes();
        let queue_index = &mut self.index.by_queue[queue as usize];
        queue_index.bytes = queue_index.bytes - before + after;
        self.index.bytes = self.index.bytes - before + after;
        if was_live && queue_index.live() == 0 {
            self.pending.emptied.push(queue);
        }
        self.pending.work += 1;
        let settings = &self.state.queues.at(queue).settings;
        self.pending.changes.record((package, settings, now), Some(from), self.index.holder(holder), end);
    }

    /// A new package, checked before: scheduled or ready. One whose time is over already expires with the end of the
    /// command, so that nothing which follows from it comes between those that were checked together.
    pub(crate) fn insert(&mut self, queue: QueueNo, body: PackageBody, content_hash: u64) {
        self.insert_with(queue, body, content_hash, None);
    }

    /// The same with inputs. The caller registers those that it waits for.
    pub(crate) fn insert_with(&mut self, queue: QueueNo, body: PackageBody, content_hash: u64, inputs: Inputs) -> Slot {
        self.insert_as(HashedId::hash_of(body.id()), queue, body, content_hash, inputs)
    }

    /// The same for who has the hash of its id.
    #[inline(always)]
    pub(crate) fn insert_as(
        &mut self,
        id_hash: u128,
        queue: QueueNo,
        body: PackageBody,
        content_hash: u64,
        inputs: Inputs,
    ) -> Slot {
        let (revision, now) = (self.state.next_revision(), self.state.clocks());
        let target = self.state.queues.at_mut(queue);
        let seq = if mutant::is(Mutant::NewestFirst) { u64::MAX - self.state.next_seq } else { self.state.next_seq };
        self.state.next_seq += 1;
        let phase = if body.not_before().is_some_and(|due| due > self.state.wall && !mutant::is(Mutant::DeliverEarly)) {
            Phase::Scheduled
        } else {
            Phase::Ready
        };
        let overdue = body.expire().is_some_and(|expire| expire <= self.state.wall);
        let mut package = Package {
            level: level(&target.settings, &body),
            body,
            queue,
            session: NONE,
            attempts: 0,
            phase,
            suspect: false,
            settlement: Settlement::None,
            seq,
            content_hash,
            fence: Fence(0),
            settled: Fence(0),
            ticks: Ticks(0),
            create_revision: revision,
            revision,
            finish_seq: 0,
            extra: None,
        };
        if inputs.is_some() {
            package.carried_mut().inputs = inputs;
            if package.awaited().next().is_some() {
                package.phase = Phase::Scheduled;
            }
        }
        let slot = self.state.packages.vacant();
        self.index.add(slot, &package, id_hash);
        self.pending.changes.record((&package, &target.settings, now), None, None, None);
        self.state.packages.insert(package);
        target.submitted += 1;
        self.pending.work += 1;
        if overdue {
            self.pending.overdue.push(slot);
        }
        slot
    }

    /// See [`Machine::insert`].
    pub(crate) fn expire_overdue(&mut self) {
        for slot in std::mem::take(&mut self.pending.overdue) {
            self.expire_if_due(slot);
        }
    }

    /// Back in line, at its old place; or expired, if its time came while it was away.
    pub(crate) fn make_ready(&mut self, slot: Slot, end: Option<LeaseEnd>) {
        let package = self.state.packages.at(slot);
        let level = level(&self.state.queues.at(package.queue).settings, &package.body);
        self.transition(slot, end, |package| {
            package.phase = Phase::Ready;
            package.level = level;
            package.session = NONE;
            package.ticks = Ticks(0);
        });
        self.expire_if_due(slot);
    }

    /// To rest until `due`.
    pub(crate) fn make_scheduled(&mut self, slot: Slot, due: Ticks, end: Option<LeaseEnd>) {
        self.transition(slot, end, |package| {
            package.phase = Phase::Scheduled;
            package.session = NONE;
            package.ticks = due;
        });
        self.expire_if_due(slot);
    }

    fn is_due_to_expire(&self, slot: Slot) -> bool {
        // A later package of the same command may have replaced it.
        let Some(package) = self.state.packages.get(slot) else { return false };
        let waits = matches!(package.phase, Phase::Scheduled | Phase::Ready);
        waits && package.body.expire().is_some_and(|expire| expire <= self.state.wall)
    }

    fn expire_if_due(&mut self, slot: Slot) {
        if self.is_due_to_expire(slot) {
            self.finish(slot, Phase::Expired);
        }
    }

    /// Says what went wrong with a package that is in no session's hold and is not yet finished.
    pub(crate) fn note_failure(&mut self, slot: Slot, failure: FailureView) {
        let package = self.state.packages.at_mut(slot);
        let before = package.bytes();
        package.carried_mut().failure = Some(Arc::new(failure));
        self.note_resize(slot, before);
    }

    /// The size of a package that left its session's hold and is not yet finished has changed.
    pub(crate) fn note_resize(&mut self, slot: Slot, before: u64) {
        let package = self.state.packages.at(slot);
        let after = package.bytes();
        let queue_index = self.index.of_queue_mut(package.queue);
        queue_index.bytes =
            if mutant::is(Mutant::KeepBytes) { queue_index.bytes } else { queue_index.bytes - before + after };
        self.index.bytes = self.index.bytes - before + after;
    }

    /// A lease that ended without anybody's fault.
    pub(crate) fn requeue(&mut self, slot: Slot, cause: Cause) {
        self.state.queues.at_mut(self.state.packages.at(slot).queue).count_lease_end(cause);
        self.state.packages.at_mut(slot).attempts += u32::from(mutant::is(Mutant::BlameTheInnocent));
        self.make_ready(slot, LeaseEnd::free(cause));
    }

    /// A DEAD package goes back to work, as if new. Who tries again means it: an `expire_time` that
    /// has passed is dropped, or it would take the payload with it at once.
    pub(crate) fn revive(&mut self, slot: Slot) {
        let wall = self.state.wall;
        self.recount_in_batch(slot);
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
}

/// Its priority, if it becomes ready now.
fn level(settings: &Settings, body: &PackageBody) -> u8 {
    body.priority().map_or(settings.default_priority, u32::from).min(limits::MAX_PRIORITY) as u8
}
