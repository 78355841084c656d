//! The machine as openraft's state machine.
//!
//! Invariants: entries are applied in the order of the log, each exactly once; a broken machine
//! halts the node before anything later is applied. Effects leave only while this node leads, from
//! its own `LeaderStarted` on; a full feed loses them and says so. Hashing and writing snapshots
//! happen on a frozen state, off the apply path.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use futures::{Stream, StreamExt};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StoredMembership};
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{NodeId, Revision, limits};
use wharf_machine::access::Access;
use wharf_machine::command::{Batch, Command, Op};
use wharf_machine::{Applied, AttributeChange, Broken, Effect, Frozen, Machine, Meta, Publication};
use wharf_storage::Log;
use wharf_storage::snapshots::Snapshot as Kept;

use super::changes::{Bounds, Changes};
use super::ring::Ring;
use super::state_checks::StateChecks;
use super::yielding::{self, Outlook};
use crate::raft::clock::AppliedTime;
use crate::raft::fatal::Fatal;
use crate::raft::interface::{EffectBatch, Feed, FingerprintResult};
use crate::raft::payloads::cache::Cache;
use crate::raft::settings::SkipEntry;
use crate::raft::status::counters::Counters;
use crate::raft::store::snapshots::{self, Blocking, Shelf, Snapshot, Written, meta_from_stored, meta_to_stored};
use crate::raft::types::{GroupReply, TypeConfig};

/// openraft's node, with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, Adapter>;

/// The machine and what stands around it; shared with the handle and the tasks.
pub struct State {
    pub node: NodeId,
    pub machine: RwLock<Machine>,
    /// The highest machine version that this program applies.
    pub machine_version: u32,
    pub time: Arc<AppliedTime>,
    pub counters: Arc<Counters>,
    pub changes: Arc<Changes>,
    pub attributes: Arc<Ring<AttributeChange>>,
    pub publications: Arc<Ring<Publication>>,
    /// Somebody hears publications.
    pub listening: AtomicBool,
    pub blocking: Blocking,
    pub cache: Cache,
    /// Queues with a schema, so that calls need not look at the machine while there is none.
    pub schemas: AtomicU64,
    pub routes: AtomicUsize,
    pub creates_queues: AtomicBool,
    pub access: watch::Sender<Arc<Access>>,
    /// The state's machine version, for the proposer.
    pub version: Arc<AtomicU32>,
    /// How many changes of packages the last batch made.
    last_changes: AtomicUsize,
    /// Something was applied.
    pub applied: Notify,
    /// The term whose `LeaderStarted` this node proposes: effects flow from there on. 0: none.
    pub feed_term: AtomicU64,
    feed: mpsc::Sender<Feed>,
    gap: AtomicBool,
    pub fingerprint: watch::Sender<Option<FingerprintResult>>,
    pub checks: Arc<StateChecks>,
    skip: Option<SkipEntry>,
    fatal: mpsc::Sender<Fatal>,
}

impl State {
    pub fn new(
        node: NodeId,
        machine_version: u32,
        counters: Arc<Counters>,
        blocking: Blocking,
        skip: Option<SkipEntry>,
        fatal: mpsc::Sender<Fatal>,
    ) -> (Arc<Self>, mpsc::Receiver<Feed>) {
        let (feed, effects) = mpsc::channel(limits::MAX_EFFECT_BATCHES);
        let state = Self {
            node,
            machine: RwLock::new(Machine::new().knowing(machine_version)),
            machine_version,
            time: Arc::default(),
            counters,
            changes: Changes::new(Bounds::default()),
            attributes: Ring::new(
                Bounds { count: limits::ATTRIBUTE_CHANGES_KEPT, bytes: limits::ATTRIBUTE_CHANGES_KEPT_BYTES },
                limits::MAX_ATTRIBUTE_WATCHES,
            ),
            // Its one reader tells all who listen.
            publications: Ring::new(
                Bounds { count: limits::PUBLICATIONS_KEPT, bytes: limits::PUBLICATIONS_KEPT_BYTES },
                1,
            ),
            listening: AtomicBool::new(false),
            blocking,
            cache: Cache::default(),
            schemas: AtomicU64::new(0),
            routes: AtomicUsize::new(0),
            creates_queues: AtomicBool::new(false),
            access: watch::Sender::default(),
            version: Arc::default(),
            last_changes: AtomicUsize::new(0),
            applied: Notify::new(),
            feed_term: AtomicU64::new(0),
            feed,
            gap: AtomicBool::new(false),
            fingerprint: watch::Sender::new(None),
            checks: Arc::default(),
            skip,
            fatal,
        };
        (Arc::new(state), effects)
    }

    /// Applies one batch; the error halts the node.
    fn apply(self: &Arc<Self>, meta: Meta, bytes: &bytes::Bytes) -> Result<GroupReply, Broken> {
        if self.skips(meta.index, bytes) {
            self.machine.write().skip(meta);
            return Ok(GroupReply::default());
        }
        let mut batch =
            Batch::decode(bytes.clone()).map_err(|error| Broken::Invariant(format!("undecodable: {error}")))?;
        if mutant::is(Mutant::ClockInApply) {
            batch.ticks += self.node;
        }
        let started = Instant::now();
        let (applied, revision) = naming(meta.index, bytes, || {
            let mut machine = self.machine.write();
            // Only the leader's go anywhere, and its term is known here before its first entry is written.
            machine.deliver(self.feed_term.load(Ordering::Acquire) != 0);
            machine.listen(self.listening.load(Ordering::Acquire));
            let applied = machine.apply(meta, &batch)?;
            self.count(&machine);
            self.time.note(batch.ticks, machine.wall().0);
            Ok((applied, machine.revision()))
        })?;
        self.counters.applied(started.elapsed());
        let Applied { outcomes, mut effects, changes, attributes, publications, backlog } = applied;
        self.last_changes.store(changes.len(), Ordering::Relaxed);
        self.attributes.append(attributes);
        self.publications.append(publications);
        // After the others: who knows this revision finds what they have up to it.
        self.changes.append(changes, revision);
        if effects.iter().any(|effect| matches!(effect, Effect::Fingerprint)) {
            effects.retain(|effect| !matches!(effect, Effect::Fingerprint));
            self.take_fingerprint(meta.index);
        }
        if batch.commands.iter().any(|command| matches!(command.op, Some(Op::CheckState(_)))) {
            self.checks.start(meta.index, self.blocking, || self.machine.read().freeze());
        }
        self.feed(meta, &batch, revision, effects);
        Ok(GroupReply { outcomes, backlog })
    }

    fn count(&self, machine: &Machine) {
        self.cache.update(machine);
        self.schemas.store(machine.schemas(), Ordering::Release);
        self.version.store(machine.version(), Ordering::Relaxed);
        self.routes.store(machine.route_count(), Ordering::Relaxed);
        self.creates_queues.store(machine.creates_queues(), Ordering::Relaxed);
        if !Arc::ptr_eq(&self.access.borrow(), machine.access()) {
            self.access.send_replace(machine.access().clone());
        }
    }

    /// Some client waits at this node for what it applies.
    pub fn is_watched(&self) -> bool {
        self.changes.is_awaited() || self.attributes.is_read() || self.listening.load(Ordering::Relaxed)
    }

    /// An operator named this very entry as one to pass over.
    fn skips(&self, index: u64, bytes: &[u8]) -> bool {
        let Some(skip) = self.skip.filter(|skip| skip.index == index) else { return false };
        let crc = crc32c::crc32c(bytes);
        if crc == skip.crc {
            tracing::warn!(index, crc, "skipping the log entry named by recovery.skip_entry");
            return true;
        }
        tracing::error!(
            index,
            crc,
            configured = skip.crc,
            "recovery.skip_entry does not match this entry; not skipping it"
        );
        false
    }

    /// Hands the effects on if this batch is of the leadership that the feed serves.
    fn feed(&self, meta: Meta, batch: &Batch, revision: Revision, effects: Vec<Effect>) {
        let serving = self.feed_term.load(Ordering::Acquire);
        if meta.term != serving & TERM_BITS || serving == 0 {
            return;
        }
        if serving & STARTED_BIT == 0 {
            let own = |op: Option<&Op>| matches!(op, Some(Op::LeaderStarted(start)) if start.term == meta.term && start.node == self.node);
            if !batch.commands.iter().any(|command| own(command.op.as_ref())) {
                return;
            }
            // Lost against a change of leadership: then that one's word holds.
            let started = serving | STARTED_BIT;
            let _ = self.feed_term.compare_exchange(serving, started, Ordering::AcqRel, Ordering::Relaxed);
        }
        if self.gap.load(Ordering::Relaxed) && self.feed.try_send(Feed::Gap).is_ok() {
            self.gap.store(false, Ordering::Relaxed);
        }
        if effects.is_empty() {
            return;
        }
        let feed = Feed::Batch(EffectBatch { index: meta.index, term: meta.term, revision, effects });
        if self.gap.load(Ordering::Relaxed) || self.feed.try_send(feed).is_err() {
            self.gap.store(true, Ordering::Relaxed);
        }
    }

    /// Effects of this term flow once its `LeaderStarted` is applied. 0: none any more.
    pub fn serve_feed(&self, term: u64) {
        self.feed_term.store(term, Ordering::Release);
    }

    /// For `DeliverBeforeCommit`: hands out what this command would bring, were it the next to be applied.
    pub fn deliver_ahead(&self, command: &Command) {
        let (term, frozen) = (self.feed_term.load(Ordering::Acquire) & TERM_BITS, self.machine.read().freeze());
        let mut bytes = Vec::new();
        let Ok(()) = frozen.write(&mut bytes) else { return };
        let Ok(mut ahead) = Machine::restore(&mut bytes.as_slice()) else { return };
        let (meta, batch) = (Meta { index: 0, term }, Batch { commands: vec![command.clone()], ..Batch::default() });
        let Ok(mut applied) = ahead.apply(meta, &batch) else { return };
        applied.effects.retain(|effect| matches!(effect, Effect::Deliver { .. }));
        self.feed(meta, &batch, ahead.revision(), applied.effects);
    }

    fn take_fingerprint(self: &Arc<Self>, index: u64) {
        let frozen = self.machine.read().freeze_with_counts();
        let state = Arc::clone(self);
        let work = move || FingerprintResult { index, hash: frozen.hash(), violations: frozen.check() };
        tokio::spawn(async move {
            match state.blocking.run(work).await {
                Ok(result) => {
                    if !result.violations.is_empty() {
                        tracing::error!(index, violations = ?result.violations, "the state violates its invariants");
                    }
                    // Two may overlap: the later index stays.
                    state.fingerprint.send_if_modified(|last| {
                        let later = last.as_ref().is_none_or(|last| last.index < index);
                        if later {
                            *last = Some(result);
                        }
                        later
                    });
                }
                Err(error) => tracing::error!(index, %error, "no fingerprint"),
            }
        });
    }

    /// The state was replaced as a whole.
    fn replace(&self, machine: Machine) {
        let summary = machine.summary();
        self.cache.note_snapshot(machine.next_seq());
        let mut current = self.machine.write();
        self.count(&machine);
        *current = machine;
        drop(current);
        self.time.reset(summary.ticks, summary.wall);
        self.attributes.restart(summary.revision);
        self.publications.restart(summary.revision);
        self.changes.restart(summary.revision);
        if self.feed.try_send(Feed::Gap).is_err() {
            self.gap.store(true, Ordering::Relaxed);
        }
        self.applied.notify_one();
    }

    fn halt(&self, fatal: Fatal) -> io::Error {
        let error = io::Error::other(fatal.to_string());
        // The first reason is the one that counts.
        let _ = self.fatal.try_send(fatal);
        error
    }
}

thread_local! {
    /// The entry that this thread applies now.
    static APPLYING: RefCell<Option<(u64, bytes::Bytes)>> = const { RefCell::new(None) };
}

/// Lets [`died_applying`] name the entry if `apply` panics.
pub(crate) fn naming<R>(index: u64, bytes: &bytes::Bytes, apply: impl FnOnce() -> R) -> R {
    APPLYING.set(Some((index, bytes.clone())));
    let applied = apply();
    APPLYING.set(None);
    applied
}

/// For the panic hook: what to say if this thread's panic comes from a log entry. The same entry would
/// end every node at each start, so an operator must learn how to name it. Such a panic is not
/// caught: it may have left the state half changed, and nobody may look at that.
pub fn died_applying() -> Option<Fatal> {
    let (index, bytes) = APPLYING.try_with(|applying| applying.try_borrow().ok()?.clone()).ok()??;
    let broken = Broken::Invariant("the state machine panicked".to_owned());
    Some(Fatal::Broken { index, crc: crc32c::crc32c(&bytes), broken })
}

/// `State::feed_term` keeps, beside the term, whether its `LeaderStarted` was applied.
const STARTED_BIT: u64 = 1 << 63;
const TERM_BITS: u64 = STARTED_BIT - 1;

/// The machine, and where it stands in the log.
pub struct Applier {
    state: Arc<State>,
    last: Option<LogIdOf<TypeConfig>>,
    membership: StoredMembershipOf<TypeConfig>,
}

impl Applier {
    /// Before the first entry.
    pub fn new(state: Arc<State>) -> Self {
        Self { state, last: None, membership: StoredMembership::default() }
    }

    pub fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Goes on from this snapshot, of which the machine was made.
    pub fn resume(&mut self, kept: &Kept, machine: Machine) -> io::Result<()> {
        let meta = meta_from_stored(&kept.meta)?;
        self.state.replace(machine);
        (self.last, self.membership) = (meta.last_log_id, meta.last_membership);
        Ok(())
    }

    /// The next entry. After an error the state is of no use.
    pub fn apply(&mut self, entry: EntryOf<TypeConfig>) -> Result<GroupReply, Fatal> {
        let id = entry.log_id;
        let meta = Meta { index: id.index, term: **id.committed_leader_id() };
        self.last = Some(id);
        match entry.payload {
            EntryPayload::Normal(bytes) => {
                let broken = |broken| Fatal::Broken { index: id.index, crc: crc32c::crc32c(&bytes.0), broken };
                return self.state.apply(meta, &bytes.0).map_err(broken);
            }
            EntryPayload::Membership(membership) => self.membership = StoredMembership::new(Some(id), membership),
            EntryPayload::Blank => {}
        }
        self.state.machine.write().skip(meta);
        Ok(GroupReply::default())
    }
}

/// openraft's side of the machine.
pub struct Adapter {
    applier: Applier,
    shelf: Arc<Shelf>,
    written: Arc<Written>,
    log: Arc<dyn Log>,
}

impl Adapter {
    pub fn new(applier: Applier, shelf: Arc<Shelf>, log: Arc<dyn Log>) -> Self {
        Self { applier, shelf, written: Arc::default(), log }
    }

    fn state(&self) -> &Arc<State> {
        &self.applier.state
    }

    /// Before an entry with commands.
    fn outlook(&self, index: u64) -> Outlook {
        Outlook {
            leads: self.state().feed_term.load(Ordering::Acquire) != 0,
            changes: self.state().last_changes.load(Ordering::Relaxed),
            behind: self.log.committed().map_or(0, |committed| committed.index.saturating_sub(index)),
        }
    }

    /// Goes on from this snapshot, of which the machine was made.
    fn resume(&mut self, kept: &Kept, machine: Machine) -> io::Result<()> {
        self.applier.resume(kept, machine)?;
        self.shelf.use_from_now(kept);
        self.written = Arc::default();
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for Adapter {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>)> {
        Ok((self.applier.last, self.applier.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if let EntryPayload::Normal(bytes) = &entry.payload {
                yielding::give_way(bytes.0.len(), || self.outlook(entry.log_id.index), std::thread::yield_now).await;
                self.state().cache.admit().await;
            }
            let reply = self.applier.apply(entry).map_err(|fatal| self.state().halt(fatal))?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        self.state().applied.notify_one();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            frozen: Some(self.state().machine.read().freeze()),
            meta: SnapshotMeta { last_log_id: self.applier.last, last_membership: self.applier.membership.clone() },
            state: Arc::clone(self.state()),
            shelf: Arc::clone(&self.shelf),
            written: Arc::clone(&self.written),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<TypeConfig>, snapshot: Snapshot) -> io::Result<()> {
        // Conflicting entries were truncated for this snapshot. If it became durable first, a crash would leave both.
        let (done, flushed) = tokio::sync::oneshot::channel();
        self.log.append(Vec::new(), Box::new(move |result| drop(done.send(result))))?;
        flushed.await.map_err(io::Error::other)??;
        let received = matches!(snapshot, Snapshot::Received(_));
        let (knows, payloads) = (self.state().machine_version, self.shelf.payloads().clone());
        let restore = move || -> io::Result<(Kept, Machine)> {
            let kept = match snapshot {
                Snapshot::Kept(kept) => kept,
                Snapshot::Received(complete) => complete.keep()?,
                Snapshot::Unwritten => return Err(io::Error::other("the snapshot was never written")),
            };
            let (machine, pins) = snapshots::restore(&mut kept.body(), knows, &payloads).map_err(io::Error::other)?;
            Ok((kept.pinning(pins), machine))
        };
        let restored = self.state().blocking.run(restore).await.and_then(|restored| restored);
        let resumed = restored.and_then(|(kept, machine)| self.resume(&kept, machine));
        resumed.map_err(|error| self.state().halt(Fatal::Snapshot(error.to_string())))?;
        if received {
            self.state().counters.snapshots_installed.fetch_add(1, Ordering::Relaxed);
            tracing::info!(index = meta.last_log_id.map(|id| id.index), "installed a snapshot from the leader");
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, Snapshot>>> {
        let Some(kept) = self.shelf.current() else { return Ok(None) };
        let meta =
            meta_from_stored(&kept.meta).map_err(|error| self.state().halt(Fatal::Snapshot(error.to_string())))?;
        Ok(Some(openraft::Snapshot { meta, snapshot: Snapshot::Kept(kept) }))
    }
}

/// Writes a frozen state out.
pub struct Builder {
    frozen: Option<Frozen>,
    meta: SnapshotMetaOf<TypeConfig>,
    state: Arc<State>,
    shelf: Arc<Shelf>,
    written: Arc<Written>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Snapshot>> {
        let frozen = self.frozen.take().ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        let (shelf, parts, meta) = (Arc::clone(&self.shelf), Arc::clone(&self.written), meta_to_stored(&self.meta));
        let next_seq = frozen.next_seq();
        let write = move || shelf.write(meta, &frozen, &parts);
        let written = self.state.blocking.run(write).await.and_then(|kept: io::Result<Kept>| kept);
        let kept = match written {
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                tracing::warn!(%error, "not enough disk space for a snapshot; will retry");
                // Any error would end Raft; a snapshot that covers nothing is passed over.
                return Ok(openraft::Snapshot { meta: SnapshotMeta::default(), snapshot: Snapshot::Unwritten });
            }
            written => written?,
        };
        self.state.cache.note_snapshot(next_seq);
        self.state.counters.snapshots_built.fetch_add(1, Ordering::Relaxed);
        tracing::info!(index = kept.meta.last.map(|id| id.index), size_bytes = kept.state_bytes, "wrote a snapshot");
        Ok(openraft::Snapshot { meta: self.meta.clone(), snapshot: Snapshot::Kept(kept) })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wharf_machine::command::{Command, LeaderStarted};

    use super::*;

    fn payload_files() -> wharf_storage::payloads::PayloadFiles {
        let disk = Arc::new(wharf_storage::disk::SimDisk::new());
        wharf_storage::payloads::PayloadFiles::open(disk, "/payloads".as_ref(), 1).expect("opened")
    }

    fn state(skip: Option<SkipEntry>) -> (Arc<State>, mpsc::Receiver<Feed>) {
        let (fatal, _) = mpsc::channel(1);
        State::new(1, 1, Arc::default(), Blocking::Inline, skip, fatal)
    }

    #[test]
    fn an_entry_that_cannot_be_applied_halts_unless_an_operator_named_it() {
        let (meta, bytes) = (Meta { index: 7, term: 1 }, Bytes::from_static(&[0xff]));
        let crc = crc32c::crc32c(&bytes);
        let apply = |skip| state(skip).0.apply(meta, &bytes).map(|reply| reply.outcomes.len());
        assert!(matches!(apply(None), Err(Broken::Invariant(_))));
        assert_eq!(apply(Some(SkipEntry { index: 7, crc })), Ok(0));
        assert!(apply(Some(SkipEntry { index: 7, crc: crc + 1 })).is_err(), "another entry is not skipped");
        assert!(apply(Some(SkipEntry { index: 8, crc })).is_err());
    }

    #[test]
    fn a_panic_while_applying_names_the_entry() {
        let bytes = Bytes::from_static(b"a batch");
        let said = naming(7, &bytes, died_applying).expect("while it is applied");
        assert!(matches!(&said, Fatal::Broken { index: 7, crc, .. } if *crc == crc32c::crc32c(&bytes)), "{said}");
        assert!(said.to_string().contains("recovery.skip_entry"), "{said}");
        assert_eq!(died_applying(), None, "a panic elsewhere is not the entry's fault");
    }

    #[test]
    fn a_node_is_watched_while_a_client_reads_along() {
        let (state, _) = state(None);
        let read =
            |queue: &str| state.changes.read(wharf_base::types::QueueName::parse(queue).ok(), Revision(0)).unwrap();
        let _history = read("").patient();
        for queue in ["", "jobs"] {
            assert!(!state.is_watched());
            let _watch = read(queue);
            assert!(state.is_watched());
        }
        let _attributes = state.attributes.read(Revision(0));
        assert!(state.is_watched());
    }

    #[test]
    fn the_outlook_tells_who_leads_and_how_much_is_committed_beyond_an_entry() {
        use wharf_storage::LogId;
        use wharf_storage::disk::SimDisk;
        use wharf_storage::memory::MemoryLog;
        use wharf_storage::snapshots::Snapshots;
        let files = Snapshots::open(Arc::new(SimDisk::new()), "/snapshots".as_ref()).expect("opened");
        let (state, log) = (state(None).0, Arc::new(MemoryLog::new()));
        let adapter =
            Adapter::new(Applier::new(state.clone()), Arc::new(Shelf::new(files, payload_files(), 1)), log.clone());
        let seen = |index| (adapter.outlook(index).leads, adapter.outlook(index).behind);
        assert_eq!(seen(3), (false, 0));
        log.save_committed(Some(LogId { term: 1, index: 10 })).expect("noted");
        state.serve_feed(1);
        assert_eq!([3, 10, 11].map(seen), [(true, 7), (true, 0), (true, 0)]);
    }

    /// The same stretch may be other tombstones there.
    #[test]
    fn what_was_written_of_one_machine_does_not_count_for_the_next() {
        use wharf_storage::disk::SimDisk;
        use wharf_storage::memory::MemoryLog;
        use wharf_storage::snapshots;
        let files = snapshots::Snapshots::open(Arc::new(SimDisk::new()), "/snapshots".as_ref()).expect("opened");
        let kept = files.build(snapshots::Meta::default()).and_then(snapshots::Builder::finish).expect("written");
        let (applier, shelf) = (Applier::new(state(None).0), Arc::new(Shelf::new(files, payload_files(), 1)));
        let mut adapter = Adapter::new(applier, shelf, Arc::new(MemoryLog::new()));
        let before = Arc::clone(&adapter.written);
        adapter.resume(&kept, Machine::new()).expect("resumed");
        assert!(!Arc::ptr_eq(&before, &adapter.written));
    }

    fn started(term: u64, node: NodeId) -> Batch {
        let op = Some(Op::LeaderStarted(LeaderStarted { term, node }));
        Batch { commands: vec![Command { op }], ..Batch::default() }
    }

    #[test]
    fn effects_flow_from_the_own_leaders_start_to_the_end_of_its_term() {
        let (state, mut feed) = state(None);
        let effects = || vec![Effect::Fingerprint];
        let meta = |index, term| Meta { index, term };
        state.feed(meta(1, 2), &started(2, 1), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "an old term, replayed");
        state.serve_feed(3);
        state.feed(meta(2, 3), &Batch::default(), Revision(1), effects());
        state.feed(meta(3, 3), &started(3, 2), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "before its own start");
        state.feed(meta(4, 3), &started(3, 1), Revision(1), effects());
        state.feed(meta(5, 3), &Batch::default(), Revision(1), effects());
        for expected in [4, 5] {
            assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == expected));
        }
        state.feed(meta(6, 4), &Batch::default(), Revision(1), effects());
        state.serve_feed(0);
        state.feed(meta(7, 3), &Batch::default(), Revision(1), effects());
        assert!(feed.try_recv().is_err(), "after its end");
    }

    #[test]
    fn a_full_feed_loses_effects_and_says_so() {
        let (state, mut feed) = state(None);
        state.serve_feed(1);
        let send = |index| state.feed(Meta { index, term: 1 }, &started(1, 1), Revision(1), vec![Effect::Fingerprint]);
        let most = limits::MAX_EFFECT_BATCHES as u64;
        (0..most + 10).for_each(send);
        for expected in 0..most {
            assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == expected));
        }
        send(most + 10);
        assert!(matches!(feed.try_recv(), Ok(Feed::Gap)));
        assert!(matches!(feed.try_recv(), Ok(Feed::Batch(batch)) if batch.index == most + 10));
    }
}
