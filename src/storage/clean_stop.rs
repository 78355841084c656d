//! Records where the log ended when the node last stopped cleanly.
//!
//! The log alone cannot distinguish a lost last block from a write that never finished. This file, outside the log, names
//! the last flush that is known to be durable. Flush numbers only grow, so it stays valid after the node restarts.

use std::io;
use std::path::{Path, PathBuf};

use super::disk::{Disk, read_whole, write_whole};

const NAME: &str = "clean-stop";
const MAX_BYTES: u64 = 256;

/// A flush that the log must contain.
pub(crate) struct CleanStop {
    pub flush: u64,
    /// The file that says so.
    pub path: PathBuf,
}

fn text(incarnation: u64, flush: u64) -> String {
    let text = format!("wharf clean stop 1\nincarnation {incarnation:016x}\nflush {flush}\n");
    format!("{text}crc32c {:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// None: there is no valid record for this incarnation.
pub(crate) fn read(disk: &dyn Disk, dir: &Path, incarnation: u64) -> Option<CleanStop> {
    let path = dir.join(NAME);
    let found = match read_whole(disk, &path, MAX_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        read => String::from_utf8(read.unwrap_or_default()).unwrap_or_default(),
    };
    let flush = found.lines().find_map(|line| line.strip_prefix("flush ")?.parse().ok());
    let flush = flush.filter(|flush| text(incarnation, *flush) == found);
    if flush.is_none() {
        tracing::warn!(path = %path.display(), "ignoring an invalid record of the last clean stop");
    }
    Some(CleanStop { flush: flush?, path })
}

pub(crate) fn write(disk: &dyn Disk, dir: &Path, incarnation: u64, flush: u64) -> io::Result<()> {
    write_whole(disk, &dir.join(NAME), text(incarnation, flush).as_bytes())
}
