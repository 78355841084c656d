//! A segment is one file of the log. It has its full size before the first write, and holds zeros or, if it was recycled, old
//! records.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use wharf_base::types::limits;

use super::record::{Seed, all_zero};
use crate::disk::{Disk, File, read_full};
use crate::error::Error;

const SUFFIX: &str = ".wal";
/// The suffix of a file that is not part of the log: it is being created, or has been retired.
const UNFINISHED: &str = ".new";

#[derive(Clone)]
pub struct Segment {
    pub number: u32,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    pub capacity: u64,
    pub seed: Seed,
    /// Whether this process recycled it from an older segment.
    pub is_recycled: bool,
}

pub fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}{SUFFIX}"))
}

fn unfinished(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}{UNFINISHED}"))
}

/// The numbers of the segments in a directory, ascending. Other files are ignored.
pub fn numbers(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u32>> {
    numbers_with(disk, dir, SUFFIX)
}

/// The numbers of the unfinished and retired files, ascending.
pub fn unfinished_numbers(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u32>> {
    numbers_with(disk, dir, UNFINISHED)
}

fn numbers_with(disk: &dyn Disk, dir: &Path, suffix: &str) -> io::Result<Vec<u32>> {
    let names = disk.list(dir)?;
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

impl Segment {
    /// Durably creates a segment of zeros. After a failure it removes the partial file, which would take space on a full disk.
    pub fn create(disk: &dyn Disk, dir: &Path, number: u32, capacity: u64, incarnation: u64) -> io::Result<Self> {
        let (path, unfinished) = (path(dir, number), unfinished(dir, number));
        let created = disk.create_zeroed(&unfinished, capacity).and_then(|file| {
            disk.rename(&unfinished, &path)?;
            disk.sync_dir(dir)?;
            Ok(file)
        });
        match created {
            Ok(file) => {
                let seed = Seed::new(number.into(), incarnation);
                Ok(Self { number, path, file, capacity, seed, is_recycled: false })
            }
            Err(error) => {
                // Report the first error. The next attempt truncates the file anyway.
                let _ = disk.remove(&unfinished);
                Err(error)
            }
        }
    }

    /// Durably renames a freed segment, so that it is no longer part of the log.
    pub fn retire(self, disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let path = unfinished(dir, self.number);
        self.rename(disk, dir, path)
    }

    /// Renumbers a retired segment, still under a temporary name. Its old records fail their checksums under the new number.
    pub fn recycle(self, disk: &dyn Disk, dir: &Path, number: u32, incarnation: u64) -> io::Result<Self> {
        let seed = Seed::new(number.into(), incarnation);
        Self { number, seed, is_recycled: true, ..self }.rename(disk, dir, unfinished(dir, number))
    }

    /// Durably gives the segment its final name, unless it has that already.
    pub fn name(self, disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let path = path(dir, self.number);
        self.rename(disk, dir, path)
    }

    fn rename(self, disk: &dyn Disk, dir: &Path, path: PathBuf) -> io::Result<Self> {
        if path != self.path {
            disk.rename(&self.path, &path)?;
            disk.sync_dir(dir)?;
        }
        Ok(Self { path, ..self })
    }

    /// Removes the unfinished segments. Returns the retired ones (those before `first`), because removing them is slow.
    pub fn clear_unfinished(disk: &dyn Disk, dir: &Path, first: u32, incarnation: u64) -> io::Result<Vec<Self>> {
        let mut retired = Vec::new();
        for number in unfinished_numbers(disk, dir)? {
            match number < first {
                true => retired.push(Self::at(disk, unfinished(dir, number), number, incarnation)?),
                false => disk.remove(&unfinished(dir, number))?,
            }
        }
        disk.sync_dir(dir)?;
        Ok(retired)
    }

    pub fn open(disk: &dyn Disk, dir: &Path, number: u32, incarnation: u64) -> io::Result<Self> {
        Self::at(disk, path(dir, number), number, incarnation)
    }

    fn at(disk: &dyn Disk, path: PathBuf, number: u32, incarnation: u64) -> io::Result<Self> {
        let file = disk.open(&path)?;
        let capacity = file.size()?;
        Ok(Self { number, path, file, capacity, seed: Seed::new(number.into(), incarnation), is_recycled: false })
    }

    pub fn damaged(&self, offset: u64, what: impl ToString) -> Error {
        Error::Damaged { file: self.path.clone(), offset, what: what.to_string() }
    }

    /// Whether the file is all zeros. For a used segment, the first read decides this.
    pub fn is_blank(&self) -> io::Result<bool> {
        let mut chunk = vec![0; limits::SEGMENT_PIECE_BYTES];
        for offset in (0..self.capacity).step_by(chunk.len()) {
            let read = read_full(&*self.file, &mut chunk, offset)?;
            if !all_zero(&chunk[..read]) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the whole file into a reusable buffer.
    pub fn read_all(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.resize(self.capacity as usize, 0);
        let read = read_full(&*self.file, bytes, 0)?;
        bytes.truncate(read);
        Ok(())
    }
}
