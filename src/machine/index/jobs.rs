//! Finds the copies of a job by its original id, and counts the dead letters of each queue.

use std::collections::BTreeMap;

use wharf_base::types::{QueueName, State as Phase};

use crate::index::related::count;
use crate::index::toggle;
use crate::model::Slot;
use crate::model::identity::Identity;
use crate::model::labels::dead_letter_origin;
use crate::model::package::Package;
use crate::tables::ids::hash_of;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Jobs {
    /// By the hashes of the original id and queue, the time of the submit, and the copy's creation revision. Callers compare
    /// the names.
    copies: BTreeMap<(u64, u64, u64, u64), Slot>,
    /// Unfinished and DEAD dead letters, by origin queue.
    pub letters: BTreeMap<Box<str>, u64>,
    /// The DEAD ones, by origin queue and by the queue that stores them.
    pub died_again: BTreeMap<[QueueName; 2], u64>,
}

impl Jobs {
    #[inline(always)]
    pub fn set_copy(&mut self, slot: Slot, package: &Package, present: bool) {
        if let Some(Identity { queue, id, create }) = package.original() {
            toggle(&mut self.copies, (hash_of(id), hash_of(queue), create.0, package.create_revision.0), slot, present);
        }
    }

    pub fn has_copies(&self) -> bool {
        !self.copies.is_empty()
    }

    /// The copies of the jobs that had this id in one queue, the latest job first, or in any queue.
    pub fn copies(&self, queue: Option<&str>, id: &str) -> impl Iterator<Item = Slot> + use<'_> {
        let (id, queue) = (hash_of(id), queue.map(hash_of));
        let range = (id, queue.unwrap_or(0), 0, 0)..=(id, queue.unwrap_or(u64::MAX), u64::MAX, u64::MAX);
        self.copies.range(range).rev().map(|(_, slot)| *slot)
    }

    /// The copies of one job, newest first.
    pub fn copies_of(&self, job: Identity<'_>) -> impl Iterator<Item = Slot> + use<'_> {
        let (id, queue, create) = (hash_of(job.id), hash_of(job.queue), job.create.0);
        self.copies.range((id, queue, create, 0)..=(id, queue, create, u64::MAX)).rev().map(|(_, slot)| *slot)
    }

    /// A grant does not reindex a package, so a leased letter counts too.
    #[inline(never)]
    pub fn count_letter(&mut self, package: &Package, present: bool) {
        if !package.is_removable()
            && package.is_letter_of_its_job()
            && let Some(origin) = dead_letter_origin(package)
        {
            count(&mut self.letters, origin.as_str().into(), present);
            if package.phase == Phase::Dead {
                count(&mut self.died_again, [origin, package.body.queue().clone()], present);
            }
        }
    }
}
