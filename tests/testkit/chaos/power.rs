//! Simulates a power loss by shutting down an ext4 file system without flushing its journal.
//!
//! Stop all writers first. A sync that races with the shutdown can report success without writing anything, whereas a real power
//! failure would also stop the process that receives that result.

use std::fs::File;
use std::path::Path;

use anyhow::Context;
use rustix::ioctl::{Setter, ioctl, opcode};

/// `EXT4_IOC_SHUTDOWN`, in the kernel's fs/ext4/ext4.h.
const SHUTDOWN: rustix::ioctl::Opcode = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: nothing more is written to the disk.
const NO_LOG_FLUSH: u32 = 2;

/// Shuts down the ext4 file system that is mounted at `mounted`. Needs root.
pub fn cut(mounted: &Path) -> anyhow::Result<()> {
    let root = File::open(mounted)?;
    #[expect(unsafe_code, reason = "the kernel reads one u32 for this opcode, and keeps no pointer")]
    let done = unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) };
    done.with_context(|| format!("cannot cut the power of {}", mounted.display()))
}
