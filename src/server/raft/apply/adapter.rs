//! Implements openraft's state machine and snapshot builder.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, StreamExt};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta};
use wharf_machine::{Frozen, Machine};
use wharf_storage::snapshots::Snapshot as SnapshotFile;

use super::applier::Applier;
use super::state::State;
use super::yielding::{self, NodeLoad};
use crate::raft::common::{Fatal, TypeConfig};
use crate::raft::store::LogStore;
use crate::raft::store::snapshots::{self, Snapshot, SnapshotStore, Written, meta_from_stored, meta_to_stored};

pub(crate) type Raft = openraft::Raft<TypeConfig, Adapter>;

pub struct Adapter {
    applier: Applier,
    store: Arc<SnapshotStore>,
    written: Arc<Written>,
    log: LogStore,
}

impl Adapter {
    pub fn new(applier: Applier, store: Arc<SnapshotStore>, log: LogStore) -> Self {
        Self { applier, store, written: Arc::default(), log }
    }

    fn state(&self) -> &Arc<State> {
        &self.applier.state
    }

    fn node_load(&self, index: u64) -> NodeLoad {
        NodeLoad {
            leads: self.state().effects.term() != 0,
            changes: self.state().last_changes.load(Ordering::Relaxed),
            behind: self.log.log().committed().map_or(0, |committed| committed.index.saturating_sub(index)),
        }
    }

    fn resume(&mut self, kept: &SnapshotFile, machine: Machine) -> io::Result<()> {
        self.applier.resume(kept, machine)?;
        self.store.set_current(kept);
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
        // These entries have no commands (see `store::log_store`), so they only say how far to apply.
        let (mut range, mut responders) = (self.applier.next_index()..0, VecDeque::new());
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            range.end = entry.log_id.index + 1;
            responders.extend(responder.map(|responder| (entry.log_id.index, responder)));
        }
        let mut pieces = self.log.to_apply(range.clone());
        for index in range {
            let entry = pieces.next().await?.filter(|entry| entry.log_id.index == index);
            let entry =
                entry.ok_or_else(|| io::Error::other(format!("the committed entry {index} is not in the log")))?;
            if let EntryPayload::Normal(bytes) = &entry.payload {
                yielding::yield_before_apply(
                    bytes.0.len(),
                    || self.node_load(entry.log_id.index),
                    std::thread::yield_now,
                )
                .await;
                self.state().cache.admit().await;
            }
            let reply = self.applier.apply(entry).map_err(|fatal| self.state().halt(fatal))?;
            if responders.front().is_some_and(|(waiting, _)| *waiting == index)
                && let Some((_, responder)) = responders.pop_front()
            {
                responder.send(reply);
            }
        }
        self.state().applied.notify_one();
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let bytes = self.state().machine.read().snapshot_bytes(self.store.stretch_len());
        if !force && self.store.defers(bytes) {
            tracing::warn!(bytes, "not enough disk space for a snapshot; will retry");
            return None;
        }
        Some(Builder { is_required: force, ..self.get_snapshot_builder().await })
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            is_required: true,
            frozen: Some(self.state().machine.read().freeze()),
            meta: SnapshotMeta { last_log_id: self.applier.last, last_membership: self.applier.membership.clone() },
            state: Arc::clone(self.state()),
            store: Arc::clone(&self.store),
            written: Arc::clone(&self.written),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<TypeConfig>, snapshot: Snapshot) -> io::Result<()> {
        // Conflicting entries were truncated for this snapshot. The truncation must reach the disk first.
        let (done, flushed) = tokio::sync::oneshot::channel();
        self.log.log().append(Vec::new(), Box::new(move |result| drop(done.send(result))))?;
        flushed.await.map_err(io::Error::other)??;
        let received = matches!(snapshot, Snapshot::Received(_));
        let (max_version, payloads) = (self.state().machine_version, self.store.payloads().clone());
        let restore = move || -> io::Result<(SnapshotFile, Machine)> {
            let parse = |body: &mut dyn Read| -> io::Result<_> {
                let restored = snapshots::restore(body, max_version, &payloads).map_err(io::Error::other)?;
                io::copy(body, &mut io::sink()).map(|_| restored)
            };
            // An unusable snapshot must not replace the one that a restart would need.
            let ((machine, pins), kept) = match snapshot {
                Snapshot::Kept(kept) => (parse(&mut kept.body())?, kept),
                Snapshot::Received(complete) => (parse(&mut complete.body()?)?, complete.keep()?),
                Snapshot::Unwritten => return Err(io::Error::other("the snapshot was never written")),
            };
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
        let Some(kept) = self.store.current() else { return Ok(None) };
        let meta =
            meta_from_stored(&kept.meta).map_err(|error| self.state().halt(Fatal::Snapshot(error.to_string())))?;
        Ok(Some(openraft::Snapshot { meta, snapshot: Snapshot::Kept(kept) }))
    }
}

pub struct Builder {
    /// Raft cannot continue without this snapshot.
    is_required: bool,
    frozen: Option<Frozen>,
    meta: SnapshotMetaOf<TypeConfig>,
    state: Arc<State>,
    store: Arc<SnapshotStore>,
    written: Arc<Written>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, Snapshot>> {
        let frozen = self.frozen.take().ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        let (store, parts, meta) = (Arc::clone(&self.store), Arc::clone(&self.written), meta_to_stored(&self.meta));
        let next_seq = frozen.next_seq();
        let write = move || store.write(meta, &frozen, &parts);
        let written = self.state.blocking.run(write).await.and_then(|kept: io::Result<SnapshotFile>| kept);
        let kept = match written {
            Err(error)
                if !self.is_required
                    && matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                tracing::warn!(%error, "the disk filled up during a snapshot; will retry");
                // It is too late to defer, and an error would stop Raft. It ignores a snapshot that is no newer than its own.
                let Some(current) = self.store.current() else {
                    return Ok(openraft::Snapshot { meta: SnapshotMeta::default(), snapshot: Snapshot::Unwritten });
                };
                return Ok(openraft::Snapshot {
                    meta: meta_from_stored(&current.meta)?,
                    snapshot: Snapshot::Kept(current),
                });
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
    use super::*;
    use crate::raft::apply::state::tests::state;

    fn payload_files() -> wharf_storage::payloads::PayloadFiles {
        let disk = Arc::new(wharf_storage::disk::SimDisk::new());
        wharf_storage::payloads::PayloadFiles::open(disk, "/payloads".as_ref(), 1).expect("opened")
    }

    #[test]
    fn node_load_reports_leadership_and_the_committed_entries_after_an_index() {
        use wharf_storage::disk::SimDisk;
        use wharf_storage::memory::MemoryLog;
        use wharf_storage::snapshots::Snapshots;
        use wharf_storage::{Log, LogId};
        let files = Snapshots::open(Arc::new(SimDisk::new()), "/snapshots".as_ref()).expect("opened");
        let (state, log) = (state(None).0, Arc::new(MemoryLog::new()));
        let adapter = Adapter::new(
            Applier::new(state.clone()),
            Arc::new(SnapshotStore::new(files, payload_files(), 1)),
            LogStore::new(log.clone()),
        );
        let seen = |index| (adapter.node_load(index).leads, adapter.node_load(index).behind);
        assert_eq!(seen(3), (false, 0));
        log.save_committed(Some(LogId { term: 1, index: 10 })).expect("saved");
        state.effects.set_term(1);
        assert_eq!([3, 10, 11].map(seen), [(true, 7), (true, 0), (true, 0)]);
    }

    fn adapter_on(disk: &wharf_storage::disk::SimDisk) -> Adapter {
        let disk = Arc::new(disk.clone());
        let files = wharf_storage::Snapshots::open(disk.clone(), "/snapshots".as_ref()).expect("opened");
        let payloads = wharf_storage::payloads::PayloadFiles::open(disk, "/payloads".as_ref(), 1).expect("opened");
        Adapter::new(Applier::new(state(None).0), Arc::new(SnapshotStore::new(files, payloads, 1)), LogStore::memory())
    }

    #[tokio::test]
    async fn a_received_snapshot_that_cannot_be_parsed_is_not_published() {
        let mut adapter = adapter_on(&Default::default());
        let mut file = adapter.store.files().build(Default::default()).expect("created");
        io::Write::write_all(&mut file, b"not a state").expect("written");
        let received = Snapshot::Received(file.complete().expect("complete"));
        assert!(adapter.install_snapshot(&SnapshotMeta::default(), received).await.is_err());
        assert!(adapter.store.files().latest().is_none());
    }

    #[tokio::test]
    async fn a_snapshot_that_does_not_fit_is_deferred_unless_raft_requires_it() {
        let disk = Default::default();
        let mut adapter = adapter_on(&disk);
        let mut builder = adapter.try_create_snapshot_builder(false).await.expect("it fits");
        disk.fill();
        assert!(adapter.try_create_snapshot_builder(false).await.is_none());
        assert!(matches!(builder.build_snapshot().await.expect("Raft continues").snapshot, Snapshot::Unwritten));
        let mut required = adapter.try_create_snapshot_builder(true).await.expect("never deferred");
        assert!(required.build_snapshot().await.is_err());
    }

    /// In the restored machine, the same stretch may contain different tombstones.
    #[test]
    fn a_restored_machine_does_not_reuse_the_parts_of_the_previous_one() {
        use wharf_storage::disk::SimDisk;
        use wharf_storage::snapshots;
        let files = snapshots::Snapshots::open(Arc::new(SimDisk::new()), "/snapshots".as_ref()).expect("opened");
        let kept = files.build(snapshots::Meta::default()).and_then(snapshots::Builder::finish).expect("written");
        let (applier, store) = (Applier::new(state(None).0), Arc::new(SnapshotStore::new(files, payload_files(), 1)));
        let mut adapter = Adapter::new(applier, store, LogStore::memory());
        let before = Arc::clone(&adapter.written);
        adapter.resume(&kept, Machine::new()).expect("resumed");
        assert!(!Arc::ptr_eq(&before, &adapter.written));
    }
}
