//! Follows a job to its current record.

use wharf_base::types::{QueueName, State as Phase};

use crate::machine::Machine;
use crate::model::identity::Identity;
use crate::model::labels::dead_letter_origin;
use crate::model::package::Package;
use crate::model::reject::Result;
use crate::model::scheduling::Input;
use crate::model::view::PackageView;

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Job<'a> {
    pub current: PackageView,
    /// Set if `current` is a copy.
    pub original: Option<Identity<'a>>,
    /// Where a retry would run it. None: it cannot be retried.
    pub retry_in: Option<QueueName>,
    pub is_stranded: bool,
    /// The first dependency whose return it waits for.
    pub dead_dependency: Option<&'a Input>,
}

/// The completion of a dead letter is not that of its job, which stays dead.
fn is_consumed(package: &Package) -> bool {
    package.phase == Phase::Completed && package.is_letter()
}

impl Machine {
    /// The latest record of a job among the queues that the caller may read.
    pub fn job(&self, queue: &str, id: &str, may_read: &dyn Fn(&str) -> bool) -> Result<Job<'_>> {
        let (number, packages) = (self.queue_no(queue)?, &self.state.packages);
        let removed =
            |current, original| Job { current, original, retry_in: None, is_stranded: false, dead_dependency: None };
        let own = self.find(number, &id.into());
        let mut records = self
            .records_of(number, id)
            .into_iter()
            .filter(|slot| Some(*slot) == own || !is_consumed(packages.at(*slot)));
        let Some(slot) = records.find(|slot| may_read(packages.at(*slot).body.queue().as_str())) else {
            return Ok(removed(self.package(queue, id)?, None));
        };
        let (package, named) = (packages.at(slot), &self.state.queues.at(number).name);
        let original = package.original().filter(|_| !is_consumed(package));
        if let Some(copy) = self.completed_copy(package).filter(|copy| may_read(copy.queue.as_str())) {
            return Ok(removed(copy, original));
        }
        let retry_in = package.is_retriable().then(|| match original {
            Some(original) if original.queue == named.as_str() => named.clone(),
            _ => dead_letter_origin(package).unwrap_or_else(|| package.body.queue().clone()),
        });
        let dead_dependency = package.each_input().find(|input| package.dead_dependencies().contains(&input.awaits));
        Ok(Job {
            current: self.package_view(slot),
            original,
            retry_in,
            is_stranded: package.is_stranded(),
            dead_dependency,
        })
    }

    /// The tombstone of the redriven copy, if that was completed. With any other state, the job may have moved on.
    fn completed_copy(&self, package: &Package) -> Option<PackageView> {
        let letter_suffix = format!("#{}", package.fence.0);
        let to = package.carried()?.moved_to.as_ref().filter(|to| !to.ends_with(&letter_suffix))?;
        to.match_indices('/').take(2).find_map(|(at, _)| {
            let (queue, id) = (self.index.queue(&to[..at])?, &to[at + 1..]);
            let tombstone = self.find_tombstone(queue, &id.into())?;
            (tombstone.phase == Phase::Completed && tombstone.content_hash == package.content_hash)
                .then(|| self.tombstone_view(queue, id, tombstone))
        })
    }

    /// The jobs of a queue that wait in dead-letter queues.
    pub fn dead_letters_of(&self, queue: &str) -> u64 {
        self.index.jobs.letters.get(queue).copied().unwrap_or(0)
    }

    pub fn stranded_in(&self, queue: &str) -> u64 {
        self.index.queue(queue).map_or(0, |queue| self.index.of_queue(queue).stranded)
    }
}
