//! Reads and checks payloads. Payloads are mostly read in the order in which they were written.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use wharf_base::proto::internal::PayloadLocation;
use wharf_base::types::stored::StoredPayload;

use super::PayloadFiles;
use crate::disk::{File, PAGE_BYTES, read_full};

/// Consecutive small payloads are read together, up to this much.
const WINDOW_BYTES: usize = 32 << 10;
/// A read that crosses a multiple of this makes the system read twice as much ahead.
const READ_AHEAD_BYTES: u64 = 1 << 20;
const MAX_OPEN_FILES: usize = 4;

/// Whether a read failed because the payload is corrupt or missing. Other errors may be transient.
pub fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// A blocking reader of payloads, with a small read buffer.
pub struct Reader {
    files: PayloadFiles,
    open: BTreeMap<u64, Arc<dyn File>>,
    window: Vec<u8>,
    /// The file and the offset at which the window starts.
    start: (u64, u64),
    is_uncached: bool,
    is_backwards: bool,
    /// The file and block from which a backwards reader has last read ahead.
    block_read_ahead: Option<(u64, u64)>,
    bytes_read: u64,
}

impl Reader {
    pub(super) fn new(files: PayloadFiles) -> Self {
        let (open, window, start, block_read_ahead) = Default::default();
        Self { files, open, window, start, block_read_ahead, is_uncached: false, is_backwards: false, bytes_read: 0 }
    }

    /// Reads ahead towards the start of a file, for a caller that wants the newest payloads first.
    pub fn backwards(self) -> Self {
        Self { is_backwards: true, ..self }
    }

    /// Does not read ahead, and leaves nothing in the system's cache.
    pub fn uncached(self) -> Self {
        Self { is_uncached: true, ..self }
    }

    /// How much it has read from files, or had read ahead, in whole pages.
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the payload if it matches its checksum. Otherwise its file is marked as damaged.
    pub fn read(&mut self, payload: &StoredPayload) -> io::Result<&[u8]> {
        let at = payload.location();
        if let Some(range) = self.find(at) {
            return Ok(&self.window[range]);
        }
        let cause = match self.fill(at).map(|()| self.find(at)) {
            Ok(Some(range)) => return Ok(&self.window[range]),
            _ if payload.file().is_released() => return Err(io::Error::other("the package has finished")),
            Ok(None) => format!("the {} bytes at offset {} fail their checksum", at.len, at.offset),
            Err(error) if error.kind() == io::ErrorKind::NotFound => error.to_string(),
            Err(error) => {
                // The error may be transient, so have the file rewritten, but do not report the payload as lost.
                self.files.report_damage(payload.file(), &error);
                return Err(io::Error::other(error));
            }
        };
        self.files.report_damage(payload.file(), &cause);
        Err(io::Error::new(io::ErrorKind::InvalidData, cause))
    }

    /// Where the window has an intact copy of the payload.
    fn find(&self, at: PayloadLocation) -> Option<Range<usize>> {
        let start = u64::from(at.offset).checked_sub(self.start.1).filter(|_| self.start.0 == at.file)? as usize;
        let range = start..start + at.len as usize;
        (crc32c::crc32c(self.window.get(range.clone())?) == at.crc).then_some(range)
    }

    fn fill(&mut self, at: PayloadLocation) -> io::Result<()> {
        let offset = u64::from(at.offset);
        let follows =
            self.start.0 == at.file && (self.start.1..=self.start.1 + self.window.len() as u64).contains(&offset);
        let len = if follows { WINDOW_BYTES.max(at.len as usize) } else { at.len as usize };
        if self.open.len() >= MAX_OPEN_FILES && !self.open.contains_key(&at.file) {
            self.open.pop_first();
        }
        let file = match self.open.entry(at.file) {
            Entry::Occupied(file) => file.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.files.inner.disk.open(&self.files.path(at.file))?),
        };
        let end = offset + len as u64;
        if self.is_backwards {
            // Reading ahead costs far more than a small read, so random reads must not cause it.
            let precedes = self.start.0 == at.file && (end..=end + WINDOW_BYTES as u64).contains(&self.start.1);
            let block = offset / READ_AHEAD_BYTES;
            if precedes && self.block_read_ahead.replace((at.file, block)) != Some((at.file, block)) {
                file.read_ahead(block.saturating_sub(1) * READ_AHEAD_BYTES, 2 * READ_AHEAD_BYTES);
                self.bytes_read += 2 * READ_AHEAD_BYTES;
            }
        } else if !self.is_uncached && (offset == 0 || offset / READ_AHEAD_BYTES < end / READ_AHEAD_BYTES) {
            file.read_ahead(end, 2 * READ_AHEAD_BYTES);
            self.bytes_read += 2 * READ_AHEAD_BYTES;
        }
        self.start = (at.file, offset);
        self.window.resize(len, 0);
        let read = read_full(&**file, &mut self.window, offset);
        let first_page = offset - offset % PAGE_BYTES as u64;
        let pages = end.next_multiple_of(PAGE_BYTES as u64) - first_page;
        self.bytes_read += pages;
        if self.is_uncached {
            file.uncache(first_page, pages);
        }
        self.window.truncate(*read.as_ref().unwrap_or(&0));
        read.map(drop)
    }
}
