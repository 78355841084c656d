//! Follows a job to its current record.

use std::collections::BTreeSet;

use wharf_base::types::{QueueName, State as Phase};

use crate::machine::Machine;
use crate::machine::lookup::MAX_MOVES;
use crate::model::identity::Identity;
use crate::model::labels::{dead_letter_origin, is_step_back, place_of_death};
use crate::model::package::Package;
use crate::model::reject::Result;
use crate::model::scheduling::Input;
use crate::model::view::PackageView;
use crate::model::{QueueNo, Slot};

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Job<'a> {
    pub current: PackageView,
    /// DEAD if `current` is a dead letter.
    pub state: Phase,
    /// Set if `current` is a copy.
    pub original: Option<Identity<'a>>,
    /// Where a retry would run it. None: it cannot be retried.
    pub retry_in: Option<QueueName>,
    pub is_stranded: bool,
    /// The first dependency whose return it waits for.
    pub dead_dependency: Option<&'a Input>,
}

impl Machine {
    /// The latest record of a job among the queues that the caller may read.
    pub fn job(&self, queue: &str, id: &str, may_read: &dyn Fn(&str) -> bool) -> Result<Job<'_>> {
        let (number, packages) = (self.queue_no(queue)?, &self.state.packages);
        let removed = |current: PackageView, original| Job {
            state: current.state,
            current,
            original,
            retry_in: None,
            is_stranded: false,
            dead_dependency: None,
        };
        let Some(slot) = self.readable_records(number, id, may_read).first().copied() else {
            return Ok(removed(self.package(queue, id)?, None));
        };
        let package = packages.at(slot);
        let original = package.original().filter(|_| !package.is_restored_duplicate());
        // The redrive of another job can have taken the removed copy's id.
        if let Some(copy) = self.ended_copy(package)
            && may_read(copy.queue.as_str())
            && self.locate(copy.queue.as_str(), &copy.id.text()).is_none()
        {
            return Ok(removed(copy, original));
        }
        let is_named = self.find(number, &id.into()) == Some(slot);
        let mut current = if is_named { self.package_view(slot) } else { self.job_view(slot) };
        if self.was_redriven(package) {
            current.last_failure = Some(self.unknown_outcome());
        }
        Ok(Job {
            current,
            state: package.job_state(),
            original,
            retry_in: package.is_retriable().then(|| self.retry_queue(package, &self.state.queues.at(number).name)),
            is_stranded: package.is_stranded(),
            dead_dependency: package.each_input().find(|input| package.dead_dependencies().contains(&input.awaits)),
        })
    }

    /// The stored records of the job that an id names, newest first.
    pub(super) fn readable_records(&self, queue: QueueNo, id: &str, may_read: &dyn Fn(&str) -> bool) -> Vec<Slot> {
        let mut records = self.records_of(queue, id);
        if records.is_empty()
            && let Some(letter) = self.letter_of_removed_copy(queue, id)
        {
            records = self.records_of(letter.queue, &letter.body.id().text());
        }
        records.retain(|slot| may_read(self.state.packages.at(*slot).body.queue().as_str()));
        records
    }

    /// The dead letter of a redriven copy that has left only a tombstone. Each death has appended `#FENCE` to the job's id.
    fn letter_of_removed_copy(&self, queue: QueueNo, id: &str) -> Option<&Package> {
        let left = self.find_tombstone(queue, &id.into()).filter(|left| left.phase == Phase::Dead)?;
        let place = [self.state.queues.at(queue).name.as_str(), id];
        let originals = id.match_indices('#').map(|(at, _)| &id[..at]).chain([id]);
        originals
            .flat_map(|original| self.index.jobs.copies(None, original).take(MAX_MOVES))
            .map(|slot| self.state.packages.at(slot))
            .find(|copy| copy.content_hash == left.content_hash && place_of_death(copy) == place)
    }

    /// A dead letter returns to the queue in which it last died, or to the `named` one if that is earlier in its chain.
    fn retry_queue(&self, package: &Package, named: &QueueName) -> QueueName {
        match dead_letter_origin(package) {
            Some(origin) if self.dead_letter_chain(named.as_str()).any(|next| next == origin.as_str()) => named.clone(),
            origin => origin.unwrap_or_else(|| package.body.queue().clone()),
        }
    }

    /// A record as it stands for its job, which does not share the outcome of a dead letter.
    pub(super) fn job_view(&self, slot: Slot) -> PackageView {
        let (mut view, state) = (self.package_view(slot), self.state.packages.at(slot).job_state());
        if view.state.is_finished() && view.state != state {
            view.state = state;
            (view.result, view.result_content_type, view.result_evicted) = Default::default();
        }
        view
    }

    /// Whether the job with this newest stored record was completed, possibly as a copy that has been removed.
    pub(crate) fn is_job_completed(&self, record: &Package) -> bool {
        record.job_state() == Phase::Completed
            || self.ended_copy(record).is_some_and(|copy| copy.state == Phase::Completed)
    }

    /// Whether a record has moved to a copy that runs the job, and not to a dead letter.
    pub(super) fn was_redriven(&self, record: &Package) -> bool {
        let Some(to) = record.carried().and_then(|carried| carried.moved_to.as_deref()) else { return false };
        let went_back = |origin: QueueName| {
            to == format!("{origin}/{}", record.body.id()) && is_step_back(record, &origin, self.state.version)
        };
        // A death appends the fence to the id. A user's id can end in the same way.
        let died = record.phase == Phase::Dead
            && to.ends_with(&format!("#{}", record.fence.0))
            && !to.ends_with(&format!("/{}", record.body.id()));
        !died && !dead_letter_origin(record).is_some_and(went_back)
    }

    /// The tombstone of the redriven copy, unless that is DEAD: then the job may have moved on.
    fn ended_copy(&self, package: &Package) -> Option<PackageView> {
        self.removed_copy(package).filter(|copy| copy.state != Phase::Dead && self.was_redriven(package))
    }

    /// The tombstone of the copy to which a record has moved.
    pub(super) fn removed_copy(&self, package: &Package) -> Option<PackageView> {
        let to = package.carried()?.moved_to.as_ref()?;
        to.match_indices('/').take(2).find_map(|(at, _)| {
            let (queue, id) = (self.index.queue(&to[..at])?, &to[at + 1..]);
            let tombstone = self.find_tombstone(queue, &id.into())?;
            (tombstone.content_hash == package.content_hash).then(|| self.tombstone_view(queue, id, tombstone))
        })
    }

    /// The jobs of a queue that wait in dead-letter queues.
    pub fn dead_letters_of(&self, queue: &str) -> u64 {
        self.index.jobs.letters.get(queue).copied().unwrap_or(0)
    }

    /// The dead letters of these queues that are not also among their DEAD packages, so that a sum has each job once.
    pub fn dead_letters_of_all(&self, queues: &BTreeSet<&str>) -> u64 {
        let twice = self
            .index
            .jobs
            .died_again
            .iter()
            .filter(|(both, _)| both.iter().all(|name| queues.contains(name.as_str())));
        queues.iter().map(|queue| self.dead_letters_of(queue)).sum::<u64>() - twice.map(|(_, count)| count).sum::<u64>()
    }

    pub fn stranded_in(&self, queue: &str) -> u64 {
        self.index.queue(queue).map_or(0, |queue| self.index.of_queue(queue).stranded)
    }
}
