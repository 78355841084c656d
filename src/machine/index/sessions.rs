//! The index of sessions: the leases of each, and which session of a subscription is served next.

use std::collections::BTreeSet;
use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{Ticks, mutant};

use crate::index::{Index, Timer, get_or_grow, rearm};
use crate::model::change::Holder;
use crate::model::package::Package;
use crate::model::session::{QueueKinds, Session};
use crate::model::{QueueNo, SessionNo, Slot};
use crate::tables::ordered::Ordered;

pub type ClassNo = u32;

/// What a session holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SessionIndex {
    /// By fence. The oldest are running, and the rest are prefetched.
    pub leases: Ordered,
    pub bytes: u64,
    pub suspects: u32,
    pub running: usize,
    /// When its timer fires: no later than the end of its earliest running lease.
    pub alarm: Option<Ticks>,
    /// The session's identity in change events.
    names: Option<Arc<Holder>>,
    pub class: ClassNo,
    /// Its rank among the sessions with credit, if it has any.
    pub rank: Option<Rank>,
    /// Whether `place` is in [`Class::without_suspect`].
    pub without_suspect: bool,
    /// It subscribes to a queue whose limits prevent prefetching.
    pub limited: bool,
}

impl SessionIndex {
    pub fn has_prefetch(&self) -> bool {
        self.running < self.leases.len()
    }
}

/// Lowest share in use first (in 65536ths of its credit), then the longest unserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub share: u32,
    pub served: u64,
    pub session: SessionNo,
}

/// A session's `queues`, `kinds`, `queue_kinds` and `runs_batches`.
pub type ClassKey = (Vec<QueueNo>, Vec<Arc<str>>, QueueKinds, bool);

/// Sessions with the same subscription.
#[derive(Clone, Debug, Default)]
pub struct Class {
    pub key: ClassKey,
    pub sessions: u32,
    /// Sessions with credit that hold no suspect package, and so may take one. If they run batches, they hold nothing.
    pub without_suspect: BTreeSet<Rank>,
    /// The other sessions with credit.
    pub with_suspect: BTreeSet<Rank>,
}

impl Class {
    /// The kinds that it takes from one of its queues. Empty means all.
    #[inline(always)]
    pub fn kinds(&self, queue: QueueNo) -> &[Arc<str>] {
        self.key.2.get(&queue).unwrap_or(&self.key.1)
    }

    pub fn runs_batches(&self) -> bool {
        self.key.3
    }

    pub fn takes(&self, queue: QueueNo, kind: &str) -> bool {
        let kinds = self.kinds(queue);
        kinds.is_empty() || kinds.binary_search_by(|known| (**known).cmp(kind)).is_ok()
    }

    fn places(&mut self, without_suspect: bool) -> &mut BTreeSet<Rank> {
        if without_suspect { &mut self.without_suspect } else { &mut self.with_suspect }
    }

    /// The session that gets the next package, given whether that package is a `suspect`.
    #[inline(always)]
    pub fn next(&self, suspect: bool) -> Option<&Rank> {
        match (self.without_suspect.first(), self.with_suspect.first().filter(|_| !suspect)) {
            (Some(without_suspect), Some(with_suspect)) => Some(without_suspect.min(with_suspect)),
            (without_suspect, with_suspect) => without_suspect.or(with_suspect),
        }
    }
}

impl Index {
    /// The subscriptions that include the queue.
    pub fn classes_of(&self, queue: QueueNo) -> impl Iterator<Item = &Class> {
        self.of_queue(queue).classes.iter().map(move |class| &self.classes[*class as usize])
    }

    pub fn of_session(&self, session: SessionNo) -> &SessionIndex {
        &self.by_session[session as usize]
    }

    #[inline]
    pub fn of_session_mut(&mut self, session: SessionNo) -> &mut SessionIndex {
        get_or_grow(&mut self.by_session, session as usize)
    }

    /// The session's identity in change events.
    pub fn holder(&self, session: SessionNo) -> Option<&Arc<Holder>> {
        self.by_session.get(session as usize)?.names.as_ref()
    }

    /// Adds a lease to its session.
    #[inline(always)]
    pub fn add_lease(&mut self, slot: Slot, package: &Package) {
        let session_index = self.of_session_mut(package.session);
        session_index.leases.insert(package.fence.0, slot);
        session_index.bytes += package.bytes();
        session_index.suspects += u32::from(package.suspect);
        if package.is_running() {
            session_index.running += 1;
            if session_index.alarm.is_none_or(|alarm| package.ticks < alarm) {
                self.arm_lease_timer(package.session, package.ticks);
            }
        }
    }

    /// Makes the session's lease timer fire no later than `due`.
    pub fn arm_lease_timer(&mut self, number: SessionNo, due: Ticks) {
        let alarm = &mut self.of_session_mut(number).alarm;
        if alarm.is_none_or(|alarm| due < alarm) {
            let before = alarm.replace(due);
            rearm(&mut self.timers, Timer::Lease(number), before, Some(due));
        }
    }

    /// Clears the index and timer of a closed session.
    pub fn forget_session(&mut self, number: SessionNo) {
        let SessionIndex { alarm, .. } = std::mem::take(self.of_session_mut(number));
        rearm(&mut self.timers, Timer::Lease(number), alarm, None);
    }

    /// Removes a lease from its session, and returns the session's index.
    #[inline(always)]
    pub fn remove_lease(&mut self, package: &Package) -> &SessionIndex {
        let session_index = &mut self.by_session[package.session as usize];
        session_index.leases.remove(package.fence.0);
        session_index.bytes -= package.bytes();
        session_index.suspects -= u32::from(package.suspect);
        session_index.running -= usize::from(package.is_running());
        session_index
    }

    /// How many classes there would be with this subscription.
    pub fn classes_with(&self, key: &ClassKey) -> usize {
        self.class_by_key.len() + usize::from(!self.class_by_key.contains_key(key))
    }

    pub fn join_class(&mut self, number: SessionNo, session: &Session) {
        let key = (session.queues.clone(), session.kinds.clone(), session.queue_kinds.clone(), session.runs_batches);
        let class = match self.class_by_key.get(&key) {
            Some(class) => *class,
            None => {
                // Class numbers affect no ordering, so any free one will do.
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
            let queue_index = get_or_grow(&mut self.by_queue, *queue as usize);
            if let Err(place) = queue_index.classes.binary_search(&class) {
                queue_index.classes.insert(place, class);
                self.resubscribed.insert(*queue);
            }
            queue_index.sessions += 1;
        }
        self.update_limited(number, session);
        let session_index = self.of_session_mut(number);
        session_index.class = class;
        session_index.names =
            Some(Arc::new(Holder { worker: session.worker.clone(), session: Some(session.id.clone()) }));
    }

    /// See [`SessionIndex::limited`].
    pub fn update_limited(&mut self, number: SessionNo, session: &Session) {
        self.of_session_mut(number).limited = session.queues.iter().any(|queue| self.of_queue(*queue).limited);
    }

    pub fn leave_class(&mut self, number: SessionNo, session: &Session) {
        self.withdraw(number);
        let class_no = self.of_session(number).class;
        let class = &mut self.classes[class_no as usize];
        class.sessions -= 1;
        let empty = class.sessions == 0;
        if empty {
            let key = std::mem::take(&mut class.key);
            self.class_by_key.remove(&key);
        }
        for queue in &session.queues {
            let queue_index = self.of_queue_mut(*queue);
            queue_index.sessions -= 1;
            if empty {
                queue_index.classes.retain(|class| *class != class_no);
                self.resubscribed.insert(*queue);
            }
        }
    }

    /// Removes the session from those with credit.
    fn withdraw(&mut self, number: SessionNo) {
        let session_index = self.of_session_mut(number);
        let (place, without_suspect, class) =
            (session_index.rank.take(), std::mem::take(&mut session_index.without_suspect), session_index.class);
        if let Some(place) = place {
            self.classes[class as usize].places(without_suspect).remove(&place);
        }
    }

    /// Re-ranks a session by its credit. Call it after any change to the session, with the state's `leader_index`.
    #[inline(always)]
    pub fn refresh(&mut self, leader_index: u64, number: SessionNo, session: &Session) {
        let session_index = &mut self.by_session[number as usize];
        // Withheld credit counts as used, or reclaimed packages would return to the same session.
        let used = (session_index.leases.len() as u32).saturating_add(session.withheld);
        let runs_suspect_alone = session.runs_batches && session_index.suspects > 0;
        // Partial batches can occupy every slot. Their worker shows that by a release, until it asks for credit again.
        let is_busy =
            || session_index.leases.len() >= session.max_running() || (session.runs_batches && session.withheld > 0);
        let has_credit = session.is_attached(leader_index)
            && !session.draining
            && !session.silent
            && !runs_suspect_alone
            && (used < session.max_in_flight || mutant::is(Mutant::CreditWithoutEnd))
            && !(session_index.limited && is_busy())
            && session_index.bytes < session.max_in_flight_bytes;
        let place = has_credit.then(|| Rank {
            share: ((u64::from(used) << 16) / u64::from(session.max_in_flight)) as u32,
            served: session.served,
            session: number,
        });
        let without_suspect =
            has_credit && session_index.suspects == 0 && (!session.runs_batches || session_index.leases.is_empty());
        if session_index.rank == place && session_index.without_suspect == without_suspect {
            return;
        }
        let gained =
            (has_credit && session_index.rank.is_none()) || (without_suspect && !session_index.without_suspect);
        let class = &mut self.classes[session_index.class as usize];
        if let Some(before) = std::mem::replace(&mut session_index.rank, place) {
            class.places(session_index.without_suspect).remove(&before);
        }
        session_index.without_suspect = without_suspect;
        if let Some(place) = place {
            class.places(without_suspect).insert(place);
        }
        if gained {
            for queue in &session.queues {
                if self.by_queue[*queue as usize].ready > 0 {
                    self.candidates.insert(*queue);
                }
            }
        }
    }

    /// Detaches every session after a leader change.
    pub fn detach_all(&mut self) {
        for class in &mut self.classes {
            let (without_suspect, with_suspect) =
                (std::mem::take(&mut class.without_suspect), std::mem::take(&mut class.with_suspect));
            for place in without_suspect.iter().chain(with_suspect.iter()) {
                let session_index = &mut self.by_session[place.session as usize];
                session_index.rank = None;
                session_index.without_suspect = false;
            }
        }
    }
}
