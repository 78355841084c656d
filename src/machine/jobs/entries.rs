//! Reads and changes the entries of jobs. There are none before machine version 8, so this needs no version checks.
//!
//! A *name* is a queue and an id under which a job has run, or under which its dead letter would have returned. A name
//! belongs to one job at a time: the last that has had it.

use std::collections::BTreeSet;

use crate::machine::Machine;
use crate::model::identity::Identity;
use crate::model::jobs::{JobEntry, JobKey, JobName, identity_of, key_of};
use crate::model::package::Package;
use crate::model::{QueueNo, Slot};
use crate::tables::ids::HashedId;

/// How many names a job keeps. Beyond that it loses the oldest, but never its original one. Part of the machine version.
const MAX_NAMES: usize = 8;

impl Machine {
    pub(super) fn entry_of(&self, record: &Package) -> Option<&JobEntry> {
        if self.state.jobs.is_empty() { None } else { self.state.jobs.get(&record.with_identity(key_of)) }
    }

    pub(super) fn entry_named(&self, queue: &str, id_hash: u128) -> Option<&JobEntry> {
        self.state.jobs.get(self.index.jobs.named(queue, id_hash)?)
    }

    pub(super) fn take_entry(&mut self, key: &JobKey) -> Option<JobEntry> {
        let entry = self.state.jobs.remove(key)?;
        self.index.jobs.set_names(&entry, false);
        Some(entry)
    }

    pub(super) fn put_entry(&mut self, entry: JobEntry) {
        self.index.jobs.set_names(&entry, true);
        self.state.jobs.insert(entry);
    }

    pub(super) fn edit_entry(&mut self, key: &JobKey, change: impl FnOnce(&mut JobEntry)) {
        if let Some(mut entry) = self.take_entry(key) {
            change(&mut entry);
            self.put_entry(entry);
        }
    }

    /// Takes a name from the job that has it, if there is one.
    #[inline(always)]
    pub(crate) fn release_name(&mut self, queue: QueueNo, id_hash: u128) {
        if self.index.jobs.has_name_with(id_hash) {
            self.release_name_in(&self.state.queues.at(queue).name.to_string(), id_hash);
        }
    }

    fn release_name_in(&mut self, queue: &str, id_hash: u128) {
        if let Some(key) = self.index.jobs.named(queue, id_hash).cloned() {
            let is_released = |name: &JobName| name.queue == queue && HashedId::from(&*name.id).hash == id_hash;
            self.edit_entry(&key, |entry| entry.names.retain(|name| !is_released(name)));
        }
    }

    /// The dead letters of a deleted queue must not hold ids in a new queue with its name.
    pub(crate) fn release_names_in(&mut self, queue: &str) {
        if self.dead_letters_of(queue) > 0 {
            let has_name = |entry: &&JobEntry| entry.names.iter().any(|name| name.queue == queue);
            for key in self.state.jobs.iter().filter(has_name).map(identity_of).map(key_of).collect::<Vec<_>>() {
                self.edit_entry(&key, |entry| entry.names.retain(|name| name.queue != queue));
            }
        }
    }

    pub(super) fn give_name(&mut self, job: &JobKey, name: JobName) {
        self.release_name_in(&name.queue, HashedId::from(&*name.id).hash);
        self.edit_entry(job, |entry| {
            entry.names.push(name);
            if entry.names.len() > MAX_NAMES {
                let is_original_first = (&entry.names[0].queue, &entry.names[0].id) == (&entry.queue, &entry.id);
                entry.names.remove(is_original_first.into());
            }
        });
    }

    /// The content hash of the job that holds an id although no record has it, because it can still run as a copy.
    #[inline(always)]
    pub(crate) fn held_content_hash(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        if !self.index.jobs.has_name_with(named.hash) {
            return None;
        }
        let entry = self.entry_named(self.state.queues.at(queue).name.as_str(), named.hash)?;
        // Up to machine version 8, this is how the completion of a dead letter could submit its job again.
        let slot =
            self.job_records(identity_of(entry)).first().copied().filter(|slot| self.pending.parent != Some(*slot))?;
        let current = self.state.packages.at(slot);
        (!current.is_removable()).then_some(current.content_hash)
    }

    /// The dead letter that is the current record of the job with this id.
    pub(crate) fn letter_named(&self, queue: QueueNo, named: &HashedId) -> Option<Slot> {
        if !self.index.jobs.has_name_with(named.hash) {
            return None;
        }
        let entry = self.entry_named(self.state.queues.at(queue).name.as_str(), named.hash)?;
        let current = self.job_records(identity_of(entry)).first().copied();
        current.filter(|slot| self.state.packages.at(*slot).is_letter_of_its_job())
    }

    /// The content hash that a submit with this id must have to be a duplicate. None: the id is free.
    #[inline(always)]
    pub(crate) fn content_hash_of(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        let may_be_stored = self.index.of_queue(queue).ids.may_contain(named.hash);
        if may_be_stored { self.find_content_hash(queue, named) } else { self.held_content_hash(queue, named) }
    }

    fn find_content_hash(&self, queue: QueueNo, named: &HashedId) -> Option<u64> {
        let stored = self.find(queue, named).map(|slot| self.state.packages.at(slot));
        let stored = stored.filter(|package| !self.has_given_up_id(package)).map(|package| package.content_hash);
        stored
            .or_else(|| self.held_content_hash(queue, named))
            .or_else(|| self.find_tombstone(queue, named).map(|tombstone| tombstone.content_hash))
    }

    /// Purging a DEAD package starts the dedup window of its id. So does purging its dead letter, although the record that the
    /// job left in its queue stays until retention removes it, or until a new package needs the id.
    pub(crate) fn has_given_up_id(&self, record: &Package) -> bool {
        record.moved() && !record.is_letter() && self.entry_of(record).is_some_and(|entry| entry.is_purged)
    }

    /// Like [`Machine::find`], but the id of a job's dead letter also finds the record as which the job returned to the queue.
    pub(crate) fn find_by_any_id(&self, queue: QueueNo, named: &HashedId) -> Option<Slot> {
        self.find(queue, named).or_else(|| {
            let entry = self.entry_named(self.state.queues.at(queue).name.as_str(), named.hash)?;
            let records = self.job_records(identity_of(entry)).into_iter().filter(|_| *entry.id != *named.id.text());
            records.into_iter().find(|slot| self.state.packages.at(*slot).queue == queue)
        })
    }

    /// The newest stored records of the jobs that have this id among their names, in any queue.
    pub(crate) fn records_with_name(&self, id_hash: u128) -> impl Iterator<Item = Slot> {
        let entries = self.index.jobs.all_named(id_hash).filter_map(|key| self.state.jobs.get(key));
        entries.filter_map(|entry| self.job_records(identity_of(entry)).first().copied())
    }

    /// The names of a record's job that came from its copies.
    pub(crate) fn copy_names(&self, record: &Package) -> impl Iterator<Item = &JobName> {
        let entry = self.entry_of(record).into_iter();
        entry.flat_map(|entry| entry.names.iter().filter(|name| name.id != entry.id))
    }

    /// For a backup: whether a record's job has its original name. None: that is not recorded.
    pub(crate) fn has_original_name(&self, record: &Package) -> Option<bool> {
        let is_named = |entry: &JobEntry| entry.names.iter().any(|name| is_original(name, identity_of(entry)));
        self.entry_of(record).map(is_named).or(record.has_id())
    }

    /// The violated invariants of the entries.
    pub(crate) fn check_entries(&self) -> Vec<String> {
        let (mut violations, mut names) = (Vec::new(), BTreeSet::new());
        for entry in self.state.jobs.iter() {
            let newest = self.job_records(identity_of(entry)).first().map(|slot| self.state.packages.at(*slot));
            let is_sound = newest.is_some_and(|newest| match newest.create_revision.0 == entry.current {
                true => entry.end.is_none() && !entry.is_purged,
                false => newest.create_revision.0 < entry.current,
            });
            if !is_sound || !entry.names.iter().all(|name| names.insert((&name.queue, &name.id))) {
                violations.push(format!("a job's entry disagrees with its records or with another entry: {entry:?}"));
            }
        }
        violations
    }
}

fn is_original(name: &JobName, job: Identity<'_>) -> bool {
    (&*name.queue, &*name.id) == (job.queue, job.id)
}
