//! What is stored: the whole of it goes into a snapshot, and nothing else does.
//!
//! Cloning is cheap (pages are shared), which is how a snapshot is taken. Everything that can be
//! computed from it lives in [`super::index`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use wharf_base::proto::internal;
use wharf_base::types::{Blob, Cause, Epoch, Fence, QueueName, Revision, State as Phase, Ticks, Wall};

use super::access::Access;
use super::scheduling::{Bucket, Cascade};
use super::settings::{Cluster, Settings};
use super::tables::{Slab, slab};
use super::tombstones::Tombstones;
use super::view::{AttributeView, BatchView, FailureView, Inputs, PackageBody, ScheduleView};

/// Numbers of slots in the tables.
pub type Slot = u32;
pub type QueueNo = u32;
pub type SessionNo = u32;
/// No slot, no session.
pub const NONE: u32 = slab::NONE;

/// A page fills a block of 4 KiB, with the count of its references: who writes to a slot looks at both, in one page of memory.
pub type Packages = Slab<Package, { ((4 << 10) - size_of::<usize>()) / size_of::<slab::Slot<Package>>() }>;
pub type Queues = Slab<Queue, 16>;
pub type Sessions = Slab<Session, 32>;

#[derive(Clone, Debug)]
pub struct State {
    /// The last applied entry.
    pub index: u64,
    pub term: u64,
    pub version: u32,
    pub cluster: Cluster,
    pub ticks: Ticks,
    pub wall: Wall,
    pub revision: Revision,
    /// Given to each package at submit; its place in line for ever.
    pub next_seq: u64,
    /// Given to each package as it finishes; the order in which they go.
    pub next_finish: u64,
    /// Counts grants over all queues: who was served last.
    pub grants: u64,
    /// The queue whose turn it is.
    pub cursor: QueueNo,
    /// Where the last `LeaderStarted` stands: sessions attached before are detached.
    pub leader_index: u64,
    pub leader_ticks: Ticks,
    /// The grace after that still runs.
    pub failover_armed: bool,
    /// Closing what did not come back after a change of leader: the next session to look at.
    pub stale_cursor: Option<SessionNo>,
    pub next_sweep: u64,
    /// When a topology was applied last; 0: never.
    pub declared: Revision,
    /// The smallest memory limit among the members. 0: none.
    pub node_memory: u64,
    pub access: Arc<Access>,
    /// 0: never.
    pub last_backup: Wall,
    pub sweeps: BTreeMap<u64, Sweep>,
    pub packages: Packages,
    pub queues: Queues,
    pub sessions: Sessions,
    /// By name.
    pub routes: BTreeMap<QueueName, Arc<Route>>,
    /// By name.
    pub attributes: BTreeMap<Arc<str>, Arc<AttributeView>>,
    pub alerts: BTreeMap<QueueName, Arc<Alert>>,
    /// The nodes' alarms that stand, with what they say, as the leader reported them; empty while no alert
    /// wants to know.
    pub node_alarms: BTreeMap<String, String>,
    pub schedules: BTreeMap<QueueName, Arc<ScheduleView>>,
    pub batches: BTreeMap<Arc<str>, Arc<BatchView>>,
    /// Oldest first.
    pub cascades: VecDeque<Cascade>,
}

impl State {
    pub fn new() -> Self {
        Self {
            index: 0,
            term: 0,
            version: 1,
            cluster: Cluster::default(),
            ticks: Ticks(0),
            wall: Wall(0),
            revision: Revision(0),
            next_seq: 0,
            next_finish: 0,
            grants: 0,
            cursor: 0,
            leader_index: 0,
            leader_ticks: Ticks(0),
            failover_armed: false,
            stale_cursor: None,
            next_sweep: 1,
            declared: Revision(0),
            node_memory: 0,
            access: Arc::default(),
            last_backup: Wall(0),
            sweeps: BTreeMap::new(),
            packages: Slab::new(),
            queues: Slab::new(),
            sessions: Slab::new(),
            routes: BTreeMap::new(),
            attributes: BTreeMap::new(),
            alerts: BTreeMap::new(),
            node_alarms: BTreeMap::new(),
            schedules: BTreeMap::new(),
            batches: BTreeMap::new(),
            cascades: VecDeque::new(),
        }
    }

    pub fn stamps(&self) -> Stamps {
        Stamps { ticks: self.ticks, wall: self.wall }
    }

    /// The next revision.
    pub fn bump(&mut self) -> Revision {
        self.revision.0 += 1;
        self.revision
    }
}

/// Both clocks of the state, for who changes a part of it meanwhile.
#[derive(Clone, Copy, Debug)]
pub struct Stamps {
    pub ticks: Ticks,
    pub wall: Wall,
}

impl Stamps {
    /// What the calendar will show then, if it goes as ticks do.
    pub fn wall_of(self, later: Ticks) -> Wall {
        self.wall.plus(later.since(self.ticks))
    }
}

/// A package. Only what its submitter set, where it stands, and what happened to it.
#[derive(Clone, Debug, PartialEq)]
pub struct Package {
    pub body: PackageBody,
    pub queue: QueueNo,
    /// Who holds it, while LEASED.
    pub session: SessionNo,
    pub attempts: u32,
    pub phase: Phase,
    /// Its priority, settled when it last became ready.
    pub level: u8,
    /// It was in hand when a worker died.
    pub suspect: bool,
    /// How the lease `settled` ended.
    pub settlement: Settlement,
    pub seq: u64,
    pub content_hash: u64,
    /// The current or last lease.
    pub fence: Fence,
    /// The last lease that its holder settled.
    pub settled: Fence,
    /// LEASED: when the lease ends, 0 if not in hand. SCHEDULED: when the backoff ends, 0 if it waits for
    /// `not_before`. Finished: when it finished.
    pub ticks: Ticks,
    pub create_revision: Revision,
    pub revision: Revision,
    /// Given as it finishes: see [`State::next_finish`].
    pub finish_seq: u64,
    /// Shared by those that end together, and have nothing else.
    pub rare: Option<triomphe::Arc<Rare>>,
}

/// What few packages have while they wait.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rare {
    /// Shared with the changes that tell of it. None: nothing.
    pub carried: Option<Arc<Carried>>,
    pub result_evicted: bool,
    /// How often reconnecting has renewed the current lease since it was last extended.
    pub renewals: u8,
    /// How often it vanished with a worker, uncounted, since a worker last reported an outcome.
    pub losses: u8,
    /// While it is READY and next in its group: its position in the queue's ready order. Otherwise 0.
    pub turn: u64,
    /// Since when the current lease counts against `max_run`; none: it does not yet.
    pub leased: Option<Ticks>,
    pub finish: Wall,
    /// The last holder's name, kept once it is finished.
    pub worker: Option<Arc<str>>,
}

/// How a holder ended its lease; repeating it gives the same answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Settlement {
    #[default]
    None = 0,
    Done = 1,
    Failed = 2,
    Released = 3,
}

/// What a package got on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Carried {
    pub checkpoint: Blob,
    pub result: Blob,
    pub result_content_type: Option<Arc<str>>,
    pub moved_to: Option<Arc<str>>,
    pub failure: Option<Arc<FailureView>>,
    pub inputs: Inputs,
}

impl Package {
    /// To be changed: its own from now on.
    pub fn rare(&mut self) -> &mut Rare {
        triomphe::Arc::make_mut(self.rare.get_or_insert_default())
    }

    /// What it got on its way, if anything.
    pub fn carried(&self) -> Option<&Arc<Carried>> {
        self.rare.as_ref()?.carried.as_ref()
    }

    /// To be given something.
    pub fn carried_mut(&mut self) -> &mut Carried {
        Arc::make_mut(self.rare().carried.get_or_insert_default())
    }

    /// Bytes that count against budgets.
    pub fn bytes(&self) -> u64 {
        (self.body.bytes() + self.carried().map_or(0, |carried| carried.bytes()) + OVERHEAD_BYTES) as u64
    }

    /// See [`Rare::losses`].
    pub fn losses(&self) -> u8 {
        self.rare.as_ref().map_or(0, |rare| rare.losses)
    }

    /// See [`Rare::renewals`].
    pub fn renewals(&self) -> u8 {
        self.rare.as_ref().map_or(0, |rare| rare.renewals)
    }

    /// Forgets every sign that it kills workers.
    #[inline(always)]
    pub fn acquit(&mut self) {
        self.suspect = false;
        if self.losses() > 0 {
            self.rare().losses = 0;
        }
    }

    /// The position of a READY package in its queue's ready order. None: its group holds it back.
    #[inline(always)]
    pub fn position(&self) -> Option<u64> {
        match self.body.group() {
            None => Some(self.seq),
            Some(_) => self.rare.as_ref().map(|rare| rare.turn).filter(|turn| *turn != 0),
        }
    }

    /// It has left the ready order.
    #[inline(always)]
    pub fn end_turn(&mut self) {
        if self.rare.as_ref().is_some_and(|rare| rare.turn != 0) {
            self.rare().turn = 0;
        }
    }

    /// LEASED and being worked on.
    pub fn in_hand(&self) -> bool {
        self.phase == Phase::Leased && self.ticks.0 != 0
    }

    /// Starts its lease's time: a whole one, or half for who returns (`parts` = 2), within the queue's `max_run`.
    #[inline(always)]
    pub fn take_in_hand(&mut self, settings: &Settings, now: Ticks, parts: u64) {
        if self.ticks.0 == 0 && self.rare.is_some() {
            self.rare().leased = None;
            self.rare().renewals = 0;
        }
        let end = now.plus((settings.first_lease_ms() / parts).max(1));
        self.ticks = self.ticks.max(self.capped(settings.max_run_ms, now, end));
    }

    /// The end of its lease as `max_run` allows it (0: any). A cap that is younger than the lease counts from `now`.
    pub fn capped(&mut self, max_run_ms: u64, now: Ticks, end: Ticks) -> Ticks {
        if max_run_ms == 0 {
            return end;
        }
        let begin = *self.rare().leased.get_or_insert(now);
        end.min(begin.plus(max_run_ms))
    }

    /// Final in its own queue, with a copy elsewhere.
    pub fn moved(&self) -> bool {
        self.carried().is_some_and(|carried| carried.moved_to.is_some())
    }

    /// Finished and on its way out; DEAD ones stay until somebody decides.
    pub fn leaves(&self) -> bool {
        self.phase.is_finished() && (self.phase != Phase::Dead || self.moved())
    }
}

/// What a package costs besides what it carries. Fixed.
pub const OVERHEAD_BYTES: usize = 256;

#[derive(Clone, Debug)]
pub struct Queue {
    pub name: QueueName,
    pub settings: Settings,
    pub paused: bool,
    pub sealed: bool,
    /// Being deleted: nothing new.
    pub deleting: bool,
    pub revision: Revision,
    /// Lifetime counts.
    pub submitted: u64,
    pub completed: u64,
    pub cancelled: u64,
    pub expired: u64,
    /// Lifetime counts by cause (its number).
    pub lease_ends: [u64; 7],
    /// Grants from this queue; every so many take the oldest.
    pub grants: u64,
    /// Without a session: since then.
    pub idle_since: Ticks,
    pub tombstones: Tombstones,
    /// So many of them, the oldest, are from before the dedup window became shorter: they go by `old_until`.
    pub old_tombstones: u64,
    pub old_until: Ticks,
    /// The rate limits that have been used recently, by group. That of the whole queue has the empty key.
    pub buckets: BTreeMap<Arc<str>, Bucket>,
}

impl Queue {
    /// When the oldest tombstone goes.
    pub fn next_grave(&self) -> Option<Ticks> {
        let until = self.tombstones.front()?.until;
        Some(if self.old_tombstones > 0 { until.min(self.old_until) } else { until })
    }

    pub fn count_lease_end(&mut self, cause: Cause) {
        self.lease_ends[cause as usize] += 1;
    }
}

/// Where packages go that are published under matching subjects.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// As it was created, names in canonical form.
    pub stored: internal::Route,
    pub revision: Revision,
}

/// A rule that turns what happens into packages.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// As it was created, names in canonical form.
    pub stored: internal::Alert,
    /// Of its creation; no other alert ever has it.
    pub revision: Revision,
    /// How often it fired.
    pub fired: u64,
    pub last: Option<Wall>,
    /// It does not fire before.
    pub next: Ticks,
    /// Its queue is past the threshold.
    pub raised: bool,
    /// What was told to be past its threshold, or to stand, and not yet to be over.
    pub told: BTreeSet<String>,
    /// Events that are not told yet, and the latest of them.
    pub waiting: u64,
    pub latest: Happening,
}

/// One event.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Happening {
    pub queue: String,
    /// Of the package or session; empty: none.
    pub id: String,
    pub detail: String,
}

/// A worker's registration.
#[derive(Clone, Debug, PartialEq)]
pub struct Session {
    pub id: Arc<str>,
    pub worker: Arc<str>,
    /// The principal that opened it. Empty: anonymous.
    pub owner: Arc<str>,
    pub epoch: Epoch,
    /// By number, each once.
    pub queues: Vec<QueueNo>,
    /// By name, each once; empty: all.
    pub kinds: Vec<Arc<str>>,
    pub labels: Vec<(String, String)>,
    pub max_in_flight: u32,
    pub max_in_flight_bytes: u64,
    /// 0: all it holds.
    pub concurrency: u32,
    /// Served by single calls: attached only while one waits for work. What it holds is all in hand and
    /// runs on without a stream.
    pub unary: bool,
    /// The log index of its last Hello.
    pub attached: u64,
    /// Its stream broke at this time.
    pub detached: Option<Ticks>,
    pub draining: bool,
    /// A lease timed out in its hands: nothing until it is heard from.
    pub silent: bool,
    /// Credit that comes back with its next Done, Fail or SetCredit.
    pub withheld: u32,
    /// The grant that served it last.
    pub served: u64,
    /// The highest fence that it says has arrived; without a stream, the highest that it was given.
    pub received: Fence,
    pub open: Wall,
}

impl Session {
    /// It has a live stream, as far as the state knows: not broken, and no new leader since its Hello. `leader_index`: see [`State`].
    pub fn is_attached(&self, leader_index: u64) -> bool {
        self.detached.is_none() && self.attached >= leader_index
    }

    /// How many packages may be in hand at once.
    pub fn hands(&self) -> usize {
        if self.concurrency == 0 { usize::MAX } else { self.concurrency as usize }
    }

    /// Whether its subscription means this package.
    pub fn takes(&self, package: &Package) -> bool {
        let kind = package.body.kind();
        self.queues.binary_search(&package.queue).is_ok() && (self.kinds.is_empty() || self.kinds.contains(kind))
    }
}

/// Work too large for one command. Touches only what existed when it began.
#[derive(Clone, Debug, PartialEq)]
pub struct Sweep {
    pub work: Work,
    pub queue: QueueNo,
    /// Younger packages are left alone.
    pub begin: Revision,
    /// The next slot to look at, below `end`.
    pub cursor: Slot,
    pub end: Slot,
    pub changed: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Work {
    /// Bit n: packages in the state with number n.
    Purge { phases: u32 },
    /// Everything goes, then the queue.
    Delete,
    /// DEAD packages, and dead-letter copies, go back to work. `to` empty: where they came from.
    Redrive { to: Option<QueueName>, left: u64 },
}
