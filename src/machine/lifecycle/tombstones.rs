//! Keeps the tombstone of a job's id true when a restore brings back a copy of a cancelled or expired job.
//!
//! Only a DEAD tombstone leads on to the copies. Any other may be that of a later job with the same id, and has no time of
//! submit to tell them apart. So a job that has a newer record leaves a DEAD one, whether the removal or the restore is first.

use wharf_base::types::State as Phase;

use crate::machine::Machine;
use crate::model::{QueueNo, Slot, version};
use crate::tables::ids::IdTarget;
use crate::tables::tombstones::Tombstone;

/// Whether a restore can continue a job that has ended so.
fn is_discarded(phase: Phase) -> bool {
    matches!(phase, Phase::Cancelled | Phase::Expired)
}

impl Machine {
    /// The state for the tombstone of a package that is being removed.
    #[inline(always)]
    pub(super) fn remembered_phase(&self, slot: Slot, phase: Phase) -> Phase {
        if is_discarded(phase) && self.is_continued_original(slot) { Phase::Dead } else { phase }
    }

    fn is_continued_original(&self, slot: Slot) -> bool {
        self.state.has(version::JOBS)
            && self.current_record(slot) != slot
            && self.state.packages.at(slot).with_identity(|job| self.locate(job.queue, job.id)) == Some(slot)
    }

    /// Makes the original id of a restored copy lead to it. The dedup window stays as it is.
    pub(crate) fn reopen_id(&mut self, slot: Slot) {
        let copy = self.state.packages.at(slot);
        if self.state.has(version::JOBS)
            && let Some(job) = copy.original().filter(|job| self.locate(job.queue, job.id).is_none())
            && let Ok(queue) = self.queue_no(job.queue)
            && let Some(left) = self.find_tombstone(queue, &job.id.into())
            && is_discarded(left.phase)
            && left.content_hash == copy.content_hash
        {
            self.add_tombstone(queue, Tombstone { phase: Phase::Dead, ..left });
        }
    }

    /// Adds a tombstone that replaces no package.
    pub(crate) fn add_tombstone(&mut self, queue: QueueNo, tombstone: Tombstone) {
        let position = self.state.queues.at_mut(queue).tombstones.push(tombstone);
        let queue_index = &mut self.index.by_queue[queue as usize];
        queue_index.ids.insert(tombstone.id_hash, IdTarget::Tombstone(position as u32));
        queue_index.charge.mark(queue, &mut self.index.outdated_usage);
        self.index.tombstones += 1;
        self.index.arm_queue(&self.state, queue);
    }
}
