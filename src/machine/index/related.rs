//! What is computed for groups, unique keys, schedules, batches and attribute TTLs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wharf_base::types::{QueueName, State as Phase, Wall};

use crate::index::{Index, Timer};
use crate::model::package::Package;
use crate::model::scheduling::{BatchView, ScheduleView};
use crate::model::settings::Settings;
use crate::model::state::State;
use crate::model::view::AttributeView;
use crate::model::{QueueNo, Slot};

/// The unfinished and DEAD packages of one group. The maps are by sequence.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    pub ready: BTreeMap<u64, Slot>,
    pub scheduled: BTreeMap<u64, Slot>,
    pub dead: BTreeMap<u64, Slot>,
    pub leased: u32,
    /// Its one package in the queue's ready order.
    pub offered: Option<Slot>,
    /// It is in [`Index::dirty`].
    pub dirty: bool,
}

/// Why a group cannot start a package.
pub enum Blocked {
    NothingReady,
    /// By an earlier package that is SCHEDULED or DEAD.
    Behind(Slot),
    Full,
}

impl Group {
    pub fn is_empty(&self) -> bool {
        self.leased == 0 && self.ready.is_empty() && self.scheduled.is_empty() && self.dead.is_empty()
    }

    /// The package that may start next, apart from rate limits.
    pub fn next(&self, settings: &Settings) -> Result<Slot, Blocked> {
        let (seq, slot) = self.ready.first_key_value().ok_or(Blocked::NothingReady)?;
        if settings.group_concurrency == 1 {
            let dead = self.dead.first_key_value().filter(|_| settings.dead_blocks_group);
            let first = dead.into_iter().chain(self.scheduled.first_key_value()).min();
            if let Some((_, blocker)) = first.filter(|(earlier, _)| *earlier < seq) {
                return Err(Blocked::Behind(*blocker));
            }
        }
        if (1..=self.leased).contains(&settings.group_concurrency) { Err(Blocked::Full) } else { Ok(*slot) }
    }
}

/// Look-ups and totals for schedules, batches and attributes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Catalog {
    /// Batches and expiring attributes, by the revision in their timers.
    pub names: BTreeMap<u64, Arc<str>>,
    /// The revisions of finished and expired batches.
    pub ended_batches: BTreeSet<u64>,
    pub batch_bytes: u64,
    /// Schedules that are not paused.
    pub due: BTreeSet<(Wall, QueueName)>,
    pub schedule_bytes: u64,
}

fn toggle<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V, present: bool) {
    let _ = if present { map.insert(key, value) } else { map.remove(&key) };
}

fn mark<K: Ord>(set: &mut BTreeSet<K>, key: K, present: bool) {
    let _ = if present { set.insert(key) } else { set.remove(&key) };
}

fn add(total: &mut u64, bytes: u64, present: bool) {
    *total = if present { *total + bytes } else { *total - bytes };
}

impl Index {
    /// Enters a package, in its current state, into its group and under its unique key, or takes it out.
    #[inline(never)]
    pub(crate) fn relate(&mut self, slot: Slot, package: &Package, enters: bool) {
        let queue_index = &mut self.by_queue[package.queue as usize];
        if let Some(key) = package.body.unique_key().filter(|_| !package.phase.is_finished()) {
            toggle(&mut queue_index.unique, (key.clone(), package.seq), slot, enters);
        }
        let Some(key) = package.body.group().filter(|_| !package.is_removable()) else { return };
        let group = queue_index.groups.entry(key.clone()).or_default();
        match package.phase {
            Phase::Ready => {
                toggle(&mut group.ready, package.seq, slot, enters);
                if package.position().is_some() {
                    group.offered = enters.then_some(slot);
                }
                if enters {
                    queue_index.grouped.insert(package.seq, slot)
                } else {
                    queue_index.grouped.remove(package.seq)
                }
            }
            Phase::Scheduled => toggle(&mut group.scheduled, package.seq, slot, enters),
            Phase::Leased => group.leased = if enters { group.leased + 1 } else { group.leased - 1 },
            _ => toggle(&mut group.dead, package.seq, slot, enters),
        }
        if !std::mem::replace(&mut group.dirty, true) {
            self.dirty.push_back((package.queue, key.clone()));
        }
    }

    /// Has the group's next package determined again, if the group has packages.
    pub fn mark_group_dirty(&mut self, queue: QueueNo, key: &Arc<str>) {
        if let Some(group) = self.by_queue[queue as usize].groups.get_mut(key)
            && !std::mem::replace(&mut group.dirty, true)
        {
            self.dirty.push_back((queue, key.clone()));
        }
    }

    /// Completes a rebuild. Stored groups are settled.
    pub(crate) fn add_scheduling(&mut self, state: &State) {
        for (queue, key) in std::mem::take(&mut self.dirty) {
            self.by_queue[queue as usize].groups.entry(key).and_modify(|group| group.dirty = false);
        }
        for (name, schedule) in &state.schedules {
            self.list_schedule(name, schedule, true);
            self.count_reference(schedule.queue());
        }
        state.batches.values().for_each(|batch| self.list_batch(batch, true));
        state.attributes.values().for_each(|attribute| self.list_attribute(attribute, true));
    }

    pub fn list_schedule(&mut self, name: &QueueName, schedule: &ScheduleView, present: bool) {
        mark(&mut self.catalog.due, (schedule.due, name.clone()), present && !schedule.paused);
        add(&mut self.catalog.schedule_bytes, schedule.bytes(), present);
    }

    pub fn list_batch(&mut self, batch: &BatchView, present: bool) {
        let revision = batch.revision.0;
        toggle(&mut self.catalog.names, revision, batch.name.clone(), present);
        mark(&mut self.catalog.ended_batches, revision, present && !batch.is_active());
        add(&mut self.catalog.batch_bytes, batch.bytes(), present);
        if let Some(due) = batch.due() {
            mark(&mut self.timers, (due, Timer::Batch(revision)), present);
        }
    }

    pub fn list_attribute(&mut self, view: &AttributeView, present: bool) {
        let Some(due) = view.expire else { return };
        toggle(&mut self.catalog.names, view.revision.0, view.attribute.name.as_str().into(), present);
        mark(&mut self.timers, (due, Timer::Attribute(view.revision.0)), present);
    }
}
