//! Keeps the remaining records of a job accurate when one is removed.
//!
//! Each queue has its own retention, so a job's records are removed in any order. Two facts would be lost with them:
//!
//! - How the job ended. Its newest record passes that on to the one before it.
//! - Which job an id names. A record that had the id takes it from the copies of every other job.

use wharf_base::types::State as Phase;

use crate::machine::Machine;
use crate::machine::lookup::MAX_MOVES;
use crate::model::package::Package;
use crate::model::run::Run;
use crate::model::{Slot, version};

impl Machine {
    /// `phase` is the state in which the removed record is remembered.
    #[inline(always)]
    pub(super) fn update_other_records(&mut self, removed: &Package, id_hash: u128, phase: Phase) {
        if (removed.run().is_some() || self.index.jobs.has_copies_with(id_hash)) && self.state.has(version::JOBS) {
            self.pass_on_end(removed, phase);
            self.assign_id(removed);
        }
    }

    fn pass_on_end(&mut self, removed: &Package, phase: Phase) {
        let Some(slot) = removed.with_identity(|job| self.job_records(job).first().copied()) else { return };
        let newest = self.state.packages.at(slot);
        if newest.create_revision < removed.create_revision && newest.is_removable() {
            let (mut end, has_id) = (removed.job_end(phase), removed.has_id().filter(|_| newest.original().is_some()));
            if let Some(end) = end.as_mut().filter(|end| newest.has_ended_as(end)) {
                end.failure = None;
            }
            self.edit_record(slot, |run| (run.job_end, run.has_id) = (end.map(Box::new), has_id));
        }
    }

    fn assign_id(&mut self, removed: &Package) {
        let (queue, id) = (removed.body.queue().as_str(), removed.body.id().text());
        for slot in self.index.jobs.newest_copies(queue, &id).take(MAX_MOVES).collect::<Vec<_>>() {
            let copy = self.state.packages.at_mut(slot);
            let has_id = Some(removed.with_identity(|job| copy.is_record_of(job)));
            if has_id != copy.has_id() && copy.with_identity(|job| (job.queue, job.id) == (queue, &id)) {
                copy.edit_run(|run| run.has_id = has_id);
            }
        }
    }

    /// Changes a finished record, and the memory that it is charged.
    fn edit_record(&mut self, slot: Slot, change: impl FnOnce(&mut Run)) {
        let record = self.state.packages.at_mut(slot);
        self.index.unlink(slot, record);
        record.edit_run(change);
        self.index.link(slot, record);
    }
}
