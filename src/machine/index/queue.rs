//! What is computed of one queue: its orders, its kinds and its counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wharf_base::types::{State as Phase, Ticks};

use crate::index::group::Group;
use crate::index::sessions::ClassNo;
use crate::model::body::Profile;
use crate::model::package::Package;
use crate::model::queue::Queue;
use crate::model::scheduling::SharedResult;
use crate::model::{QueueNo, Slot};
use crate::tables::ids::Ids;
use crate::tables::ordered::Ordered;
use crate::tables::ready::{Head, Ready};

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
    /// Kept while kinds stand apart; see [`QueueIndex::lane`].
    pub(crate) lane: Lane,
    /// What those without options share.
    pub profile: Arc<Profile>,
}

/// A queue's orders and counts.
#[derive(Clone, Debug, Default)]
pub struct QueueIndex {
    /// Of packages and tombstones.
    pub ids: Ids,
    /// Every package, in the order of submit.
    pub by_seq: Ordered,
    pub all: Lane,
    pub kinds: BTreeMap<Arc<str>, Kind>,
    /// Each kind has a lane of its own: so from when there are packages of two kinds until there is none at all.
    pub(crate) has_kind_lanes: bool,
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
    /// Large results among the inputs of its packages, with the number of inputs that have each.
    pub results: BTreeMap<SharedResult, u64>,
    /// The part of `bytes` that counts these results a second or further time.
    pub repeated_result_bytes: u64,
    /// The number of unfinished packages of each schedule.
    pub schedule_runs: BTreeMap<Box<str>, u64>,
    /// The kinds that its workers subscribe to. Empty if it has no worker, or one that takes every kind.
    pub served_kinds: BTreeSet<Arc<str>>,
    /// The armed timers.
    pub finished_timer: Option<Ticks>,
    pub tombstone_timer: Option<Ticks>,
    pub idle_timer: Option<Ticks>,
    /// Some alert minds its depth or age.
    pub watched: bool,
    /// It stands among those that changed.
    pub touched: bool,
    /// Groups with unfinished or DEAD packages. Nothing may depend on their order.
    pub groups: hashbrown::HashMap<Arc<str>, Group, foldhash::fast::RandomState>,
    /// The READY packages of all groups, in the order of submit.
    pub grouped: Ordered,
    /// Unfinished packages, by unique key and sequence.
    pub unique: BTreeMap<(Arc<str>, u64), Slot>,
    /// The queue has a rate limit, of its own or for groups.
    pub limited: bool,
    /// Its own rate limit allows no start.
    pub throttled: bool,
    /// The keys of its buckets, by when they are due.
    pub buckets: BTreeSet<(Ticks, Arc<str>)>,
    pub bucket_timer: Option<Ticks>,
}

impl QueueIndex {
    /// Adds a READY package to the ready orders, unless its group holds it back.
    #[inline(always)]
    pub fn enter_ready(&mut self, slot: Slot, package: &Package) {
        let Some(seq) = package.position() else { return };
        let head = Head { level: package.level, seq, slot };
        self.all.of_mut(package.suspect).insert(head);
        if self.has_kind_lanes
            && let Some(kind) = self.kinds.get_mut(package.body.kind())
        {
            kind.lane.of_mut(package.suspect).insert(head);
        }
    }

    #[inline(always)]
    pub fn leave_ready(&mut self, package: &Package) {
        let Some(seq) = package.position() else { return };
        self.all.of_mut(package.suspect).remove(package.level, seq);
        if self.has_kind_lanes
            && let Some(kind) = self.kinds.get_mut(package.body.kind())
        {
            kind.lane.of_mut(package.suspect).remove(package.level, seq);
        }
    }

    /// Recomputes what follows from the queue's rate limits.
    pub fn index_rate_limits(&mut self, queue: &Queue) {
        self.limited = queue.settings.is_rate_limited();
        self.throttled = queue.is_throttled("");
        self.buckets = queue.buckets.iter().map(|(key, bucket)| (bucket.due, key.clone())).collect();
    }

    /// Ready packages that only wait for a worker, as far as that is cheap to know.
    pub fn backlog(&self) -> u64 {
        if self.limited { 0 } else { self.ready - self.grouped.len() as u64 }
    }

    /// What keeps a sealed queue from its end.
    pub fn live(&self) -> u64 {
        self.scheduled + self.ready + self.leased
    }

    /// What counts against `max_packages`.
    pub fn counted(&self) -> u64 {
        self.live() + self.dead.len() as u64
    }

    /// Its counts change, which some alert may want to know: then its `number` is among the `touched`.
    #[inline]
    pub(crate) fn touch(&mut self, number: QueueNo, touched: &mut Vec<QueueNo>) {
        if self.watched && !self.touched {
            self.touched = true;
            touched.push(number);
        }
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
        if self.has_kind_lanes { &kind.lane } else { &self.all }
    }

    /// Enters the first package of a kind.
    pub(crate) fn add_kind(&mut self, profile: Arc<Profile>) {
        if !self.has_kind_lanes {
            // At most one, which was alone until now: to copy all at once costs less than a second lane would have by now.
            self.kinds.values_mut().for_each(|kind| kind.lane = self.all.clone());
        }
        self.has_kind_lanes = !self.kinds.is_empty();
        self.kinds.insert(profile.kind.clone(), Kind { packages: 1, lane: Lane::default(), profile });
    }
}
