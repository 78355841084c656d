//! Parts: what snapshots have alike, written once. Each is a file in the form of a snapshot that covers nothing (`docs/adr/performance.md#shared-tombstone-files`).
//!
//! Invariants: a part never changes, and its number is given once. It is removed only when nobody holds it, and no snapshot that names it can
//! come back in a crash.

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
use super::pace::rest;
use crate::disk::Disk;

const SUFFIX: &str = ".part";

/// How a snapshot's header names a part.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    pub number: u64,
    pub state_bytes: u64,
    /// Of the checksums of all its frames.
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

/// See the module. Its file is opened only to be read: there may be hundreds.
pub struct Part {
    pub(super) reference: Reference,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    is_trusted: AtomicBool,
}

impl Part {
    /// False once a read of a snapshot that has it failed: a new snapshot had better write it again.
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
        // It names none; one that does is refused as it is read.
        Ok(Snapshot::open(&*self.disk, self.path.clone(), |_| Arc::clone(self))?)
    }
}

/// All that are in a directory, or should be.
pub struct Parts {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    by_number: Mutex<BTreeMap<u64, Arc<Part>>>,
    next: AtomicU64,
    /// Of snapshots that failed, and that the next start may find all the same.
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

    /// The part that is named so. Whether it is there shows when it is read.
    pub fn of(&self, reference: Reference) -> Arc<Part> {
        self.next.fetch_max(reference.number.saturating_add(1), Relaxed);
        let new = || {
            let (disk, path) = (Arc::clone(&self.disk), self.path(reference.number));
            Arc::new(Part { reference, disk, path, is_trusted: AtomicBool::new(true) })
        };
        Arc::clone(self.by_number.lock().entry(reference.number).or_insert_with(new))
    }

    /// Of the names in the directory, when all snapshots have named their parts: the others go with the next that are unused.
    pub fn note_others(&self, names: &[String]) {
        for number in names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()) {
            self.of(Reference { number, ..Reference::default() });
        }
    }

    /// These stay until the next start.
    pub fn hold(&self, parts: &[Arc<Part>]) {
        self.held.lock().extend_from_slice(parts);
    }

    /// About what they take on disk.
    pub fn bytes(&self) -> u64 {
        self.by_number.lock().values().map(|part| part.reference.state_bytes).sum()
    }

    /// What cannot be removed is only in the way: it is tried again after the next start.
    pub fn remove_unused(&self) {
        let mut unused = Vec::new();
        let mut by_number = self.by_number.lock();
        for (number, part) in std::mem::take(&mut *by_number) {
            // In one step, for somebody may have a weak reference.
            match Arc::try_unwrap(part) {
                Ok(part) => unused.push(part),
                Err(held) => drop(by_number.insert(number, held)),
            }
        }
        drop(by_number);
        // The snapshots that named them have lost their own names for good.
        if unused.is_empty() || self.disk.sync_dir(&self.dir).is_err() {
            return;
        }
        for Part { path, reference, .. } in unused {
            let _ = self.disk.remove(&path);
            let share = reference.state_bytes as f64 / limits::REMOVED_AT_ONCE_BYTES as f64;
            rest(Duration::from_millis(limits::SNAPSHOT_REST_MS).mul_f64(share));
        }
    }
}
