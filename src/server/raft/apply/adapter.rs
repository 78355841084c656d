//! Implements openraft's state machine and snapshot builder.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{Stream, StreamExt};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta};
use wharf_machine::{Frozen, Machine};
use wharf_storage::Log;
use wharf_storage::snapshots::Snapshot as SnapshotFile;

use super::applier::Applier;
use super::state::State;
use super::yielding::{self, Outlook};
use crate::raft::fatal::Fatal;
use crate::raft::store::snapshots::{self, Snapshot, SnapshotStore, Written, meta_from_stored, meta_to_stored};
use crate::raft::types::TypeConfig;

/// openraft's node, with this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, Adapter>;

/// See the module.
pub struct Adapter {
    applier: Applier,
    store: Arc<SnapshotStore>,
    written: Arc<Written>,
    log: Arc<dyn Log>,
}

impl Adapter {
    pub fn new(applier: Applier, store: Arc<SnapshotStore>, log: Arc<dyn Log>) -> Self {
        Self { applier, store, written: Arc::default(), log }
    }

    fn state(&self) -> &Arc<State> {
        &self.applier.state
    }

    /// Before an entry with commands.
    fn outlook(&self, index: u64) -> Outlook {
        Outlook {
            leads: self.state().effects.term() != 0,
            changes: self.state().last_changes.load(Ordering::Relaxed),
            behind: self.log.committed().map_or(0, |committed| committed.index.saturating_sub(index)),
        }
    }

    /// Continues with a machine that was restored from this snapshot.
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
            store: Arc::clone(&self.store),
            written: Arc::clone(&self.written),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<TypeConfig>, snapshot: Snapshot) -> io::Result<()> {
        // Conflicting entries were truncated for this snapshot. If it became durable first, a crash would leave both.
        let (done, flushed) = tokio::sync::oneshot::channel();
        self.log.append(Vec::new(), Box::new(move |result| drop(done.send(result))))?;
        flushed.await.map_err(io::Error::other)??;
        let received = matches!(snapshot, Snapshot::Received(_));
        let (knows, payloads) = (self.state().machine_version, self.store.payloads().clone());
        let restore = move || -> io::Result<(SnapshotFile, Machine)> {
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
        let Some(kept) = self.store.current() else { return Ok(None) };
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
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                tracing::warn!(%error, "not enough disk space for a snapshot; will retry");
                // An error would stop Raft, whereas it ignores a snapshot that covers nothing.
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
    use super::super::state::tests::state;
    use super::*;

    fn payload_files() -> wharf_storage::payloads::PayloadFiles {
        let disk = Arc::new(wharf_storage::disk::SimDisk::new());
        wharf_storage::payloads::PayloadFiles::open(disk, "/payloads".as_ref(), 1).expect("opened")
    }

    #[test]
    fn the_outlook_tells_who_leads_and_how_much_is_committed_beyond_an_entry() {
        use wharf_storage::LogId;
        use wharf_storage::disk::SimDisk;
        use wharf_storage::memory::MemoryLog;
        use wharf_storage::snapshots::Snapshots;
        let files = Snapshots::open(Arc::new(SimDisk::new()), "/snapshots".as_ref()).expect("opened");
        let (state, log) = (state(None).0, Arc::new(MemoryLog::new()));
        let adapter = Adapter::new(
            Applier::new(state.clone()),
            Arc::new(SnapshotStore::new(files, payload_files(), 1)),
            log.clone(),
        );
        let seen = |index| (adapter.outlook(index).leads, adapter.outlook(index).behind);
        assert_eq!(seen(3), (false, 0));
        log.save_committed(Some(LogId { term: 1, index: 10 })).expect("noted");
        state.effects.set_term(1);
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
        let (applier, store) = (Applier::new(state(None).0), Arc::new(SnapshotStore::new(files, payload_files(), 1)));
        let mut adapter = Adapter::new(applier, store, Arc::new(MemoryLog::new()));
        let before = Arc::clone(&adapter.written);
        adapter.resume(&kept, Machine::new()).expect("resumed");
        assert!(!Arc::ptr_eq(&before, &adapter.written));
    }
}
