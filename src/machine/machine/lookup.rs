//! Finds queues, sessions, packages and tombstones by name.

use std::sync::Arc;

use wharf_base::types::{Epoch, QueueName, Ticks};

use crate::machine::Machine;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ids::{HashedId, IdTarget};
use crate::tables::tombstones::Tombstone;

impl Machine {
    /// What the package with this id holds, or the last one that had it.
    #[inline(always)]
    pub(crate) fn content_hash_of(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        if self.index.of_queue(queue).ids.may_have(named.hash) { self.find_content_hash(queue, named) } else { None }
    }

    fn find_content_hash(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        let package = self.find(queue, named).map(|slot| self.state.packages.at(slot).content_hash);
        package.or_else(|| self.find_tombstone(queue, named).map(|tombstone| tombstone.content_hash))
    }

    /// The package with this id.
    pub(crate) fn find(&self, queue: QueueNo, named: &HashedId) -> Option<Slot> {
        let packages = &self.state.packages;
        let is_it = |known| matches!(known, IdTarget::Package(slot) if *packages.at(slot).body.id() == named.id);
        match self.index.of_queue(queue).ids.find(named.hash, is_it)? {
            IdTarget::Package(slot) => Some(slot),
            IdTarget::Tombstone(_) => None,
        }
    }

    /// What is left of a package with this id; of the last one, if a redrive brought another.
    pub(crate) fn find_tombstone(&self, queue: QueueNo, named: &HashedId) -> Option<Tombstone> {
        self.find_tombstone_until(queue, named, self.state.ticks.plus(1))
    }

    /// The same among the tombstones whose dedup window ends at `until` or later.
    pub(crate) fn find_tombstone_until(&self, queue: QueueNo, named: &HashedId, until: Ticks) -> Option<Tombstone> {
        let tombstones = &self.state.queues.at(queue).tombstones;
        let lasts = |tombstone: Tombstone| tombstone.id_hash == named.hash && tombstone.until >= until;
        let mut last: Option<u64> = None;
        self.index.of_queue(queue).ids.find(named.hash, |known| {
            if let IdTarget::Tombstone(low) = known {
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

    /// Who speaks on the session's stream, for effects.
    pub(crate) fn address(&self, number: SessionNo) -> (Arc<str>, Epoch) {
        let session = self.state.sessions.at(number);
        (session.id.clone(), session.epoch)
    }

    pub(crate) fn dead_letters_to(&self, source: &QueueName, queue: &str) -> bool {
        let settings = self.index.queue(source.as_str()).map(|number| &self.state.queues.at(number).settings);
        settings.is_some_and(|settings| settings.dead_letter_queue == queue)
    }
}
