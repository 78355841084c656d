//! A segment: one file of the log, of its full length before anything is written: zeros, or what a freed one held.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::{Seed, all_zero};
use crate::storage::disk::{Disk, File, read_full};
use crate::types::limits;

const SUFFIX: &str = ".wal";
/// What is not whole yet, or no longer: a segment under its own name is.
const UNFINISHED: &str = "new";

/// An open segment.
#[derive(Clone)]
pub struct Segment {
    pub number: u32,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    pub capacity: u64,
    pub seed: Seed,
    /// It is known to have been another segment before.
    pub is_recycled: bool,
}

pub fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}{SUFFIX}"))
}

/// The numbers of the segments in a directory, ascending. Other names are not ours.
pub fn numbers(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u32>> {
    let names = disk.list(dir)?;
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

impl Segment {
    /// Makes a segment of zeros, durable with its name. What a failed attempt left is removed, so
    /// that a full disk is not made fuller.
    pub fn create(disk: &dyn Disk, dir: &Path, number: u32, capacity: u64, incarnation: u64) -> io::Result<Self> {
        let path = path(dir, number);
        let unfinished = path.with_extension(UNFINISHED);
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
                // The first error is the one to tell; the next attempt truncates the file anyway.
                let _ = disk.remove(&unfinished);
                Err(error)
            }
        }
    }

    /// Takes a freed segment's name from it, durably: it is no part of the log, whatever is done to it afterwards.
    pub fn retire(self, disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let path = self.path.with_extension(UNFINISHED);
        if path != self.path {
            disk.rename(&self.path, &path)?;
            disk.sync_dir(dir)?;
        }
        Ok(Self { path, ..self })
    }

    /// Makes a retired segment the one of a later number, durable with its name. What it holds does not check under that.
    pub fn recycle(self, disk: &dyn Disk, dir: &Path, number: u32, incarnation: u64) -> io::Result<Self> {
        let path = path(dir, number);
        disk.rename(&self.path, &path)?;
        disk.sync_dir(dir)?;
        Ok(Self { number, path, seed: Seed::new(number.into(), incarnation), is_recycled: true, ..self })
    }

    /// Removes what creations left that a crash cut short, and answers the retired segments, which are those before `first`: to
    /// remove them takes long.
    pub fn clear_unfinished(disk: &dyn Disk, dir: &Path, first: u32, incarnation: u64) -> io::Result<Vec<Self>> {
        let (ends, mut retired) = (format!(".{UNFINISHED}"), Vec::new());
        for name in disk.list(dir)? {
            match name.strip_suffix(&ends).map(str::parse) {
                Some(Ok(number)) if number < first => {
                    retired.push(Self::at(disk, dir.join(name), number, incarnation)?)
                }
                Some(_) => disk.remove(&dir.join(name))?,
                None => {}
            }
        }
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

    /// Whether it holds nothing but zeros. One that was written to is seen by its first piece.
    pub fn is_blank(&self) -> io::Result<bool> {
        let mut piece = vec![0; limits::SEGMENT_PIECE_BYTES];
        for offset in (0..self.capacity).step_by(piece.len()) {
            let read = read_full(&*self.file, &mut piece, offset)?;
            if !all_zero(&piece[..read]) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The whole file, into a buffer that is reused.
    pub fn read_all(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.resize(self.capacity as usize, 0);
        let read = read_full(&*self.file, bytes, 0)?;
        bytes.truncate(read);
        Ok(())
    }
}
