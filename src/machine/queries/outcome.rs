//! Finds the record that has a job's outcome, or will have it. Waits return that record, and cancellations apply to it.

use wharf_base::types::{Cause, Fence, State as Phase, Ticks, limits};

use crate::machine::Machine;
use crate::model::labels::place_of_death;
use crate::model::package::Package;
use crate::model::reject::Result;
use crate::model::view::{FailureView, PackageView};
use crate::model::{QueueNo, Slot, truncate};
use crate::tables::tombstones::Tombstone;

const UNKNOWN_CODE: &str = "OUTCOME_UNKNOWN";
const UNKNOWN_MESSAGE: &str =
    "outcome unknown: the job died and may have run since, but its last record was removed or you may not read it";

impl Machine {
    /// The current record of [`Machine::job`]. In place of a dead letter, it is the record as which the job last died.
    /// A dead letter's own id names only that letter, so that discarding it cannot stop a job that was redriven meanwhile.
    pub fn outcome(&self, queue: &str, id: &str, may_read: &dyn Fn(&str) -> bool) -> Result<PackageView> {
        if let Some(letter) = self.locate(queue, id).filter(|slot| self.state.packages.at(*slot).is_letter()) {
            return Ok(self.package_view(letter));
        }
        let (number, mut current) = (self.queue_no(queue)?, self.job(queue, id, may_read)?.current);
        let Some(slot) = self.locate(current.queue.as_str(), &current.id.text()) else {
            current.last_failure = (current.state == Phase::Dead).then(|| self.unknown_outcome());
            return Ok(current);
        };
        let record = self.state.packages.at(slot);
        if !record.moved() && !record.is_letter() {
            return Ok(current);
        }
        let mut death = self.last_death(number, id, record, may_read);
        if self.was_redriven(record) {
            death.last_failure = current.last_failure;
        } else if record.moved() && !self.has_stayed_dead(slot) {
            death.last_failure = Some(death.last_failure.map_or_else(|| self.unknown_outcome(), with_doubt));
        }
        Ok(death)
    }

    /// Takes the place of a failure that is outdated or forgotten.
    pub(super) fn unknown_outcome(&self) -> FailureView {
        let (message, code) = (UNKNOWN_MESSAGE.into(), UNKNOWN_CODE.into());
        FailureView { cause: Cause::Failed, message, code, time: self.state.wall, worker: "".into() }
    }

    /// The DEAD record that led to `last`. If that was removed, its failure under the given name.
    fn last_death(&self, queue: QueueNo, id: &str, last: &Package, may_read: &dyn Fn(&str) -> bool) -> PackageView {
        let (packages, place) = (&self.state.packages, place_of_death(last));
        let records = self.readable_records(queue, id, may_read);
        let died = records.iter().find(|slot| {
            let record = packages.at(**slot);
            record.phase == Phase::Dead && !record.is_letter() && place_of_death(record) == place
        });
        died.map(|slot| self.package_view(*slot)).unwrap_or_else(|| {
            let stored = self.find_tombstone(queue, &id.into());
            let fence = stored.map_or(Fence(0), |tombstone| tombstone.fence);
            let dead = Tombstone { id_hash: 0, content_hash: 0, fence, until: Ticks(0), phase: Phase::Dead };
            PackageView { last_failure: last.failure_of_job().cloned(), ..self.tombstone_view(queue, id, dead) }
        })
    }

    /// Whether the dead letter to which a record has moved is known not to have been redriven.
    fn has_stayed_dead(&self, slot: Slot) -> bool {
        let record = self.state.packages.at(slot);
        // A letter from before job identities is found only by its name.
        let by_name = || self.locate_copy(record.carried()?.moved_to.as_ref()?, record.content_hash);
        match Some(self.current_record(slot)).filter(|current| *current != slot).or_else(by_name) {
            Some(current) => {
                let letter = self.state.packages.at(current);
                letter.is_letter() && !letter.moved() && place_of_death(letter) == place_of_death(record)
            }
            None => self.removed_copy(record).is_some_and(|letter| letter.state == Phase::Completed),
        }
    }

    /// Whether an id that the queue has forgotten could be that of a job that was cancelled a moment ago. A repeat of
    /// that cancellation must not reach the copy of an earlier job.
    pub fn may_have_just_forgotten(&self, queue: &str, id: &str) -> bool {
        self.queue_no(queue).is_ok_and(|number| {
            self.state.queues.at(number).settings.dedup_window_ms == 0
                && self.content_hash_of(number, &id.into()).is_none()
        })
    }
}

/// A purged dead letter cannot be told from a redriven one, so the failure may still be the last.
fn with_doubt(failure: FailureView) -> FailureView {
    let kept = truncate(&failure.message, limits::MAX_MESSAGE_BYTES - UNKNOWN_MESSAGE.len() - 1);
    FailureView { message: format!("{kept}\n{UNKNOWN_MESSAGE}").into(), ..failure }
}
