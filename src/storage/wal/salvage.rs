//! Reads what is usable of a log that recovery refuses, for `wharf cluster recover`.
//!
//! The result is the intact entries that follow a snapshot without a gap. Entries after a gap are only counted, because each
//! command depends on the state that the earlier ones left. Nothing is written.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::index::Location;
use super::read_run;
use super::record::{self, Body};
use super::segment::{self, Segment};
use crate::disk::Disk;
use crate::log::{Entry, LogId};

/// Less damage than this cannot hide both a truncation and an entry.
const REPLACEMENT_BYTES: usize = 80;

/// The usable entries of a damaged log.
#[derive(Default)]
pub struct Salvage {
    segments: BTreeMap<u32, Segment>,
    entries: Vec<Found>,
    /// The last entry that the log is known to have had, whether or not it is usable.
    pub last_seen: Option<LogId>,
    /// The last entry that the log marks as committed.
    pub committed: Option<LogId>,
}

struct Found {
    id: LogId,
    location: Location,
    /// Damage before this record may hide that the previous entry was replaced.
    follows_damage: bool,
}

impl Salvage {
    pub(crate) fn scan(disk: &dyn Disk, dir: &Path, incarnation: u64, snapshot: Option<LogId>) -> io::Result<Self> {
        let (mut salvage, mut bytes, mut next_flush, mut follows_damage) = (Self::default(), Vec::new(), 0, false);
        for number in segment::numbers(disk, dir)? {
            let segment = Segment::open(disk, dir, number, incarnation)?;
            // What cannot be read stays zero, like any other damage.
            bytes.clear();
            let _ = segment.read_all(&mut bytes);
            let (mut at, mut end) = (0, 0);
            while at < bytes.len() {
                let Some(found) =
                    record::read(&bytes[at..], segment.seed).ok().filter(|found| found.flush >= next_flush)
                else {
                    at += record::ALIGN;
                    continue;
                };
                follows_damage |= at - end >= REPLACEMENT_BYTES || (end == 0 && found.flush > next_flush);
                next_flush = found.flush + u64::from(found.last_of_flush);
                let location = Location { segment: number, offset: at as u32, size: found.size as u32 };
                salvage.apply(&found.body, location, &mut follows_damage);
                at += found.size;
                end = at;
            }
            salvage.segments.insert(number, segment);
        }
        salvage.keep_usable(snapshot);
        Ok(salvage)
    }

    fn apply(&mut self, record: &Body<'_>, location: Location, follows_damage: &mut bool) {
        let mut keep_below =
            |index| self.entries.truncate(self.entries.partition_point(|found| found.id.index < index));
        match *record {
            Body::Entry { id, .. } => {
                keep_below(id.index);
                self.entries.push(Found { id, location, follows_damage: std::mem::take(follows_damage) });
                self.last_seen = Some(id);
            }
            Body::Truncate(last) => {
                keep_below(last.map_or(0, |last| last.index + 1));
                self.last_seen = last;
            }
            Body::State(state) => (self.last_seen, self.committed) = (state.last, state.committed),
            Body::Committed(committed) => self.committed = committed,
            Body::NewerState(_) | Body::Vote(_) | Body::Purge(_) | Body::Close => {}
        }
    }

    fn keep_usable(&mut self, snapshot: Option<LogId>) {
        self.last_seen = self.last_seen.max(self.committed);
        let first = snapshot.map_or(0, |last| last.index + 1);
        let covered = self.entries.partition_point(|found| found.id.index < first);
        let before = self.entries.drain(..covered).next_back().map(|found| found.id);
        let conflicts = before.is_some_and(|id| id.index + 1 == first && Some(id) != snapshot);
        let mut term = snapshot.map_or(0, |last| last.term);
        // Consecutive entries of one term come from one leader, so they belong together whatever lay between them.
        let follows = |(index, found): &(u64, &Found)| {
            let before = std::mem::replace(&mut term, found.id.term);
            let is_certain = *index == first || !found.follows_damage;
            !conflicts && found.id.index == *index && (term == before || (term > before && is_certain))
        };
        let usable = (first..).zip(&self.entries).take_while(follows).count();
        self.entries.truncate(usable);
    }

    /// The usable entry at this index.
    pub fn read(&self, index: u64) -> io::Result<Option<Entry>> {
        let Ok(at) = self.entries.binary_search_by_key(&index, |found| found.id.index) else { return Ok(None) };
        let (Found { id, location, .. }, mut entries) = (&self.entries[at], Vec::new());
        read_run(&self.segments[&location.segment], *location, &[(*id, *location, None)], &mut entries)?;
        Ok(entries.pop())
    }
}
