//! The store for a node's history of finished packages and their attempts, on an ordered key-value store.
//!
//! History is derived from the entries that the node has applied, and is best effort: it makes no guarantee about a power loss
//! (`docs/adr/0003`), no decision depends on it, and it can be deleted at any time. The server's `history` module chooses what to
//! record.
//!
//! Invariants: a row's key is derived from its event, so writes are idempotent. Rows and the covered revision are written
//! atomically. Missing revisions are recorded as gaps. Age and size are bounded, and each namespace's oldest rows are deleted first.

mod details;
mod failing;
mod kv;
mod rows;
mod search;
mod shares;

use std::path::Path;

pub use details::{Log, Omission, Payload};
use kv::{Kv, Memory, Sled, Writes};
pub use rows::{Attempt, Failure, Finished, Gap, Row};
use rows::{Bounds, Key};
pub use search::{Content, Filter, Found};
use shares::{Excess, Shares};
use wharf_base::types::{Wall, limits};

pub use crate::compat::history::*;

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
    kv: Box<dyn Kv>,
    keep: Retention,
    covered: u64,
    sums: Totals,
    shares: Shares,
    unflushed: bool,
}

/// The size of the store's content, maintained on each write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Finished packages.
    pub rows: u64,
    /// Bytes of keys and values. The store takes more on disk.
    pub bytes: u64,
}

impl History {
    pub fn open(dir: &Path, keep: Retention) -> Result<Self, Error> {
        Self::with_store(Box::new(Sled::open(dir)?), keep)
    }

    /// An in-memory store, for simulations and tests.
    pub fn in_memory(keep: Retention) -> Self {
        let (kv, sums) = (Box::new(Memory::default()), Totals::default());
        Self { kv, keep, covered: 0, sums, shares: Shares::default(), unflushed: false }
    }

    fn with_store(kv: Box<dyn Kv>, keep: Retention) -> Result<Self, Error> {
        let number = |name: &str| -> Result<u64, Error> {
            let Some(bytes) = kv.get(&Key::meta(name))? else { return Ok(0) };
            let bytes = bytes.try_into().map_err(|_| Error::Damaged(format!("`{name}` is not a number")))?;
            Ok(u64::from_be_bytes(bytes))
        };
        let covered = number(COVERED)?;
        let sums = Totals { rows: number(ROWS)?, bytes: number(BYTES)? };
        let shares = Shares::load(&*kv)?;
        Ok(Self { kv, keep, covered, sums, shares, unflushed: false })
    }

    /// The last revision that has been recorded, skipped or included in a gap. 0 for an empty store.
    pub fn covered(&self) -> u64 {
        self.covered
    }

    pub fn sums(&self) -> Totals {
        self.sums
    }

    pub fn disk_bytes(&self) -> u64 {
        self.kv.disk_bytes()
    }

    /// Atomically writes rows and advances the covered revision.
    pub fn write(&mut self, rows: &[Row], covered: u64) -> Result<(), Error> {
        let mut writes = Writes::new();
        let mut sums = self.sums;
        for row in rows {
            let (key, before) = (row.key(), sums.bytes);
            self.put(row, key.clone(), &mut writes, &mut sums)?;
            self.shares.count(&key, sums.bytes as i64 - before as i64);
        }
        self.commit(writes, sums, self.covered.max(covered))
    }

    fn put(&self, row: &Row, key: Vec<u8>, writes: &mut Writes, sums: &mut Totals) -> Result<(), Error> {
        let value = row.to_bytes();
        // A batch can have two rows with the same key. The second replaces the first.
        let before = match writes.get(&key) {
            Some(pending) => pending.clone(),
            None => self.kv.get(&key)?,
        };
        if before.as_deref() == Some(&value) {
            return Ok(());
        }
        let size = |value: &[u8]| (key.len() + value.len()) as u64;
        sums.bytes = (sums.bytes + size(&value)).saturating_sub(before.as_deref().map_or(0, size));
        sums.rows += u64::from(matches!(row, Row::Finished(_)) && before.is_none());
        for index in row.indexes() {
            let bytes = (index.len() + key.len()) as u64;
            // A replaced row may already have this index entry.
            let exists = before.is_some() && self.kv.get(&index)?.is_some();
            if writes.insert(index, Some(key.clone())).is_none() && !exists {
                sums.bytes += bytes;
            }
        }
        writes.insert(key, Some(value));
        Ok(())
    }

    fn commit(&mut self, mut writes: Writes, sums: Totals, covered: u64) -> Result<(), Error> {
        for (name, number) in [(COVERED, covered), (ROWS, sums.rows), (BYTES, sums.bytes)] {
            writes.insert(Key::meta(name), Some(number.to_be_bytes().to_vec()));
        }
        self.shares.save(&mut writes);
        self.kv.apply(writes)?;
        (self.sums, self.covered, self.unflushed) = (sums, covered, true);
        Ok(())
    }

    pub fn write_gap(&mut self, gap: Gap) -> Result<(), Error> {
        self.write(&[Row::Gap(gap)], gap.to)
    }

    /// Flushes any writes since the last flush.
    pub fn flush(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.unflushed) {
            self.kv.flush()?;
        }
        Ok(())
    }

    /// Deletes a bounded number of rows that exceed the age or size limit. Returns true if there may be more to delete.
    pub fn trim(&mut self, now: Wall) -> Result<bool, Error> {
        let mut writes = Writes::new();
        let mut sums = self.sums;
        let mut oldest = Vec::new();
        self.kv.scan(&Bounds::by_age(), false, &mut |index, key| {
            let is_old = Key::cursor_of(index).is_none_or(|cursor| cursor.finish.plus(self.keep.age_ms) <= now);
            oldest.extend(is_old.then(|| (index.to_vec(), key.to_vec())));
            is_old && oldest.len() < limits::HISTORY_TRIM_ROWS
        })?;
        let (by_size, has_more_old) = (oldest.is_empty(), oldest.len() == limits::HISTORY_TRIM_ROWS);
        let mut enough = 0;
        if by_size && sums.bytes > self.keep.bytes {
            if self.shares.total() != sums.bytes {
                self.shares.recount(&*self.kv)?;
                sums.bytes = self.shares.total();
            }
            let Excess { entries, bytes } = self.shares.excess(&*self.kv)?;
            (oldest, enough) = (entries, self.keep.bytes.max(sums.bytes - bytes));
        }
        for (index, key) in oldest {
            let cursor =
                Key::cursor_of(&index).ok_or_else(|| Error::Damaged("an index entry has no timestamp".to_owned()))?;
            if by_size && sums.bytes <= enough {
                break;
            }
            let before = sums.bytes;
            self.drop_row(&index, &key, cursor, &mut writes, &mut sums)?;
            self.shares.count(&key, sums.bytes as i64 - before as i64);
        }
        let more = has_more_old || (!writes.is_empty() && sums.bytes > self.keep.bytes);
        if !writes.is_empty() || sums != self.sums {
            self.commit(writes, sums, self.covered)?;
        }
        Ok(more)
    }

    /// Deletes a row, its index entries and its log.
    fn drop_row(
        &self,
        index: &[u8],
        key: &[u8],
        cursor: Cursor,
        writes: &mut Writes,
        sums: &mut Totals,
    ) -> Result<(), Error> {
        let mut drop = |key: Vec<u8>, len: usize| {
            let bytes = (key.len() + len) as u64;
            if writes.insert(key, None).is_none() {
                sums.bytes = sums.bytes.saturating_sub(bytes);
            }
        };
        drop(index.to_vec(), key.len());
        let is_finished = Key::is_finished(key);
        if is_finished {
            drop(Key::time_key_from_age_key(index, key), key.len());
        }
        if let Some(key) = Key::log_of(key)
            && let Some(log) = self.kv.get(&key)?
        {
            drop(key, log.len());
        }
        let Some(value) = self.kv.get(key)? else { return Ok(()) };
        if is_finished && Finished::from_bytes(&value)?.revision != cursor.revision {
            // The package finished again later, and the newer row has its own index entries.
            return Ok(());
        }
        drop(key.to_vec(), value.len());
        sums.rows = sums.rows.saturating_sub(u64::from(is_finished));
        Ok(())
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
        self.kv.scan(leases, true, &mut |_, value| {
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
        self.kv.scan(&Bounds::gaps(), true, &mut |_, value| {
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

const COVERED: &str = "covered";
const ROWS: &str = "rows";
const BYTES: &str = "bytes";

#[cfg(test)]
#[path = "history/tests.rs"]
mod tests;
