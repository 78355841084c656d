//! What is computed of sessions: the leases that each holds, and whose turn it is among those with one subscription.

use std::collections::BTreeSet;
use std::sync::Arc;

use wharf_base::types::Ticks;
use wharf_base::types::mutant::{self, Mutant};

use super::{Index, Timer, reach, rearm};
use crate::change::Holder;
use crate::state::{Package, QueueNo, Session, SessionNo, Slot};
use crate::tables::ordered::Ordered;

pub type ClassNo = u32;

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
    /// It subscribes to a rate-limited queue. It gets no prefetch, which could later start all at once.
    pub limited: bool,
}

impl Hold {
    pub fn has_prefetch(&self) -> bool {
        self.in_hand < self.leases.len()
    }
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
    pub clean: BTreeSet<Place>,
    /// With credit, and a suspect.
    pub tainted: BTreeSet<Place>,
}

impl Class {
    pub fn takes(&self, kind: &str) -> bool {
        self.key.1.is_empty() || self.key.1.binary_search_by(|known| (**known).cmp(kind)).is_ok()
    }

    fn places(&mut self, clean: bool) -> &mut BTreeSet<Place> {
        if clean { &mut self.clean } else { &mut self.tainted }
    }

    /// Who is next to get something; a suspect, if it is one.
    #[inline(always)]
    pub fn next(&self, suspect: bool) -> Option<&Place> {
        match (self.clean.first(), self.tainted.first().filter(|_| !suspect)) {
            (Some(clean), Some(tainted)) => Some(clean.min(tainted)),
            (clean, tainted) => clean.or(tainted),
        }
    }
}

impl Index {
    /// The subscriptions that take from the queue.
    pub fn classes_of(&self, queue: QueueNo) -> impl Iterator<Item = &Class> {
        self.line(queue).classes.iter().map(move |class| &self.classes[*class as usize])
    }

    pub fn held(&self, session: SessionNo) -> &Hold {
        &self.holds[session as usize]
    }

    #[inline]
    pub fn held_mut(&mut self, session: SessionNo) -> &mut Hold {
        reach(&mut self.holds, session as usize)
    }

    /// What changes tell of a session, if there is one.
    pub fn holder(&self, session: SessionNo) -> Option<&Arc<Holder>> {
        self.holds.get(session as usize)?.names.as_ref()
    }

    /// Enters a lease into its session's hold.
    #[inline(always)]
    pub fn hold(&mut self, slot: Slot, package: &Package) {
        let hold = self.held_mut(package.session);
        hold.leases.insert(package.fence.0, slot);
        hold.bytes += package.bytes();
        hold.suspects += u32::from(package.suspect);
        if package.in_hand() {
            hold.in_hand += 1;
            if hold.alarm.is_none_or(|alarm| package.ticks < alarm) {
                self.arm_hand(package.session, package.ticks);
            }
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

    /// Takes a lease out of its session's hold; answers what is left.
    #[inline(always)]
    pub fn let_go(&mut self, package: &Package) -> &Hold {
        let hold = &mut self.holds[package.session as usize];
        hold.leases.remove(package.fence.0);
        hold.bytes -= package.bytes();
        hold.suspects -= u32::from(package.suspect);
        hold.in_hand -= usize::from(package.in_hand());
        hold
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
        self.note_limits(number, session);
        let hold = self.held_mut(number);
        hold.class = class;
        hold.names = Some(Arc::new(Holder { worker: session.worker.clone(), session: Some(session.id.clone()) }));
    }

    /// See [`Hold::limited`].
    pub fn note_limits(&mut self, number: SessionNo, session: &Session) {
        self.held_mut(number).limited = session.queues.iter().any(|queue| self.line(*queue).limited);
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

    /// Puts the session where its credit says, after anything about it changed. `leader_index`: that of the state.
    #[inline(always)]
    pub fn refresh(&mut self, leader_index: u64, number: SessionNo, session: &Session) {
        let hold = &mut self.holds[number as usize];
        // Withheld credit counts as used, or what was just taken back would return to the same hands.
        let used = (hold.leases.len() as u32).saturating_add(session.withheld);
        let has_credit = session.is_attached(leader_index)
            && !session.draining
            && !session.silent
            && (used < session.max_in_flight || mutant::is(Mutant::CreditWithoutEnd))
            && !(hold.limited && hold.leases.len() >= session.hands())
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
        let class = &mut self.classes[hold.class as usize];
        if let Some(before) = std::mem::replace(&mut hold.place, place) {
            class.places(hold.clean).remove(&before);
        }
        hold.clean = clean;
        if let Some(place) = place {
            class.places(clean).insert(place);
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
}
