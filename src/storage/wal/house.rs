//! The log's housekeeping, off the flush path: the next segment is made ahead, freed ones are
//! removed. Done by a thread of its own, or by whoever flushes.
//!
//! Each segment is twice as large as the one before, up to the limit: a small cluster takes little of the disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::segment::{self, Segment};
use super::shared::Shared;
use crate::storage::disk::{self, Disk};
use crate::types::limits;

pub struct House {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    incarnation: u64,
    segment_bytes: u64,
    shared: Arc<Shared>,
    /// Held while a segment is made, so that the writer waits instead of making another.
    ahead: Mutex<Ahead>,
    chores: Mutex<Chores>,
    wake: Condvar,
}

struct Ahead {
    ready: Option<Segment>,
    /// The highest number in use. A late wish for it must not make, and so empty, it again.
    taken: u32,
    /// Bytes of the newest segment.
    newest_bytes: u64,
}

#[derive(Default)]
struct Chores {
    prepare: Option<u32>,
    /// Oldest first; removed in this order, so that a crash leaves no hole.
    remove: Vec<Segment>,
    closing: bool,
}

impl House {
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        incarnation: u64,
        segment_bytes: u64,
        shared: Arc<Shared>,
        (active, ready): (&Segment, Option<Segment>),
    ) -> Self {
        let newest_bytes = ready.as_ref().unwrap_or(active).capacity;
        Self {
            disk,
            dir,
            incarnation,
            segment_bytes,
            shared,
            ahead: Mutex::new(Ahead { ready, taken: active.number, newest_bytes }),
            chores: Mutex::default(),
            wake: Condvar::new(),
        }
    }

    /// Asks for a segment ahead.
    pub fn prepare(&self, number: u32) {
        self.chores.lock().prepare = Some(number);
        self.wake.notify_one();
    }

    /// Asks for segments to be removed.
    pub fn remove(&self, segments: Vec<Segment>) {
        if !segments.is_empty() {
            self.chores.lock().remove.extend(segments);
            self.wake.notify_one();
        }
    }

    /// Segment `number` with room for at least `room_bytes`: the one made ahead, or a new one.
    pub fn take(&self, number: u32, room_bytes: u64) -> io::Result<Segment> {
        let mut ahead = self.ahead.lock();
        let segment = match ahead.ready.take() {
            Some(segment) if segment.number == number && segment.capacity >= room_bytes => segment,
            _ => self.create(number, ahead.newest_bytes, room_bytes)?,
        };
        ahead.taken = number;
        ahead.newest_bytes = segment.capacity;
        Ok(segment)
    }

    fn create(&self, number: u32, before_bytes: u64, room_bytes: u64) -> io::Result<Segment> {
        let grown = before_bytes.saturating_mul(2).min(self.segment_bytes);
        let capacity = grown.max(room_bytes.next_multiple_of(4096));
        Segment::create(&*self.disk, &self.dir, number, capacity, self.incarnation)
    }

    /// Does what was asked for.
    pub fn work(&self) {
        self.work_and(|segment| {
            self.disk.remove(&segment.path)?;
            self.disk.sync_dir(&self.dir)
        });
    }

    fn work_and(&self, remove: impl Fn(Segment) -> io::Result<()>) {
        let freed = std::mem::take(&mut self.chores.lock().remove);
        if let Err(error) = freed.into_iter().try_for_each(remove) {
            self.shared.fail(&error);
            return;
        }
        self.make_ahead();
    }

    /// Makes the next segment, if that was asked for. One that cannot be made is no failure yet: the writer tries again when it
    /// needs it, and knows what to say.
    fn make_ahead(&self) {
        let Some(number) = self.chores.lock().prepare.take() else { return };
        let mut ahead = self.ahead.lock();
        if ahead.ready.is_none() && number > ahead.taken {
            ahead.ready = self.create(number, ahead.newest_bytes, 0).ok();
        }
    }

    fn remove_slowly(&self, segment: Segment) -> io::Result<()> {
        // Under its own name it would seem to be cut off, if the node dies meanwhile.
        let going = segment.path.with_extension(segment::UNFINISHED);
        self.disk.rename(&segment.path, &going)?;
        self.disk.sync_dir(&self.dir)?;
        disk::remove_slowly(&*self.disk, &going, segment.file, || {
            // The log may need it before all is gone.
            self.make_ahead();
            let mut chores = self.chores.lock();
            // Once more has been freed, the log grows faster than pieces go: at their pace it would fill the disk.
            let has_time = chores.remove.is_empty();
            if has_time {
                self.rest(&mut chores);
            }
            has_time && !chores.closing
        })
    }

    /// Until the next piece, or something else is to be done.
    fn rest(&self, chores: &mut MutexGuard<'_, Chores>) {
        if !chores.closing {
            self.wake.wait_for(chores, Duration::from_millis(limits::SEGMENT_REMOVAL_REST_MS));
        }
    }

    /// The housekeeping thread.
    pub fn run(&self) {
        loop {
            let mut chores = self.chores.lock();
            while !chores.closing && chores.prepare.is_none() && chores.remove.is_empty() {
                self.wake.wait(&mut chores);
            }
            let closing = chores.closing;
            if closing {
                // A segment ahead is for later; what is freed goes now.
                chores.prepare = None;
            }
            drop(chores);
            self.work_and(|segment| self.remove_slowly(segment));
            if closing {
                return;
            }
        }
    }

    pub fn close(&self) {
        self.chores.lock().closing = true;
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::time::Instant;

    use super::*;
    use crate::storage::disk::{RealDisk, SimDisk};
    use crate::storage::wal::index::Index;

    /// With one segment, of this number and size.
    fn house(disk: Arc<dyn Disk>, dir: PathBuf, active: u32, bytes: u64) -> House {
        disk.create_dir(&dir).expect("created");
        let active = Segment::create(&*disk, &dir, active, bytes, 7).expect("created");
        House::new(disk, dir, 7, bytes, Arc::new(Shared::new(Index::default(), BTreeMap::new())), (&active, None))
    }

    #[test]
    fn a_freed_segment_goes_whole_whoever_removes_it() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let (disk, dir) = (Arc::new(RealDisk), home.path().join("log"));
        let bytes = 2 * limits::REMOVED_AT_ONCE_BYTES + 4096;
        let house = house(disk.clone(), dir.clone(), 9, bytes);
        let make = |number| house.create(number, 0, bytes).expect("created");
        let read = make(2);
        let reader = read.file.clone();
        house.prepare(10);
        house.remove(vec![make(1), read]);
        house.work_and(|segment| house.remove_slowly(segment));
        assert_eq!(reader.size().expect("open"), bytes, "somebody reads it");
        assert_eq!(segment::numbers(&*disk, &dir).expect("listed"), [9, 10]);
        house.close();
        house.remove(vec![make(3)]);
        house.run();
        house.remove(vec![make(4)]);
        house.work();
        assert_eq!(disk.list(&dir).expect("listed").len(), 2);
    }

    /// What happened: a log that wrote some hundred megabytes a second filled the disk with segments that had been freed.
    #[test]
    fn freed_segments_go_at_once_while_more_are_waiting() {
        const PIECE: u64 = limits::REMOVED_AT_ONCE_BYTES;
        let home = tempfile::tempdir().expect("a temporary directory");
        let house = house(Arc::new(RealDisk), home.path().join("log"), 9, PIECE);
        let make = |number| house.create(number, 0, 3 * PIECE).expect("created");
        let last_size = |segment: Segment| {
            let watched = RealDisk.open(&segment.path).expect("there");
            house.remove_slowly(segment).expect("removed");
            watched.size().expect("open")
        };
        assert_eq!(last_size(make(1)), PIECE);
        house.remove(vec![make(3)]);
        assert_eq!(last_size(make(2)), 3 * PIECE);
    }

    #[test]
    fn the_disk_is_left_to_the_log_between_pieces() {
        let house = house(Arc::new(SimDisk::default()), "/log".into(), 1, 4096);
        let begin = Instant::now();
        house.rest(&mut house.chores.lock());
        assert!(begin.elapsed() >= Duration::from_millis(limits::SEGMENT_REMOVAL_REST_MS));
    }
}
