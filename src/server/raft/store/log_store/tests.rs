//! Runs openraft's storage test suite on every kind of log, and tests the limits on reads.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftLogStorage, RaftStateMachine, Snapshot};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, RaftSnapshotBuilder, StorageError};
use parking_lot::Mutex;
use wharf_base::types::limits;
use wharf_storage::disk::{Disk, RealDisk, SimDisk};
use wharf_storage::wal::{Flusher, Options, Wal};

use super::LogStore;
use crate::raft::common::{GroupReply, TypeConfig};

/// A minimal state machine for the suite, which records only the last applied log id and membership.
#[derive(Clone, Default)]
struct LastApplied {
    state: (Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>),
    snapshot: Arc<Mutex<Option<SnapshotMetaOf<TypeConfig>>>>,
}

impl RaftSnapshotBuilder<TypeConfig> for LastApplied {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, ()>, io::Error> {
        let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: self.state.0, last_membership: self.state.1.clone() };
        *self.snapshot.lock() = Some(meta.clone());
        Ok(Snapshot { meta, snapshot: () })
    }
}

impl RaftStateMachine<TypeConfig> for LastApplied {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>), io::Error> {
        Ok(self.state.clone())
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.state.0 = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.state.1 = StoredMembershipOf::<TypeConfig>::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(GroupReply::default());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<TypeConfig>, _data: ()) -> Result<(), io::Error> {
        self.state = (meta.last_log_id, meta.last_membership.clone());
        *self.snapshot.lock() = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, ()>>, io::Error> {
        Ok(self.snapshot.lock().clone().map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct Memory;

struct OnDisk(Flusher);

impl StoreBuilder<TypeConfig, LogStore, LastApplied, Option<tempfile::TempDir>> for OnDisk {
    async fn build(&self) -> Result<(Option<tempfile::TempDir>, LogStore, LastApplied), StorageError<TypeConfig>> {
        let home = (self.0 == Flusher::Thread).then(|| tempfile::tempdir().expect("a temporary directory"));
        let disk: Arc<dyn Disk> = match home {
            Some(_) => Arc::new(RealDisk),
            None => Arc::new(SimDisk::new()),
        };
        let dir = home.as_ref().map_or("/log".into(), |home| home.path().join("log"));
        let options = Options {
            flusher: self.0,
            segment_bytes: 4096,
            first_segment_bytes: 1024,
            cache_bytes: 300,
            secret: Some(7),
        };
        Wal::create(&*disk, &dir, 1, &options).expect("created");
        let log = Wal::open(disk, &dir, 1, options).expect("opened");
        Ok((home, LogStore::new(Arc::new(log)), LastApplied::default()))
    }
}

impl StoreBuilder<TypeConfig, LogStore, LastApplied> for Memory {
    async fn build(&self) -> Result<((), LogStore, LastApplied), StorageError<TypeConfig>> {
        Ok(((), LogStore::memory(), LastApplied::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn the_memory_log_passes_the_suite() {
    Suite::test_all(Memory).await.expect("the suite passes");
}

#[tokio::test(start_paused = true)]
async fn the_wal_passes_the_suite_inline() {
    Suite::test_all(OnDisk(Flusher::Inline)).await.expect("the suite passes");
}

#[tokio::test(start_paused = true)]
async fn the_wal_passes_the_suite_in_a_task() {
    Suite::test_all(OnDisk(Flusher::Task)).await.expect("the suite passes");
}

#[tokio::test(start_paused = true)]
async fn the_wal_passes_the_suite_with_its_thread_on_a_real_disk() {
    Suite::test_all(OnDisk(Flusher::Thread)).await.expect("the suite passes");
}

#[test]
fn the_log_and_the_metrics_use_the_same_buckets() {
    assert_eq!(wharf_storage::stats::MICROS_BUCKETS, crate::raft::common::MICROS_BUCKETS);
}

#[tokio::test]
async fn a_replication_read_stops_at_the_byte_limit_unless_one_entry_exceeds_it() {
    let entry = |index, bytes: u64| wharf_storage::Entry {
        id: wharf_storage::LogId { term: 1, index },
        kind: wharf_storage::Kind::Normal,
        payload: vec![0; bytes as usize].into(),
    };
    let mut store = LogStore::memory();
    let mut entries: Vec<_> = (0..10).map(|index| entry(index, limits::MAX_APPEND_BYTES / 4)).collect();
    entries.push(entry(10, 2 * limits::MAX_APPEND_BYTES));
    store.log().append(entries, Box::new(|_| {})).expect("appended");
    let mut sizes = Vec::new();
    let mut next = 0;
    while next < 11 {
        let read = store.limited_get_log_entries(next, 11).await.expect("readable");
        next += read.len() as u64;
        sizes.push(read.len());
    }
    assert_eq!(sizes, [3, 3, 3, 1, 1], "four entries with their frames exceed the limit");
}

/// A store with `count` flushed entries of `LOG_CACHE_LEAN_BYTES` each.
async fn store_of_large(count: u64) -> LogStore {
    let (disk, dir, options) = (Arc::new(SimDisk::new()), std::path::Path::new("/log"), Options::default());
    Wal::create(&*disk, dir, 7, &options).expect("created");
    let store = LogStore::new(Arc::new(Wal::open(disk, dir, 7, options).expect("open")));
    let entry = |index| wharf_storage::Entry {
        id: wharf_storage::LogId { term: 1, index },
        kind: wharf_storage::Kind::Normal,
        payload: vec![0; limits::LOG_CACHE_LEAN_BYTES].into(),
    };
    let (done, flushed) = tokio::sync::oneshot::channel();
    let entries = (0..count).map(entry).collect();
    store.log().append(entries, Box::new(|result| drop(done.send(result)))).expect("accepted");
    flushed.await.expect("answered").expect("on disk");
    store
}

#[tokio::test]
async fn pieces_return_each_entry_once_and_in_order_across_disk_and_cache() {
    const COUNT: u64 = 2 * limits::LOG_CACHE_BYTES as u64 / limits::LOG_CACHE_LEAN_BYTES as u64;
    let store = store_of_large(COUNT).await;
    assert!(matches!(store.log().read(4..5, 1), Ok(wharf_storage::log::Read::Blocking(_))));
    for range in [0..1, 1..5, 0..COUNT, 3..COUNT + 5] {
        let (mut pieces, mut read) = (store.pieces(range.clone()), Vec::new());
        while let Some(entry) = pieces.next().await.expect("readable") {
            assert!(
                matches!(entry.payload, EntryPayload::Normal(bytes) if bytes.0.len() == limits::LOG_CACHE_LEAN_BYTES)
            );
            read.push(entry.log_id.index);
        }
        assert_eq!(read, Vec::from_iter(range.start..range.end.min(COUNT)));
    }
}

#[tokio::test]
async fn openraft_reads_entries_without_their_commands() {
    let mut store = store_of_large(12).await;
    let read: Vec<_> = store.entries_stream(0..12).await.try_collect().await.expect("readable");
    let empty = EntryPayload::Normal(crate::raft::common::EntryBytes(bytes::Bytes::new()));
    assert_eq!(read.iter().filter(|entry| entry.payload == empty).count(), 12);
}

#[tokio::test]
async fn append_does_not_wait_for_a_disk_that_hangs() {
    use futures::FutureExt;
    let (disk, dir, options) = (Arc::new(SimDisk::new()), std::path::Path::new("/log"), Options::default());
    Wal::create(&*disk, dir, 7, &options).expect("created");
    let mut store = LogStore::new(Arc::new(Wal::open(disk.clone(), dir, 7, options).expect("open")));
    disk.hang(true);
    let payload = EntryPayload::Normal(crate::raft::common::EntryBytes(vec![0; limits::LOG_QUEUE_BYTES / 8].into()));
    let entry = |index| openraft::Entry {
        log_id: super::id_to_openraft(wharf_storage::LogId { term: 1, index }),
        payload: payload.clone(),
    };
    let returned = (0..10)
        .all(|index| store.append([entry(index)], openraft::storage::IOFlushed::noop()).now_or_never().is_some());
    let has_room = store.log().room().now_or_never().is_some();
    disk.hang(false);
    assert!(returned && !has_room);
}

#[tokio::test]
async fn applied_entries_leave_the_cache() {
    let store = store_of_large(3).await;
    let is_cached = |store: &LogStore| matches!(store.log().read(0..1, 1), Ok(wharf_storage::log::Read::Ready(_)));
    assert!(is_cached(&store));
    drop(store.to_apply(2..3));
    assert!(!is_cached(&store));
}

#[tokio::test]
async fn committed_entries_are_never_truncated() {
    let id = |index| Some(super::id_to_openraft(wharf_storage::LogId { term: 1, index }));
    let mut store = store_of_large(4).await;
    store.save_committed(id(2)).await.expect("saved");
    for last in [None, id(1)] {
        let error = store.truncate_after(last).await.expect_err("refused");
        assert!(error.to_string().contains("conflicts with committed entries"), "{error}");
        assert_eq!(store.get_log_state().await.expect("readable").last_log_id, id(3));
    }
    store.truncate_after(id(2)).await.expect("entry 3 is not committed");
    assert_eq!(store.get_log_state().await.expect("readable").last_log_id, id(2));
}
