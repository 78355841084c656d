//! Keeps a package from starving while backlogs fill both its kind and its unordered group.
//!
//! A package that a newer one of its group has overtaken stays in the ready order, even if the group is now full or
//! throttled. When matching reaches it there, it is promised the group's [`NextStart`], and keeps its slot of the kind
//! until then. A group has one such package, and keeps no slot while it is throttled.
//!
//! A paused group counts as throttled. If a pause ended the promise, repeated pauses could starve the package.

use std::sync::Arc;

use wharf_base::proto::internal::NextStart;
use wharf_base::proto::internal::next_start::Stage;

use crate::index::group::{Group, Offers, is_paused_or_throttled};
use crate::machine::Machine;
use crate::model::package::Package;
use crate::model::queue::Queue;
use crate::model::{QueueNo, Slot};
use crate::tables::ready::Head;

fn stage_of(queue: &Queue, key: &str, group: &Group) -> Stage {
    match (is_paused_or_throttled(queue, key), group.is_full(key, &queue.settings)) {
        (true, _) => Stage::GroupThrottled,
        (false, true) => Stage::GroupFull,
        (false, false) => Stage::Offered,
    }
}

impl Machine {
    /// The packages that a group should have in the ready order, oldest first, and its promise if that still holds.
    /// `started` is the sequence number of its package that was just leased.
    pub(crate) fn offers_of(
        &self,
        number: QueueNo,
        (key, group): (&str, &Group),
        started: Option<u64>,
    ) -> (Offers, Option<NextStart>) {
        let (queue, served) = (self.state.queues.at(number), &self.index.of_queue(number).served_kinds);
        if queue.settings.kind_concurrency.is_empty() || queue.settings.is_ordered(key) {
            return (group.wanted(key, queue, served), None);
        }
        let (mut offers, stage) =
            (group.heads(key, &queue.settings, served).unwrap_or_default(), stage_of(queue, key, group));
        let promise = queue.next_starts.get(key).filter(|promise| {
            let mut heads = offers.iter().map(|slot| self.state.packages.at(*slot));
            heads.any(|head| head.seq == promise.seq && **head.body.kind() == *promise.kind)
                && (served.is_empty() || served.contains(&*promise.kind))
        });
        let last = promise.map_or(u64::MAX, |promise| promise.seq);
        offers.retain(|slot| match self.state.packages.at(*slot).seq {
            seq if stage == Stage::Offered => seq <= last,
            seq => seq < last.min(started.unwrap_or(last)) && group.offered.contains(slot),
        });
        (offers, promise.map(|promise| NextStart { stage: stage.into(), ..promise.clone() }))
    }

    /// Handles a package that matching has chosen. Returns false if its group can start it now.
    #[inline(never)]
    pub(crate) fn promise_next_start(&mut self, slot: Slot) -> bool {
        let package = self.state.packages.at(slot);
        let Some(key) = package.body.group().cloned() else { return false };
        let (number, queue_index) = (package.queue, self.index.of_queue(package.queue));
        let stage = stage_of(self.state.queues.at(number), &key, &queue_index.groups[&key]);
        if stage == Stage::Offered {
            return false;
        }
        let kind = package.body.kind().to_string();
        let promise = NextStart { seq: package.seq, kind, turn: package.turn, stage: stage.into() };
        self.set_next_start(number, &key, Some(promise));
        self.update_group(number, &key, None);
        true
    }

    pub(super) fn set_next_start(&mut self, number: QueueNo, key: &Arc<str>, promise: Option<NextStart>) {
        if self.state.queues.at(number).next_starts.get(key) == promise.as_ref() {
            return;
        }
        let (all, queue_index) = (&mut self.state.queues.at_mut(number).next_starts, self.index.of_queue_mut(number));
        all.remove(key).inspect(|before| queue_index.keep_kind_slot(before, false));
        promise.iter().for_each(|promise| queue_index.keep_kind_slot(promise, true));
        all.extend(promise.map(|promise| (key.clone(), promise)));
        self.index.candidates.insert(number);
    }

    /// The first package that keeps a free slot of this kind.
    pub(crate) fn slot_keeper(&self, number: QueueNo, kind: &str) -> Option<(Slot, &Package)> {
        let queue_index = self.index.of_queue(number);
        let kind = queue_index.kind_limits.as_ref()?.kinds.get(kind).filter(|kind| kind.leased < kind.limit)?;
        let slot = queue_index.by_seq.get(kind.kept.first()?.1)?;
        Some((slot, self.state.packages.at(slot)))
    }

    /// The only package that can start while its kind is at its limit.
    pub(crate) fn kept_head(&self, number: QueueNo, kind: &str, suspect: bool) -> Option<Head> {
        let (slot, package) = self.slot_keeper(number, kind).filter(|(_, package)| package.suspect == suspect)?;
        Some(Head { level: package.level, seq: package.position()?, slot })
    }

    /// The package that is promised the next start of this one's group.
    pub(crate) fn promised_in_group(&self, package: &Package) -> Option<&Package> {
        let promise = self.state.queues.at(package.queue).next_starts.get(package.body.group()?)?;
        Some(self.state.packages.at(self.index.of_queue(package.queue).by_seq.get(promise.seq)?))
    }
}
