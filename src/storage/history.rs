//! The store for a node's history of finished packages and their attempts.
//!
//! History is derived from the entries that the node has applied, and is best effort: it makes no guarantee about a power loss
//! (`docs/adr/0003`), no decision depends on it, and it can be deleted at any time. The server's `history` module chooses what to
//! record.
//!
//! The `store` appends each row's value to a file (`values`), and puts its key and location into sled (`index`). `search` reads
//! them. When the history is too large, `shares` chooses a queue, which loses its successes before its failures (`entry`). A history
//! from an earlier release has a `legacy` layout, and goes through a `conversion` when it is opened.
//!
//! Invariants: a row's key is derived from its event, so writes are idempotent. The covered revision is written with or after its
//! rows. Missing revisions are recorded as gaps. Age, size and disk space are bounded.

mod chunks;
mod conversion;
mod details;
pub mod directory;
mod entry;
mod erasure;
mod failing;
mod index;
mod kv;
mod legacy;
mod pattern;
mod rows;
mod search;
mod shares;
mod store;
mod text;
mod values;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use conversion::Conversion;
pub use details::{Log, Omission, Payload};
pub use erasure::{Owner, Pass, Rewrite};
use index::Index;
use kv::{Kv, Source, Writes};
pub use pattern::Pattern;
use rows::Bounds;
pub use rows::{Attempt, Failure, Finished, Gap, Options, Row};
pub use search::{Content, Filter, Found};
use store::Store;
pub use text::Text;
use wharf_base::types::{Wall, limits};

use crate::disk::{Disk, RealDisk, SimDisk};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store is corrupt and must be replaced.
    #[error("damaged: {0}")]
    Damaged(String),
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// The limits on the age and total size of the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub age_ms: u64,
    pub bytes: u64,
}

impl Retention {
    /// Small enough that a few files of garbage do not matter, and that one can be compacted in memory.
    fn file_bytes(self) -> u64 {
        (self.bytes / 16).clamp(64 << 10, 4 << 20)
    }

    /// So much is added before the limits are enforced again.
    fn batch_bytes(self) -> u64 {
        (self.bytes / 8).min(crate::payloads::BATCH_BYTES as u64)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// The queue's canonical name.
    pub queue: String,
    /// Empty: every package of the queue.
    pub id: String,
    /// Finished at or after this time.
    pub since: Option<Wall>,
    /// Finished before this time.
    pub until: Option<Wall>,
    pub page_size: usize,
    /// The previous page's [`Page::next`].
    pub after: Option<Cursor>,
}

/// A finished package's position in its queue's history, for paging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    pub finish: Wall,
    pub revision: u64,
}

/// One page of results, newest first.
#[derive(Debug, Default, PartialEq)]
pub struct Page {
    pub entries: Vec<(Finished, Vec<Attempt>)>,
    /// Set if there may be another page.
    pub next: Option<Cursor>,
    pub gaps: Vec<Gap>,
    pub covered: u64,
}

pub struct History {
    store: Store,
    /// Set while a legacy store is being copied.
    conversion: Option<Conversion>,
    dir: PathBuf,
    keep: Retention,
}

/// The size of the store's content, maintained on each write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Finished packages.
    pub rows: u64,
    /// Bytes of keys and values. The store takes more on disk.
    pub bytes: u64,
}

/// The counters that are written with every batch.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    covered: u64,
    sums: Totals,
}

impl Progress {
    const NAMES: [&str; 3] = ["covered", "rows", "bytes"];

    fn load(kv: &dyn Kv) -> Result<Self, Error> {
        let [covered, rows, bytes] = Self::NAMES.map(|name| kv::counter(kv, name));
        Ok(Self { covered: covered?, sums: Totals { rows: rows?, bytes: bytes? } })
    }

    fn save(self, writes: &mut Writes) {
        for (name, number) in Self::NAMES.into_iter().zip([self.covered, self.sums.rows, self.sums.bytes]) {
            kv::set_counter(writes, name, number);
        }
    }
}

impl History {
    pub fn open(dir: &Path, keep: Retention) -> Result<Self, Error> {
        RealDisk.create_dir(dir)?;
        let mut store = Store::open(Index::open(dir)?, Arc::new(RealDisk), dir, keep.file_bytes())?;
        let conversion = Conversion::open(dir, &mut store)?;
        if conversion.is_none() {
            legacy::remove(dir)?;
        }
        Ok(Self { store, conversion, dir: dir.to_owned(), keep })
    }

    /// An in-memory store, for simulations and tests.
    pub fn in_memory(keep: Retention) -> Self {
        Self::simulated(Index::in_memory(), keep)
    }

    fn simulated(index: Index, keep: Retention) -> Self {
        let dir = PathBuf::from("/history");
        let store = Store::open(index, Arc::new(SimDisk::new()), &dir, keep.file_bytes()).expect("the store is empty");
        Self { store, conversion: None, dir, keep }
    }

    /// The last revision that has been recorded, skipped or included in a gap. 0 for an empty store.
    pub fn covered(&self) -> u64 {
        self.store.progress.covered
    }

    pub fn sums(&self) -> Totals {
        self.store.progress.sums
    }

    pub fn disk_bytes(&self) -> u64 {
        self.store.values.disk_bytes() + self.store.index.disk_bytes() + self.legacy_bytes().unwrap_or(0)
    }

    pub fn max_bytes(&self) -> u64 {
        self.keep.bytes
    }

    /// Changes the size limit, for example while the disk is low.
    pub fn set_max_bytes(&mut self, bytes: u64) {
        self.keep.bytes = bytes;
    }

    /// Atomically writes rows and advances the covered revision. It deletes nothing.
    pub fn write(&mut self, rows: &[Row], covered: u64) -> Result<(), Error> {
        self.add(rows)?;
        self.cover(covered);
        self.commit()
    }

    /// Adds rows, and enforces the limits whenever they fill a batch. Queries see the rest after [`History::commit`].
    ///
    /// A log must directly precede its attempt, and a payload must precede the end of its package.
    pub fn record(&mut self, rows: &[Row], covered: u64, now: Wall) -> Result<(), Error> {
        for rows in rows.chunk_by(|row, _| matches!(row, Row::Log(_))) {
            self.add(rows)?;
            if self.store.pending_bytes() >= self.keep.batch_bytes() {
                self.enforce_limits(now)?;
            }
        }
        self.cover(covered);
        Ok(())
    }

    fn add(&mut self, rows: &[Row]) -> Result<(), Error> {
        rows.iter().try_for_each(|row| self.store.add(row))
    }

    fn cover(&mut self, covered: u64) {
        self.store.progress.covered = self.store.progress.covered.max(covered);
    }

    pub fn write_gap(&mut self, gap: Gap) -> Result<(), Error> {
        self.write(&[Row::Gap(gap)], gap.to)
    }

    pub fn commit(&mut self) -> Result<(), Error> {
        self.store.commit()
    }

    /// Commits, and flushes any writes since the last flush.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.commit()?;
        self.store.index.flush()
    }

    /// Deletes a bounded number of rows that exceed the age or size limit. Returns true if there may be more to delete.
    pub fn trim(&mut self, now: Wall) -> Result<bool, Error> {
        self.store.trim(now, self.keep)
    }

    /// Deletes all rows that exceed the limits, and compacts the files that this leaves mostly empty.
    pub fn enforce_limits(&mut self, now: Wall) -> Result<(), Error> {
        while self.trim(now)? {}
        while let Some(file) = self.store.values.sparsest() {
            self.store.compact(file)?;
        }
        if !self.store.index.is_rebuilding() && self.store.has_bloated_index() {
            self.store.begin_rebuild()?;
        }
        Ok(())
    }

    /// Takes one step of a conversion or of a rebuild of the index. Returns true if more steps remain.
    pub fn maintain(&mut self, now: Wall) -> Result<bool, Error> {
        self.store.index.continue_rebuild()?;
        if let Some(conversion) = self.conversion.take() {
            self.conversion = conversion.step(&mut self.store, self.keep.batch_bytes(), now)?;
            if !self.is_converting() {
                self.remove_legacy()?;
                tracing::info!(rows = self.sums().rows, "converted the history");
            }
            self.enforce_limits(now)?;
        }
        Ok(self.is_converting() || self.store.index.is_rebuilding())
    }

    /// Whether rows in the layout of 0.5.0 remain to be copied by [`History::maintain`]. Queries and erasures do not see those
    /// rows, so the caller must delay them. New rows can be recorded meanwhile.
    pub fn is_converting(&self) -> bool {
        self.conversion.is_some()
    }

    /// The disk space of the store in the layout of 0.5.0. None: there is none.
    pub fn legacy_bytes(&self) -> Option<u64> {
        self.conversion.as_ref().map(Conversion::legacy_bytes)
    }

    /// Deletes the rows that have not been converted, and records a gap. That is the only way to free their disk space at once.
    pub fn discard_legacy(&mut self, now: Wall) -> Result<(), Error> {
        let gap = Gap { from: 1, to: self.covered(), time_ms: now.0 };
        self.remove_legacy()?;
        self.write_gap(gap)
    }

    fn remove_legacy(&mut self) -> Result<(), Error> {
        self.commit()?;
        self.store.index.sync()?;
        self.conversion = None;
        Ok(legacy::remove(&self.dir)?)
    }

    /// Returns one page of finished packages, with their attempts.
    pub fn list(&self, query: &Query) -> Result<Page, Error> {
        Ok(self.search(query, &Filter::default())?.page)
    }

    /// The latest recorded leases of a package that need not be finished, in order.
    pub fn attempts_of(&self, queue: &str, id: &str, create_revision: u64) -> Result<Vec<Attempt>, Error> {
        self.attempts(&Bounds::attempts(queue, id, create_revision, u64::MAX), &mut 0)
    }

    /// The latest attempts in the range, oldest first. Adds their size to `bytes`.
    fn attempts(&self, leases: &Bounds, bytes: &mut usize) -> Result<Vec<Attempt>, Error> {
        let (mut found, mut failure) = (Vec::new(), None);
        self.store.scan(leases, true, &mut |_, value| {
            *bytes += value.len();
            match Attempt::from_bytes(value) {
                Ok(attempt) => found.push(attempt),
                Err(error) => failure = Some(error),
            }
            found.len() < limits::HISTORY_ATTEMPTS && failure.is_none()
        })?;
        found.reverse();
        failure.map_or(Ok(found), Err)
    }

    /// The latest gaps, oldest first.
    pub fn gaps(&self) -> Result<Vec<Gap>, Error> {
        let (mut gaps, mut failure) = (Vec::new(), None);
        self.store.scan(&Bounds::gaps(), true, &mut |_, value| {
            match Gap::from_bytes(value) {
                Ok(gap) => gaps.push(gap),
                Err(error) => failure = Some(error),
            }
            gaps.len() < limits::HISTORY_GAPS && failure.is_none()
        })?;
        gaps.reverse();
        failure.map_or(Ok(gaps), Err)
    }
}

#[cfg(test)]
mod tests;
