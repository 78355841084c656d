//! Snapshots as files: a header, then the state in checked frames.
//!
//! ```text
//! "WHARFSNP" | format u32 | header length u32 | header | crc32c u32
//! length u32 | crc32c u32 | bytes          as often as needed
//! 2^32 - 1   | crc32c u32                  among them: here stands the next of the header's parts
//! 0 u32      | crc32c u32 | length of the state u64
//! ```
//!
//! Little endian. A frame's checksum begins with the header's and the frame's number, so frames
//! cannot be swapped, lost or taken from another snapshot; the last one proves that the file ends
//! where it was meant to. What many snapshots have alike may stand in [`Part`]s, which are files of their own.
//!
//! Invariants: a snapshot gets its name only when it is synced, and counts only when its name is.
//! The state is checked at every read, also when it is sent; the follower that takes it in builds
//! its own file from it. The caller purges the log only after `finish`.

mod ahead;
mod body;
mod pace;
mod parts;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::types::limits;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::pages::Pages;
use wharf_base::types::stored::Pins;

pub use self::body::Body;
use self::pace::{Pace, rest};
pub use self::parts::Part;
use self::parts::{Parts, Reference};
use super::disk::{self, Disk, File, PAGE_BYTES, read_full};
use super::error::Error;
use super::log::LogId;
use super::stats::IoStats;

const MAGIC: &[u8; 8] = b"WHARFSNP";
/// The newest: its header names parts. A file that has none is written as the first was.
const FORMAT: u32 = 2;
const FIRST_FORMAT: u32 = 1;
const SHARD: u32 = 0;
const SUFFIX: &str = ".snap";
const TEMPORARY: &str = ".tmp";
/// Membership and parts are all that grows in a header.
const MAX_HEADER_BYTES: u32 = 1 << 20;
const FRAME_HEAD_BYTES: usize = 8;
const END_BYTES: usize = 16;
/// The length of a frame that stands for a part.
const PART: u32 = u32::MAX;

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
    /// Of the state in it and its parts.
    pub state_bytes: u64,
    /// Of its own file.
    pub file_bytes: u64,
    /// The payload files that it refers to. They are known only once it has been written or restored.
    pub payloads: Arc<Pins>,
    path: PathBuf,
    file: Arc<dyn File>,
    /// Where the frames begin, and the header's checksum.
    body: (u64, u32),
    parts: Vec<Arc<Part>>,
    /// Shared by its clones.
    failed_a_read: Arc<AtomicBool>,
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
    parts: Parts,
}

impl Snapshots {
    /// Opens the directory, makes it if need be, and clears what was not finished. A damaged file
    /// stays where it is and is told by [`Snapshots::read_latest`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, Error> {
        disk.create_dir(dir)?;
        let (mut stored, mut damaged) = (Vec::new(), Vec::new());
        let (names, parts) = (disk.list(dir)?, Parts::new(Arc::clone(&disk), dir));
        for name in &names {
            let path = dir.join(name);
            if name.ends_with(TEMPORARY) {
                disk.remove(&path)?;
            } else if name.ends_with(SUFFIX) {
                match Snapshot::open(&*disk, path, |reference| parts.of(reference)) {
                    Ok(snapshot) => stored.push(snapshot),
                    Err(error @ Error::Damaged { .. }) => damaged.push(error.to_string()),
                    Err(error) => return Err(error),
                }
            }
        }
        // A name that a dying process gave may not be on disk yet, and is relied on from now on.
        disk.sync_dir(dir)?;
        stored.sort_by_key(|snapshot| snapshot.meta.last);
        parts.note_others(&names);
        let (stored, temporaries) = (Mutex::new(stored), AtomicU64::new(0));
        let inner = Inner { disk, dir: dir.to_path_buf(), stored, damaged, temporaries, parts };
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
            let is_large = snapshot.state_bytes >= ahead::LARGE_BYTES;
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
            let what =
                format!("not enough disk space for a snapshot of {state_bytes} bytes: {free_bytes} bytes are free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        self.build(meta)
    }

    /// Begins a snapshot.
    pub fn build(&self, meta: Meta) -> io::Result<Builder> {
        self.build_of(meta, Vec::new())
    }

    /// Begins one that has these parts, each where [`Builder::put_part`] says.
    pub fn build_of(&self, meta: Meta, parts: Vec<Arc<Part>>) -> io::Result<Builder> {
        let number = self.inner.temporaries.fetch_add(1, Ordering::Relaxed);
        self.begin(self.inner.dir.join(format!("{number}{TEMPORARY}")), &meta, parts)
    }

    /// Writes a part. It stays for as long as it is held, as by a snapshot.
    pub fn write_part(&self, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<Arc<Part>> {
        let number = self.inner.parts.new_number();
        let mut builder = self.begin(self.inner.parts.path(number), &Meta::default(), Vec::new())?;
        write(&mut builder)?;
        builder.end()?;
        builder.temporary.named = true;
        Ok(self.inner.parts.of(Reference { number, state_bytes: builder.state_bytes, digest: builder.digest }))
    }

    /// Removes the parts that nobody holds. Each snapshot that is kept does so, too.
    pub fn remove_unused_parts(&self) {
        self.inner.parts.remove_unused();
    }

    fn begin(&self, path: PathBuf, meta: &Meta, parts: Vec<Arc<Part>>) -> io::Result<Builder> {
        let header = encode_header(meta, &parts);
        let file = self.inner.disk.create(&path)?;
        let temporary = Temporary { inner: Arc::clone(&self.inner), path, file, parts, named: false };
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
            digest: 0,
            parts: 0,
            state_bytes: 0,
            pace: Pace::new(Arc::clone(&self.log)),
        })
    }

    /// What the snapshots take on disk.
    pub fn disk_bytes(&self) -> u64 {
        let own: u64 = self.inner.stored.lock().iter().map(|snapshot| snapshot.file_bytes).sum();
        own + self.inner.parts.bytes()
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
    /// Those that its header names.
    parts: Vec<Arc<Part>>,
    named: bool,
}

impl Temporary {
    /// Names and registers the file.
    fn publish(mut self) -> io::Result<Snapshot> {
        let Inner { disk, dir, parts, .. } = &*self.inner;
        let mut snapshot = Snapshot::open(&**disk, self.path.clone(), |reference| parts.of(reference))?;
        if !self.parts.is_empty() {
            // Their names are durable before its own can be.
            disk.sync_dir(dir)?;
        }
        let last = snapshot.meta.last.unwrap_or(LogId { term: 0, index: 0 });
        let name = format!("{:020}-{:020}{SUFFIX}", last.index, last.term);
        snapshot.path = self.inner.dir.join(name);
        self.inner.disk.rename(&self.path, &snapshot.path)?;
        self.named = true;
        if !mutant::is(Mutant::PublishUnnamed) {
            disk.sync_dir(dir).inspect_err(|_| parts.hold(&self.parts))?;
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
        parts.remove_unused();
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
    /// Of the checksums of those frames.
    digest: u32,
    /// So many have their places.
    parts: usize,
    state_bytes: u64,
    pace: Pace,
}

fn frame_crc(header_crc: u32, frame: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(header_crc, &frame.to_le_bytes()), bytes)
}

fn digest(before: u32, frame_crc: u32) -> u32 {
    crc32c::crc32c_append(before, &frame_crc.to_le_bytes())
}

impl Builder {
    /// Here stands the next of its parts.
    pub fn put_part(&mut self) -> io::Result<()> {
        let part =
            self.temporary.parts.get(self.parts).ok_or_else(|| io::Error::other("the snapshot has no more parts"))?;
        self.state_bytes += part.reference.state_bytes;
        self.parts += 1;
        if self.frame_bytes() > 0 {
            self.write_frame()?;
        }
        self.close_frame_as(PART);
        Ok(())
    }

    /// Makes the snapshot durable; it is the latest from now on if it is the newest.
    pub fn finish(self) -> io::Result<Snapshot> {
        self.complete()?.keep()
    }

    /// Writes and syncs what is left: to be kept it needs no more room.
    pub fn complete(mut self) -> io::Result<Complete> {
        self.end()?;
        Ok(Complete(self.temporary, Pins::default()))
    }

    fn end(&mut self) -> io::Result<()> {
        if self.frame_bytes() > 0 {
            self.close_frame();
        }
        self.unwritten.extend_from_slice(&self.state_bytes.to_le_bytes());
        self.fill_head(0);
        self.temporary.file.write_at(&self.unwritten, self.at)?;
        if !mutant::is(Mutant::PublishUnsynced) {
            self.temporary.file.sync()?;
        }
        Ok(())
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
        self.digest = digest(self.digest, crc);
    }

    /// And opens the next.
    fn close_frame(&mut self) {
        self.state_bytes += self.frame_bytes() as u64;
        self.close_frame_as(self.frame_bytes() as u32);
    }

    fn close_frame_as(&mut self, len: u32) {
        self.fill_head(len);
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
pub struct Complete(Temporary, Pins);

impl Complete {
    /// It refers to these payload files.
    pub fn pinning(self, payloads: Pins) -> Self {
        Self(self.0, payloads)
    }

    /// It is the latest from now on if it is the newest; durable when this returns.
    pub fn keep(self) -> io::Result<Snapshot> {
        Ok(self.0.publish()?.pinning(self.1))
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

fn encode_header(meta: &Meta, parts: &[Arc<Part>]) -> Vec<u8> {
    let put_id = |header: &mut Vec<u8>, id: Option<LogId>| {
        header.put_u8(id.is_some().into());
        let id = id.unwrap_or(LogId { term: 0, index: 0 });
        header.put_u64_le(id.term);
        header.put_u64_le(id.index);
    };
    let mut header = Vec::new();
    header.put_slice(MAGIC);
    header.put_u32_le(if parts.is_empty() { FIRST_FORMAT } else { FORMAT });
    header.put_u32_le(0);
    header.put_u32_le(SHARD);
    put_id(&mut header, meta.last);
    put_id(&mut header, meta.membership_at);
    if !parts.is_empty() {
        header.put_u32_le(parts.len() as u32);
        parts.iter().for_each(|part| part.reference.put(&mut header));
    }
    header.put_slice(&meta.membership);
    let len = (header.len() - 16) as u32;
    header[12..16].copy_from_slice(&len.to_le_bytes());
    let crc = crc32c::crc32c(&header);
    header.put_u32_le(crc);
    header
}

/// What a header's own bytes say; None: too short.
fn decode_header(mut header: Bytes, format: u32) -> Option<(Meta, Vec<Reference>)> {
    let take_id = |header: &mut Bytes| {
        let (there, id) = (header.get_u8() == 1, LogId { term: header.get_u64_le(), index: header.get_u64_le() });
        there.then_some(id)
    };
    if header.remaining() < 4 + 17 + 17 {
        return None;
    }
    let _shard = header.get_u32_le();
    let (last, membership_at) = (take_id(&mut header), take_id(&mut header));
    let count = if format > FIRST_FORMAT { header.try_get_u32_le().ok()? } else { 0 };
    let parts = (0..count).map(|_| Reference::take(&mut header)).collect::<Option<_>>()?;
    Some((Meta { last, membership_at, membership: header }, parts))
}

impl Snapshot {
    fn open(disk: &dyn Disk, path: PathBuf, part_of: impl Fn(Reference) -> Arc<Part>) -> Result<Self, Error> {
        let file = disk.open(&path)?;
        let file_bytes = file.size()?;
        let damaged = |what: &str| Error::Damaged { file: path.clone(), offset: 0, what: what.to_owned() };
        let mut head = [0; 16];
        if read_full(&*file, &mut head, 0)? < head.len() || &head[..8] != MAGIC {
            return Err(damaged("not a snapshot file"));
        }
        let (found, len) = (u32_at(&head, 8), u32_at(&head, 12));
        if found > FORMAT {
            return Err(Error::NewerFormat { file: path, found, known: FORMAT });
        }
        if len > MAX_HEADER_BYTES {
            return Err(damaged("the header is too long"));
        }
        let mut header = vec![0; 16 + len as usize + 4];
        if read_full(&*file, &mut header, 0)? < header.len() {
            return Err(damaged("the header is truncated"));
        }
        let crc = u32_at(&header, header.len() - 4);
        header.truncate(header.len() - 4);
        if crc32c::crc32c(&header) != crc {
            return Err(damaged("the header fails its checksum"));
        }
        let body = (header.len() as u64 + 4, crc);
        let (meta, parts) = decode_header(Bytes::from(header).split_off(16), found)
            .ok_or_else(|| damaged("the header is too short"))?;
        let mut end = [0; END_BYTES];
        let end_at = file_bytes.saturating_sub(END_BYTES as u64).max(body.0);
        if read_full(&*file, &mut end, end_at)? < end.len() {
            return Err(damaged("the file is truncated"));
        }
        let state_bytes = u64::from_le_bytes(end[FRAME_HEAD_BYTES..].try_into().expect("eight bytes"));
        let parts = parts.into_iter().map(part_of).collect();
        let (payloads, failed_a_read) = Default::default();
        Ok(Self { meta, state_bytes, file_bytes, payloads, path, file, body, parts, failed_a_read })
    }

    /// It refers to these payload files.
    pub fn pinning(self, payloads: Pins) -> Self {
        Self { payloads: Arc::new(payloads), ..self }
    }

    /// False once a read has failed, of this one or of another with which it shares a part: it had better be taken again.
    pub fn is_trusted(&self) -> bool {
        !self.failed_a_read.load(Ordering::Relaxed) && self.parts.iter().all(|part| part.is_trusted())
    }

    /// All of it: a read ends at the first damage, which seldom comes alone.
    fn distrust(&self) {
        self.failed_a_read.store(true, Ordering::Relaxed);
        self.parts.iter().for_each(|part| part.distrust());
    }

    /// Where it is, for messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The state's bytes, checked as they come.
    pub fn body(&self) -> Body {
        Body::new(self.clone())
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[cfg(test)]
mod tests;
