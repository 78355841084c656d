//! Finds the copies of a job by its original id, and counts the dead letters of each queue.

use std::collections::BTreeMap;

use crate::index::related::count;
use crate::index::toggle;
use crate::model::Slot;
use crate::model::identity::Identity;
use crate::model::labels::dead_letter_origin;
use crate::model::package::Package;
use crate::tables::ids::hash_of;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Jobs {
    /// By the hashes of the original id and queue, and by creation revision. Callers compare the names.
    copies: BTreeMap<(u64, u64, u64), Slot>,
    /// Unfinished and DEAD dead letters, by the queue in which they died and by the one to which they were submitted.
    pub letters: BTreeMap<Box<str>, u64>,
}

impl Jobs {
    #[inline(always)]
    pub fn set_copy(&mut self, slot: Slot, package: &Package, present: bool) {
        if let Some(Identity { queue, id, .. }) = package.original() {
            toggle(&mut self.copies, (hash_of(id), hash_of(queue), package.create_revision.0), slot, present);
        }
    }

    /// The copies of the jobs that had this id in one queue, newest first, or in any queue.
    pub fn copies(&self, queue: Option<&str>, id: &str) -> impl Iterator<Item = Slot> + use<'_> {
        let (id, queue) = (hash_of(id), queue.map(hash_of));
        let range = (id, queue.unwrap_or(0), 0)..=(id, queue.unwrap_or(u64::MAX), u64::MAX);
        self.copies.range(range).rev().map(|(_, slot)| *slot)
    }

    /// A submitter can imitate the labels of a dead letter, but not its identity. A grant does not reindex a package, so
    /// a leased letter counts too.
    #[inline(never)]
    pub fn count_letter(&mut self, package: &Package, present: bool) {
        if !package.is_removable()
            && let Some((original, origin)) = package.original().zip(dead_letter_origin(package))
        {
            count(&mut self.letters, origin.as_str().into(), present);
            if original.queue != origin.as_str() {
                count(&mut self.letters, original.queue.into(), present);
            }
        }
    }
}
