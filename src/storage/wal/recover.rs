//! Recovery: reads the segments when the log is opened, and distinguishes a torn write from damage.
//!
//! A flush is written only after the previous one was synced. So a bad record that is followed by a valid record of a later flush
//! was once durable, and is damage. A bad record at the end of the last segment, with no later flush after it, was never reported
//! as durable. That is a torn write, and is discarded. Everything else is damage: nothing is changed, and the error names the
//! file and the offset. A file that is shorter than it was created is damage too, because no write changes a segment's length.
//!
//! The exception is damage that a snapshot covers. An entry is skipped if its header and the records around it are consistent,
//! and whole segments are skipped if a later one begins within the snapshot.
//!
//! The old content of a recycled segment reads as bad records with no later flush. So a log that ends in such a segment looks
//! torn, but loses nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use wharf_base::types::limits;

use super::index::{Index, Location};
use super::record::{self, Body, Encoder, Seed, State};
use super::replay::Replay;
use super::segment::{self, Segment};
use crate::disk::{Disk, PAGE_BYTES, read_full};
use crate::error::{Error, without_advice};
use crate::watermark::Watermark;

/// The result of recovery, from which writing continues.
pub struct Recovered {
    pub index: Index,
    pub segments: BTreeMap<u32, SegmentInfo>,
    /// Where the next flush goes.
    pub active: Segment,
    pub offset: u64,
    /// The bytes before `offset` in the same page.
    pub page: Vec<u8>,
    /// The number of the next flush.
    pub flush: u64,
    /// A prepared segment that is still empty.
    pub ahead: Option<Segment>,
    /// Segments that were freed, and neither removed nor recycled.
    pub retired: Vec<Segment>,
    pub skipped: Option<Skipped>,
}

/// Damage that a snapshot covers. The entries up to `index` must be purged, and never read.
#[derive(Clone)]
pub struct Skipped {
    pub index: u64,
    pub file: PathBuf,
    pub offset: u64,
    pub what: String,
}

/// A segment that holds records, and its usage.
pub struct SegmentInfo {
    pub segment: Segment,
    pub used: u64,
    /// No entry of the log above this index is stored there.
    pub last_index: Option<u64>,
    pub damage: Option<String>,
}

impl SegmentInfo {
    pub fn new(segment: Segment) -> Self {
        Self { segment, used: 0, last_index: None, damage: None }
    }

    /// The log was truncated to this index.
    pub fn truncate(&mut self, kept: Option<u64>) {
        self.last_index = self.last_index.min(kept);
    }
}

struct Scan {
    index: Index,
    segments: BTreeMap<u32, SegmentInfo>,
    flush: u64,
    /// Whether the last record read ends its flush.
    complete: bool,
    /// Where and why the scan of the last segment stopped.
    stopped: Stop,
    replay: Replay,
    /// The index of the newest snapshot.
    covered: Option<u64>,
    skipped: Option<Skipped>,
    /// Whether the scan starts after damaged or missing segments.
    is_resumed: bool,
}

#[derive(Clone)]
struct Stop {
    file: PathBuf,
    offset: u64,
    what: &'static str,
}

/// Reads the log in `dir`, repairs a torn tail, and makes all of it durable.
pub fn recover(
    disk: &dyn Disk,
    dir: &Path,
    incarnation: u64,
    replay: Replay,
    stop: Option<Watermark>,
) -> Result<Recovered, Error> {
    let (numbers, covered) = (segment::numbers(disk, dir)?, replay.after);
    let (file, offset, what) =
        match recover_segments(disk, dir, incarnation, numbers.clone(), Scan::new(replay), stop.as_ref()) {
            Err(Error::Damaged { file, offset, what }) => (file, offset, what),
            recovered => return recovered,
        };
    // A state record replaces everything before it, so the log can begin at any segment that the snapshot reaches.
    let begins_within =
        |(at, number): (usize, &u32)| match first_record(&Segment::open(disk, dir, *number, incarnation).ok()?)
            .ok()??
        {
            (_, State { last: Some(last), .. }) if Some(last.index) <= covered => Some((at, last.index)),
            _ => None,
        };
    let Some((at, index)) = numbers.iter().enumerate().rev().find_map(begins_within) else {
        return Err(Error::Damaged { file, offset, what });
    };
    let damage = without_advice(&damaged(&file, offset, &what).to_string());
    let scan = Scan {
        skipped: Some(Skipped { index, file, offset, what }),
        is_resumed: true,
        ..Scan::new(Replay::covered(covered))
    };
    let mut recovered = recover_segments(disk, dir, incarnation, numbers[at..].to_vec(), scan, stop.as_ref())?;
    for number in &numbers[..at] {
        let info = SegmentInfo::new(Segment::open(disk, dir, *number, incarnation)?);
        recovered
            .segments
            .insert(*number, SegmentInfo { last_index: Some(index), damage: Some(damage.clone()), ..info });
    }
    Ok(recovered)
}

fn recover_segments(
    disk: &dyn Disk,
    dir: &Path,
    incarnation: u64,
    mut numbers: Vec<u32>,
    mut scan: Scan,
    stop: Option<&Watermark>,
) -> Result<Recovered, Error> {
    // A prepared segment under its temporary name also proves that its predecessor existed.
    let prepared = segment::unfinished_numbers(disk, dir)?.pop().filter(|number| Some(number) > numbers.last());
    let all: Vec<u32> = numbers.iter().copied().chain(prepared).collect();
    if let Some(gap) = all.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        return Err(damaged(&segment::path(dir, gap[0] + 1), 0, "the segment is missing, but later ones exist"));
    }
    let open = |number: u32| -> Result<Segment, Error> {
        let segment = Segment::open(disk, dir, number, incarnation)?;
        // A segment has its full size before it gets its name.
        if segment.capacity < record::MAX_SMALL_BYTES as u64 {
            let what = "the file is truncated before the end of its first record";
            return Err(damaged(&segment.path, segment.capacity, what));
        }
        Ok(segment)
    };

    // Prepared segments are all zeros, and come last.
    let mut unused = Vec::new();
    while let Some(number) = numbers.last().copied() {
        let segment = open(number)?;
        if !segment.is_blank()? {
            break;
        }
        numbers.pop();
        unused.insert(0, segment);
    }
    let Some(last) = numbers.last().copied() else { return Err(Error::NoLog { dir: dir.to_path_buf() }) };

    // Segments grow, and a buffer that grew with them would leave as much again to the allocator.
    let mut bytes = Vec::with_capacity(open(last)?.capacity as usize);
    for number in &numbers {
        let segment = open(*number)?;
        segment.read_all(&mut bytes)?;
        let next = if *number < last && scan.covered.is_some() { first_record(&open(number + 1)?)? } else { None };
        scan.segment(segment, &bytes, next.map(|(flush, _)| flush))?;
        if scan.segments.is_empty() {
            let what = format!("{}, or the segment belongs to another node's log", scan.stopped.what);
            return Err(damaged(&scan.stopped.file, 0, what));
        }
        if *number != last && !scan.segments.contains_key(number) {
            return Err(scan.stopped.damage());
        }
    }
    scan.replay.end();
    scan.check_tail(&bytes, open(last)?.seed)?;
    if !scan.index.is_contiguous() && !scan.is_resumed {
        let first = scan.segments.values().next().map_or(dir, |info| &info.segment.path);
        return Err(damaged(first, 0, "earlier entries are missing and were not purged"));
    }

    if let Some(stop) = stop {
        scan.check_reaches(stop)?;
    }
    let ends_cleanly = stop.is_some_and(|stop| stop.flush == scan.flush);
    let rest = bytes.get(scan.stopped.offset as usize..).unwrap_or_default();
    if !ends_cleanly && (!scan.complete || !record::all_zero(&rest[..rest.len().min(limits::MAX_FLUSH_BYTES)])) {
        tracing::warn!(
            file = %scan.stopped.file.display(),
            offset = scan.stopped.offset,
            last_index = scan.index.last().map(|last| last.index),
            "discarding the bytes after the last valid log record; after a crash this is normally an unfinished write, \
             which was never acknowledged"
        );
    }

    // If the last segment's first write was torn, the log ends in the previous segment. Keep one clean prepared segment, and
    // remove any torn or surplus ones.
    let mut ahead = None;
    if !scan.segments.contains_key(&last) {
        unused.insert(0, open(last)?);
        let SegmentInfo { segment, used, .. } = scan.active();
        segment.read_all(&mut bytes)?;
        let stop = Stop { file: segment.path.clone(), offset: *used, what: "no valid record begins here" };
        scan.check_no_later_flush(&stop, &bytes, segment.seed)?;
    } else if !unused.is_empty() {
        ahead = Some(unused.remove(0));
    }
    Ok(Recovered { ahead, ..scan.repair(disk, dir, incarnation, &bytes, &unused)? })
}

/// The flush and the state with which a segment begins, if its first record is valid.
fn first_record(segment: &Segment) -> Result<Option<(u64, State)>, Error> {
    let mut head = [0; record::MAX_SMALL_BYTES];
    read_full(&*segment.file, &mut head, 0)?;
    Ok(match record::read(&head, segment.seed) {
        Ok(record::Found { flush, body: Body::State(state), .. }) => Some((flush, state)),
        _ => None,
    })
}

fn damaged(file: &Path, offset: u64, what: impl Into<String>) -> Error {
    Error::Damaged { file: file.to_path_buf(), offset, what: what.into() }
}

impl Stop {
    fn damage(&self) -> Error {
        damaged(&self.file, self.offset, self.what)
    }
}

impl Scan {
    fn new(replay: Replay) -> Self {
        let stopped = Stop { file: PathBuf::new(), offset: 0, what: "" };
        Self {
            index: Index::default(),
            segments: BTreeMap::new(),
            flush: 0,
            complete: true,
            stopped,
            covered: replay.after,
            skipped: None,
            is_resumed: false,
            replay,
        }
    }

    /// Reads a segment's records up to the first bad one. A segment whose first record is bad is not added to `segments`. `next`
    /// is the first flush of the following segment.
    fn segment(&mut self, segment: Segment, bytes: &[u8], next: Option<u64>) -> Result<(), Error> {
        let path = segment.path.clone();
        let mut info = SegmentInfo::new(segment);
        let mut at = 0;
        let what = loop {
            // The last record's padding may be cut off.
            let rest = bytes.get(at..).unwrap_or_default();
            if record::is_blank(rest) {
                break "expected a record, but found empty space";
            }
            let found = match record::read(rest, info.segment.seed) {
                Ok(found) => found,
                Err(what) => match self.skip_covered(&info.segment, bytes, at, next) {
                    Some(found) => {
                        info.damage = Some(without_advice(&damaged(&path, at as u64, what).to_string()));
                        found
                    }
                    None => break what,
                },
            };
            if at == 0 {
                self.check_first_record(&path, &found, bytes.len() as u64)?;
            } else if found.flush != self.flush + u64::from(self.complete) {
                let what = format!("a record of flush {} follows flush {}", found.flush, self.flush);
                return Err(damaged(&path, at as u64, what));
            }
            (self.flush, self.complete) = (found.flush, found.last_of_flush);
            let location = Location { segment: info.segment.number, offset: at as u32, size: found.size as u32 };
            match found.body {
                Body::Entry { id, .. } => info.last_index = info.last_index.max(Some(id.index)),
                Body::Truncate(last) => {
                    let kept = last.map(|last| last.index);
                    self.segments.values_mut().chain([&mut info]).for_each(|info| info.truncate(kept));
                }
                _ => {}
            }
            self.apply(&found.body, location).map_err(|what| damaged(&path, at as u64, what))?;
            self.replay.found(&found.body);
            at += found.size;
        };
        self.stopped = Stop { file: path, offset: at as u64, what };
        if at > 0 {
            info.used = at as u64;
            self.segments.insert(info.segment.number, info);
        }
        Ok(())
    }

    /// Returns the corrupt record at this offset, if it is the expected entry, was once synced, and is covered by the snapshot.
    fn skip_covered<'b>(
        &mut self,
        segment: &Segment,
        bytes: &'b [u8],
        at: usize,
        next: Option<u64>,
    ) -> Option<record::Found<'b>> {
        let found = record::read_unchecked(&bytes[at..])?;
        let Body::Entry { id, .. } = found.body else { return None };
        let is_expected =
            found.flush == self.flush + u64::from(self.complete) && self.index.last()?.index + 1 == id.index;
        // A corrupt length could hide a vote, or any other record.
        let hides_records = || {
            record::later_flush(&bytes[..bytes.len().min(at + found.size)], at, segment.seed, found.flush - 1).is_some()
        };
        let was_synced =
            || next > Some(found.flush) || record::later_flush(bytes, at, segment.seed, found.flush).is_some();
        if at == 0 || !is_expected || Some(id.index) > self.covered || hides_records() || !was_synced() {
            return None;
        }
        if self.skipped.as_ref().is_none_or(|skipped| skipped.index < id.index) {
            let what = format!("entry {} fails its checksum", id.index);
            self.skipped = Some(Skipped { index: id.index, file: segment.path.clone(), offset: at as u64, what });
        }
        Some(found)
    }

    /// Checks a segment's first record against its file and what precedes it.
    fn check_first_record(&mut self, path: &Path, found: &record::Found<'_>, file_bytes: u64) -> Result<(), Error> {
        let state = match found.body {
            Body::State(state) => state,
            Body::NewerState(format) => {
                return Err(Error::NewerFormat { file: path.to_path_buf(), found: format, known: record::FORMAT });
            }
            _ => return Err(damaged(path, 0, "the segment does not begin with a state record")),
        };
        // Not even a torn write changes a segment's length.
        if file_bytes < state.size_bytes {
            let what = format!("the file is truncated: it was created with {} bytes", state.size_bytes);
            return Err(damaged(path, file_bytes, what));
        }
        if self.segments.is_empty() {
            self.index = Index::starting(state.purged, state.last.max(state.purged));
            self.index.vote = state.vote;
            self.index.committed = state.committed;
            return Ok(());
        }
        // The writer leaves a segment only after syncing its last flush.
        if !self.complete || found.flush != self.flush + 1 {
            return Err(self.stopped.damage());
        }
        let ends = self.index.ends();
        let built = State {
            incarnation: state.incarnation,
            vote: self.index.vote,
            committed: self.index.committed,
            purged: ends.purged,
            last: ends.last,
            size_bytes: state.size_bytes,
        };
        if built != state {
            return Err(damaged(path, 0, "the state record does not match the records before it"));
        }
        Ok(())
    }

    fn apply(&mut self, body: &Body<'_>, location: Location) -> Result<(), String> {
        match *body {
            Body::State(_) | Body::NewerState(_) if location.offset > 0 => {
                return Err("a state record inside a segment".to_owned());
            }
            Body::State(_) | Body::NewerState(_) | Body::Close => {}
            Body::Entry { id, .. } => self.index.push_found(id, location)?,
            Body::Vote(vote) => self.index.vote = Some(vote),
            Body::Committed(committed) => self.index.committed = committed,
            Body::Truncate(last) => {
                let first = last.max(self.index.ends().purged).map_or(0, |kept| kept.index + 1);
                if let Some(committed) = self.index.committed_held().filter(|committed| committed.index >= first) {
                    return Err(format!(
                        "this record removes the committed entries {first} to {}, so this node's state may differ from \
                         the cluster's",
                        committed.index
                    ));
                }
                self.index.truncate(last);
            }
            Body::Purge(upto) => {
                self.index.purge(upto);
            }
        }
        Ok(())
    }

    fn check_reaches(&self, stop: &Watermark) -> Result<(), Error> {
        let missing = stop.flush.saturating_sub(self.flush - u64::from(!self.complete));
        if missing == 0 {
            return Ok(());
        }
        let what = format!(
            "the log ends here, but it had at least {missing} more flushes, so acknowledged writes are missing \
             (to start without them, delete {})",
            stop.path.display()
        );
        Err(damaged(&self.stopped.file, self.stopped.offset, what))
    }

    /// Checks that the scan stopped at the end of the log or at a torn write. `bytes` and `seed` are the last segment's.
    fn check_tail(&self, bytes: &[u8], seed: Seed) -> Result<(), Error> {
        if self.stopped.offset == 0 && !self.complete {
            let before = self.active();
            return Err(damaged(&before.segment.path, before.used, "the segment's last flush is incomplete"));
        }
        self.check_no_later_flush(&self.stopped, bytes, seed)
    }

    /// Fails if a record of a later flush follows the point at which the scan stopped.
    fn check_no_later_flush(&self, Stop { file, offset, what }: &Stop, bytes: &[u8], seed: Seed) -> Result<(), Error> {
        let suspect = self.flush + u64::from(self.complete);
        match record::later_flush(bytes, *offset as usize, seed, suspect) {
            None => Ok(()),
            Some((found_at, flush)) => Err(damaged(
                file,
                *offset,
                format!("{what}, and flush {flush} at offset {found_at} was written after flush {suspect} was synced"),
            )),
        }
    }

    /// The last segment that holds records.
    fn active(&self) -> &SegmentInfo {
        self.segments.values().next_back().expect("a first segment was read")
    }

    /// Zeroes a torn tail, closes its flush, and syncs. The sync is needed because the records may have been read from the page
    /// cache, and count as durable from now on. `bytes` are the active segment's, and the `unused` segments are removed.
    fn repair(
        self,
        disk: &dyn Disk,
        dir: &Path,
        incarnation: u64,
        bytes: &[u8],
        unused: &[Segment],
    ) -> Result<Recovered, Error> {
        let (active, mut offset) = (self.active().segment.clone(), self.active().used);
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        // No record of the torn flush can start beyond this.
        let rest = &rest[..rest.len().min(limits::MAX_FLUSH_BYTES)];
        if !record::all_zero(rest)
            && let Some(dirty) = rest.iter().rposition(|byte| *byte != 0)
        {
            active.file.write_at(&vec![0; dirty + 1], offset)?;
            active.file.sync()?;
        }
        if !self.complete {
            let mut close = Encoder::new(active.seed, self.flush);
            close.close();
            let bytes = close.finish();
            active.file.write_at(bytes, offset)?;
            offset += bytes.len() as u64;
        }
        active.file.sync()?;
        let before = offset as usize % PAGE_BYTES;
        let mut page = vec![0; before];
        // The next flush rewrites this whole page.
        if read_full(&*active.file, &mut page, offset - before as u64)? < before {
            return Err(damaged(&active.path, offset, "the file shrank while it was being read"));
        }

        // Remove the last segment first, so that a crash leaves no gap.
        let first = self.segments.keys().next().copied().unwrap_or(active.number);
        let retired = Segment::clear_unfinished(disk, dir, first, incarnation)?;
        for segment in unused.iter().rev() {
            disk.remove(&segment.path)?;
            disk.sync_dir(dir)?;
        }

        let mut segments = self.segments;
        if let Some(info) = segments.get_mut(&active.number) {
            info.used = offset;
        }
        Ok(Recovered {
            index: self.index,
            segments,
            active,
            offset,
            page,
            flush: self.flush + 1,
            ahead: None,
            retired,
            skipped: self.skipped,
        })
    }
}
