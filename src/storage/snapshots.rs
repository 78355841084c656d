//! Snapshots as files: a header, then the state in checked frames.
//!
//! ```text
//! "WHARFSNP" | format u32 | header length u32 | header | crc32c u32
//! length u32 | crc32c u32 | bytes          as often as needed
//! 0 u32      | crc32c u32 | length of the state u64
//! ```
//!
//! Little endian. A frame's checksum begins with the header's and the frame's number, so frames
//! cannot be swapped, lost or taken from another snapshot; the last one proves that the file ends
//! where it was meant to.
//!
//! Invariants: a snapshot gets its name only when it is synced, and counts only when its name is.
//! The state is checked at every read, also when it is sent; the follower that takes it in builds
//! its own file from it. The caller purges the log only after `finish`.

mod ahead;
mod pace;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::pace::{Pace, rest};
use super::disk::{self, Disk, File, PAGE_BYTES, read_full};
use super::error::Error;
use super::log::LogId;
use super::stats::IoStats;
use crate::types::limits;
use crate::types::mutant::{self, Mutant};
use crate::types::pages::Pages;

const MAGIC: &[u8; 8] = b"WHARFSNP";
const FORMAT: u32 = 1;
const SHARD: u32 = 0;
const SUFFIX: &str = ".snap";
const TEMPORARY: &str = ".tmp";
/// Membership is all that grows in a header.
const MAX_HEADER_BYTES: u32 = 1 << 20;
const FRAME_HEAD_BYTES: usize = 8;
const END_BYTES: usize = 16;

/// What a snapshot covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The last entry in it.
    pub last: Option<LogId>,
    /// Where the membership was logged, and its stored form.
    pub membership_at: Option<LogId>,
    pub membership: Bytes,
}

/// A snapshot on disk. Stays readable while it is held, also when a newer one replaced it.
#[derive(Clone)]
pub struct Snapshot {
    pub meta: Meta,
    /// Of the state in it.
    pub state_bytes: u64,
    /// Of the file.
    pub file_bytes: u64,
    path: PathBuf,
    file: Arc<dyn File>,
    /// Where the frames begin, and the header's checksum.
    body: (u64, u32),
}

/// The snapshots of a node. Cheap to clone.
#[derive(Clone)]
pub struct Snapshots {
    /// Of the log on the same disk.
    log: Arc<IoStats>,
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Ascending by what they cover.
    stored: Mutex<Vec<Snapshot>>,
    /// Why a file that was there could not be opened.
    damaged: Vec<String>,
    temporaries: AtomicU64,
}

impl Snapshots {
    /// Opens the directory, makes it if need be, and clears what was not finished. A damaged file
    /// stays where it is and is told by [`Snapshots::read_latest`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, Error> {
        disk.create_dir(dir)?;
        let (mut stored, mut damaged) = (Vec::new(), Vec::new());
        for name in disk.list(dir)? {
            let path = dir.join(&name);
            if name.ends_with(TEMPORARY) {
                disk.remove(&path)?;
            } else if name.ends_with(SUFFIX) {
                match Snapshot::open(&*disk, path) {
                    Ok(snapshot) => stored.push(snapshot),
                    Err(error @ Error::Damaged { .. }) => damaged.push(error.to_string()),
                    Err(error) => return Err(error),
                }
            }
        }
        // A name that a dying process gave may not be on disk yet, and is relied on from now on.
        disk.sync_dir(dir)?;
        stored.sort_by_key(|snapshot| snapshot.meta.last);
        let inner =
            Inner { disk, dir: dir.to_path_buf(), stored: Mutex::new(stored), damaged, temporaries: AtomicU64::new(0) };
        Ok(Self { inner: Arc::new(inner), log: Arc::default() })
    }

    /// They are written with regard for this log.
    pub(super) fn beside(self, log: Arc<IoStats>) -> Self {
        Self { log, ..self }
    }

    /// Whether a node has kept any in this directory.
    pub fn are_in(disk: &dyn Disk, dir: &Path) -> bool {
        disk.list(dir).is_ok_and(|names| names.iter().any(|name| name.ends_with(SUFFIX)))
    }

    /// The newest snapshot. Its body is checked as it is read.
    pub fn latest(&self) -> Option<Snapshot> {
        self.inner.stored.lock().last().cloned()
    }

    /// The newest snapshot whose every byte checks, with what `read` made of it, and why newer ones did not check. The caller
    /// sees whether the log reaches back to it (`Home::check_covers`).
    pub fn read_latest<T>(&self, read: impl Fn(&mut dyn Read) -> T) -> (Option<(Snapshot, T)>, Vec<String>) {
        let mut errors = self.inner.damaged.clone();
        let stored = self.inner.stored.lock().clone();
        for snapshot in stored.into_iter().rev() {
            let mut body = snapshot.body();
            let is_large = snapshot.file_bytes >= ahead::LARGE_BYTES;
            let made = if is_large { ahead::read(&mut body, &read) } else { read(&mut body) };
            match body.check_rest() {
                Ok(()) => return (Some((snapshot, made)), errors),
                Err(error) => errors.push(error.to_string()),
            }
        }
        (None, errors)
    }

    /// As for one who reads all, and does not mind errors.
    #[cfg(test)]
    pub fn latest_valid(&self) -> (Option<Snapshot>, Vec<String>) {
        let (found, errors) = self.read_latest(|body| io::copy(body, &mut io::sink()));
        (found.map(|(snapshot, _)| snapshot), errors)
    }

    /// Begins a snapshot of so many bytes that the leader sends. What has no room is refused before it takes all
    /// that the log could use.
    pub fn receive(&self, meta: Meta, state_bytes: u64) -> io::Result<Builder> {
        let free_bytes = self.inner.disk.space(&self.inner.dir)?.free_bytes;
        if free_bytes < state_bytes {
            let what = format!("a snapshot of {state_bytes} bytes has no room in {free_bytes}");
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        self.build(meta)
    }

    /// Begins a snapshot.
    pub fn build(&self, meta: Meta) -> io::Result<Builder> {
        let temporary = self.temporary()?;
        let header = encode_header(&meta);
        let crc = u32::from_le_bytes(header[header.len() - 4..].try_into().expect("four bytes"));
        let mut unwritten = Pages::default();
        unwritten.extend_from_slice(&header);
        unwritten.resize(header.len() + FRAME_HEAD_BYTES);
        Ok(Builder {
            temporary,
            unwritten,
            at: 0,
            body: header.len() + FRAME_HEAD_BYTES,
            header_crc: crc,
            frames: 0,
            state_bytes: 0,
            pace: Pace::new(Arc::clone(&self.log)),
        })
    }

    /// What the snapshots take on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.inner.stored.lock().iter().map(|snapshot| snapshot.file_bytes).sum()
    }

    fn temporary(&self) -> io::Result<Temporary> {
        let number = self.inner.temporaries.fetch_add(1, Ordering::Relaxed);
        let path = self.inner.dir.join(format!("{number}{TEMPORARY}"));
        let file = self.inner.disk.create(&path)?;
        Ok(Temporary { inner: Arc::clone(&self.inner), path, file, named: false })
    }
}

impl Inner {
    /// Takes all but the newest from the list, and their names from them. One that keeps its name is only in the way: it is tried
    /// again the next time.
    fn prune(&self, stored: &mut Vec<Snapshot>) -> Vec<Snapshot> {
        let mut surplus = Vec::new();
        while stored.len() > limits::SNAPSHOTS_KEPT {
            let mut path = stored[0].path.clone().into_os_string();
            path.push(TEMPORARY);
            if self.disk.rename(&stored[0].path, Path::new(&path)).is_err() {
                break;
            }
            surplus.push(Snapshot { path: path.into(), ..stored.remove(0) });
        }
        surplus
    }
}

/// A file without a final name; removed unless it gets one.
struct Temporary {
    inner: Arc<Inner>,
    path: PathBuf,
    file: Arc<dyn File>,
    named: bool,
}

impl Temporary {
    /// Names and registers the file.
    fn publish(mut self) -> io::Result<Snapshot> {
        let mut snapshot = Snapshot::open(&*self.inner.disk, self.path.clone())?;
        let last = snapshot.meta.last.unwrap_or(LogId { term: 0, index: 0 });
        let name = format!("{:020}-{:020}{SUFFIX}", last.index, last.term);
        snapshot.path = self.inner.dir.join(name);
        self.inner.disk.rename(&self.path, &snapshot.path)?;
        self.named = true;
        if !mutant::is(Mutant::PublishUnnamed) {
            self.inner.disk.sync_dir(&self.inner.dir)?;
        }
        let surplus = {
            let mut stored = self.inner.stored.lock();
            stored.retain(|other| other.path != snapshot.path);
            stored.push(snapshot.clone());
            stored.sort_by_key(|snapshot| snapshot.meta.last);
            self.inner.prune(&mut stored)
        };
        for Snapshot { path, file, .. } in surplus {
            // What is left is removed at the next start.
            let _ = disk::remove_slowly(&*self.inner.disk, &path, file, || {
                rest(Duration::MAX);
                true
            });
        }
        Ok(snapshot)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.named {
            // What is left is removed at the next start.
            let _ = self.inner.disk.remove(&self.path);
        }
    }
}

/// Takes the state in and writes it framed. Dropped without [`Builder::finish`]: nothing happened.
pub struct Builder {
    temporary: Temporary,
    /// The rest of what came before the next frame, and that frame with its head left open. Whole pages leave from here, past the
    /// system's cache: filling that and emptying it again takes longer than all the rest.
    unwritten: Pages,
    /// Where it begins in the file: at a page.
    at: u64,
    /// Where the state's bytes begin in it.
    body: usize,
    header_crc: u32,
    frames: u64,
    state_bytes: u64,
    pace: Pace,
}

fn frame_crc(header_crc: u32, frame: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(header_crc, &frame.to_le_bytes()), bytes)
}

impl Builder {
    /// Makes the snapshot durable; it is the latest from now on if it is the newest.
    pub fn finish(self) -> io::Result<Snapshot> {
        self.complete()?.keep()
    }

    /// Writes and syncs what is left: to be kept it needs no more room.
    pub fn complete(mut self) -> io::Result<Complete> {
        if self.frame_bytes() > 0 {
            self.close_frame();
        }
        self.unwritten.extend_from_slice(&self.state_bytes.to_le_bytes());
        self.fill_head(0);
        self.temporary.file.write_at(&self.unwritten, self.at)?;
        if !mutant::is(Mutant::PublishUnsynced) {
            self.temporary.file.sync()?;
        }
        Ok(Complete(self.temporary))
    }

    /// Of the state, in the frame that is open.
    fn frame_bytes(&self) -> usize {
        self.unwritten.len() - self.body
    }

    fn fill_head(&mut self, len: u32) {
        let crc = frame_crc(self.header_crc, self.frames, &self.unwritten[self.body..]);
        let mut head = &mut self.unwritten[self.body - FRAME_HEAD_BYTES..];
        head.put_u32_le(len);
        head.put_u32_le(crc);
    }

    /// And opens the next.
    fn close_frame(&mut self) {
        let len = self.frame_bytes();
        self.fill_head(len as u32);
        self.state_bytes += len as u64;
        self.frames += 1;
        self.body = self.unwritten.len() + FRAME_HEAD_BYTES;
        self.unwritten.resize(self.body);
    }

    fn write_frame(&mut self) -> io::Result<()> {
        self.close_frame();
        let closed = self.body - FRAME_HEAD_BYTES;
        let pages = closed - closed % PAGE_BYTES;
        // The log's own syncs wait for what is on its way to the disk. So each frame goes there by itself, and the next one later.
        let begin = Instant::now();
        self.temporary.file.write_at(&self.unwritten[..pages], self.at)?;
        self.temporary.file.sync()?;
        self.pace.wrote_frame(begin.elapsed());
        self.at += pages as u64;
        self.body -= pages;
        self.unwritten.copy_within(pages.., 0);
        self.unwritten.resize(self.body);
        Ok(())
    }
}

/// All of a snapshot but its name. Dropped without [`Complete::keep`]: nothing happened.
pub struct Complete(Temporary);

impl Complete {
    /// It is the latest from now on if it is the newest; durable when this returns.
    pub fn keep(self) -> io::Result<Snapshot> {
        self.0.publish()
    }
}

impl Write for Builder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = limits::SNAPSHOT_FRAME_BYTES - self.frame_bytes();
        let taken = room.min(bytes.len());
        self.unwritten.extend_from_slice(&bytes[..taken]);
        self.pace.made(taken);
        if taken == room {
            self.write_frame()?;
        }
        Ok(taken)
    }

    /// Nothing is durable before [`Builder::finish`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encode_header(meta: &Meta) -> Vec<u8> {
    let put_id = |header: &mut Vec<u8>, id: Option<LogId>| {
        header.put_u8(id.is_some().into());
        let id = id.unwrap_or(LogId { term: 0, index: 0 });
        header.put_u64_le(id.term);
        header.put_u64_le(id.index);
    };
    let mut header = Vec::new();
    header.put_slice(MAGIC);
    header.put_u32_le(FORMAT);
    header.put_u32_le(0);
    header.put_u32_le(SHARD);
    put_id(&mut header, meta.last);
    put_id(&mut header, meta.membership_at);
    header.put_slice(&meta.membership);
    let len = (header.len() - 16) as u32;
    header[12..16].copy_from_slice(&len.to_le_bytes());
    let crc = crc32c::crc32c(&header);
    header.put_u32_le(crc);
    header
}

/// The meta in a header's own bytes; None: too short.
fn decode_header(mut header: Bytes) -> Option<Meta> {
    let take_id = |header: &mut Bytes| {
        let (there, id) = (header.get_u8() == 1, LogId { term: header.get_u64_le(), index: header.get_u64_le() });
        there.then_some(id)
    };
    if header.remaining() < 4 + 17 + 17 {
        return None;
    }
    let _shard = header.get_u32_le();
    Some(Meta { last: take_id(&mut header), membership_at: take_id(&mut header), membership: header })
}

impl Snapshot {
    fn open(disk: &dyn Disk, path: PathBuf) -> Result<Self, Error> {
        let file = disk.open(&path)?;
        let file_bytes = file.size()?;
        let damaged = |what: &str| Error::Damaged { file: path.clone(), offset: 0, what: what.to_owned() };
        let mut head = [0; 16];
        if read_full(&*file, &mut head, 0)? < head.len() || &head[..8] != MAGIC {
            return Err(damaged("it is no snapshot"));
        }
        let (found, len) = (u32_at(&head, 8), u32_at(&head, 12));
        if found > FORMAT {
            return Err(Error::NewerFormat { file: path, found, known: FORMAT });
        }
        if len > MAX_HEADER_BYTES {
            return Err(damaged("its header is too long"));
        }
        let mut header = vec![0; 16 + len as usize + 4];
        if read_full(&*file, &mut header, 0)? < header.len() {
            return Err(damaged("its header is cut off"));
        }
        let crc = u32_at(&header, header.len() - 4);
        header.truncate(header.len() - 4);
        if crc32c::crc32c(&header) != crc {
            return Err(damaged("its header fails its checksum"));
        }
        let body = (header.len() as u64 + 4, crc);
        let meta =
            decode_header(Bytes::from(header).split_off(16)).ok_or_else(|| damaged("its header is too short"))?;
        let mut end = [0; END_BYTES];
        let end_at = file_bytes.saturating_sub(END_BYTES as u64).max(body.0);
        if read_full(&*file, &mut end, end_at)? < end.len() {
            return Err(damaged("its end is cut off"));
        }
        let state_bytes = u64::from_le_bytes(end[FRAME_HEAD_BYTES..].try_into().expect("eight bytes"));
        Ok(Self { meta, state_bytes, file_bytes, path, file, body })
    }

    /// Where it is, for messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The state's bytes, checked as they come.
    pub fn body(&self) -> Body {
        let (at, header_crc) = self.body;
        Body {
            path: self.path.clone(),
            file: Arc::clone(&self.file),
            at,
            header_crc,
            frames: 0,
            state_bytes: 0,
            frame: Bytes::new(),
            ended: false,
            failed: None,
        }
    }
}

/// Reads a snapshot's state. Ends only where the snapshot was meant to end.
pub struct Body {
    path: PathBuf,
    file: Arc<dyn File>,
    at: u64,
    header_crc: u32,
    frames: u64,
    state_bytes: u64,
    frame: Bytes,
    ended: bool,
    /// What a reader was told that went wrong.
    failed: Option<String>,
}

impl Body {
    /// Checks what was not read. Fails, too, if a read did.
    fn check_rest(&mut self) -> io::Result<()> {
        if let Some(why) = self.failed.take() {
            return Err(io::Error::other(why));
        }
        while !self.ended {
            self.next_frame()?;
        }
        Ok(())
    }

    /// Afterwards the frame is empty only at the end.
    fn fill(&mut self) -> io::Result<()> {
        if self.frame.is_empty() && !self.ended {
            self.next_frame().inspect_err(|error| self.failed = Some(error.to_string()))?;
        }
        Ok(())
    }

    /// Moves on only if it checks.
    fn next_frame(&mut self) -> io::Result<()> {
        let (file, offset) = (self.path.clone(), self.at);
        let damaged = |what: &str| io::Error::from(Error::Damaged { file, offset, what: what.to_owned() });
        let mut head = [0; FRAME_HEAD_BYTES];
        if read_full(&*self.file, &mut head, self.at)? < head.len() {
            return Err(damaged("the file ends before the snapshot"));
        }
        let len = u32_at(&head, 0) as usize;
        if len > limits::SNAPSHOT_FRAME_BYTES {
            return Err(damaged("a frame is too long"));
        }
        // The end's frame holds the state's length instead of state.
        let ends = len == 0;
        let mut bytes = vec![0; if ends { END_BYTES - FRAME_HEAD_BYTES } else { len }];
        if read_full(&*self.file, &mut bytes, self.at + FRAME_HEAD_BYTES as u64)? < bytes.len() {
            return Err(damaged("the file ends inside a frame"));
        }
        if frame_crc(self.header_crc, self.frames, &bytes) != u32_at(&head, 4) {
            return Err(damaged("a frame fails its checksum"));
        }
        let behind = self.at + (FRAME_HEAD_BYTES + bytes.len()) as u64;
        if !ends {
            self.state_bytes += len as u64;
            self.frame = bytes.into();
        } else if self.file.size()? != behind || bytes != self.state_bytes.to_le_bytes() {
            return Err(damaged("it is not as long as it says"));
        }
        (self.at, self.frames, self.ended) = (behind, self.frames + 1, ends);
        Ok(())
    }
}

impl Read for Body {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        self.fill()?;
        (&mut self.frame).reader().read(buf)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[cfg(test)]
mod tests;
