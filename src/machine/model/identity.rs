//! What a record says about its job: where and when that was submitted, and in which state it is.
//!
//! Dead letters and redriven copies inherit the identity with their run. The newest record with an identity is the job's
//! current one (`Machine::job_records`). The run id usually names the job. Where it does not, the run stores the identity.

use wharf_base::proto::internal::{JobEnd, SnapshotFailure, StoredIdentity};
use wharf_base::types::{State as Phase, Wall, limits};

use crate::model::labels::place_of_death;
use crate::model::package::Package;
use crate::model::run::Run;
use crate::model::truncate;
use crate::model::view::FailureView;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity<'a> {
    pub queue: &'a str,
    pub id: &'a str,
    pub create: Wall,
}

impl<'a> Identity<'a> {
    /// The identity that a package with this id has inherited with its run.
    pub(crate) fn of_run(run_id: &'a str, identity: Option<&'a StoredIdentity>, copy_id: &str) -> Option<Self> {
        match identity {
            Some(StoredIdentity { queue, id, create }) => Some(Self { queue, id, create: Wall(*create) }),
            None => parse(run_id, copy_id),
        }
    }

    pub(crate) fn to_stored(self) -> Box<StoredIdentity> {
        Box::new(StoredIdentity { queue: self.queue.to_owned(), id: self.id.to_owned(), create: self.create.0 })
    }
}

impl Package {
    /// The identity that a copy has inherited.
    #[inline(always)]
    pub(crate) fn original(&self) -> Option<Identity<'_>> {
        let run = self.run()?;
        Identity::of_run(&run.id, run.identity.as_deref(), &self.body.id().text())
    }

    /// Passes the identity of its job to `read`.
    pub(crate) fn with_identity<T>(&self, read: impl FnOnce(Identity<'_>) -> T) -> T {
        let (body, id) = (&self.body, self.body.id().text());
        read(self.original().unwrap_or(Identity { queue: body.queue().as_str(), id: &id, create: body.create() }))
    }

    pub(crate) fn is_record_of(&self, job: Identity<'_>) -> bool {
        self.with_identity(|own| own == job)
    }

    /// Makes the run of its copy a record of the same job.
    pub(crate) fn pass_on_identity(&self, run: &mut Run, copy_id: &str) {
        self.with_identity(|job| {
            if Identity::of_run(&run.id, run.identity.as_deref(), copy_id) != Some(job) {
                run.identity = Some(job.to_stored());
            }
            if (job.queue, job.id) == (self.body.queue().as_str(), &self.body.id().text()) {
                run.has_id = Some(true);
            }
        });
        run.knows_death |= !self.is_letter();
    }

    /// Whether it is the first record of a job that has another's run id: it was restored into another queue, or is a child
    /// that its parent has submitted again.
    pub(crate) fn begins_job(&self) -> bool {
        let identity = self.run().and_then(|run| run.identity.as_ref());
        identity.is_some_and(|job| job.queue == self.body.queue().as_str() && *job.id == *self.body.id().text())
    }

    /// Whether the death of its own job made it a dead letter. A submitter or a restore can only copy the labels of one.
    pub(crate) fn is_letter_of_its_job(&self) -> bool {
        self.run().is_some_and(|run| run.is_letter) && self.is_letter() && !self.begins_job()
    }

    /// The state of the job whose current record this is. What happens to a dead letter does not happen to its job.
    pub(crate) fn job_state(&self) -> Phase {
        if self.is_letter_of_its_job() || self.is_dead() { Phase::Dead } else { self.phase }
    }

    /// Whether the job with this newest stored record was completed, possibly as a copy that has been removed.
    pub(crate) fn is_job_completed(&self) -> bool {
        self.inherited_end().map_or(self.job_state() as u32, |end| end.state) == Phase::Completed as u32
    }

    /// Whether its job has had a later record.
    pub(crate) fn is_outdated(&self) -> bool {
        self.moved() || self.inherited_end().is_some()
    }

    pub(crate) fn has_id(&self) -> Option<bool> {
        self.run()?.has_id
    }

    /// Whether this is the record that `end` describes, so that it has the failure itself.
    pub(crate) fn has_ended_as(&self, end: &JobEnd) -> bool {
        (self.body.queue().as_str(), &*self.body.id().text(), self.phase as u32) == (&end.queue, &end.id, end.state)
    }

    /// The failure with which a dead letter's job died. The letter begins with it, and saves it before it has its own.
    pub(crate) fn failure_of_job(&self) -> Option<SnapshotFailure> {
        // A letter from an older machine version has saved nothing.
        let is_inherited = |failure: &&FailureView| failure.time <= self.body.create() && !self.is_chained_letter();
        self.run()?
            .job_failure
            .as_deref()
            .cloned()
            .or_else(|| self.own_failure().filter(is_inherited).map(store_failure))
    }

    fn own_failure(&self) -> Option<&FailureView> {
        self.carried()?.failure.as_deref()
    }

    fn inherited_end(&self) -> Option<&JobEnd> {
        self.run()?.job_end.as_deref()
    }

    /// How the job ends if this newest stored record ends in `phase`. None: an older machine version removed a later one.
    pub(crate) fn job_end(&self, phase: Phase) -> Option<JobEnd> {
        if self.is_outdated() {
            let end = self.inherited_end()?;
            let failure =
                if self.has_ended_as(end) { self.own_failure().map(store_failure) } else { end.failure.clone() };
            return Some(JobEnd { failure, ..end.clone() });
        }
        if self.is_letter_of_its_job() {
            return Some(self.death_of_job());
        }
        let (queue, id) = (self.body.queue().to_string(), self.body.id().to_string());
        let failure = self.own_failure().filter(|_| phase != Phase::Completed).map(store_failure);
        Some(JobEnd { queue, id, state: phase as u32, failure, may_be_letter: false })
    }

    /// The death that made it a dead letter.
    pub(crate) fn death_of_job(&self) -> JobEnd {
        let [queue, id] = place_of_death(self);
        let is_known = self.run().is_some_and(|run| run.knows_death) || self.with_identity(|job| job.queue == queue);
        JobEnd { queue, id, state: Phase::Dead as u32, failure: self.failure_of_job(), may_be_letter: !is_known }
    }
}

pub(crate) fn store_failure(FailureView { cause, message, code, time, worker }: &FailureView) -> SnapshotFailure {
    let [message, code, worker] = [message.to_string(), code.to_string(), worker.to_string()];
    SnapshotFailure { cause: *cause as u32, message, code, time: time.0, worker }
}

/// In `QUEUE/ID@TIME`, both names can contain a slash. The id of a copy begins like the original's, which tells them apart.
fn parse<'a>(run_id: &'a str, copy_id: &str) -> Option<Identity<'a>> {
    let (name, time) = run_id.rsplit_once('@')?;
    let mut splits = name.match_indices('/').take(2).map(|(at, _)| (&name[..at], &name[at + 1..]));
    let (queue, id) = splits.find(|(_, id)| copy_id.starts_with(truncate(id, limits::MAX_ID_BYTES / 2)))?;
    Some(Identity { queue, id, create: Wall(time.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_contain_the_separators() {
        for (queue, id) in [("a", "b"), ("a", "b/c"), ("a/b", "c"), ("a/b", "b"), ("a", "b/b"), ("a/b", "c/d@1#2")] {
            let run_id = format!("{queue}/{id}@5");
            assert_eq!(parse(&run_id, &format!("{id}#7#9")), Some(Identity { queue, id, create: Wall(5) }));
        }
    }
}
