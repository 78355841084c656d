//! Zeros just ahead of a log whose flushes are small.
//!
//! A new segment has its room on the disk, but nothing is written there: each flush makes the file system note what is written
//! now, which makes a small one take half as long again. So a flush that runs past what was written takes a piece of zeros along, and those
//! behind it change nothing but their own bytes. Large flushes do without: the zeros would be as many bytes as the log's own.
//! A recycled segment needs none.
//!
//! Invariant: zeros go only behind the end of the log, where nothing counts. Whatever a crash leaves of them is the same.

use std::io;

use wharf_base::types::limits;

use super::segment::Segment;

/// Zeros pay while flushes are no larger than this, on average: a piece of them takes what eight flushes gain.
const SMALL_FLUSH_BYTES: usize = limits::SEGMENT_PIECE_BYTES / 8;
/// The average is one of about so many.
const FLUSHES_REMEMBERED: usize = 8;

/// Whole pages in memory, as what goes past the system's cache has to be.
#[repr(align(4096))]
struct Zeros([u8; limits::SEGMENT_PIECE_BYTES]);

static ZEROS: Zeros = Zeros([0; limits::SEGMENT_PIECE_BYTES]);

/// See the module.
#[derive(Default)]
pub struct Runway {
    /// Where the last zeros end: a segment's number, and a place in it. What was written before a restart, nobody can tell.
    end: (u32, u64),
    mean_flush_bytes: usize,
}

impl Runway {
    /// For each flush, before its sync: it has so many bytes, and its last page ends at `flushed`.
    pub fn extend(&mut self, segment: &Segment, flush_bytes: usize, flushed: u64) -> io::Result<()> {
        self.mean_flush_bytes = (self.mean_flush_bytes * (FLUSHES_REMEMBERED - 1) + flush_bytes) / FLUSHES_REMEMBERED;
        let is_written = segment.is_recycled || (segment.number, flushed) <= self.end;
        if is_written || flushed == segment.capacity || self.mean_flush_bytes > SMALL_FLUSH_BYTES {
            return Ok(());
        }
        let end = segment.capacity.min(flushed + ZEROS.0.len() as u64);
        self.end = (segment.number, end);
        segment.file.write_at(&ZEROS.0[..(end - flushed) as usize], flushed)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, SimDisk};

    const PIECE: usize = limits::SEGMENT_PIECE_BYTES;
    const PAGE: usize = 4096;

    /// What stands in a segment of ones after flushes of these sizes have written twos into it, as runs of equal bytes; and how often
    /// zeros were written.
    fn after(flushes: impl IntoIterator<Item = usize>, capacity: usize) -> (Vec<(u8, usize)>, u64) {
        let (disk, dir) = (SimDisk::new(), Path::new("/log"));
        disk.create_dir(dir).expect("created");
        let segment = Segment::create(&disk, dir, 1, capacity as u64, 7).expect("created");
        disk.damage(&segment.path, |bytes| bytes.fill(1));
        let (mut runway, mut end, mut writes) = (Runway::default(), 0, 0);
        for bytes in flushes {
            segment.file.write_at(&vec![2; bytes], end).expect("written");
            end += bytes as u64;
            let before = disk.operations();
            runway.extend(&segment, bytes, end).expect("written");
            writes += disk.operations() - before;
        }
        (disk.content(&segment.path).chunk_by(|a, b| a == b).map(|run| (run[0], run.len())).collect(), writes)
    }

    #[test]
    fn small_flushes_take_a_piece_of_zeros_along_when_they_have_used_up_the_last() {
        let pages = |count| std::iter::repeat_n(PAGE, count);
        let capacity = 3 * PIECE;
        assert_eq!(after(pages(1), capacity), (vec![(2, PAGE), (0, PIECE), (1, 2 * PIECE - PAGE)], 1));
        assert_eq!(after(pages(PIECE / PAGE + 1), capacity), (vec![(2, PIECE + PAGE), (1, 2 * PIECE - PAGE)], 1));
        let second = vec![(2, PIECE + 2 * PAGE), (0, PIECE), (1, PIECE - 2 * PAGE)];
        assert_eq!(after(pages(PIECE / PAGE + 2), capacity), (second, 2));
    }

    #[test]
    fn zeros_never_make_a_segment_longer() {
        assert_eq!(after([PAGE], 2 * PAGE + 9), (vec![(2, PAGE), (0, PAGE + 9)], 1));
        assert_eq!(after([PAGE], PAGE), (vec![(2, PAGE)], 0));
    }

    #[test]
    fn a_rush_does_without_zeros_until_it_is_over() {
        let rush = [2 * PIECE, PAGE, PAGE].repeat(5);
        assert_eq!(after(rush.clone(), 12 * PIECE).1, 0);
        assert_eq!(after(rush.into_iter().chain([PAGE; 20]), 12 * PIECE).1, 1);
    }
}
