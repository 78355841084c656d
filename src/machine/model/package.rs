//! A stored package: its state, lease and history. What its submitter set is in its [body](super::body).

use std::num::NonZeroU64;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock};

use wharf_base::proto::internal::Stranded;
use wharf_base::types::{Blob, Fence, Revision, State as Phase, Ticks, Wall};

use crate::model::body::PackageBody;
use crate::model::claim::Claim;
use crate::model::command::Authority;
use crate::model::run::Run;
use crate::model::scheduling::{Input, Inputs, SharedResult};
use crate::model::settings::Settings;
use crate::model::view::FailureView;
use crate::model::{NONE, QueueNo, SessionNo};

/// It dereferences to its [`Activity`], which the first write allocates.
#[derive(Clone, Debug)]
pub struct Package {
    pub body: PackageBody,
    pub queue: QueueNo,
    pub phase: Phase,
    /// Its priority, determined when it last became ready, or a higher level (see `lifecycle::depth`).
    pub level: u8,
    /// It was running when a worker died.
    pub suspect: bool,
    /// How the lease `settled` ended.
    pub settlement: Settlement,
    pub seq: u64,
    pub content_hash: u64,
    pub create_revision: Revision,
    /// None is the same as [`Activity::NONE`], which is what most of a backlog has.
    pub activity: Option<Box<Activity>>,
}

/// What has happened to a package since it was submitted.
#[derive(Clone, Debug, PartialEq)]
pub struct Activity {
    /// The holder, while LEASED.
    pub session: SessionNo,
    pub attempts: u32,
    /// The current or last lease.
    pub fence: Fence,
    /// The last lease that its holder settled.
    pub settled: Fence,
    /// LEASED: when the lease ends, or 0 if it is only prefetched. SCHEDULED: when the backoff ends, or 0 if it waits
    /// for anything else. Finished: when it finished.
    pub ticks: Ticks,
    /// The revision of its last change, or 0. See [`Package::revision`].
    pub changed: Revision,
    /// Assigned from [`State::next_finish`](super::state::State::next_finish) when it finishes.
    pub finish_seq: u64,
    /// While it is READY, and next in its group or back from a snooze: its position in the queue's ready order. Otherwise 0.
    pub turn: u64,
    /// Shared by packages that finish together and have no other extra fields.
    pub extra: Option<triomphe::Arc<Extra>>,
}

impl Activity {
    pub const NONE: Self = Self {
        session: NONE,
        attempts: 0,
        fence: Fence(0),
        settled: Fence(0),
        ticks: Ticks(0),
        changed: Revision(0),
        finish_seq: 0,
        turn: 0,
        extra: None,
    };

    #[inline(never)]
    fn allocate() -> Box<Self> {
        Box::new(Self::NONE)
    }
}

impl Deref for Package {
    type Target = Activity;

    #[inline(always)]
    fn deref(&self) -> &Activity {
        static INACTIVE: Activity = Activity::NONE;
        self.activity.as_deref().unwrap_or(&INACTIVE)
    }
}

impl DerefMut for Package {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Activity {
        self.activity.get_or_insert_with(Activity::allocate)
    }
}

/// A snapshot stores a package's turn among its extra fields, so each package that has had a turn needs some.
static EMPTY_EXTRA: LazyLock<triomphe::Arc<Extra>> = LazyLock::new(Default::default);

impl Extra {
    pub fn into_shared(self) -> triomphe::Arc<Self> {
        if self == **EMPTY_EXTRA { EMPTY_EXTRA.clone() } else { self.into() }
    }
}

/// Fields that few waiting packages need.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Extra {
    /// Shared with the package's change events.
    pub carried: Option<Arc<Carried>>,
    pub run: Option<Arc<Run>>,
    /// It does not count against budgets, because parking must not use the space that it waits for.
    pub claim: Option<Arc<Claim>>,
    /// See `lifecycle::stranded`.
    pub stranded: Option<Box<Stranded>>,
    /// The number of leases before the current or last one.
    pub redeliveries: u32,
    /// A parent has waited for it, and finds it again by its id.
    pub is_awaited: bool,
    pub result_evicted: bool,
    /// How often reconnecting has renewed the current lease since it was last extended.
    pub renewals: u8,
    /// How often it vanished with a worker, uncounted, since a worker last reported an outcome.
    pub losses: u8,
    /// For a suspect: the largest batch that it may run in. 0: it runs alone.
    pub(crate) suspect_batch: u8,
    /// For a dead letter: the revision of the batch that a redrive returns it to. 0: none.
    pub former_batch: u64,
    /// A schedule created it, so its `wharf.schedule` label can be trusted.
    pub from_schedule: bool,
    /// Dead letters and redriven copies inherit it.
    pub(crate) authority: Option<KeptAuthority>,
    /// When the current lease started to count against `max_run`, if it has. For a lease that waits for a batch's slot: when
    /// it took its rate limit tokens.
    pub leased: Option<LeaseStart>,
    pub finish: Wall,
    /// The last holder's name, kept once it is finished.
    pub worker: Option<Arc<str>>,
}

/// An [`Authority`] without the fields that only admission uses, which keeps [`Extra`] within the size that it is charged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct KeptAuthority {
    submitter: u64,
    no_cancel: bool,
    no_queue: bool,
    no_subject: bool,
    forged_labels: bool,
    hides_queue: bool,
}

impl From<Authority> for KeptAuthority {
    fn from(authority: Authority) -> Self {
        let Authority {
            submitter,
            no_cancel,
            no_queue,
            no_subject,
            forged_labels,
            hides_queue,
            continuation: _,
            depth: _,
        } = authority;
        Self { submitter, no_cancel, no_queue, no_subject, forged_labels, hides_queue }
    }
}

impl From<KeptAuthority> for Authority {
    fn from(kept: KeptAuthority) -> Self {
        let KeptAuthority { submitter, no_cancel, no_queue, no_subject, forged_labels, hides_queue } = kept;
        Self { submitter, no_cancel, no_queue, no_subject, forged_labels, hides_queue, continuation: false, depth: 0 }
    }
}

/// A time whose `Option` takes eight bytes, which keeps [`Extra`] within the size that it is charged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LeaseStart(NonZeroU64);

impl LeaseStart {
    pub fn new(ticks: Ticks) -> Self {
        Self(NonZeroU64::MIN.saturating_add(ticks.0))
    }

    pub fn ticks(self) -> Ticks {
        Ticks(self.0.get() - 1)
    }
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

/// Data that a package acquires after it is submitted.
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
    #[inline(always)]
    pub fn revision(&self) -> Revision {
        self.changed.max(self.create_revision)
    }

    /// Its extra fields, unless they are known to be empty.
    #[inline(always)]
    pub fn own_extra(&self) -> Option<&Extra> {
        self.extra.as_deref().filter(|extra| !std::ptr::eq(*extra, &**EMPTY_EXTRA))
    }

    /// Creates or unshares the extra fields for writing.
    pub fn extra(&mut self) -> &mut Extra {
        triomphe::Arc::make_mut(self.extra.get_or_insert_default())
    }

    pub fn carried(&self) -> Option<&Arc<Carried>> {
        self.extra.as_ref()?.carried.as_ref()
    }

    /// Creates or unshares the carried data for writing.
    pub fn carried_mut(&mut self) -> &mut Carried {
        Arc::make_mut(self.extra().carried.get_or_insert_default())
    }

    /// Bytes that count against budgets.
    pub fn bytes(&self) -> u64 {
        let acquired = self.carried().map_or(0, |carried| carried.bytes())
            + self.run().map_or(0, |run| run.bytes() + run.job_failure_bytes());
        (self.body.bytes() + acquired + OVERHEAD_BYTES) as u64
    }

    #[inline(always)]
    pub fn authority(&self) -> Option<Authority> {
        self.extra.as_ref()?.authority.map(Authority::from)
    }

    /// Whether the last worker that reported on it could not run it. See `lifecycle::unrunnable`.
    pub(crate) fn is_unrunnable(&self) -> bool {
        self.own_failure().is_some_and(FailureView::is_unrunnable)
    }

    /// See [`Extra::losses`].
    pub fn losses(&self) -> u8 {
        self.extra.as_ref().map_or(0, |extra| extra.losses)
    }

    /// See [`Extra::renewals`].
    pub fn renewals(&self) -> u8 {
        self.extra.as_ref().map_or(0, |extra| extra.renewals)
    }

    /// Clears the evidence that it crashes workers.
    #[inline(always)]
    pub fn clear_suspicion(&mut self) {
        self.suspect = false;
        if self.extra.as_ref().is_some_and(|extra| extra.losses > 0 || extra.suspect_batch > 0) {
            (self.extra().losses, self.extra().suspect_batch) = (0, 0);
        }
    }

    /// The position of a READY package in its queue's ready order. None: its group holds it back.
    #[inline(always)]
    pub fn position(&self) -> Option<u64> {
        let turn = Some(self.turn).filter(|turn| *turn != 0);
        turn.or(self.body.group().is_none().then_some(self.seq))
    }

    pub fn begin_turn(&mut self, turn: u64) {
        self.extra.get_or_insert_with(|| EMPTY_EXTRA.clone());
        self.turn = turn;
    }

    /// LEASED and being worked on.
    pub fn is_running(&self) -> bool {
        self.phase == Phase::Leased && self.ticks.0 != 0
    }

    /// Starts the lease timer, capped by the queue's `max_run`. A reconnecting worker gets half a lease (`parts` = 2).
    #[inline(always)]
    pub fn start_running(&mut self, settings: &Settings, now: Ticks, parts: u64) {
        if self.ticks.0 == 0 && self.own_extra().is_some() {
            self.extra().leased = None;
            self.extra().renewals = 0;
        }
        let end = now.plus((settings.first_lease_ms() / parts).max(1));
        self.ticks = self.ticks.max(self.capped(settings.max_run_ms, now, end));
    }

    /// Caps a lease's `end` by `max_run_ms` (0: no cap). A cap that was set during the lease counts from `now`.
    pub fn capped(&mut self, max_run_ms: u64, now: Ticks, end: Ticks) -> Ticks {
        if max_run_ms == 0 {
            return end;
        }
        let begin = self.extra().leased.get_or_insert(LeaseStart::new(now)).ticks();
        end.min(begin.plus(max_run_ms))
    }

    /// Final in its own queue, with a copy elsewhere.
    pub fn moved(&self) -> bool {
        self.carried().is_some_and(|carried| carried.moved_to.is_some())
    }

    /// Finished and subject to retention. DEAD and stranded packages stay until they are moved or resolved.
    pub fn is_removable(&self) -> bool {
        self.phase.is_finished() && (self.phase != Phase::Dead || self.moved()) && !self.is_stranded()
    }

    /// CANCELLED because a dependency died, and able to return.
    #[inline(always)]
    pub(crate) fn is_stranded(&self) -> bool {
        self.phase == Phase::Cancelled && self.extra.as_ref().is_some_and(|extra| extra.stranded.is_some())
    }

    /// The creation revisions of the records whose return it waits for.
    pub(crate) fn dead_dependencies(&self) -> &[u64] {
        self.extra.as_ref().and_then(|extra| extra.stranded.as_ref()).map_or(&[], |stranded| &stranded.dead)
    }

    /// Dead, or stranded only because its unique key was held when its dependencies returned.
    pub(crate) fn is_retriable(&self) -> bool {
        self.is_dead() || (self.is_stranded() && self.dead_dependencies().is_empty())
    }

    #[inline(always)]
    pub fn is_from_schedule(&self) -> bool {
        self.extra.as_ref().is_some_and(|extra| extra.from_schedule)
    }

    #[inline(always)]
    pub fn checkpoint(&self) -> Blob {
        self.carried().map(|carried| carried.checkpoint.clone()).unwrap_or_default()
    }

    pub fn shared_results(&self) -> impl Iterator<Item = SharedResult> {
        self.each_input().filter_map(|input| SharedResult::of(&input.result))
    }

    #[inline(always)]
    pub fn inputs(&self) -> Inputs {
        self.carried()?.inputs.clone()
    }

    pub(crate) fn each_input(&self) -> impl Iterator<Item = &Input> {
        self.carried().and_then(|carried| carried.inputs.as_deref()).into_iter().flatten()
    }

    /// Whether it waits for a dependency, or for the previous holder of its unique key.
    pub fn awaits_inputs(&self) -> bool {
        self.each_input().any(|input| input.awaits != 0)
    }

    /// The creation revisions of the dependencies and children that it still waits for.
    pub fn awaited(&self) -> impl Iterator<Item = u64> {
        let dependencies = self.each_input().map(|input| input.awaits).filter(|awaits| *awaits != 0);
        dependencies.chain(self.awaited_children().map(|child| child.create_revision))
    }
}

/// The cost of a package beyond its variable-length fields. Part of the machine version.
pub const OVERHEAD_BYTES: usize = 256;

impl Carried {
    /// The size of the variable-length fields.
    pub(crate) fn bytes(&self) -> usize {
        let failure = self.failure.as_ref().map_or(0, |failure| failure.message.len() + failure.code.len());
        self.checkpoint.len() + self.result.len() + failure + Input::bytes_of(&self.inputs)
    }
}
