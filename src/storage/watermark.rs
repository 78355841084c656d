//! Records, outside the log, a flush that the log must contain.
//!
//! The log alone cannot distinguish a lost end from writes that never happened. So the first flush to each segment is recorded
//! before it is acknowledged, and the last flush is recorded at a clean stop. Flush numbers only grow, so the record stays valid
//! after the node restarts.
//!
//! The record fits in one sector and is overwritten in place, so that a full disk cannot prevent it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk::{Disk, read_whole, write_whole};

pub(crate) const NAME: &str = "clean-stop";
const MAX_BYTES: u64 = 256;

/// The file that holds the record.
#[derive(Clone)]
pub(crate) struct WatermarkFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    incarnation: u64,
    is_failing: bool,
}

/// A flush that the log must contain.
pub(crate) struct Watermark {
    pub flush: u64,
    /// The file that it was read from.
    pub path: PathBuf,
}

impl WatermarkFile {
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, incarnation: u64) -> Self {
        Self { disk, path: dir.join(NAME), incarnation, is_failing: false }
    }

    fn text(&self, flush: u64) -> String {
        let text = format!("wharf clean stop 1\nincarnation {:016x}\nflush {flush}\n", self.incarnation);
        format!("{text}crc32c {:08x}\n", crc32c::crc32c(text.as_bytes()))
    }

    /// Returns `None` if there is no valid record for this incarnation.
    pub fn read(&self) -> Option<Watermark> {
        let found = match read_whole(&*self.disk, &self.path, MAX_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            read => String::from_utf8(read.unwrap_or_default()).unwrap_or_default(),
        };
        let flush = found.lines().find_map(|line| line.strip_prefix("flush ")?.parse().ok());
        let flush = flush.filter(|flush| self.text(*flush) == found);
        if flush.is_none() {
            tracing::warn!(path = %self.path.display(), "ignoring an invalid record of the end of the log");
        }
        Some(Watermark { flush: flush?, path: self.path.clone() })
    }

    /// Durably records a flush that was synced, and returns whether that succeeded. It needs free space only if the file is missing.
    /// Only the first of consecutive failures is logged.
    pub fn write(&mut self, flush: u64) -> bool {
        let written = self.overwrite(&self.text(flush));
        if let (Err(error), false) = (&written, std::mem::replace(&mut self.is_failing, written.is_err())) {
            tracing::warn!(%error, "cannot record the end of the log; until that succeeds, a deleted segment may go unnoticed");
        }
        written.is_ok()
    }

    fn overwrite(&self, text: &str) -> io::Result<()> {
        match self.disk.open(&self.path) {
            // A valid record never gets shorter.
            Ok(file) if file.size()? <= text.len() as u64 => {
                file.write_at(text.as_bytes(), 0)?;
                file.sync()?;
                // The process that created the file may have crashed before it synced the name.
                self.disk.sync_dir(self.path.parent().unwrap_or(Path::new(".")))
            }
            _ => write_whole(&*self.disk, &self.path, text.as_bytes()),
        }
    }
}
