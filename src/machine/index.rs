//! What is computed from the state: orders, look-ups, timers, counts. Rebuilt on restore, and
//! equal then to what it was (`check` compares them).

mod hold;
mod line;
mod related;
pub mod watches;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

pub use hold::{Class, ClassKey, ClassNo, Hold};
pub use line::{Lane, Line};
pub use related::{Blocked, Catalog, Group};
use wharf_base::types::{QueueName, State as Phase, Ticks, Wall};

use self::watches::Watches;
use super::overhead;
use super::pattern::Patterns;
use super::payloads::PayloadBytes;
use super::state::{Package, QueueNo, SessionNo, Slot, State};
use super::tables::Cells;
use super::tables::ids::{Known, Named};

/// A rebuild asks for the memory of what it enters so many steps later.
const AHEAD: u32 = 8;

#[derive(Clone, Debug, Default)]
pub struct Index {
    pub queue_by_name: BTreeMap<QueueName, QueueNo>,
    pub session_by_id: BTreeMap<Arc<str>, SessionNo>,
    /// By queue number.
    pub lines: Vec<Line>,
    /// By slot: the package's card among the ids of its queue.
    pub cards: Cells,
    /// By session number.
    pub holds: Vec<Hold>,
    pub classes: Vec<Class>,
    pub class_by_key: BTreeMap<ClassKey, ClassNo>,
    pub timers: BTreeSet<(Ticks, Timer)>,
    pub alarms: BTreeSet<(Wall, Alarm)>,
    /// Queues where something may be granted: the match debt.
    pub candidates: BTreeSet<QueueNo>,
    /// Queues that keep more finished packages than they should.
    pub overfull: BTreeSet<QueueNo>,
    /// Queues that keep finished packages.
    pub keepers: BTreeSet<QueueNo>,
    pub bytes: u64,
    /// Of them, those of finished packages that would go for new ones.
    pub finished_bytes: u64,
    /// See [`overhead`]: of all packages, and of those in `finished_bytes`.
    pub overhead: u64,
    pub finished_overhead: u64,
    pub payloads: PayloadBytes,
    /// See `Scan::replacements`. Local to the node, and empty after a restore.
    pub replacements: BTreeSet<Slot>,
    pub tombstones: u64,
    pub leases: u64,
    pub patterns: Patterns,
    /// Of attributes.
    pub attribute_bytes: usize,
    /// Queues with a schema for their payloads.
    pub schemas: u64,
    pub watches: Watches,
    /// Watched queues whose counts changed in the batch under way.
    pub touched: Vec<QueueNo>,
    /// Groups whose next package may have changed. Empty between batches.
    pub unsettled: VecDeque<(QueueNo, Arc<str>)>,
    /// Waiting packages, by the creation revisions of the package that they wait for and of themselves.
    pub dependents: BTreeMap<(u64, u64), Slot>,
    pub catalog: Catalog,
}

/// Timers of cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// The first of a session's leases in hand may end: one that ended before, or was extended, leaves its timer
    /// as it was.
    Hand(SessionNo),
    /// A backoff ends.
    Backoff(Slot),
    /// A session without a stream is closed.
    Grace(SessionNo),
    /// Sessions that did not come back after a change of leader are closed.
    Failover,
    /// A queue's oldest finished package goes.
    Finished(QueueNo),
    /// A queue's oldest tombstone goes.
    Tombstone(QueueNo),
    /// A queue that nobody works goes.
    Idle(QueueNo),
    /// An alert, by its number, may tell what it has not told yet.
    Alert(u64),
    /// The first of a queue's rate limit buckets has a token again, or is full.
    Bucket(QueueNo),
    /// The batch that was opened at this revision expires, or is forgotten.
    Batch(u64),
    /// The attribute that was set at this revision expires.
    Attribute(u64),
}

/// Timers of the calendar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// `not_before` comes.
    Due(Slot),
    /// `expire_time` comes.
    Expire(Slot),
    /// The oldest ready package is older than an alert, by its number, allows.
    Age(u64),
}

impl Index {
    pub fn rebuild(state: &State) -> Self {
        let mut index = Self::default();
        for (number, queue) in state.queues.iter() {
            index.queue_by_name.insert(queue.name.clone(), number);
            let line = index.line_mut(number);
            line.follow_limits(queue);
            for (position, grave) in queue.tombstones.iter() {
                queue.tombstones.id_hash(position + u64::from(AHEAD)).inspect(|later| line.ids.fetch(*later));
                line.ids.insert(grave.id_hash, Known::Grave(position as u32));
            }
            index.tombstones += queue.tombstones.len();
        }
        for (_, queue) in state.queues.iter() {
            index.count_reference(&queue.settings.dead_letter_queue);
            index.schemas += u64::from(queue.settings.has_schema());
        }
        for (name, route) in &state.routes {
            index.count_reference(&route.stored.queue);
            if let Some(pattern) = &route.stored.pattern {
                index.patterns.insert(name, pattern);
            }
        }
        index.attribute_bytes = state.attributes.values().map(|attribute| attribute.bytes()).sum();
        for alert in state.alerts.values() {
            watches::targets(&alert.stored).for_each(|queue| index.count_reference(queue));
        }
        for (number, session) in state.sessions.iter() {
            index.session_by_id.insert(session.id.clone(), number);
            index.join_class(number, session);
            if let Some(since) = session.detached {
                index.timers.insert((since.plus(state.cluster.session_grace_ms), Timer::Grace(number)));
            }
        }
        for (slot, package) in state.packages.iter() {
            if let Some(later) = state.packages.get(slot + AHEAD) {
                index.line(later.queue).ids.fetch(Named::hash_of(later.body.id()));
            }
            state.packages.get(slot + 2 * AHEAD).inspect(|later| later.body.fetch());
            index.add(slot, package, Named::hash_of(package.body.id()));
            if package.phase == Phase::Leased {
                index.hold(slot, package);
            }
            if package.phase == Phase::Scheduled {
                index.dependents.extend(package.awaited().map(|awaited| ((awaited, package.create_revision.0), slot)));
            }
        }
        index.add_scheduling(state);
        for (number, session) in state.sessions.iter() {
            index.refresh(state.leader_index, number, session);
        }
        for (number, _) in state.queues.iter() {
            index.arm_queue(state, number);
            if index.line(number).ready > 0 {
                index.candidates.insert(number);
            }
            if index.is_overfull(state, number) {
                index.overfull.insert(number);
            }
        }
        index.watch_all(state);
        if state.failover_armed {
            index.timers.insert((state.leader_ticks.plus(state.cluster.failover_grace_ms), Timer::Failover));
        }
        index
    }

    pub(super) fn count_reference(&mut self, target: &str) {
        let target = QueueName::parse(target).ok().and_then(|name| self.queue_by_name.get(&name).copied());
        if let Some(target) = target {
            self.line_mut(target).referred += 1;
        }
    }

    /// The queue that is known by this name, canonical or not.
    pub fn queue(&self, name: &str) -> Option<QueueNo> {
        let known = |name: &str| self.queue_by_name.get(name).copied();
        known(name).or_else(|| QueueName::parse(name).ok().and_then(|name| known(name.as_str())))
    }

    /// The same for each of these names. Mostly they are in order: each is then the next after the one before it.
    pub fn queues<'a>(&'a self, names: impl Iterator<Item = &'a str>) -> impl Iterator<Item = Option<QueueNo>> {
        let mut rest = self.queue_by_name.range::<str, _>(..);
        names.map(move |name| {
            let mut next = rest.next();
            if next.is_none_or(|(next, _)| next.as_str() != name) {
                rest = self.queue_by_name.range::<str, _>((Included(name), Unbounded));
                next = rest.next();
            }
            match next {
                Some((next, number)) if next.as_str() == name => Some(*number),
                // Not there by this name, but perhaps by its canonical form.
                _ => self.queue(name),
            }
        })
    }

    pub fn line(&self, queue: QueueNo) -> &Line {
        &self.lines[queue as usize]
    }

    #[inline]
    pub fn line_mut(&mut self, queue: QueueNo) -> &mut Line {
        reach(&mut self.lines, queue as usize)
    }

    /// Enters a package: its id, by its hash, its kind, counts, and its place for the state it is in.
    #[inline(always)]
    pub fn add(&mut self, slot: Slot, package: &Package, id_hash: u128) {
        let line = &mut self.lines[package.queue as usize];
        self.cards.set(slot, line.ids.insert(id_hash, Known::Package(slot)));
        line.roll.insert(package.seq, slot);
        match line.kinds.get_mut(package.body.kind()) {
            Some(kind) => kind.packages += 1,
            None => line.meet(package.body.profile().plain()),
        }
        let bytes = package.bytes();
        line.bytes += bytes;
        self.bytes += bytes;
        self.payloads.add(&package.body);
        self.place(slot, package);
    }

    /// Forgets a package that was displaced before; but for its id.
    #[inline(always)]
    pub fn forget(&mut self, package: &Package) {
        let bytes = package.bytes();
        let line = &mut self.lines[package.queue as usize];
        line.roll.remove(package.seq);
        if let Some(kind) = line.kinds.get_mut(package.body.kind()) {
            kind.packages -= 1;
            if kind.packages == 0 {
                line.kinds.remove(package.body.kind());
            }
        }
        line.bytes -= bytes;
        self.bytes -= bytes;
        self.payloads.remove(&package.body);
    }

    /// Enters a package into the orders and timers of its state. A lease's session is told apart
    /// (`hold`).
    #[inline(always)]
    pub fn place(&mut self, slot: Slot, package: &Package) {
        let (line, phase) = (&mut self.lines[package.queue as usize], package.phase);
        line.touch(package.queue, &mut self.touched);
        if let Some(count) = line.count(phase) {
            *count += 1;
        }
        let overhead = overhead::of(package);
        self.overhead += overhead;
        match phase {
            Phase::Ready => {
                line.enter_ready(slot, package);
                self.candidates.insert(package.queue);
            }
            Phase::Scheduled if package.ticks.0 != 0 => {
                self.timers.insert((package.ticks, Timer::Backoff(slot)));
            }
            Phase::Scheduled if package.awaited().next().is_some() => {}
            Phase::Scheduled => {
                self.alarms.insert((package.body.not_before().unwrap_or_default(), Alarm::Due(slot)));
            }
            Phase::Leased => self.leases += 1,
            _ if package.leaves() => {
                line.finished.insert(package.finish_seq, slot);
                line.kept[phase as usize] += 1;
                let bytes = package.bytes();
                line.finished_bytes += bytes;
                self.finished_bytes += bytes;
                self.finished_overhead += overhead;
                self.keepers.insert(package.queue);
            }
            _ => {
                line.dead.insert(package.seq, slot);
                line.kept[phase as usize] += 1;
            }
        }
        if matches!(phase, Phase::Scheduled | Phase::Ready)
            && let Some(expire) = package.body.expire()
        {
            self.alarms.insert((expire, Alarm::Expire(slot)));
        }
        if package.body.relations().is_some() {
            self.relate(slot, package, true);
        }
    }

    /// Takes a package out of what `place` put it in. To be called before its state changes.
    #[inline(always)]
    pub fn displace(&mut self, slot: Slot, package: &Package) {
        let (line, phase) = (&mut self.lines[package.queue as usize], package.phase);
        line.touch(package.queue, &mut self.touched);
        if let Some(count) = line.count(phase) {
            *count -= 1;
        }
        let overhead = overhead::of(package);
        self.overhead -= overhead;
        match phase {
            Phase::Ready => line.leave_ready(package),
            Phase::Scheduled if package.ticks.0 != 0 => {
                self.timers.remove(&(package.ticks, Timer::Backoff(slot)));
            }
            Phase::Scheduled => {
                self.alarms.remove(&(package.body.not_before().unwrap_or_default(), Alarm::Due(slot)));
            }
            Phase::Leased => self.leases -= 1,
            _ if package.leaves() => {
                line.finished.remove(package.finish_seq);
                line.kept[phase as usize] -= 1;
                let bytes = package.bytes();
                line.finished_bytes -= bytes;
                self.finished_bytes -= bytes;
                self.finished_overhead -= overhead;
                if line.finished.is_empty() {
                    self.keepers.remove(&package.queue);
                }
            }
            _ => {
                line.dead.remove(package.seq);
                line.kept[phase as usize] -= 1;
            }
        }
        if matches!(phase, Phase::Scheduled | Phase::Ready)
            && let Some(expire) = package.body.expire()
        {
            self.alarms.remove(&(expire, Alarm::Expire(slot)));
        }
        if package.body.relations().is_some() {
            self.relate(slot, package, false);
        }
    }

    /// Keeps the byte counts of a package whose bytes changed from `before`.
    pub fn resized(&mut self, package: &Package, before: u64) {
        let after = package.bytes();
        let line = self.line_mut(package.queue);
        line.bytes = line.bytes - before + after;
        if package.leaves() {
            line.finished_bytes = line.finished_bytes - before + after;
            self.finished_bytes = self.finished_bytes - before + after;
        }
        self.bytes = self.bytes - before + after;
        if package.phase == Phase::Leased {
            let hold = self.held_mut(package.session);
            hold.bytes = hold.bytes - before + after;
        }
    }

    /// Arms the timers of a queue: of its oldest finished package and tombstone, and of its own end.
    pub fn arm_queue(&mut self, state: &State, number: QueueNo) {
        let queue = state.queues.at(number);
        let line = &mut self.lines[number as usize];
        let oldest = line.finished.first().map(|(_, slot)| state.packages.at(slot).ticks);
        let finished = oldest.map(|ticks| ticks.plus(queue.settings.keep_finished_ms));
        let grave = queue.next_grave();
        let expires = queue.settings.expire_after_idle_ms > 0 && line.sessions == 0 && !queue.deleting;
        let idle = expires.then(|| queue.idle_since.plus(queue.settings.expire_after_idle_ms));
        let bucket = line.buckets.first().map(|(due, _)| *due);
        for (armed, wanted, timer) in [
            (&mut line.bucket_timer, bucket, Timer::Bucket(number)),
            (&mut line.finished_timer, finished, Timer::Finished(number)),
            (&mut line.grave_timer, grave, Timer::Tombstone(number)),
            (&mut line.idle_timer, idle, Timer::Idle(number)),
        ] {
            if *armed != wanted {
                let before = std::mem::replace(armed, wanted);
                rearm(&mut self.timers, timer, before, wanted);
            }
        }
    }

    pub fn is_overfull(&self, state: &State, number: QueueNo) -> bool {
        let settings = &state.queues.at(number).settings;
        let line = self.line(number);
        line.finished.len() as u64 > settings.keep_finished_count || line.finished_bytes > settings.keep_finished_bytes
    }
}

/// What stands at this place of a list that grows as far as it must.
#[inline]
fn reach<T: Default>(list: &mut Vec<T>, place: usize) -> &mut T {
    #[cold]
    #[inline(never)]
    fn grow<T: Default>(list: &mut Vec<T>, len: usize) {
        list.resize_with(len, T::default);
    }
    if list.len() <= place {
        grow(list, place + 1);
    }
    &mut list[place]
}

/// Moves a timer, or an alarm. None: it is not armed.
pub fn rearm<At: Ord, T: Copy + Ord>(timers: &mut BTreeSet<(At, T)>, timer: T, before: Option<At>, after: Option<At>) {
    if let Some(before) = before {
        timers.remove(&(before, timer));
    }
    timers.extend(after.map(|after| (after, timer)));
}

/// The running counts: what a recount must give.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counts {
    bytes: u64,
    tombstones: u64,
    leases: u64,
    /// By queue: scheduled, ready, leased, dead, finished, bytes, sessions.
    queues: BTreeMap<QueueName, [u64; 7]>,
}

impl Index {
    pub fn counts(&self) -> Counts {
        let of = |line: &Line| {
            let (dead, finished) = (line.dead.len() as u64, line.finished.len() as u64);
            [line.scheduled, line.ready, line.leased, dead, finished, line.bytes, line.sessions]
        };
        let queues = self.queue_by_name.iter().map(|(name, number)| (name.clone(), of(self.line(*number)))).collect();
        Counts { bytes: self.bytes, tombstones: self.tombstones, leases: self.leases, queues }
    }
}
