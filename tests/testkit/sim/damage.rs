//! Corrupts or deletes the log, snapshots and identity of a running node.

use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wharf_storage::disk::{Disk, SimDisk};

use super::simulator::{DIR, Simulator, files, log_files};
use crate::rng::Rng;

/// The layout of a log record; see `src/storage/wal/record.rs`.
const HEADER_BYTES: usize = 20;
const ALIGN: usize = 8;
const HEAD: u8 = 1;
const ENTRY: u8 = 3;
const VOTE: u8 = 5;
/// The log rewrites its last page with every flush, which would undo damage there.
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    /// A bit flips in an applied entry, after the latest snapshot if there is such an entry.
    FlipEntry,
    FlipVote,
    /// A bit flips in the record that begins a segment.
    FlipSegmentHead,
    DeleteSegment,
    DeleteSnapshots,
    DeleteIdentity,
}

struct Record {
    path: PathBuf,
    kind: u8,
    bytes: Range<usize>,
    /// Only meaningful for an entry.
    index: u64,
}

impl Damage {
    pub const ALL: [Self; 6] = [
        Self::FlipEntry,
        Self::FlipVote,
        Self::FlipSegmentHead,
        Self::DeleteSegment,
        Self::DeleteSnapshots,
        Self::DeleteIdentity,
    ];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::FlipEntry => "flip_entry",
            Self::FlipVote => "flip_vote",
            Self::FlipSegmentHead => "flip_segment_head",
            Self::DeleteSegment => "delete_segment",
            Self::DeleteSnapshots => "delete_snapshots",
            Self::DeleteIdentity => "delete_identity",
        }
    }

    /// Whether only the scrub can find it.
    pub fn needs_scrub(self) -> bool {
        matches!(self, Self::FlipEntry | Self::FlipVote | Self::FlipSegmentHead)
    }

    /// Damages a running node. None: it has no such file or record.
    pub fn apply(self, sim: &Simulator, node: u64, rng: &mut Rng) -> Option<()> {
        let (disk, status) = (&sim.disks()[&node], sim.status(node)?);
        let records: Vec<Record> = log_files(disk).iter().flat_map(|path| records(disk, path)).collect();
        let of_kind = |kind| records.iter().filter(move |record| record.kind == kind);
        match self {
            Self::FlipEntry => {
                let applied = |after: u64| {
                    of_kind(ENTRY).filter(move |entry| (after + 1..=status.applied_index).contains(&entry.index))
                };
                let entry = pick(applied(status.snapshot_index), rng);
                flip(disk, entry.or_else(|| pick(applied(status.purged_index), rng))?, rng)
            }
            Self::FlipVote => flip(disk, of_kind(VOTE).next_back()?, rng),
            Self::FlipSegmentHead => flip(disk, pick(of_kind(HEAD), rng)?, rng),
            Self::DeleteSegment => delete(disk, std::slice::from_ref(&pick(of_kind(HEAD), rng)?.path)),
            Self::DeleteSnapshots => delete(disk, &snapshots(disk)),
            Self::DeleteIdentity => delete(disk, &[Path::new(DIR).join("identity")]),
        }
    }
}

/// The published snapshots on a disk.
pub fn snapshots(disk: &SimDisk) -> Vec<PathBuf> {
    let is_snapshot =
        |path: &PathBuf| path.to_str().is_some_and(|name| name.contains(".snap") && !name.ends_with(".tmp"));
    files(disk, "snapshots").into_iter().filter(is_snapshot).collect()
}

fn pick<'a>(records: impl Iterator<Item = &'a Record>, rng: &mut Rng) -> Option<&'a Record> {
    let records: Vec<_> = records.collect();
    records.get(rng.below(records.len() as u64) as usize).copied()
}

fn flip(disk: &SimDisk, record: &Record, rng: &mut Rng) -> Option<()> {
    let at = record.bytes.start + rng.below(record.bytes.len() as u64) as usize;
    disk.damage(&record.path, |bytes| bytes[at] ^= 1 << rng.below(8));
    Some(())
}

fn delete(disk: &SimDisk, paths: &[PathBuf]) -> Option<()> {
    paths.iter().try_for_each(|path| disk.remove(path)).ok()?;
    disk.sync_dir(paths.first()?.parent()?).ok()
}

/// The records of a segment, except those in its last written page.
fn records(disk: &SimDisk, path: &Path) -> Vec<Record> {
    if path.extension().is_none_or(|extension| extension != "wal") {
        return Vec::new();
    }
    let content = disk.content(path);
    let number = |at: usize| content.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |le| u64::from_le_bytes(*le));
    let (mut records, mut at, mut flush) = (Vec::new(), 0, number(8));
    // Flush numbers are consecutive. What follows them is zeros, or the earlier content of a recycled segment.
    while content.get(at + 16).is_some_and(|kind| *kind != 0) && number(at + 8).wrapping_sub(flush) <= 1 {
        let end = at + HEADER_BYTES + (number(at) >> 32) as usize;
        let index = number(at + HEADER_BYTES + 8);
        records.push(Record { path: path.to_owned(), kind: content[at + 16], bytes: at..end, index });
        (flush, at) = (number(at + 8), end.next_multiple_of(ALIGN));
    }
    records.retain(|record| record.bytes.end <= at - at % PAGE_BYTES);
    records
}
