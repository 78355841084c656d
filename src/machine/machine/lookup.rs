//! Finds queues, sessions, packages and tombstones by name.

use std::sync::Arc;

use wharf_base::types::{Epoch, QueueName, State as Phase, Ticks};

use crate::machine::Machine;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ids::{HashedId, IdTarget};
use crate::tables::tombstones::Tombstone;

/// The copies of a job that a lookup examines. Part of the machine version.
const MAX_MOVES: usize = 32;

impl Machine {
    /// The content hash of the package with this id, or of its latest tombstone.
    #[inline(always)]
    pub(crate) fn content_hash_of(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        if self.index.of_queue(queue).ids.may_contain(named.hash) { self.find_content_hash(queue, named) } else { None }
    }

    fn find_content_hash(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        let package = self.find(queue, named).map(|slot| self.state.packages.at(slot).content_hash);
        package.or_else(|| self.find_tombstone(queue, named).map(|tombstone| tombstone.content_hash))
    }

    /// The package with this id.
    pub(crate) fn find(&self, queue: QueueNo, named: &HashedId) -> Option<Slot> {
        let packages = &self.state.packages;
        let is_match = |target| matches!(target, IdTarget::Package(slot) if *packages.at(slot).body.id() == named.id);
        match self.index.of_queue(queue).ids.find(named.hash, is_match)? {
            IdTarget::Package(slot) => Some(slot),
            IdTarget::Tombstone(_) => None,
        }
    }

    /// Like [`Machine::find`], by names.
    pub(crate) fn locate(&self, queue: &str, id: &str) -> Option<Slot> {
        self.find(self.index.queue(queue)?, &id.into())
    }

    /// The copy at a `QUEUE/ID`. Both parts can contain a slash.
    pub(crate) fn locate_copy(&self, moved_to: &str, content_hash: u64) -> Option<Slot> {
        let mut found =
            moved_to.match_indices('/').take(2).filter_map(|(at, _)| self.locate(&moved_to[..at], &moved_to[at + 1..]));
        found.find(|slot| self.state.packages.at(*slot).content_hash == content_hash)
    }

    /// The last stored package among this one, its dead letter and their redriven copies.
    pub(crate) fn latest_copy(&self, slot: Slot) -> Slot {
        let next = |slot: &Slot| {
            let package = self.state.packages.at(*slot);
            let copy = self.locate_copy(package.carried()?.moved_to.as_ref()?, package.content_hash)?;
            (self.state.packages.at(copy).run_id() == package.run_id()).then_some(copy)
        };
        std::iter::successors(Some(slot), next).take(MAX_MOVES).last().unwrap_or(slot)
    }

    /// The stored records of the job with this id, newest first, back to the one that has the id.
    pub(crate) fn records_of(&self, queue: QueueNo, id: &str) -> Vec<Slot> {
        let (named, packages) = (id.into(), &self.state.packages);
        let stored = self.find(queue, &named);
        let record = stored.map(|slot| packages.at(slot));
        let tombstone = record.is_none().then(|| self.find_tombstone(queue, &named)).flatten();
        // A later job can have used the id again.
        let has_moved = match record {
            Some(record) => record.moved(),
            None => tombstone.is_none_or(|tombstone| tombstone.phase == Phase::Dead),
        };
        if !has_moved {
            return Vec::from_iter(stored);
        }
        let (queue, id, create) = match record.and_then(|record| record.original()) {
            Some(original) => (original.queue, original.id, Some(original.create)),
            None => (self.state.queues.at(queue).name.as_str(), id, record.map(|record| record.body.create())),
        };
        let copies = self.index.jobs.copies(Some(queue), id).take(MAX_MOVES).filter_map(|slot| {
            let copy = packages.at(slot);
            let original = copy.original().filter(|of| (of.queue, of.id) == (queue, id))?;
            let follows = record.is_none_or(|record| record.create_revision < copy.create_revision)
                && tombstone.is_none_or(|tombstone| tombstone.content_hash == copy.content_hash);
            follows.then_some((original.create, slot))
        });
        let copies: Vec<_> = copies.collect();
        // The id names the job that was submitted last, even if an earlier one has moved since.
        let create = create.or_else(|| copies.iter().map(|(create, _)| *create).max());
        copies.into_iter().filter(|copy| Some(copy.0) == create).map(|(_, slot)| slot).chain(stored).collect()
    }

    /// The latest unexpired tombstone for this id. A redrive can lead to several.
    pub(crate) fn find_tombstone(&self, queue: QueueNo, named: &HashedId) -> Option<Tombstone> {
        self.find_tombstone_until(queue, named, self.state.ticks.plus(1))
    }

    /// The latest tombstone for this id whose dedup window ends at `until` or later.
    pub(crate) fn find_tombstone_until(&self, queue: QueueNo, named: &HashedId, until: Ticks) -> Option<Tombstone> {
        let tombstones = &self.state.queues.at(queue).tombstones;
        let lasts = |tombstone: Tombstone| tombstone.id_hash == named.hash && tombstone.until >= until;
        let mut last: Option<u64> = None;
        self.index.of_queue(queue).ids.find(named.hash, |target| {
            if let IdTarget::Tombstone(low) = target {
                let position = tombstones.position(low);
                last = last.max(tombstones.get(position).is_some_and(lasts).then_some(position));
            }
            false
        });
        tombstones.get(last?)
    }

    /// The queue with this name, unless it is being deleted.
    pub(crate) fn queue_no(&self, name: &str) -> Result<QueueNo> {
        let not_found = || Reject::QueueNotFound { queue: name.to_owned() };
        let number = self.index.queue(name).ok_or_else(not_found)?;
        if self.state.queues.at(number).deleting { Err(not_found()) } else { Ok(number) }
    }

    pub(crate) fn session_no(&self, id: &str) -> Result<SessionNo> {
        let found = self.index.session_by_id.get(id).copied();
        found.ok_or_else(|| Reject::SessionNotFound { session: id.to_owned() })
    }

    /// The session id and epoch that effects are addressed to.
    pub(crate) fn address(&self, number: SessionNo) -> (Arc<str>, Epoch) {
        let session = self.state.sessions.at(number);
        (session.id.clone(), session.epoch)
    }

    pub(crate) fn dead_letters_to(&self, source: &QueueName, queue: &str) -> bool {
        let settings = self.index.queue(source.as_str()).map(|number| &self.state.queues.at(number).settings);
        settings.is_some_and(|settings| settings.dead_letter_queue == queue)
    }
}
