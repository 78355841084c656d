//! Finds queues, sessions, packages and tombstones by name.

use std::cmp::Reverse;
use std::sync::Arc;

use wharf_base::types::{Epoch, QueueName, State as Phase, Ticks};

use crate::machine::Machine;
use crate::model::identity::Identity;
use crate::model::labels::{dead_letter_origin, place_of_death};
use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, SessionNo, Slot, version};
use crate::tables::ids::{HashedId, IdTarget};
use crate::tables::tombstones::Tombstone;

/// The copies of a job, or the dead-letter queues of a chain, that a lookup examines. Part of the machine version.
pub(crate) const MAX_MOVES: usize = 32;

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

    /// The copy that a record names in `moved_to`. After an upgrade, it can belong to another job.
    pub(crate) fn next_copy(&self, record: &Package) -> Option<Slot> {
        self.locate_copy(record.carried()?.moved_to.as_ref()?, record.content_hash)
    }

    /// The current record of a package's job.
    pub(crate) fn latest_copy(&self, slot: Slot) -> Slot {
        if self.state.has(version::JOBS) {
            return self.current_record(slot);
        }
        let next = |slot: &Slot| {
            let package = self.state.packages.at(*slot);
            let copy = self.next_copy(package)?;
            (self.state.packages.at(copy).run_id() == package.run_id()).then_some(copy)
        };
        std::iter::successors(Some(slot), next).take(MAX_MOVES).last().unwrap_or(slot)
    }

    /// The stored records of a job, newest first. The first is its current record.
    pub(crate) fn job_records(&self, job: Identity<'_>) -> Vec<Slot> {
        let packages = &self.state.packages;
        let found = self.index.jobs.copies_of(job).take(MAX_MOVES).chain(self.locate(job.queue, job.id));
        let mut records: Vec<_> = found.filter(|slot| packages.at(*slot).is_record_of(job)).collect();
        records.sort_by_key(|slot| Reverse(packages.at(*slot).create_revision));
        records.dedup();
        records
    }

    /// The record of a run that can run or shows its completion: the current one of its job, or else a detached one.
    /// Without such a record, the current one.
    pub(crate) fn current_of_run(&self, run_id: &str) -> Option<Slot> {
        if !self.state.has(version::JOBS) {
            return None;
        }
        let packages = &self.state.packages;
        let own = Identity::readings(run_id).find_map(|job| self.job_records(job).first().copied());
        let detached = self.index.jobs.detached_from(run_id).take(MAX_MOVES);
        let mut records =
            own.into_iter().chain(detached.filter(|slot| packages.at(*slot).detached_from() == Some(run_id)));
        records.find(|slot| !packages.at(*slot).is_removable() || packages.at(*slot).is_job_completed()).or(own)
    }

    /// The records of its job that are newer than this one, newest first. One that can still run has none.
    fn later_records(&self, slot: Slot) -> Vec<Slot> {
        let record = self.state.packages.at(slot);
        if !record.is_removable() || !self.index.jobs.has_copies() {
            return Vec::new();
        }
        // Most packages have no copies, and a filter asks this for each.
        let has_copies = |job: Identity<'_>| self.index.jobs.copies_of(job).next().is_some();
        // An untraced copy is a job of its own, but one that died before the upgrade continues in its dead letter's job.
        let next = self.next_copy(record).map(|next| self.state.packages.at(next));
        let letter = next.filter(|next| next.may_have_died_as_letter() && next.run_id() == record.run_id());
        let mut records = letter
            .unwrap_or(record)
            .with_identity(|job| if has_copies(job) { self.job_records(job) } else { Vec::new() });
        records.retain(|later| self.state.packages.at(*later).create_revision > record.create_revision);
        records
    }

    pub(crate) fn current_record(&self, slot: Slot) -> Slot {
        self.later_records(slot).first().copied().unwrap_or(slot)
    }

    /// The stored records of the job that an id names, newest first, back to the one that has the id. Without that
    /// one, the id names the job that last had it, if it began so. A tombstone ends that job unless it is DEAD, as it
    /// is whenever the job has a newer record (see `lifecycle::tombstones`). The id of a copy leads to its dead letter.
    ///
    /// An id that its queue has forgotten names a job only if that is recorded as the last to have had it.
    pub(crate) fn records_of(&self, queue: QueueNo, id: &str) -> Vec<Slot> {
        let (named, name) = (id.into(), self.state.queues.at(queue).name.as_str());
        if let Some(slot) = self.find(queue, &named) {
            return self.later_records(slot).into_iter().chain([slot]).collect();
        }
        let tombstone = self.find_tombstone(queue, &named);
        let follows = |copy: &&Package| {
            tombstone.is_none_or(|left| left.phase == Phase::Dead && left.content_hash == copy.content_hash)
        };
        let stored = |slot| Some(self.state.packages.at(slot)).filter(follows);
        let began_so = self.index.jobs.newest_copies(name, id).take(MAX_MOVES).filter_map(stored).find_map(|copy| {
            copy.original().filter(|job| copy.has_id() != Some(false) && (job.queue, job.id) == (name, id))
        });
        let job = began_so.or_else(|| {
            let mut letters = self.index.jobs.letters_of_copy(id).take(MAX_MOVES).filter_map(stored);
            let job = letters.find(|letter| place_of_death(letter) == [name, id])?.original()?;
            // Unlike a generated id, the submitter's may have been used again.
            (job.id != id || tombstone.is_some()).then_some(job)
        });
        let records = job.map(|job| self.job_records(job)).unwrap_or_default();
        let is_forgotten = began_so.is_some() && tombstone.is_none();
        match records.first() {
            Some(newest) if is_forgotten && self.state.packages.at(*newest).has_id().is_none() => Vec::new(),
            _ => records,
        }
    }

    /// Like [`Machine::records_of`], but keeps the rule of older machine versions for an id that they forgot: a retry takes
    /// the newest readable dead letter from this queue whose job had the id.
    pub(crate) fn records_to_retry(&self, queue: QueueNo, id: &str, may_read: &dyn Fn(&str) -> bool) -> Vec<Slot> {
        let (records, name) = (self.records_of(queue, id), &self.state.queues.at(queue).name);
        if !records.is_empty() || self.find_tombstone(queue, &id.into()).is_some() {
            return records;
        }
        let copies = self.index.jobs.newest_copies(name.as_str(), id).take(MAX_MOVES);
        let job = copies
            .map(|slot| self.state.packages.at(slot))
            .filter(|copy| copy.has_id().is_none() && copy.is_dead() && may_read(copy.body.queue().as_str()))
            .filter(|copy| dead_letter_origin(copy).as_ref() == Some(name))
            .filter(|letter| letter.original().is_some_and(|job| (job.queue, job.id) == (name.as_str(), id)))
            .max_by_key(|letter| letter.create_revision)
            .and_then(Package::original);
        job.map(|job| self.job_records(job)).unwrap_or_default()
    }

    /// The state of a package whose lease has just been settled, even if that has removed it.
    pub(crate) fn settled_phase(&self, queue: &str, id: &str) -> Option<Phase> {
        let (queue, named) = (self.index.queue(queue)?, id.into());
        let stored = self.find(queue, &named).map(|slot| self.state.packages.at(slot).phase);
        stored.or_else(|| Some(self.find_tombstone_until(queue, &named, self.state.ticks)?.phase))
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

    /// The dead-letter queue of `source`, that queue's own, and so on.
    pub(crate) fn dead_letter_chain<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a str> {
        let next = |name: &&str| Some(&*self.state.queues.at(self.index.queue(name)?).settings.dead_letter_queue);
        std::iter::successors(Some(source), next).skip(1).take(MAX_MOVES)
    }

    /// Whether `queue` is the dead-letter queue of `source`, or still stores dead letters from there.
    pub(crate) fn is_source_of(&self, source: &QueueName, queue: &str) -> bool {
        self.dead_letter_chain(source.as_str()).next() == Some(queue)
            || (self.state.has(version::JOBS) && self.index.jobs.has_letters(queue, source))
    }
}
