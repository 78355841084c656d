//! Opens and removes a history in the layout of 0.5.0 and earlier releases, which `conversion` copies into the current one.
//!
//! It is a sled database directly in the history's directory, with the values inline. Rows have the same keys as in the current
//! layout, but all queues share one index by age: `g time number` -> a `p`, `a`, `d` or `x` key.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::Error;
use super::kv::Sled;
use crate::disk::{Disk, RealDisk, ignore_missing};

/// sled's default, which a database cannot change.
const SEGMENT_BYTES: usize = 512 << 10;
/// The database is reopened after so many bytes of large values, because only that frees their memory.
const REOPEN_BYTES: u64 = 16 << 20;

pub struct Legacy {
    pub kv: Sled,
    dir: PathBuf,
}

pub fn is_in(dir: &Path) -> bool {
    dir.join("db").exists()
}

/// Removes the files of a closed store, or what an interrupted removal has left.
pub fn remove(dir: &Path) -> io::Result<()> {
    let mut names = RealDisk.list(dir)?;
    names.retain(|name| ["db", "conf", "blobs"].contains(&name.as_str()) || name.starts_with("snap."));
    names.sort_by_key(|name| name != "db");
    for path in names.iter().map(|name| dir.join(name)) {
        ignore_missing(if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) })?;
        RealDisk.sync_dir(dir)?;
    }
    Ok(())
}

impl Legacy {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Ok(Self { kv: Sled::open(dir, SEGMENT_BYTES)?, dir: dir.to_owned() })
    }

    /// Reopens the database if it holds too much in memory.
    pub fn release_memory(self) -> Result<Self, Error> {
        if self.kv.large_bytes() < REOPEN_BYTES {
            return Ok(self);
        }
        drop(self.kv);
        Self::open(&self.dir)
    }
}
