//! Parts: data that successive snapshots share, written only once (`docs/adr/performance.md#shared-tombstone-files`). A part's
//! file has the snapshot format, with empty metadata.
//!
//! Invariants: a part is immutable, and its number is never reused. It is removed only when nothing holds it, and no snapshot
//! that lists it can reappear after a crash.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use wharf_base::types::limits;

use super::Snapshot;
use super::throttle::pause;
use crate::disk::Disk;

const SUFFIX: &str = ".part";

/// A part's entry in a snapshot's header.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    pub number: u64,
    pub state_bytes: u64,
    /// A checksum of its frames' checksums.
    pub digest: u32,
}

impl Reference {
    pub fn put(&self, header: &mut Vec<u8>) {
        header.put_u64_le(self.number);
        header.put_u64_le(self.state_bytes);
        header.put_u32_le(self.digest);
    }

    pub fn take(header: &mut Bytes) -> Option<Self> {
        let (number, state_bytes) = (header.try_get_u64_le().ok()?, header.try_get_u64_le().ok()?);
        Some(Self { number, state_bytes, digest: header.try_get_u32_le().ok()? })
    }
}

/// A file of shared state. It is open only while it is read, because there can be hundreds.
pub struct Part {
    pub(super) reference: Reference,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    is_trusted: AtomicBool,
}

impl Part {
    /// False once a read of a snapshot that lists it has failed. The next snapshot should then write it again.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.load(Relaxed)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn distrust(&self) {
        self.is_trusted.store(false, Relaxed);
    }

    pub(super) fn open(self: &Arc<Self>) -> io::Result<Snapshot> {
        // A part lists no parts. One that does fails when it is read.
        Ok(Snapshot::open(&*self.disk, self.path.clone(), |_| Arc::clone(self))?)
    }
}

/// The parts that are in a directory, or that its snapshots list.
pub struct Parts {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    by_number: Mutex<BTreeMap<u64, Arc<Part>>>,
    next: AtomicU64,
    /// The parts of snapshots whose publication failed, but which the next start may still find.
    held: Mutex<Vec<Arc<Part>>>,
}

impl Parts {
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        let (by_number, next, held) = (Mutex::default(), AtomicU64::new(1), Mutex::default());
        Self { disk, dir: dir.to_path_buf(), by_number, next, held }
    }

    pub fn new_number(&self) -> u64 {
        self.next.fetch_add(1, Relaxed)
    }

    pub fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:010}{SUFFIX}"))
    }

    /// Returns the part for a reference, without checking that its file exists.
    pub fn get_or_insert(&self, reference: Reference) -> Arc<Part> {
        self.next.fetch_max(reference.number.saturating_add(1), Relaxed);
        let new = || {
            let (disk, path) = (Arc::clone(&self.disk), self.path(reference.number));
            Arc::new(Part { reference, disk, path, is_trusted: AtomicBool::new(true) })
        };
        Arc::clone(self.by_number.lock().entry(reference.number).or_insert_with(new))
    }

    /// Registers the part files that no snapshot lists, so that [`Self::remove_unused`] removes them.
    pub fn add_unreferenced(&self, names: &[String]) {
        for number in names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()) {
            self.get_or_insert(Reference { number, ..Reference::default() });
        }
    }

    /// Keeps these parts until the next start.
    pub fn hold(&self, parts: &[Arc<Part>]) {
        self.held.lock().extend_from_slice(parts);
    }

    /// Their approximate size on disk.
    pub fn bytes(&self) -> u64 {
        self.by_number.lock().values().map(|part| part.reference.state_bytes).sum()
    }

    /// Removes the parts that nothing holds. A failure is retried after the next start.
    pub fn remove_unused(&self) {
        let mut unused = Vec::new();
        let mut by_number = self.by_number.lock();
        for (number, part) in std::mem::take(&mut *by_number) {
            // `try_unwrap` is atomic, which matters because weak references can be upgraded concurrently.
            match Arc::try_unwrap(part) {
                Ok(part) => unused.push(part),
                Err(held) => drop(by_number.insert(number, held)),
            }
        }
        drop(by_number);
        // First make the removal of the snapshots that listed them durable.
        if unused.is_empty() || self.disk.sync_dir(&self.dir).is_err() {
            return;
        }
        for Part { path, reference, .. } in unused {
            let _ = self.disk.remove(&path);
            let share = reference.state_bytes as f64 / limits::REMOVAL_STEP_BYTES as f64;
            pause(Duration::from_millis(limits::SNAPSHOT_PAUSE_MS).mul_f64(share));
        }
    }
}
