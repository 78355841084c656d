//! Finds damage in an open log, before a restart would.
//!
//! A segment is never repaired in place. Once it is marked, the writer moves on to a new segment, whose state record carries the
//! vote. The caller takes a snapshot and purges the log through [`LogDamage::purge_through`], which removes the segment.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use wharf_base::types::limits;

use super::segment::Segment;
use super::shared::Op;
use super::{Wal, record};
use crate::disk::{is_listed, list_or_create, read_full};
use crate::error::Error;

/// Damage that a restart would find.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogDamage {
    /// The last index that is stored in a damaged segment, or before one.
    pub purge_through: u64,
    pub description: String,
}

impl Wal {
    /// The damage that has been found and not removed yet.
    pub fn damage(&self) -> Option<LogDamage> {
        let inner = self.shared.lock();
        let segments = || inner.segments.range(..=self.shared.last_damaged.load(Relaxed)).map(|(_, info)| info);
        let description = segments().find_map(|info| info.damage.clone())?;
        Some(LogDamage { purge_through: segments().filter_map(|info| info.last_index).max().unwrap_or(0), description })
    }

    /// How many segments were found damaged since the log was opened.
    pub fn damages(&self) -> u64 {
        self.shared.damages.load(Relaxed)
    }

    /// Marks the segments that no longer exist, and makes the writer leave a damaged one even if nothing is written.
    pub(crate) fn check_files(&self) -> io::Result<()> {
        let config = self.manager.config();
        let segments: Vec<_> = self.shared.lock().segments.values().map(|info| info.segment.clone()).collect();
        let names = list_or_create(&*config.disk, &config.dir)?;
        for segment in segments.iter().filter(|segment| !is_listed(&names, &segment.path)) {
            self.shared.report_damage(segment.number, &segment.damaged(0, "the file is missing"));
        }
        self.manager.check_ready()?;
        self.damage().map_or(Ok(()), |_| self.submit(|_| Ok(Some(Op::Barrier(None)))))
    }

    /// Begins a pass over the records that are on disk now.
    pub fn scrub(self: &Arc<Self>) -> Scrub {
        let left = self.shared.lock().segments.iter().rev().map(|(number, info)| (*number, info.used)).collect();
        Scrub { log: Arc::clone(self), left, offset: 0 }
    }
}

/// Verifies a log in steps. Each step blocks, and yields the number of bytes that it read.
pub struct Scrub {
    log: Arc<Wal>,
    /// The segments' numbers and used bytes, oldest last.
    left: Vec<(u32, u64)>,
    /// The offset of the next record in the oldest segment.
    offset: u64,
}

impl Iterator for Scrub {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        let (number, used) = *self.left.last()?;
        let segment = self.log.shared.lock().segments.get(&number).map(|info| info.segment.clone());
        let verified = segment.and_then(|segment| {
            self.verify(&segment, used).inspect_err(|error| self.log.shared.report_damage(number, error)).ok()?
        });
        self.offset = verified.map_or(used, |bytes| self.offset + bytes);
        if self.offset >= used {
            self.left.pop();
            self.offset = 0;
        }
        Some(verified.unwrap_or(0))
    }
}

impl Scrub {
    /// Returns the size of the records that it verified. None: the file cannot be opened, which says nothing about its content.
    fn verify(&self, segment: &Segment, used: u64) -> Result<Option<u64>, Error> {
        let (start, left) = (self.offset, used - self.offset);
        // By name, because a restart would not find a file that is only open.
        let Ok(file) = self.log.manager.config().disk.open(&segment.path) else { return Ok(None) };
        if let Some(size) = file.size().ok().filter(|size| *size < segment.capacity) {
            return Err(segment.damaged(size, "the file is truncated"));
        }
        let read = |len: u64| {
            let mut bytes = vec![0; len.min(left) as usize];
            let read = read_full(&*file, &mut bytes, start).map_err(|error| segment.damaged(start, error));
            file.uncache(start, len);
            read.map(|_| bytes)
        };
        let mut bytes = read(limits::LOG_READ_BYTES)?;
        if let Some(size) = record::claimed_size(&bytes).filter(|size| *size > bytes.len()) {
            bytes = read(size.min(limits::MAX_PEER_MESSAGE_BYTES) as u64)?;
        }
        let mut at = 0;
        // A record that crosses the end of this buffer starts the next step.
        let fits = |at: usize| record::claimed_size(&bytes[at..]).is_some_and(|size| at + size <= bytes.len());
        while at < bytes.len() && (at == 0 || fits(at)) {
            at +=
                record::read(&bytes[at..], segment.seed).map_err(|what| segment.damaged(start + at as u64, what))?.size;
        }
        Ok(Some(at as u64))
    }
}
