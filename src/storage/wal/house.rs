//! The log's housekeeping, off the flush path: the next segment is made ahead, freed ones are
//! recycled or removed. Done by a thread of its own, or by whoever flushes.
//!
//! Each segment is twice as large as the one before, up to the limit: a small cluster takes little of the disk. Segments shrink
//! again as the free space nears the reserve, so that a drained log holds little of it. A freed one is kept
//! for some seconds, in which a busy log takes it again (`docs/adr/performance.md#segment-recycling`).
//!
//! Invariant: a recycled segment gets its name only when the writer goes on in it. So all that is not zeros behind the last
//! segment with records is one whose first write was torn, or not begun.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;
use wharf_base::types::limits;

use super::segment::Segment;
use super::shared::Shared;
use crate::disk::{self, Disk};

const MIN_SEGMENT_BYTES: u64 = 256 << 10;
const KEPT: Duration = Duration::from_millis(limits::FREED_SEGMENT_KEPT_MS);

/// Where a log's segments are, and what they are like.
pub struct Plot {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub incarnation: u64,
    pub segment_bytes: u64,
    pub recycles: bool,
}

pub struct House {
    plot: Plot,
    shared: Arc<Shared>,
    /// Held while a segment is made, so that the writer waits instead of making another. Taken before `chores`.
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
    /// Oldest first; they lose their names in this order, so that a crash leaves no hole.
    freed: Vec<Segment>,
    /// Retired ones, each until it is to be removed.
    kept: VecDeque<(Segment, Instant)>,
    closing: bool,
}

impl Chores {
    /// How long there is nothing to do; None: until somebody asks for something.
    fn idle_for(&self) -> Option<Duration> {
        if self.closing || self.prepare.is_some() || !self.freed.is_empty() {
            return Some(Duration::ZERO);
        }
        self.kept.front().map(|(_, until)| until.saturating_duration_since(Instant::now()))
    }

    fn next_to_remove(&mut self) -> Option<Segment> {
        let (_, until) = self.kept.front()?;
        (self.closing || *until <= Instant::now()).then(|| self.oldest_kept())?
    }

    fn next_to_recycle(&mut self, room_bytes: u64) -> Option<Segment> {
        let (segment, _) = self.kept.front()?;
        (segment.capacity >= room_bytes).then(|| self.oldest_kept())?
    }

    fn oldest_kept(&mut self) -> Option<Segment> {
        self.kept.pop_front().map(|(segment, _)| segment)
    }

    /// None is made for a log that closes.
    fn next_to_make(&mut self) -> Option<u32> {
        self.prepare.take().filter(|_| !self.closing)
    }
}

/// The most that one segment takes of this much free space. The rest of a nearly full disk is needed for compaction.
fn share_of(free_bytes: u64) -> u64 {
    let above_reserve = free_bytes.saturating_sub(limits::DISK_RESERVE_BYTES);
    (above_reserve / 4).max((free_bytes / 4).clamp(MIN_SEGMENT_BYTES, limits::FIRST_SEGMENT_BYTES)) / 4096 * 4096
}

impl House {
    pub fn new(plot: Plot, shared: Arc<Shared>, active: &Segment, ready: Option<Segment>) -> Self {
        let newest_bytes = ready.as_ref().unwrap_or(active).capacity;
        let ahead = Mutex::new(Ahead { ready, taken: active.number, newest_bytes });
        Self { plot, shared, ahead, chores: Mutex::default(), wake: Condvar::new() }
    }

    pub fn plot(&self) -> &Plot {
        &self.plot
    }

    /// The size of the next segment, if it is ready.
    pub fn ready_bytes(&self) -> u64 {
        self.ahead.try_lock().and_then(|ahead| Some(ahead.ready.as_ref()?.capacity)).unwrap_or(0)
    }

    /// Asks for a segment ahead.
    pub fn prepare(&self, number: u32) {
        self.chores.lock().prepare = Some(number);
        self.wake.notify_one();
    }

    /// The log needs these no more.
    pub fn free(&self, segments: Vec<Segment>) {
        if !segments.is_empty() {
            self.chores.lock().freed.extend(segments);
            self.wake.notify_one();
        }
    }

    /// Segment `number` with room for at least `room_bytes`: the one made ahead, a freed one, or a new one.
    pub fn take(&self, number: u32, room_bytes: u64) -> io::Result<Segment> {
        let mut ahead = self.ahead.lock();
        let segment = match ahead.ready.take().filter(|segment| self.is_intact(segment)) {
            Some(segment) if segment.number == number && segment.capacity >= room_bytes => segment,
            _ => self.obtain(number, ahead.newest_bytes, room_bytes)?,
        };
        let segment = segment.name(&*self.plot.disk, &self.plot.dir)?;
        ahead.taken = number;
        ahead.newest_bytes = segment.capacity;
        Ok(segment)
    }

    /// Whether an unused segment has not been deleted or truncated from outside.
    fn is_intact(&self, segment: &Segment) -> bool {
        match self.plot.disk.open(&segment.path).and_then(|file| file.size()) {
            Ok(size) => size >= segment.capacity,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Replaces the next segment if it is damaged, because it would prevent a restart.
    pub fn check_ready(&self) -> io::Result<()> {
        let Some(mut ahead) = self.ahead.try_lock() else { return Ok(()) };
        let Some(segment) = ahead.ready.as_ref().filter(|segment| !self.is_intact(segment)) else { return Ok(()) };
        tracing::error!(file = %segment.path.display(), "an unused log segment is missing or truncated; replacing it");
        disk::ignore_missing(self.plot.disk.remove(&segment.path))?;
        self.plot.disk.sync_dir(&self.plot.dir)?;
        self.shared.damages.fetch_add(1, Ordering::Relaxed);
        self.prepare(segment.number);
        ahead.ready = None;
        Ok(())
    }

    fn obtain(&self, number: u32, before_bytes: u64, room_bytes: u64) -> io::Result<Segment> {
        let kept = self.chores.lock().next_to_recycle(room_bytes);
        match kept.filter(|segment| self.is_intact(segment)) {
            Some(segment) => segment.recycle(&*self.plot.disk, &self.plot.dir, number, self.plot.incarnation),
            None => self.create(number, before_bytes, room_bytes),
        }
    }

    fn create(&self, number: u32, before_bytes: u64, room_bytes: u64) -> io::Result<Segment> {
        let Plot { disk, dir, incarnation, segment_bytes, .. } = &self.plot;
        let grown = before_bytes.saturating_mul(2).min(*segment_bytes);
        let share = disk.space(dir).map_or(u64::MAX, |space| share_of(space.free_bytes));
        let capacity = grown.min(share).max(room_bytes.next_multiple_of(4096));
        Segment::create(&**disk, dir, number, capacity, *incarnation)
    }

    /// Does what was asked for.
    pub fn work(&self) {
        self.work_and(|segment| disk::ignore_missing(self.plot.disk.remove(&segment.path)));
    }

    fn work_and(&self, remove: impl Fn(Segment) -> io::Result<()>) {
        match self.clear_away(remove) {
            Ok(()) => self.make_ahead(),
            Err(error) => self.shared.fail(&error),
        }
    }

    /// Keeps or removes what was freed, and removes what was kept in vain.
    fn clear_away(&self, remove: impl Fn(Segment) -> io::Result<()>) -> io::Result<()> {
        let freed = std::mem::take(&mut self.chores.lock().freed);
        for segment in freed {
            let segment = match segment.retire(&*self.plot.disk, &self.plot.dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                retired => retired?,
            };
            match self.may_keep(&segment) {
                true => self.chores.lock().kept.push_back((segment, Instant::now() + KEPT)),
                false => remove(segment)?,
            }
        }
        std::iter::from_fn(|| self.chores.lock().next_to_remove()).try_for_each(remove)
    }

    /// Not one that may be damaged or is still being read, nor on a disk that may need its space.
    fn may_keep(&self, segment: &Segment) -> bool {
        let Plot { disk, dir, segment_bytes, recycles, .. } = &self.plot;
        *recycles
            && segment.number > self.shared.last_damaged.load(Ordering::Relaxed)
            && segment.capacity == *segment_bytes
            && Arc::strong_count(&segment.file) == 1
            && disk.space(dir).is_ok_and(|space| space.free_bytes >= limits::FREED_SEGMENT_ROOM_BYTES)
    }

    /// Makes the next segment, if that was asked for. One that cannot be made is no failure yet: the writer tries again when it
    /// needs it, and knows what to say.
    fn make_ahead(&self) {
        let Some(number) = self.chores.lock().next_to_make() else { return };
        let mut ahead = self.ahead.lock();
        if ahead.ready.is_none() && number > ahead.taken {
            ahead.ready = self.obtain(number, ahead.newest_bytes, 0).ok();
        }
    }

    fn remove_slowly(&self, retired: Segment) -> io::Result<()> {
        disk::remove_slowly(&*self.plot.disk, &retired.path, retired.file, || {
            // The log may need it before all is gone.
            self.make_ahead();
            let mut chores = self.chores.lock();
            // Once more has been freed, the log grows faster than pieces go: at their pace it would fill the disk.
            let has_time = chores.freed.is_empty();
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
            loop {
                match chores.idle_for() {
                    Some(Duration::ZERO) => break,
                    Some(time) => _ = self.wake.wait_for(&mut chores, time),
                    None => self.wake.wait(&mut chores),
                }
            }
            let closing = chores.closing;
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

    use super::*;
    use crate::disk::{RealDisk, SimDisk};
    use crate::wal::index::Index;
    use crate::wal::segment;

    /// With one segment, of this number and size.
    fn house(disk: Arc<dyn Disk>, dir: PathBuf, active: u32, bytes: u64) -> House {
        disk.create_dir(&dir).expect("created");
        let active = Segment::create(&*disk, &dir, active, bytes, 7).expect("created");
        let plot = Plot { disk, dir, incarnation: 7, segment_bytes: bytes, recycles: false };
        House::new(plot, Arc::new(Shared::new(Index::default(), BTreeMap::new())), &active, None)
    }

    /// One that recycles, with segment 9, and what is in its directory.
    fn thrifty(disk: &SimDisk) -> (House, impl Fn() -> Vec<String>) {
        let mut house = house(Arc::new(disk.clone()), "/log".into(), 9, 4096);
        house.plot.recycles = true;
        let names = || disk.list("/log".as_ref()).expect("listed").into_iter();
        (house, move || names().map(|name| name.trim_start_matches('0').to_owned()).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn a_freed_segment_is_the_next_one_unless_it_waits_too_long() {
        let disk = SimDisk::new();
        let (house, names) = thrifty(&disk);
        house.free([1, 2, 3].map(|number| house.create(number, 4096, 0).expect("created")).into());
        house.prepare(10);
        house.work();
        assert_eq!(names(), ["2.new", "3.new", "9.wal", "10.new"], "none is made, and none is named ahead");
        assert_eq!(house.chores.lock().idle_for(), Some(Duration::from_millis(limits::FREED_SEGMENT_KEPT_MS)));
        assert!(house.take(10, 4096).expect("taken").is_recycled);
        assert!(!house.take(11, 4097).expect("taken").is_recycled, "they are too small");
        tokio::time::advance(KEPT).await;
        house.prepare(12);
        house.work();
        assert_eq!(names(), ["9.wal", "10.wal", "11.wal", "12.wal"]);
        assert_eq!(house.chores.lock().idle_for(), None);
    }

    #[test]
    fn none_is_kept_that_is_read_or_of_another_size_or_in_the_way() {
        let disk = SimDisk::new();
        let (house, names) = thrifty(&disk);
        let make = |number, bytes| house.create(number, 0, bytes).expect("created");
        let read = make(1, 4096);
        house.free(vec![read.clone(), make(2, 8192), make(3, 4096)]);
        house.work();
        disk.set_capacity(Some(limits::FREED_SEGMENT_ROOM_BYTES));
        house.free(vec![make(4, 4096)]);
        house.work();
        assert_eq!(names(), ["3.new", "9.wal"]);
        house.close();
        house.run();
        assert_eq!(names(), ["9.wal"]);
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
        house.free(vec![make(1), read]);
        house.work_and(|segment| house.remove_slowly(segment));
        assert_eq!(reader.size().expect("open"), bytes, "somebody reads it");
        assert_eq!(segment::numbers(&*disk, &dir).expect("listed"), [9, 10]);
        house.close();
        house.free(vec![make(3)]);
        house.run();
        house.free(vec![make(4)]);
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
        house.free(vec![make(3)]);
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
