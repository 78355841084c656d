//! The index of one queue: its orders, kinds and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wharf_base::types::{State as Phase, Ticks, Wall};

use crate::index::flow::KindLimits;
use crate::index::group::Group;
use crate::index::quotas::Charge;
use crate::index::sessions::ClassNo;
use crate::model::package::Package;
use crate::model::profile::{Profile, Shape};
use crate::model::queue::Queue;
use crate::model::scheduling::SharedResult;
use crate::model::{QueueNo, Slot};
use crate::tables::ids::Ids;
use crate::tables::ordered::Ordered;
use crate::tables::ready::{Head, Ready};

type HeldKey = (Arc<str>, Option<Arc<str>>, u64);

/// The ready orders of ordinary packages, and of those suspected of crashing workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReadyOrders {
    pub plain: Ready,
    pub suspects: Ready,
}

impl ReadyOrders {
    pub fn of(&self, suspect: bool) -> &Ready {
        if suspect { &self.suspects } else { &self.plain }
    }

    pub fn of_mut(&mut self, suspect: bool) -> &mut Ready {
        if suspect { &mut self.suspects } else { &mut self.plain }
    }
}

/// A package kind that is present in a queue.
#[derive(Clone, Debug)]
pub struct Kind {
    /// Packages of this kind in the queue, in any state.
    pub packages: u64,
    /// Maintained only while `has_kind_lanes` is set. See [`QueueIndex::lane`].
    pub(crate) lane: ReadyOrders,
    /// Shared by the packages without options.
    pub profile: Profile,
    /// That of the last package with options, which the next one probably shares. It affects only the use of memory.
    pub(crate) last_shape: Arc<Shape>,
}

impl Kind {
    #[inline(always)]
    pub(crate) fn add(&mut self, profile: &Profile) {
        self.packages += 1;
        if profile.has_options() && !Arc::ptr_eq(&self.last_shape, profile.shape()) {
            self.last_shape = profile.shape().clone();
        }
    }
}

/// A queue's orders and counts.
#[derive(Clone, Debug, Default)]
pub struct QueueIndex {
    /// The ids of packages and tombstones.
    pub ids: Ids,
    /// Every package, in submit order.
    pub by_seq: Ordered,
    pub all: ReadyOrders,
    pub kinds: BTreeMap<Arc<str>, Kind>,
    /// Whether each kind has its own lane. This holds from when a second kind appears until the queue is empty.
    pub(crate) has_kind_lanes: bool,
    /// Packages subject to retention by age, count and bytes, in removal order.
    pub finished: Ordered,
    pub finished_bytes: u64,
    /// DEAD and not moved.
    pub dead: Ordered,
    /// CANCELLED, and able to return with a dependency.
    pub stranded: u64,
    /// The dead letters, in any state.
    pub letters: u64,
    /// The number of retained finished packages, indexed by state.
    pub kept: [u64; 8],
    pub scheduled: u64,
    /// The parts of `scheduled` that are in a backoff, and suspended.
    pub retrying: u64,
    pub suspended: u64,
    /// The messages in the mailboxes of unfinished packages.
    pub unread_messages: u64,
    pub ready: u64,
    pub leased: u64,
    pub bytes: u64,
    /// The part of `bytes` in payloads that can move to disk.
    pub movable_bytes: u64,
    /// As in the index of all queues.
    pub overhead: u64,
    pub finished_overhead: u64,
    pub charge: Charge,
    /// The subscriptions to this queue, sorted. Each grant scans them.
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
    pub dead_alarm: Option<Wall>,
    /// An alert monitors its depth or age.
    pub watched: bool,
    /// It is in `Index::touched`.
    pub touched: bool,
    /// Groups with unfinished or DEAD packages. Nothing may depend on their order.
    pub groups: hashbrown::HashMap<Arc<str>, Group, foldhash::fast::RandomState>,
    /// The READY packages of all groups, in submit order.
    pub grouped: Ordered,
    /// Unfinished packages, by unique key, the kind to which that is limited, and sequence.
    pub unique: BTreeMap<HeldKey, Slot>,
    /// The queue has a rate limit, of its own or for groups.
    pub limited: bool,
    /// Its own rate limit allows no start.
    pub throttled: bool,
    /// The keys of its buckets, by when they are due.
    pub buckets: BTreeSet<(Ticks, Arc<str>)>,
    pub bucket_timer: Option<Ticks>,
    /// The keys of its pauses, by when they end.
    pub pauses: BTreeSet<(Ticks, Arc<str>)>,
    pub pause_timer: Option<Ticks>,
    pub kind_limits: Option<Box<KindLimits>>,
}

impl QueueIndex {
    /// Adds a READY package to the ready orders, unless its group holds it back.
    #[inline(always)]
    pub fn enter_ready(&mut self, slot: Slot, package: &Package) {
        let Some(seq) = package.position() else { return };
        let head = Head { level: package.level, seq, slot };
        self.change_ready(package, |ready| ready.insert(head));
    }

    #[inline(always)]
    pub fn leave_ready(&mut self, package: &Package) {
        let Some(seq) = package.position() else { return };
        self.change_ready(package, |ready| ready.remove(package.level, seq));
    }

    /// Changes the ready orders that the package belongs in.
    #[inline(always)]
    fn change_ready(&mut self, package: &Package, change: impl Fn(&mut Ready)) {
        let head = self.kind_limits.is_some().then(|| self.unlimited_head(package));
        change(self.all.of_mut(package.suspect));
        if self.has_kind_lanes
            && let Some(kind) = self.kinds.get_mut(package.body.kind())
        {
            change(kind.lane.of_mut(package.suspect));
        }
        if let Some(before) = head {
            self.update_unlimited_head(package, before);
        }
    }

    /// Recomputes what follows from the queue's rate limits.
    pub fn index_rate_limits(&mut self, queue: &Queue) {
        self.limited = queue.settings.prevents_prefetch();
        self.throttled = queue.is_throttled("");
        self.buckets = queue.buckets.iter().map(|(key, bucket)| (bucket.due, key.clone())).collect();
    }

    /// Ready packages that only wait for a worker, as far as that is cheap to know.
    pub fn backlog(&self) -> u64 {
        if self.limited { 0 } else { self.ready - self.grouped.len() as u64 }
    }

    /// The number of unfinished packages, which keep a sealed queue from ending.
    pub fn live(&self) -> u64 {
        self.scheduled + self.ready + self.leased
    }

    /// What counts against `max_packages`.
    pub fn counted(&self) -> u64 {
        self.live() + self.dead.len() as u64 + self.stranded
    }

    /// Adds the queue to `touched` if an alert monitors it. Called when its counts change.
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

    /// The ready packages of one kind. Most queues have a single kind, and use `all` for it.
    pub fn lane<'a>(&'a self, kind: &'a Kind) -> &'a ReadyOrders {
        if self.has_kind_lanes { &kind.lane } else { &self.all }
    }

    /// Registers a kind, for its first package.
    pub(crate) fn add_kind(&mut self, first: &Profile) {
        if !self.has_kind_lanes {
            // There is at most one kind so far. Copying its lane once is cheaper than having maintained two.
            self.kinds.values_mut().for_each(|kind| kind.lane = self.all.clone());
        }
        self.has_kind_lanes = !self.kinds.is_empty();
        let (profile, last_shape) = (first.plain(), first.shape().clone());
        self.kinds
            .insert(first.kind().clone(), Kind { packages: 1, lane: ReadyOrders::default(), profile, last_shape });
    }
}
