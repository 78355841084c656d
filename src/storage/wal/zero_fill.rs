//! Writes zeros ahead of the log's end while its flushes are small.
//!
//! A new segment is preallocated, but its extents are unwritten. Each sync must then also update the file system's metadata,
//! which makes a small flush about 50% slower. So a flush that passes the written area also writes a chunk of zeros, and the
//! following flushes only overwrite data. Large flushes skip this, because it would double the bytes written. Recycled segments
//! are already written.
//!
//! Invariant: zeros are written only after the end of the log, so it does not matter which of them survive a crash.

use std::io;

use wharf_base::types::limits;

use super::segment::Segment;

/// The largest average flush for which zeros pay off: writing one chunk costs what eight flushes save.
const SMALL_FLUSH_BYTES: usize = limits::SEGMENT_PIECE_BYTES / 8;
/// The approximate window of the moving average.
const AVERAGE_WINDOW: usize = 8;

/// Page-aligned, for direct I/O.
#[repr(align(4096))]
struct Zeros([u8; limits::SEGMENT_PIECE_BYTES]);

static ZEROS: Zeros = Zeros([0; limits::SEGMENT_PIECE_BYTES]);

/// Tracks how far zeros have been written, and the average flush size.
#[derive(Default)]
pub struct ZeroFill {
    /// The segment and offset at which the zeros end. After a restart it is unknown, and starts at 0.
    end: (u32, u64),
    mean_flush_bytes: usize,
}

impl ZeroFill {
    /// Call it for each flush, before the sync. `flushed` is the end of the flush's last page.
    pub fn extend(&mut self, segment: &Segment, flush_bytes: usize, flushed: u64) -> io::Result<()> {
        self.mean_flush_bytes = (self.mean_flush_bytes * (AVERAGE_WINDOW - 1) + flush_bytes) / AVERAGE_WINDOW;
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

    const CHUNK: usize = limits::SEGMENT_PIECE_BYTES;
    const PAGE: usize = 4096;

    /// Fills a segment with ones, and writes flushes of twos. Returns its content as runs of equal bytes, and how often zeros
    /// were written.
    fn after(flushes: impl IntoIterator<Item = usize>, capacity: usize) -> (Vec<(u8, usize)>, u64) {
        let (disk, dir) = (SimDisk::new(), Path::new("/log"));
        disk.create_dir(dir).expect("created");
        let segment = Segment::create(&disk, dir, 1, capacity as u64, 7).expect("created");
        disk.damage(&segment.path, |bytes| bytes.fill(1));
        let (mut zero_fill, mut end, mut writes) = (ZeroFill::default(), 0, 0);
        for bytes in flushes {
            segment.file.write_at(&vec![2; bytes], end).expect("written");
            end += bytes as u64;
            let before = disk.operations();
            zero_fill.extend(&segment, bytes, end).expect("written");
            writes += disk.operations() - before;
        }
        (disk.content(&segment.path).chunk_by(|a, b| a == b).map(|run| (run[0], run.len())).collect(), writes)
    }

    #[test]
    fn small_flushes_write_a_chunk_of_zeros_when_the_last_is_used_up() {
        let pages = |count| std::iter::repeat_n(PAGE, count);
        let capacity = 3 * CHUNK;
        assert_eq!(after(pages(1), capacity), (vec![(2, PAGE), (0, CHUNK), (1, 2 * CHUNK - PAGE)], 1));
        assert_eq!(after(pages(CHUNK / PAGE + 1), capacity), (vec![(2, CHUNK + PAGE), (1, 2 * CHUNK - PAGE)], 1));
        let second = vec![(2, CHUNK + 2 * PAGE), (0, CHUNK), (1, CHUNK - 2 * PAGE)];
        assert_eq!(after(pages(CHUNK / PAGE + 2), capacity), (second, 2));
    }

    #[test]
    fn zeros_never_make_a_segment_longer() {
        assert_eq!(after([PAGE], 2 * PAGE + 9), (vec![(2, PAGE), (0, PAGE + 9)], 1));
        assert_eq!(after([PAGE], PAGE), (vec![(2, PAGE)], 0));
    }

    #[test]
    fn a_burst_of_large_flushes_writes_no_zeros() {
        let burst = [2 * CHUNK, PAGE, PAGE].repeat(5);
        assert_eq!(after(burst.clone(), 12 * CHUNK).1, 0);
        assert_eq!(after(burst.into_iter().chain([PAGE; 20]), 12 * CHUNK).1, 1);
    }
}
