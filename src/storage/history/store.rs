//! Stores rows: their keys in the `index`, and their values in files. It also deletes them, and reclaims their space.
//!
//! Changes are collected in memory. [`Store::commit`] syncs their values, and then applies them to the index as one batch. Queries
//! see only what has been committed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use wharf_base::types::{Wall, limits};

use super::entry::{Entry, Stamp, Tier};
use super::index::Index;
use super::kv::{Source, Visit, Writes};
use super::rows::{Bounds, Key};
use super::shares::Shares;
use super::values::{self, Record, Values};
use super::{Cursor, Error, Progress, Retention, Row};
use crate::disk::Disk;

/// What a row's position in the order of deletion counts as, beyond its key.
const ORDER_BYTES: usize = 17;
/// The index may take this much on disk, and one and a half times the recorded bytes.
const INDEX_SLACK_BYTES: u64 = 3 << 20;

pub struct Store {
    pub index: Index,
    pub values: Values,
    pub progress: Progress,
    shares: Shares,
    pending: Writes,
    pending_bytes: u64,
    committed: Progress,
    /// The recorded bytes that have been added or deleted since the index was rebuilt. Unknown after a restart, and then `u64::MAX`.
    changed_bytes: u64,
}

impl Store {
    pub fn open(index: Index, disk: Arc<dyn Disk>, dir: &Path, file_bytes: u64) -> Result<Self, Error> {
        let (progress, shares) = (Progress::load(index.kv())?, Shares::load(index.kv())?);
        let (values, pending) = (Values::open(disk, dir, file_bytes, index.kv())?, Writes::new());
        let (committed, changed_bytes) = (progress, u64::MAX);
        Ok(Self { index, values, progress, shares, pending, pending_bytes: 0, committed, changed_bytes })
    }

    /// The recorded bytes that have been added since the last commit.
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Adds or replaces a row. A failure also moves the log or payload that was added for it to [`Tier::FailureDetail`].
    pub fn add(&mut self, row: &Row) -> Result<(), Error> {
        let (key, stamp) = (row.key(), Stamp::of(row));
        self.put(&key, &row.to_bytes(), stamp)?;
        let Some(stamp) = stamp.filter(|stamp| stamp.tier == Tier::Failure) else { return Ok(()) };
        let detail = match row {
            Row::Finished(row) => self.first_key(Bounds::payloads(&row.queue, row.create_revision, row.revision))?,
            _ => Key::log_of(&key),
        };
        detail.map_or(Ok(()), |detail| self.restamp(&detail, Stamp { tier: Tier::FailureDetail, ..stamp }))
    }

    pub fn put(&mut self, key: &[u8], value: &[u8], stamp: Option<Stamp>) -> Result<(), Error> {
        self.remove_one(key)?;
        let entry = Entry { at: self.values.put(key, value)?, stamp };
        self.pending_bytes += self.link(key, entry, true);
        Ok(())
    }

    /// Gives a row another position in the order of deletion, if it exists.
    pub fn restamp(&mut self, key: &[u8], stamp: Stamp) -> Result<(), Error> {
        if let Some(entry) = self.entry(key)? {
            self.link(key, entry, false);
            self.link(key, Entry { stamp: Some(stamp), ..entry }, true);
        }
        Ok(())
    }

    /// Deletes a row, and the log of an attempt.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), Error> {
        self.remove_one(key)?;
        Key::log_of(key).map_or(Ok(()), |log| self.remove_one(&log))
    }

    fn remove_one(&mut self, key: &[u8]) -> Result<(), Error> {
        if let Some(entry) = self.entry(key)? {
            self.values.forget(entry.at);
            self.link(key, entry, false);
        }
        Ok(())
    }

    /// Adds or removes a row's keys, and counts it. Returns its recorded bytes.
    fn link(&mut self, key: &[u8], entry: Entry, is_added: bool) -> u64 {
        let (queue, is_finished) = (Key::queue(key), Key::is_finished(key));
        let mut set = |key, value| self.pending.insert(key, is_added.then_some(value));
        let mut bytes = key.len() + values::value_len(key, entry.at);
        set(key.to_vec(), entry.to_bytes());
        if !Key::is_log(key) {
            bytes += ORDER_BYTES + key.len();
        }
        if let Some(stamp) = entry.stamp {
            set(stamp.order_key(key), Vec::new());
            if is_finished {
                let by_time = Key::time(queue, Cursor { finish: Wall(stamp.time_ms), revision: stamp.number });
                bytes += by_time.len() + key.len();
                set(by_time, key.to_vec());
            }
            self.shares.note_time(queue, stamp.time_ms);
        }
        self.changed_bytes = self.changed_bytes.saturating_add(bytes as u64);
        let (sign, sums) = (if is_added { 1 } else { -1 }, &mut self.progress.sums);
        sums.bytes = sums.bytes.saturating_add_signed(sign * bytes as i64);
        sums.rows = sums.rows.saturating_add_signed(sign * i64::from(is_finished));
        self.shares.count(queue, sign * bytes as i64);
        bytes as u64
    }

    pub fn entry(&self, key: &[u8]) -> Result<Option<Entry>, Error> {
        match self.pending.get(key) {
            Some(pending) => pending.as_deref().map(Entry::parse).transpose(),
            None => self.index.kv().get(key)?.as_deref().map(Entry::parse).transpose(),
        }
    }

    /// The first key in a range, with the changes that are pending.
    fn first_key(&self, bounds: Bounds) -> Result<Option<Vec<u8>>, Error> {
        let mut stored = None;
        self.index.kv().scan(&bounds, false, &mut |key, _| {
            stored = (!self.pending.contains_key(key)).then(|| key.to_vec());
            stored.is_none()
        })?;
        let added = self.pending.range(bounds.from..bounds.to).find(|(_, value)| value.is_some());
        Ok(stored.into_iter().chain(added.map(|(key, _)| key.clone())).min())
    }

    /// Sets a value in the index that is not a row, with the next commit.
    pub fn set_meta(&mut self, name: &str, value: Vec<u8>) {
        self.pending.insert(Key::meta(name), Some(value));
    }

    pub fn commit(&mut self) -> Result<(), Error> {
        if self.pending.is_empty() && self.progress == self.committed {
            return Ok(());
        }
        let mut writes = std::mem::take(&mut self.pending);
        self.values.save(&mut writes)?;
        self.shares.save(&mut writes);
        self.progress.save(&mut writes);
        self.index.apply(writes)?;
        (self.committed, self.pending_bytes) = (self.progress, 0);
        if self.values.has_unused() {
            self.index.flush()?;
            self.values.remove_unused()?;
        }
        Ok(())
    }

    /// Deletes a bounded number of rows that exceed the age or size limit. Returns true if there may be more to delete.
    pub fn trim(&mut self, now: Wall, keep: Retention) -> Result<bool, Error> {
        self.commit()?;
        let mut left = limits::HISTORY_TRIM_ROWS;
        if let Some(newest) = now.0.checked_sub(keep.age_ms) {
            self.expire(newest, &mut left)?;
            self.commit()?;
        }
        // The key after the last one that was deleted, by queue. The index still has those until the commit.
        let mut next = BTreeMap::new();
        while left > 0
            && self.progress.sums.bytes > keep.bytes
            && let Some(queue) = self.shares.largest()
        {
            let all = Bounds::prefix(Key::order(&queue));
            let from = next.entry(queue).or_insert(all.from);
            let mut first = None;
            self.index.kv().scan(&Bounds { from: from.clone(), to: all.to }, false, &mut |key, _| {
                first = Some(key.to_vec());
                false
            })?;
            let first = first.ok_or_else(|| Error::Damaged("a queue has bytes, but no rows".to_owned()))?;
            self.remove(Stamp::parse_order_key(&first)?.1)?;
            (*from, left) = (Bounds::successor(&first), left - 1);
        }
        self.commit()?;
        Ok(left == 0)
    }

    /// Deletes up to `left` rows from the time `newest` or earlier.
    fn expire(&mut self, newest: u64, left: &mut usize) -> Result<(), Error> {
        for queue in self.shares.older_than(newest.saturating_add(1)) {
            let mut oldest = u64::MAX;
            for tier in Tier::ALL {
                let (mut keys, all) = (Vec::new(), Bounds::prefix([Key::order(&queue), vec![tier as u8]].concat()));
                self.index.kv().scan(&all, false, &mut |key, _| {
                    keys.push(key.to_vec());
                    keys.len() < *left && Stamp::parse_order_key(key).is_ok_and(|(stamp, _)| stamp.time_ms <= newest)
                })?;
                for key in keys {
                    let (stamp, row) = Stamp::parse_order_key(&key)?;
                    if stamp.time_ms > newest {
                        oldest = oldest.min(stamp.time_ms);
                        break;
                    }
                    self.remove(row)?;
                    *left -= 1;
                }
                if *left == 0 {
                    return Ok(());
                }
            }
            self.shares.set_oldest(&queue, oldest);
        }
        Ok(())
    }

    /// Copies the live values of a file to the newest one, and removes it.
    pub fn compact(&mut self, file: u64) -> Result<(), Error> {
        let content = self.values.read_file(file)?;
        for Record { key, value, at } in values::records(file, &content) {
            if let Some(entry) = self.entry(key)?.filter(|entry| entry.at == at) {
                let moved = Entry { at: self.values.put(key, value)?, ..entry };
                self.values.forget(at);
                self.pending.insert(key.to_vec(), Some(moved.to_bytes()));
            }
        }
        if self.values.live_bytes(file) > 0 {
            return Err(Error::Damaged(format!("the value file {file} lacks records that the index refers to")));
        }
        self.commit()
    }

    /// Whether the index is worth a rebuild. An eighth of the rows must have changed, which bounds the cost per row.
    pub fn has_bloated_index(&self) -> bool {
        let bytes = self.progress.sums.bytes;
        self.changed_bytes > bytes / 8 && self.index.kv().disk_bytes() > bytes * 3 / 2 + INDEX_SLACK_BYTES
    }

    pub fn begin_rebuild(&mut self) -> Result<(), Error> {
        self.changed_bytes = 0;
        self.commit()?;
        self.index.begin_rebuild()
    }
}

impl Source for Store {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Some(entry) = self.index.kv().get(key)? else { return Ok(None) };
        self.values.read(key, Entry::parse(&entry)?.at, <[u8]>::to_vec)
    }

    fn scan(&self, bounds: &Bounds, backwards: bool, visit: Visit<'_>) -> Result<(), Error> {
        let mut result = Ok(());
        self.index.kv().scan(bounds, backwards, &mut |key, value| {
            if !Key::is_row(key) {
                return visit(key, value);
            }
            match Entry::parse(value).and_then(|entry| self.values.read(key, entry.at, |value| visit(key, value))) {
                Ok(continues) => continues.unwrap_or(true),
                Err(error) => {
                    result = Err(error);
                    false
                }
            }
        })?;
        result
    }
}
