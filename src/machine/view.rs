//! What may be read of the state, as owned values that outlive the look.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triomphe::{ArcUnion, ArcUnionBorrow, ThinArc};
use wharf_base::proto::internal::{Alert, Attribute, QueueSettings, Route, Schedule};
use wharf_base::types::fetch::fetch_bytes;
use wharf_base::types::stored::StoredPayload;
use wharf_base::types::{Blob, Cause, Epoch, Fence, PackageId, QueueName, Revision, State, Wall, limits};

use crate::payloads::{SharedPayload, StoredRef};
pub use crate::scheduling::view::{BatchStatus, BatchView, Input, Inputs, Relations, ScheduleView};

/// What a package's submitter set; shared by reference between state, views and deliveries. There are
/// millions of them, so each is one allocation, and what many have in common stands apart.
#[derive(Clone)]
pub struct PackageBody(ThinArc<BodyHead, u8>);

/// A payload that is in a file, or in memory and shared by the copies of a publish.
type External = ArcUnion<StoredPayload, SharedPayload>;

struct BodyHead {
    profile: Arc<Profile>,
    id: PackageId,
    create: Wall,
    priority: Option<u8>,
    /// Of its payload, id and options: many ask for them.
    bytes: u32,
    /// Set if the payload is not behind this head.
    external: Option<External>,
}

/// What packages have in common: those of one queue and kind without options share theirs, and so do those that follow each
/// other with the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    pub queue: QueueName,
    pub kind: Arc<str>,
    pub options: BodyOptions,
}

/// What few submitters set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BodyOptions {
    pub content_type: Box<str>,
    pub labels: Box<[(Box<str>, Box<str>)]>,
    pub not_before: Option<Wall>,
    pub expire: Option<Wall>,
    pub max_attempts: Option<u32>,
    /// Where to tell of its end, whatever that is.
    pub reply_to: Option<QueueName>,
    /// Where its result goes: the name of a queue, or a subject.
    pub forward_to: Option<Box<str>>,
    /// Set if the package has a group, a unique key, a batch or dependencies.
    pub relations: Option<Box<Relations>>,
}

/// What a label takes in memory besides its texts. Fixed.
pub const LABEL_BYTES: usize = 32;

/// One package, whole. A tombstone gives only `queue`, `id`, `state` and `fence`.
#[derive(Clone, Debug)]
pub struct PackageView {
    /// None: only a tombstone is left.
    pub body: Option<PackageBody>,
    pub queue: QueueName,
    pub id: PackageId,
    pub state: State,
    pub priority: u32,
    pub max_attempts: u32,
    pub attempts: u32,
    pub fence: Fence,
    pub worker: Option<Arc<str>>,
    pub session: Option<Arc<str>>,
    /// In hand: when its lease ends, converted from ticks at the state's last stamps.
    pub lease_expire: Option<Wall>,
    /// SCHEDULED: when it is due.
    pub due: Option<Wall>,
    pub finish: Option<Wall>,
    pub checkpoint: Blob,
    pub result: Blob,
    pub result_content_type: Arc<str>,
    pub result_evicted: bool,
    pub moved_to: Option<Arc<str>>,
    pub last_failure: Option<FailureView>,
    pub inputs: Inputs,
    /// Its place in the order of submit, for ever; 0 of a tombstone and in a change.
    pub seq: u64,
    pub create_revision: Revision,
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureView {
    pub cause: Cause,
    pub message: Arc<str>,
    pub code: Arc<str>,
    pub time: Wall,
    pub worker: Arc<str>,
}

#[derive(Clone, Debug)]
pub struct QueueView {
    pub name: QueueName,
    /// Every field set: what is in force.
    pub settings: QueueSettings,
    pub paused: bool,
    pub sealed: bool,
    pub ended: bool,
    pub revision: Revision,
    pub scheduled: u64,
    pub ready: u64,
    pub leased: u64,
    /// Lifetime.
    pub completed: u64,
    pub dead: u64,
    /// Lifetime.
    pub cancelled: u64,
    /// Lifetime.
    pub expired: u64,
    /// Lifetime; for rates.
    pub submitted: u64,
    pub bytes: u64,
    /// For how long a package that is ready could have been worked on.
    pub oldest_ready_age_ms: u64,
    pub workers: u64,
    /// Lifetime, by cause (index = number of the cause).
    pub lease_ends: [u64; 7],
    /// Groups with unfinished or DEAD packages.
    pub groups: u64,
    /// Its rate limit allows no start now.
    pub throttled: bool,
}

#[derive(Clone, Debug)]
pub struct RouteView {
    pub route: Route,
    pub revision: Revision,
}

/// What a declared topology changes. Absent before: it is new; absent after: it goes.
#[derive(Clone, Debug, PartialEq)]
pub enum Difference {
    Queue { name: QueueName, before: Option<QueueSettings>, after: Option<QueueSettings> },
    Route { name: QueueName, before: Option<Route>, after: Option<Route> },
    Alert { name: QueueName, before: Option<Alert>, after: Option<Alert> },
    Schedule { name: QueueName, before: Option<Schedule>, after: Option<Schedule> },
}

/// An attribute, as it was set.
#[derive(Clone, Debug, PartialEq)]
pub struct AttributeView {
    pub attribute: Attribute,
    pub create_revision: Revision,
    pub revision: Revision,
    pub update: Wall,
    /// When its TTL ends.
    pub expire: Option<wharf_base::types::Ticks>,
}

#[derive(Clone, Debug)]
pub struct AlertView {
    pub alert: Alert,
    pub revision: Revision,
    /// Its threshold is crossed, or an alarm stands that it means.
    pub raised: bool,
    pub fired: u64,
    pub last: Option<Wall>,
    /// Events that the next firing will tell.
    pub waiting: u64,
}

#[derive(Clone, Debug)]
pub struct SessionView {
    pub session: Arc<str>,
    pub worker: Arc<str>,
    pub epoch: Epoch,
    pub status: SessionStatus,
    pub queues: Vec<QueueName>,
    pub kinds: Vec<Arc<str>>,
    pub labels: Vec<(String, String)>,
    pub max_in_flight: u32,
    pub max_in_flight_bytes: u64,
    pub concurrency: u32,
    pub leased: u32,
    pub leased_bytes: u64,
    /// Held beyond those in hand.
    pub prefetched: u32,
    pub open: Wall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionStatus {
    Attached,
    Detached,
    Draining,
    /// A lease timed out in its hands: nothing new until it is heard from.
    Silent,
}

/// The state at a glance.
#[derive(Clone, Debug)]
pub struct Summary {
    pub revision: Revision,
    pub applied_index: u64,
    pub ticks: wharf_base::types::Ticks,
    pub wall: Wall,
    pub machine_version: u32,
    pub queues: u64,
    pub packages: u64,
    /// What counts against the memory budget.
    pub packages_bytes: u64,
    /// Payloads that do not count against it, because they can move to disk.
    pub payload_bytes: u64,
    pub tombstones: u64,
    pub sessions: u64,
    pub leases: u64,
    /// Sweeps or match debt: the leader should propose `Advance`.
    pub needs_advance: bool,
    /// When the next timer is due, if any is armed: in ticks from the last stamp (0: overdue).
    pub next_timer_ms: Option<u64>,
    /// For how long the first timer has been due.
    pub overdue_ms: u64,
    /// The earliest time of the calendar that something waits for.
    pub next_alarm: Option<Wall>,
}

impl PackageBody {
    /// The payload is copied: a slice of a message would keep the whole message in memory.
    #[inline(always)]
    pub fn new(profile: Arc<Profile>, id: PackageId, priority: Option<u8>, create: Wall, payload: &[u8]) -> Self {
        let bytes = (payload.len() + id.len() + profile.options.bytes()) as u32;
        Self(ThinArc::from_header_and_slice(BodyHead { profile, id, create, priority, bytes, external: None }, payload))
    }

    /// A body whose payload is in a file.
    pub fn on_disk(
        profile: Arc<Profile>,
        id: PackageId,
        priority: Option<u8>,
        create: Wall,
        at: impl Into<StoredRef>,
    ) -> Self {
        Self::external(profile, id, priority, create, External::from_first(at.into()))
    }

    pub(crate) fn external(
        profile: Arc<Profile>,
        id: PackageId,
        priority: Option<u8>,
        create: Wall,
        payload: External,
    ) -> Self {
        let len = match payload.borrow() {
            ArcUnionBorrow::First(stored) => stored.location().len as usize,
            ArcUnionBorrow::Second(shared) => shared.bytes().len(),
        };
        let bytes = (len + id.len() + profile.options.bytes()) as u32;
        let head = BodyHead { profile, id, create, priority, bytes, external: Some(payload) };
        Self(ThinArc::from_header_and_slice(head, &[]))
    }

    #[inline]
    fn head(&self) -> &BodyHead {
        &self.0.header.header
    }

    /// Asks for the memory of all but its payload, which is wanted soon.
    #[inline]
    pub fn fetch(&self) {
        // With the count of references before it, and the payload's length behind.
        fetch_bytes(self.0.heap_ptr().cast(), size_of::<(usize, BodyHead, usize)>());
    }

    /// The same of its payload's beginning: what follows, the processor asks for by itself.
    #[inline]
    pub fn fetch_payload(&self) {
        fetch_bytes(self.0.slice.as_ptr(), self.0.slice.len().min(512));
    }

    #[inline]
    pub fn profile(&self) -> &Arc<Profile> {
        &self.head().profile
    }

    #[inline]
    pub fn queue(&self) -> &QueueName {
        &self.profile().queue
    }

    #[inline]
    pub fn id(&self) -> &PackageId {
        &self.head().id
    }

    #[inline]
    pub fn kind(&self) -> &Arc<str> {
        &self.profile().kind
    }

    /// # Panics
    /// If the payload is [in a file](Self::stored). Load it first.
    #[inline]
    pub fn payload(&self) -> &[u8] {
        assert!(self.stored().is_none(), "the payload is on disk and was not loaded");
        self.in_memory()
    }

    #[inline]
    fn in_memory(&self) -> &[u8] {
        self.shared().map_or(&self.0.slice, SharedPayload::bytes)
    }

    /// The payload, if it is in memory and belongs to all copies of a publish.
    #[inline]
    pub fn shared(&self) -> Option<&SharedPayload> {
        Some(self.head().external.as_ref()?.as_second()?.get())
    }

    /// The payload's copy in a file, even if it is in memory too.
    pub fn durable(&self) -> Option<&StoredPayload> {
        self.stored().or_else(|| self.shared()?.stored().map(|stored| &**stored))
    }

    /// About how many packages share the payload on this node. `apply` must not use it.
    pub fn payload_owners(&self) -> usize {
        self.head().external.as_ref().map_or(1, ArcUnion::strong_count)
    }

    /// Where the payload is, if it is not in memory.
    #[inline]
    pub fn stored(&self) -> Option<&StoredPayload> {
        Some(self.head().external.as_ref()?.as_first()?.get())
    }

    #[inline]
    pub fn payload_len(&self) -> usize {
        self.stored().map_or_else(|| self.in_memory().len(), |stored| stored.location().len as usize)
    }

    /// The payload's length if it is in memory and large enough to move to disk, otherwise 0.
    #[inline]
    pub fn cached_bytes(&self) -> u64 {
        let len = self.in_memory().len();
        if len > limits::INLINE_PAYLOAD_BYTES { len as u64 } else { 0 }
    }

    /// Payload, id and options.
    pub fn bytes(&self) -> usize {
        self.head().bytes as usize
    }

    #[inline]
    pub fn create(&self) -> Wall {
        self.head().create
    }

    /// What its submitter chose; none: the queue's default.
    pub fn priority(&self) -> Option<u8> {
        self.head().priority
    }

    pub fn content_type(&self) -> &str {
        &self.options().content_type
    }

    pub fn labels(&self) -> &[(Box<str>, Box<str>)] {
        &self.options().labels
    }

    pub fn not_before(&self) -> Option<Wall> {
        self.options().not_before
    }

    pub fn expire(&self) -> Option<Wall> {
        self.options().expire
    }

    pub fn max_attempts(&self) -> Option<u32> {
        self.options().max_attempts
    }

    pub fn reply_to(&self) -> Option<&QueueName> {
        self.options().reply_to.as_ref()
    }

    pub fn forward_to(&self) -> Option<&str> {
        self.options().forward_to.as_deref()
    }

    #[inline(always)]
    pub fn relations(&self) -> Option<&Relations> {
        self.options().relations.as_deref()
    }

    #[inline(always)]
    pub fn group(&self) -> Option<&Arc<str>> {
        self.relations()?.group.as_ref()
    }

    pub fn unique_key(&self) -> Option<&Arc<str>> {
        self.relations()?.unique.as_ref()
    }

    pub fn batch(&self) -> Option<&Arc<str>> {
        self.relations()?.batch.as_ref()
    }

    pub fn options(&self) -> &BodyOptions {
        &self.profile().options
    }

    /// The payload for whoever sends it: not copied, the body lives as long.
    pub fn share_payload(&self) -> Bytes {
        struct Shared(PackageBody);
        impl AsRef<[u8]> for Shared {
            fn as_ref(&self) -> &[u8] {
                self.0.payload()
            }
        }
        if self.payload().is_empty() { Bytes::new() } else { Bytes::from_owner(Shared(self.clone())) }
    }

    /// The same with another profile.
    pub fn with_profile(&self, profile: Profile) -> Self {
        self.copy(Arc::new(profile), self.id().clone(), self.create())
    }

    /// Another package with this one's payload and priority.
    pub(crate) fn copy(&self, profile: Arc<Profile>, id: PackageId, create: Wall) -> Self {
        match &self.head().external {
            Some(payload) => Self::external(profile, id, self.priority(), create, payload.clone()),
            None => Self::new(profile, id, self.priority(), create, self.payload()),
        }
    }

    /// The same with this payload in memory.
    pub fn with_payload(&self, payload: &[u8]) -> Self {
        let BodyHead { profile, id, create, priority, bytes, .. } = self.head();
        let bytes = (*bytes as usize - self.payload_len() + payload.len()) as u32;
        let (profile, id, create, priority) = (profile.clone(), id.clone(), *create, *priority);
        Self(ThinArc::from_header_and_slice(BodyHead { profile, id, create, priority, bytes, external: None }, payload))
    }

    /// The same without its payload.
    pub fn without_payload(&self) -> Self {
        self.with_payload(&[])
    }
}

impl BodyOptions {
    /// None is given.
    pub fn is_empty(&self) -> bool {
        let Self { content_type, labels, not_before, expire, max_attempts, reply_to, forward_to, relations } = self;
        content_type.is_empty()
            && relations.is_none()
            && labels.is_empty()
            && matches!((not_before, expire, max_attempts, reply_to, forward_to), (None, None, None, None, None))
    }

    /// Of all that may be long.
    pub fn bytes(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(key, value)| key.len() + value.len() + LABEL_BYTES).sum();
        let reply_to = self.reply_to.as_ref().map_or(0, |queue| queue.as_str().len());
        let forward_to = self.forward_to.as_ref().map_or(0, |to| to.len());
        self.content_type.len() + labels + reply_to + forward_to + self.relations.as_deref().map_or(0, Relations::bytes)
    }
}

impl Profile {
    /// The same with these options.
    pub fn with(self: &Arc<Self>, options: BodyOptions) -> Arc<Self> {
        if self.options == options {
            return self.clone();
        }
        Arc::new(Self { queue: self.queue.clone(), kind: self.kind.clone(), options })
    }

    /// The same without options.
    pub fn plain(self: &Arc<Self>) -> Arc<Self> {
        self.with(BodyOptions::default())
    }
}

impl PartialEq for PackageBody {
    fn eq(&self, other: &Self) -> bool {
        let BodyHead { profile, id, create, priority, bytes: _, external: _ } = self.head();
        (profile, id, *create, *priority) == (other.profile(), other.id(), other.create(), other.priority())
            && (self.stored(), self.in_memory()) == (other.stored(), other.in_memory())
    }
}

impl Eq for PackageBody {}

impl fmt::Debug for PackageBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The same wherever the payload is.
        let crc = self.stored().map_or_else(|| crc32c::crc32c(self.in_memory()), |stored| stored.location().crc);
        let payload = match self.payload_len() {
            len if len > limits::INLINE_PAYLOAD_BYTES => format!("{len} bytes, crc32c {crc:08x}"),
            _ => self.0.slice.escape_ascii().to_string(),
        };
        let BodyHead { profile, id, create, priority, .. } = self.head();
        let mut shown = f.debug_struct("PackageBody");
        shown.field("id", id).field("profile", profile).field("create", create);
        shown.field("priority", priority).field("payload", &payload).finish()
    }
}
