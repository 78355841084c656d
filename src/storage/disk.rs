//! The disk, injected. [`Disk`] is the little that a node needs of a file system; [`RealDisk`] is
//! the machine's, [`SimDisk`] lives in memory and can crash, tear and fail.
//!
//! Invariants: nothing is durable before [`File::sync`], no name before [`Disk::sync_dir`].
//! Directories are 0700 and files 0600; wider ones are refused, not repaired.

pub mod failing;
mod real;
mod sim;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use real::RealDisk;
pub use sim::{Crash, Fault, SimDisk};
use wharf_base::types::limits;

/// A write goes past the system's cache if its memory, its place and its length are multiples of this.
pub const PAGE_BYTES: usize = 4096;

/// A file system, as far as storage needs one. Errors name the operation and the path.
pub trait Disk: Send + Sync + 'static {
    /// Makes a directory (0700) and the way to it. One that is there already is checked.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// A new, empty file; one that is there is emptied.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// A new file of `len` zeros that has its room on the disk, already synced: what is written into it later neither
    /// makes it longer nor finds the disk full.
    fn create_zeroed(&self, path: &Path, len: u64) -> io::Result<Arc<dyn File>>;

    /// A file that is there, to read and write.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// How long a flush takes, for a disk that takes no time by itself.
    fn pause(&self) -> Duration {
        Duration::ZERO
    }

    /// What is left of the file system that holds `dir`.
    fn space(&self, dir: &Path) -> io::Result<Space>;

    /// Takes the exclusive lock of `path`, or fails with `WouldBlock` at once. Held until the
    /// guard drops.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
}

/// An open file. Reads and writes name their offset, so that readers and the writer share it.
pub trait File: Send + Sync {
    fn size(&self) -> io::Result<u64>;

    /// Reads at most `buf.len()` bytes; 0 at the end.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Starts loading a range into the system's cache, without waiting for it.
    fn read_ahead(&self, _offset: u64, _len: u64) {}

    /// Writes all of `bytes`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Gives back the room behind `len`, of a file that is about to be removed. For those to whom it makes a difference.
    fn shorten(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }

    /// Makes what was written durable (fdatasync). After an error the content is unknown: never
    /// call it again hoping for better.
    fn sync(&self) -> io::Result<()>;
}

/// Room of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Free for this user.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// Reads until `buf` is full or the file ends; the number of bytes read.
pub fn read_full(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < buf.len() {
        match file.read_at(&mut buf[read..], offset + read as u64)? {
            0 => break,
            n => read += n,
        }
    }
    Ok(read)
}

/// Removes a large file piece by piece. A file system may tell the disk of all that became free at once, and then every sync waits
/// until the disk is done with it. `file` is the caller's own handle: if others have it too, they need all of it, and it goes at
/// once. `rest` is called before each piece, and answers whether there is time for more.
pub fn remove_slowly(
    disk: &dyn Disk,
    path: &Path,
    file: Arc<dyn File>,
    mut rest: impl FnMut() -> bool,
) -> io::Result<()> {
    let pieces = if Arc::strong_count(&file) == 1 { file.size()? / limits::REMOVED_AT_ONCE_BYTES } else { 0 };
    for left in (1..pieces).rev() {
        // What cannot be shortened can perhaps be removed.
        if !rest() || file.shorten(left * limits::REMOVED_AT_ONCE_BYTES).is_err() {
            break;
        }
    }
    disk.remove(path)
}

/// Writes a small file whole: temporary name, sync, rename, sync of the directory.
pub fn write_whole(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let file = disk.create(&temporary)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Reads a small file whole, refusing one larger than `max_bytes`.
pub fn read_whole(disk: &dyn Disk, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let file = disk.open(path)?;
    let size = file.size()?;
    if size > max_bytes {
        let what = format!("{} is {size} bytes; the limit is {max_bytes}", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    let mut bytes = vec![0; size as usize];
    let read = read_full(&*file, &mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}
