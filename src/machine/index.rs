//! What is computed from the state: orders, look-ups, timers, counts. Rebuilt on restore, and
//! equal then to what it was (`check` compares them).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use super::alerts::Watches;
use super::change::Holder;
use super::pattern::Patterns;
use super::state::{Package, QueueNo, Session, SessionNo, Slot, State};
use super::tables::ids::{Ids, Known, Named};
use super::tables::ordered::Ordered;
use super::tables::ready::{Head, Ready};
use super::tables::words::Words;
use super::tables::{Numbers, Sorted};
use super::view::Profile;
use crate::types::mutant::{self, Mutant};
use crate::types::{QueueName, State as Phase, Ticks, Wall};

pub type ClassNo = u32;

/// A rebuild asks for the memory of what it enters so many steps later.
const AHEAD: u32 = 8;

#[derive(Clone, Debug, Default)]
pub struct Index {
    pub queue_by_name: BTreeMap<QueueName, QueueNo>,
    pub session_by_id: BTreeMap<Arc<str>, SessionNo>,
    /// By queue number.
    pub lines: Vec<Line>,
    /// By session number.
    pub holds: Vec<Hold>,
    pub classes: Vec<Class>,
    pub class_by_key: BTreeMap<ClassKey, ClassNo>,
    pub timers: BTreeSet<(Ticks, Timer)>,
    pub alarms: BTreeSet<(Wall, Alarm)>,
    /// Queues where something may be granted: the match debt.
    pub candidates: Numbers,
    /// Queues that keep more finished packages than they should.
    pub overfull: Numbers,
    /// Queues that keep finished packages.
    pub keepers: Numbers,
    pub bytes: u64,
    /// Of them, those of finished packages that would go for new ones.
    pub finished_bytes: u64,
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

/// Two ready orders: packages, and packages under suspicion.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Lane {
    pub plain: Ready,
    pub suspects: Ready,
}

impl Lane {
    pub fn of(&self, suspect: bool) -> &Ready {
        if suspect { &self.suspects } else { &self.plain }
    }

    pub fn of_mut(&mut self, suspect: bool) -> &mut Ready {
        if suspect { &mut self.suspects } else { &mut self.plain }
    }
}

/// A kind that is known in a queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Kind {
    /// Packages of this kind in the queue, in any state.
    pub packages: u64,
    /// Kept while kinds stand apart; see [`Line::lane`].
    lane: Lane,
    /// What those without options share.
    pub profile: Arc<Profile>,
}

/// A queue's orders and counts.
#[derive(Clone, Debug, Default)]
pub struct Line {
    /// Of packages and tombstones.
    pub ids: Ids,
    /// Every package, in the order of submit.
    pub roll: Ordered,
    pub all: Lane,
    pub kinds: Words<Kind>,
    /// Each kind has a lane of its own: so from when there are packages of two kinds until there is none at all.
    apart: bool,
    /// What leaves by age, count and bytes, first to go first.
    pub finished: Ordered,
    pub finished_bytes: u64,
    /// DEAD and not moved.
    pub dead: Ordered,
    /// Finished packages that are still there, by the number of their state.
    pub kept: [u64; 8],
    pub scheduled: u64,
    pub ready: u64,
    pub leased: u64,
    pub bytes: u64,
    /// In order. Each grant goes through them.
    pub classes: Vec<ClassNo>,
    pub sessions: u64,
    /// Queues whose dead-letter queue this is, and routes and alerts that lead to it.
    pub referred: u64,
    /// The armed timers.
    pub finished_timer: Option<Ticks>,
    pub grave_timer: Option<Ticks>,
    pub idle_timer: Option<Ticks>,
    /// Some alert minds its depth or age.
    pub watched: bool,
    /// It stands among those that changed.
    pub touched: bool,
}

impl Line {
    /// What keeps a sealed queue from its end.
    pub fn live(&self) -> u64 {
        self.scheduled + self.ready + self.leased
    }

    /// What counts against `max_packages`.
    pub fn counted(&self) -> u64 {
        self.live() + self.dead.len() as u64
    }

    pub fn count(&mut self, phase: Phase) -> Option<&mut u64> {
        match phase {
            Phase::Scheduled => Some(&mut self.scheduled),
            Phase::Ready => Some(&mut self.ready),
            Phase::Leased => Some(&mut self.leased),
            _ => None,
        }
    }

    /// What is ready of one of its kinds. Most queues know only one: what is ready of that is all that is.
    pub fn lane<'a>(&'a self, kind: &'a Kind) -> &'a Lane {
        if self.apart { &kind.lane } else { &self.all }
    }

    /// Enters the first package of a kind.
    fn meet(&mut self, profile: Arc<Profile>) {
        if !self.apart {
            // At most one, which was alone until now: to copy all at once costs less than a second lane would have by now.
            self.kinds.values_mut().for_each(|kind| kind.lane = self.all.clone());
        }
        self.apart = self.kinds.len() > 0;
        self.kinds.insert(profile.kind.clone(), Kind { packages: 1, lane: Lane::default(), profile });
    }
}

/// What a session holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Hold {
    /// By fence. The oldest are in hand, prefetch lies beyond.
    pub leases: Ordered,
    pub bytes: u64,
    pub suspects: u32,
    pub in_hand: usize,
    /// When its timer rings: not after the first lease in hand ends.
    pub alarm: Option<Ticks>,
    /// What changes tell of the session.
    names: Option<Arc<Holder>>,
    pub class: ClassNo,
    /// Its place among those with credit, while it has some.
    pub place: Option<Place>,
    /// It stands there among those that hold no suspect.
    pub clean: bool,
}

/// Lowest share in use first (in 65536ths of its credit), then the longest unserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub share: u32,
    pub served: u64,
    pub session: SessionNo,
}

/// Queues by number and kinds by name; no kinds: all.
pub type ClassKey = (Vec<QueueNo>, Vec<Arc<str>>);

/// Sessions with one subscription.
#[derive(Clone, Debug, Default)]
pub struct Class {
    pub key: ClassKey,
    pub sessions: u32,
    /// With credit, and no suspect among what they hold: they may take one.
    pub clean: Sorted<Place>,
    /// With credit, and a suspect.
    pub tainted: Sorted<Place>,
}

impl Class {
    pub fn takes(&self, kind: &str) -> bool {
        self.key.1.is_empty() || self.key.1.binary_search_by(|known| (**known).cmp(kind)).is_ok()
    }

    fn places(&mut self, clean: bool) -> &mut Sorted<Place> {
        if clean { &mut self.clean } else { &mut self.tainted }
    }

    /// Who is next to get something; a suspect, if it is one.
    pub fn next(&self, suspect: bool) -> Option<&Place> {
        match (self.clean.first(), self.tainted.first().filter(|_| !suspect)) {
            (Some(clean), Some(tainted)) => Some(clean.min(tainted)),
            (clean, tainted) => clean.or(tainted),
        }
    }
}

impl Index {
    pub fn rebuild(state: &State) -> Self {
        let mut index = Self::default();
        for (number, queue) in state.queues.iter() {
            index.queue_by_name.insert(queue.name.clone(), number);
            let line = index.line_mut(number);
            for (position, grave) in queue.tombstones.iter() {
                queue.tombstones.get(position + u64::from(AHEAD)).inspect(|later| line.ids.fetch(later.id_hash));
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
            super::alerts::targets(&alert.stored).for_each(|queue| index.count_reference(queue));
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
        }
        for (number, session) in state.sessions.iter() {
            index.refresh(state, number, session);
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

    fn count_reference(&mut self, target: &str) {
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

    pub fn line_mut(&mut self, queue: QueueNo) -> &mut Line {
        let place = queue as usize;
        if self.lines.len() <= place {
            self.lines.resize_with(place + 1, Line::default);
        }
        &mut self.lines[place]
    }

    /// The subscriptions that take from the queue.
    pub fn classes_of(&self, queue: QueueNo) -> impl Iterator<Item = &Class> {
        self.line(queue).classes.iter().map(move |class| &self.classes[*class as usize])
    }

    pub fn held(&self, session: SessionNo) -> &Hold {
        &self.holds[session as usize]
    }

    pub fn held_mut(&mut self, session: SessionNo) -> &mut Hold {
        let place = session as usize;
        if self.holds.len() <= place {
            self.holds.resize_with(place + 1, Hold::default);
        }
        &mut self.holds[place]
    }

    /// What changes tell of a session, if there is one.
    pub fn holder(&self, session: SessionNo) -> Option<&Arc<Holder>> {
        self.holds.get(session as usize)?.names.as_ref()
    }

    /// Enters a package: its id, by its hash, its kind, counts, and its place for the state it is in.
    pub fn add(&mut self, slot: Slot, package: &Package, id_hash: u128) {
        let line = self.line_mut(package.queue);
        line.ids.insert(id_hash, Known::Package(slot));
        line.roll.insert(package.seq, slot);
        match line.kinds.get_mut(package.body.kind()) {
            Some(kind) => kind.packages += 1,
            None => line.meet(package.body.profile().plain()),
        }
        let bytes = package.bytes();
        line.bytes += bytes;
        self.bytes += bytes;
        self.place(slot, package);
    }

    /// Forgets a package that was displaced before; but for its id.
    pub fn forget(&mut self, package: &Package) {
        let bytes = package.bytes();
        let line = self.line_mut(package.queue);
        line.roll.remove(package.seq);
        if let Some(kind) = line.kinds.get_mut(package.body.kind()) {
            kind.packages -= 1;
            if kind.packages == 0 {
                line.kinds.remove(package.body.kind());
            }
        }
        line.bytes -= bytes;
        self.bytes -= bytes;
    }

    /// Enters a package into the orders and timers of its state. A lease's session is told apart
    /// (`hold`).
    #[inline(always)]
    pub fn place(&mut self, slot: Slot, package: &Package) {
        let line = self.line_mut(package.queue);
        if let Some(count) = line.count(package.phase) {
            *count += 1;
        }
        match package.phase {
            Phase::Ready => {
                let head = Head { level: package.level, seq: package.seq, slot };
                line.all.of_mut(package.suspect).insert(head);
                if line.apart
                    && let Some(kind) = line.kinds.get_mut(package.body.kind())
                {
                    kind.lane.of_mut(package.suspect).insert(head);
                }
                self.candidates.insert(package.queue);
            }
            Phase::Scheduled if package.ticks.0 != 0 => {
                self.timers.insert((package.ticks, Timer::Backoff(slot)));
            }
            Phase::Scheduled => {
                self.alarms.insert((package.body.not_before().unwrap_or_default(), Alarm::Due(slot)));
            }
            Phase::Leased => self.leases += 1,
            _ if package.leaves() => {
                let rare = package.rare.as_ref();
                line.finished.insert(rare.map_or(0, |rare| rare.finish_seq), slot);
                line.kept[package.phase as usize] += 1;
                line.finished_bytes += package.bytes();
                self.finished_bytes += package.bytes();
                self.keepers.insert(package.queue);
            }
            _ => {
                line.dead.insert(package.seq, slot);
                line.kept[package.phase as usize] += 1;
            }
        }
        if matches!(package.phase, Phase::Scheduled | Phase::Ready)
            && let Some(expire) = package.body.expire()
        {
            self.alarms.insert((expire, Alarm::Expire(slot)));
        }
        self.touch(package.queue);
    }

    /// Takes a package out of what `place` put it in. To be called before its state changes.
    #[inline(always)]
    pub fn displace(&mut self, slot: Slot, package: &Package) {
        let line = self.line_mut(package.queue);
        if let Some(count) = line.count(package.phase) {
            *count -= 1;
        }
        match package.phase {
            Phase::Ready => {
                line.all.of_mut(package.suspect).remove(package.level, package.seq);
                if line.apart
                    && let Some(kind) = line.kinds.get_mut(package.body.kind())
                {
                    kind.lane.of_mut(package.suspect).remove(package.level, package.seq);
                }
            }
            Phase::Scheduled if package.ticks.0 != 0 => {
                self.timers.remove(&(package.ticks, Timer::Backoff(slot)));
            }
            Phase::Scheduled => {
                self.alarms.remove(&(package.body.not_before().unwrap_or_default(), Alarm::Due(slot)));
            }
            Phase::Leased => self.leases -= 1,
            _ if package.leaves() => {
                let rare = package.rare.as_ref();
                line.finished.remove(rare.map_or(0, |rare| rare.finish_seq));
                line.kept[package.phase as usize] -= 1;
                line.finished_bytes -= package.bytes();
                if line.finished.is_empty() {
                    self.keepers.remove(package.queue);
                }
                self.finished_bytes -= package.bytes();
            }
            _ => {
                line.dead.remove(package.seq);
                line.kept[package.phase as usize] -= 1;
            }
        }
        if matches!(package.phase, Phase::Scheduled | Phase::Ready)
            && let Some(expire) = package.body.expire()
        {
            self.alarms.remove(&(expire, Alarm::Expire(slot)));
        }
        self.touch(package.queue);
    }

    /// Enters a lease into its session's hold.
    pub fn hold(&mut self, slot: Slot, package: &Package) {
        let hold = self.held_mut(package.session);
        hold.leases.insert(package.fence.0, slot);
        hold.bytes += package.bytes();
        hold.suspects += u32::from(package.suspect);
        if package.in_hand() {
            hold.in_hand += 1;
            self.arm_hand(package.session, package.ticks);
        }
    }

    /// A lease in the session's hand ends then.
    pub fn arm_hand(&mut self, number: SessionNo, due: Ticks) {
        let alarm = &mut self.held_mut(number).alarm;
        if alarm.is_none_or(|alarm| due < alarm) {
            let before = alarm.replace(due);
            rearm(&mut self.timers, Timer::Hand(number), before, Some(due));
        }
    }

    /// The session is gone, and all that it held.
    pub fn forget_hold(&mut self, number: SessionNo) {
        let Hold { alarm, .. } = std::mem::take(self.held_mut(number));
        rearm(&mut self.timers, Timer::Hand(number), alarm, None);
    }

    /// Takes a lease out of its session's hold.
    pub fn let_go(&mut self, package: &Package) {
        let hold = self.held_mut(package.session);
        hold.leases.remove(package.fence.0);
        hold.bytes -= package.bytes();
        hold.suspects -= u32::from(package.suspect);
        hold.in_hand -= usize::from(package.in_hand());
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

    /// How many classes there would be with this subscription.
    pub fn classes_with(&self, key: &ClassKey) -> usize {
        self.class_by_key.len() + usize::from(!self.class_by_key.contains_key(key))
    }

    pub fn join_class(&mut self, number: SessionNo, session: &Session) {
        let key = (session.queues.clone(), session.kinds.clone());
        let class = match self.class_by_key.get(&key) {
            Some(class) => *class,
            None => {
                // The number orders nothing, so any free one will do.
                let free = self.classes.iter().position(|class| class.sessions == 0);
                let class = free.unwrap_or(self.classes.len());
                if free.is_none() {
                    self.classes.push(Class::default());
                }
                self.classes[class].key = key.clone();
                self.class_by_key.insert(key, class as ClassNo);
                class as ClassNo
            }
        };
        self.classes[class as usize].sessions += 1;
        for queue in &session.queues {
            let line = self.line_mut(*queue);
            if let Err(place) = line.classes.binary_search(&class) {
                line.classes.insert(place, class);
            }
            line.sessions += 1;
        }
        let hold = self.held_mut(number);
        hold.class = class;
        hold.names = Some(Arc::new(Holder { worker: session.worker.clone(), session: Some(session.id.clone()) }));
    }

    pub fn leave_class(&mut self, number: SessionNo, session: &Session) {
        self.withdraw(number);
        let class_no = self.held(number).class;
        let class = &mut self.classes[class_no as usize];
        class.sessions -= 1;
        let empty = class.sessions == 0;
        if empty {
            let key = std::mem::take(&mut class.key);
            self.class_by_key.remove(&key);
        }
        for queue in &session.queues {
            let line = self.line_mut(*queue);
            line.sessions -= 1;
            if empty {
                line.classes.retain(|class| *class != class_no);
            }
        }
    }

    /// Takes the session from among those with credit.
    fn withdraw(&mut self, number: SessionNo) {
        let hold = self.held_mut(number);
        let (place, clean, class) = (hold.place.take(), std::mem::take(&mut hold.clean), hold.class);
        if let Some(place) = place {
            self.classes[class as usize].places(clean).remove(&place);
        }
    }

    /// Puts the session where its credit says, after anything about it changed.
    pub fn refresh(&mut self, state: &State, number: SessionNo, session: &Session) {
        let hold = self.held(number);
        // Withheld credit counts as used, or what was just taken back would return to the same hands.
        let used = (hold.leases.len() as u32).saturating_add(session.withheld);
        let has_credit = is_attached(state, session)
            && !session.draining
            && !session.silent
            && (used < session.max_in_flight || mutant::is(Mutant::CreditWithoutEnd))
            && hold.bytes < session.max_in_flight_bytes;
        let place = has_credit.then(|| Place {
            share: ((u64::from(used) << 16) / u64::from(session.max_in_flight)) as u32,
            served: session.served,
            session: number,
        });
        let clean = has_credit && hold.suspects == 0;
        if hold.place == place && hold.clean == clean {
            return;
        }
        let gained = (has_credit && hold.place.is_none()) || (clean && !hold.clean);
        let hold = self.held_mut(number);
        let before = (std::mem::replace(&mut hold.place, place), std::mem::replace(&mut hold.clean, clean));
        let class = hold.class as usize;
        if let (Some(place), clean) = before {
            self.classes[class].places(clean).remove(&place);
        }
        if let Some(place) = place {
            self.classes[class].places(clean).insert(place);
        }
        if gained {
            for queue in &session.queues {
                if self.lines[*queue as usize].ready > 0 {
                    self.candidates.insert(*queue);
                }
            }
        }
    }

    /// A new leader: whoever was attached is not any more.
    pub fn detach_all(&mut self) {
        for class in &mut self.classes {
            let (clean, tainted) = (std::mem::take(&mut class.clean), std::mem::take(&mut class.tainted));
            for place in clean.iter().chain(tainted.iter()) {
                let hold = &mut self.holds[place.session as usize];
                hold.place = None;
                hold.clean = false;
            }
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
        for (armed, wanted, timer) in [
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

fn rearm(timers: &mut BTreeSet<(Ticks, Timer)>, timer: Timer, before: Option<Ticks>, after: Option<Ticks>) {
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

/// It has a live stream, as far as the state knows: not broken, and no new leader since its Hello.
pub fn is_attached(state: &State, session: &Session) -> bool {
    session.detached.is_none() && session.attached >= state.leader_index
}
