//! Payload files: payloads that do not fit in memory, appended back to back (`docs/adr/0035`).
//!
//! A file has no header and no index. The state holds each payload's file, offset, length and CRC32C, so a start reads none of them.
//!
//! Invariants: a location is used only after [`Writer::sync`]. Each sync ends at a page boundary, so a torn write cannot damage
//! earlier payloads. Every read is checked. A file is removed only when nothing holds it, and is never appended to after a restart.

mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::{Mutex, RwLock};
use wharf_base::proto::internal::PayloadLocation;
use wharf_base::types::stored::{MISSING_FILE, PayloadFile, StoredPayload};

pub use self::reader::{Reader, is_damage};
pub use self::writer::{BATCH_BYTES, Writer};
use crate::disk::Disk;

const SUFFIX: &str = ".payloads";

/// The payload files in a directory. Cheap to clone.
#[derive(Clone)]
pub struct PayloadFiles {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file_bytes: u64,
    files: Mutex<BTreeMap<u64, Arc<PayloadFile>>>,
    next: AtomicU64,
    damages: AtomicU64,
    /// Locked for reading during every change of the directory.
    is_closed: RwLock<bool>,
}

impl PayloadFiles {
    /// Opens or creates the directory. A file is complete once it has `file_bytes`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, file_bytes: u64) -> io::Result<Self> {
        disk.create_dir(dir)?;
        let mut files = BTreeMap::new();
        for name in disk.list(dir)? {
            let number = name.strip_suffix(SUFFIX).and_then(|number| number.parse::<u32>().ok()).map(u64::from);
            if let Some(number) = number.filter(|number| *number != MISSING_FILE) {
                files.insert(number, PayloadFile::new(number, disk.open(&dir.join(name))?.size()?));
            }
        }
        let next = files.keys().next_back().unwrap_or(&MISSING_FILE) + 1;
        let (files, damages, is_closed) = (Mutex::new(files), AtomicU64::new(0), RwLock::new(false));
        let inner = Inner { disk, dir: dir.to_owned(), file_bytes, files, next: next.into(), damages, is_closed };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The reference for a location in a snapshot. A file that is missing or too short is marked as damaged.
    pub fn resolve(&self, at: PayloadLocation) -> StoredPayload {
        let missing = || {
            self.inner.next.fetch_max(at.file.saturating_add(1), Relaxed);
            PayloadFile::new(at.file, 0)
        };
        let file = Arc::clone(self.inner.files.lock().entry(at.file).or_insert_with(missing));
        if u64::from(at.offset) + u64::from(at.len) > file.size() {
            self.report_damage(&file, &"the file is missing or truncated");
        }
        StoredPayload::new(file, at)
    }

    pub fn writer(&self) -> Writer {
        Writer::new(self.clone())
    }

    pub fn reader(&self) -> Reader {
        Reader::new(self.clone())
    }

    /// All files, oldest first. None of them is removed while the result is held.
    pub fn list(&self) -> Vec<Arc<PayloadFile>> {
        self.inner.files.lock().values().cloned().collect()
    }

    pub fn file_bytes(&self) -> u64 {
        self.inner.file_bytes
    }

    pub fn disk_bytes(&self) -> u64 {
        self.inner.files.lock().values().map(|file| file.size()).sum()
    }

    /// How many files were found damaged since the directory was opened.
    pub fn damages(&self) -> u64 {
        self.inner.damages.load(Relaxed)
    }

    /// Whether [`PayloadFiles::remove_unused`] has work to do.
    pub fn has_unused(&self) -> bool {
        self.inner.files.lock().values().any(unused)
    }

    /// Removes the files that nothing holds. Call it only once the state and the current snapshot hold theirs.
    pub fn remove_unused(&self) -> io::Result<()> {
        let numbers: Vec<u64> =
            self.inner.files.lock().values().filter(|file| unused(file)).map(|file| file.number).collect();
        for number in numbers {
            let mut files = self.inner.files.lock();
            let Some(file) = files.get(&number).is_some_and(unused).then(|| files.remove(&number)).flatten() else {
                continue;
            };
            drop(files);
            match self.change(|disk| disk.remove(&self.path(number))) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    self.inner.files.lock().entry(number).or_insert(file);
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Waits for changes in progress and refuses later ones, so that another node can use the directory.
    pub fn close(&self) {
        *self.inner.is_closed.write() = true;
    }

    pub fn is_closed(&self) -> bool {
        self.inner.is_closed.try_read().is_none_or(|is_closed| *is_closed)
    }

    fn change<T>(&self, change: impl FnOnce(&dyn Disk) -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.inner.is_closed.read();
        if *is_closed { Err(io::Error::other("the data directory is closed")) } else { change(&*self.inner.disk) }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.inner.dir.join(format!("{number:010}{SUFFIX}"))
    }

    fn report_damage(&self, file: &PayloadFile, cause: &dyn std::fmt::Display) {
        if file.mark_damaged() && file.number != MISSING_FILE {
            self.inner.damages.fetch_add(1, Relaxed);
            tracing::error!(file = %self.path(file.number).display(), %cause, "a payload file is damaged");
        }
    }
}

/// New references are made only from existing ones, or from the list while it is locked.
fn unused(file: &Arc<PayloadFile>) -> bool {
    Arc::strong_count(file) == 1
}
