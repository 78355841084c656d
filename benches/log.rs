//! Benchmarks durable appends to the write-ahead log, for several entry sizes.
//!
//! The files are in `target/`, so most of each figure is the fdatasync time of the build's disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use wharf::storage::disk::RealDisk;
use wharf::storage::wal::{Options, Wal};
use wharf::storage::{Entry, Kind, Log, LogId};
use wharf::types::limits;

#[global_allocator]
static ALLOCATOR: wharf::allocator::Allocator = wharf::allocator::Allocator;

const SIZES: [usize; 5] = [256, 4 << 10, 64 << 10, 256 << 10, 1 << 20];
const INCARNATION: u64 = 1;
/// Entries kept by each purge, which frees old segments as happens after a snapshot.
const KEPT: u64 = 64;

fn main() {
    divan::main();
}

/// One entry at a time, as in an idle cluster.
#[divan::bench(args = SIZES)]
fn append(bencher: Bencher, bytes: usize) {
    let log = Fixture::new(bytes);
    bencher.counter(BytesCount::new(bytes)).bench_local(|| log.append(1));
}

/// The maximum number of in-flight entries, which share a sync, as on a busy leader.
#[divan::bench(args = SIZES)]
fn append_in_flight(bencher: Bencher, bytes: usize) {
    const COUNT: usize = limits::MAX_PROPOSALS_IN_FLIGHT;
    let log = Fixture::new(bytes);
    let bencher = bencher.counter(BytesCount::new(COUNT * bytes)).counter(ItemsCount::new(COUNT));
    bencher.bench_local(|| log.append(COUNT));
}

struct Fixture {
    wal: Wal,
    next: AtomicU64,
    payload: Bytes,
    // Declared last, so that it outlives the log.
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(bytes: usize) -> Self {
        let tmp: PathBuf = env!("CARGO_TARGET_TMPDIR").into();
        let dir = tempfile::tempdir_in(tmp).expect("create a temporary directory");
        let log = dir.path().join("log");
        let options = Options::default();
        Wal::create(&RealDisk, &log, INCARNATION, &options).expect("create the log");
        let wal = Wal::open(Arc::new(RealDisk), &log, INCARNATION, options).expect("open the log");
        let fixture = Self { wal, next: AtomicU64::new(1), payload: vec![7; bytes].into(), _dir: dir };
        fixture.append(1);
        fixture
    }

    /// Appends `count` entries one by one, as Raft does, and waits until all are on disk.
    fn append(&self, count: usize) {
        let done: Vec<Receiver<()>> = (0..count).map(|_| self.start_append()).collect();
        for done in done {
            done.recv().expect("the append completes");
        }
    }

    fn start_append(&self) -> Receiver<()> {
        let (sender, done) = sync_channel(1);
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        let id = LogId { term: 1, index };
        let entry = Entry { id, kind: Kind::Normal, payload: self.payload.clone() };
        let on_disk = move |result: std::io::Result<()>| {
            result.expect("write to disk");
            // The receiver may have been dropped.
            let _ = sender.send(());
        };
        self.wal.append(vec![entry], Box::new(on_disk)).expect("append to the log");
        if index.is_multiple_of(KEPT) && index > KEPT {
            self.wal.purge(LogId { term: 1, index: index - KEPT }).expect("purge the log");
        }
        done
    }
}
