//! The ordered key-value store under history: sled on disk, or a `BTreeMap` in memory.
//!
//! This is the only user of sled, which can panic on a corrupt file. Callers run it on a dedicated thread and catch its panics.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::time::Duration;

use wharf_base::types::limits;

use super::Error;
use super::rows::{Bounds, Key};
use crate::disk::{Disk, RealDisk};

/// sled's threads release the lock of a closed database with a short delay. Opening waits for that.
const LOCK_TRIES: u32 = 2_000;
const LOCK_PAUSE: Duration = Duration::from_millis(5);
/// A page of 16 values that are at least this long can outgrow sled's segments.
const LARGE_VALUE_BYTES: usize = 4 << 10;

/// A batch of changes. `None` deletes the key.
pub type Writes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Receives a key and its value, and returns whether to continue.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;

pub trait Source {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Visits the keys in a range, in order or backwards.
    fn scan(&self, bounds: &Bounds, backwards: bool, visit: Visit<'_>) -> Result<(), Error>;

    /// One step of a scan through the keys that begin with each of `kinds` in turn. Returns where the next step begins.
    fn scan_kinds(&self, kinds: &[u8], from: Vec<u8>, visit: Visit<'_>) -> Result<Option<Vec<u8>>, Error> {
        let (kind, mut next) = (from[0], None);
        self.scan(&Bounds { from, ..Bounds::prefix(vec![kind]) }, false, &mut |key, value| {
            next = (!visit(key, value)).then(|| Bounds::successor(key));
            next.is_none()
        })?;
        Ok(next.or_else(|| kinds.iter().skip_while(|other| **other != kind).nth(1).map(|kind| vec![*kind])))
    }
}

pub trait Kv: Source + Send {
    /// Applies a batch atomically.
    fn apply(&mut self, writes: Writes) -> Result<(), Error>;

    /// Makes the changes survive the end of the process.
    fn flush(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Makes the changes survive a power loss.
    fn sync(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

fn number(bytes: &[u8]) -> Result<u64, Error> {
    Ok(u64::from_be_bytes(bytes.try_into().map_err(|_| Error::Damaged("a counter is not a number".to_owned()))?))
}

/// A counter that is not stored is 0.
pub fn counter(kv: &dyn Kv, name: &str) -> Result<u64, Error> {
    kv.get(&Key::meta(name))?.map_or(Ok(0), |bytes| number(&bytes))
}

/// The counters whose names begin with `prefix`, by the rest of their names.
pub fn counters(kv: &dyn Kv, prefix: &str) -> Result<Vec<(Vec<u8>, u64)>, Error> {
    let (mut found, prefix) = (Vec::new(), Key::meta(prefix));
    kv.scan(&Bounds::prefix(prefix.clone()), false, &mut |key, value| {
        found.push(number(value).map(|value| (key[prefix.len()..].to_vec(), value)));
        true
    })?;
    found.into_iter().collect()
}

pub fn set_counter(writes: &mut Writes, name: impl AsRef<[u8]>, value: u64) {
    writes.insert(Key::meta(name), (value > 0).then(|| value.to_be_bytes().to_vec()));
}

pub struct Sled {
    db: sled::Db,
    dir: PathBuf,
    large_bytes: Cell<u64>,
    is_flushed: bool,
}

impl Sled {
    pub fn open(dir: &Path, segment_bytes: usize) -> Result<Self, Error> {
        RealDisk.create_dir(dir)?;
        // sled writes a snapshot of its page table whenever it opens, and would take an unfinished one for corruption.
        for name in RealDisk.list(dir)?.iter().filter(|name| name.ends_with(".generating")) {
            RealDisk.remove(&dir.join(name))?;
        }
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(limits::HISTORY_CACHE_BYTES)
            .segment_size(segment_bytes)
            .mode(sled::Mode::LowSpace)
            // The caller decides when to flush.
            .flush_every_ms(None);
        let mut tries = 1;
        let db = loop {
            match config.open() {
                Err(sled::Error::Io(error)) if tries < LOCK_TRIES && error.to_string().contains("acquire lock") => {
                    tries += 1;
                    std::thread::park_timeout(LOCK_PAUSE);
                }
                opened => break opened?,
            }
        };
        Ok(Self { db, dir: dir.to_owned(), large_bytes: Cell::new(0), is_flushed: true })
    }

    /// The bytes of large values that have been read. sled counts their pages as a few bytes of cache, and so keeps
    /// them in memory until it is closed.
    pub fn large_bytes(&self) -> u64 {
        self.large_bytes.get()
    }

    fn note(&self, value: &[u8]) {
        if value.len() >= LARGE_VALUE_BYTES {
            self.large_bytes.set(self.large_bytes.get() + value.len() as u64);
        }
    }
}

impl From<sled::Error> for Error {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(error) => Self::Io(error),
            other => Self::Damaged(other.to_string()),
        }
    }
}

fn range(bounds: &Bounds) -> Range<&[u8]> {
    &bounds.from[..]..&bounds.to[..]
}

impl Source for Sled {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.db.get(key)?.inspect(|value| self.note(value)).map(|value| value.to_vec()))
    }

    fn scan(&self, bounds: &Bounds, backwards: bool, visit: Visit<'_>) -> Result<(), Error> {
        let mut found = self.db.range(range(bounds));
        while let Some(next) = if backwards { found.next_back() } else { found.next() } {
            let (key, value) = next?;
            self.note(&value);
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }
}

impl Kv for Sled {
    fn apply(&mut self, writes: Writes) -> Result<(), Error> {
        let mut batch = sled::Batch::default();
        for (key, value) in writes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        self.is_flushed = false;
        Ok(self.db.apply_batch(batch)?)
    }

    fn flush(&mut self) -> Result<(), Error> {
        if !std::mem::replace(&mut self.is_flushed, true) {
            self.db.flush()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.flush()?;
        for dir in [self.dir.join("blobs"), self.dir.clone()] {
            for name in RealDisk.list(&dir)? {
                // sled's threads can remove a file meanwhile.
                crate::disk::ignore_missing(fs::File::open(dir.join(name)).and_then(|file| file.sync_all()))?;
            }
            RealDisk.sync_dir(&dir)?;
        }
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        self.db.size_on_disk().unwrap_or(0)
    }
}

#[derive(Default)]
pub struct Memory(BTreeMap<Vec<u8>, Vec<u8>>);

impl Source for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, bounds: &Bounds, backwards: bool, visit: Visit<'_>) -> Result<(), Error> {
        let Range { start, end } = range(bounds);
        let mut found = self.0.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        while let Some((key, value)) = if backwards { found.next_back() } else { found.next() } {
            if !visit(key, value) {
                break;
            }
        }
        Ok(())
    }
}

impl Kv for Memory {
    fn apply(&mut self, writes: Writes) -> Result<(), Error> {
        for (key, value) in writes {
            match value {
                Some(value) => drop(self.0.insert(key, value)),
                None => drop(self.0.remove(&key)),
            }
        }
        Ok(())
    }
}
