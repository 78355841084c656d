//! An in-memory disk that simulates crashes, torn writes and I/O errors.
//!
//! Writes stay in a cache until their file is synced, and directory changes until their directory is. A crash keeps what was
//! synced and, depending on the [`Crash`], none, all or random sectors of the rest. A failed sync discards the dirty data, as
//! Linux does. It is deterministic: the same calls and seeds give the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{Disk, File, Space};

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;
/// The flush latency of a fast SSD.
const FLUSH_LATENCY: Duration = Duration::from_micros(300);

/// What a crash does to unsynced writes and directory changes.
#[derive(Clone, Copy, Debug)]
pub enum Crash {
    /// All are lost.
    DropUnsynced,
    /// All survive, as when only the process died.
    KeepUnsynced,
    /// A random set of sectors and a random prefix of the directory changes survive, chosen by this seed.
    Tear(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One operation fails. A failed write is half done.
    Error,
    /// That operation and all after it fail, until [`SimDisk::crash`].
    Halt,
}

/// A simulated disk. Clones share its content.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    resumed: Arc<Condvar>,
}

#[derive(Clone, Default)]
struct State {
    /// The number of crashes. Handles from before a crash are invalid.
    boot: u64,
    operations: u64,
    fault: Option<(u64, Fault)>,
    halted: bool,
    hangs: bool,
    extra_latency: Duration,
    capacity: Option<u64>,
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    unsynced_names: Vec<NameChange>,
    directories: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
}

#[derive(Clone, Default)]
struct Inode {
    current: Vec<u8>,
    durable: Vec<u8>,
    dirty: Vec<(u64, Vec<u8>)>,
}

#[derive(Clone)]
enum NameChange {
    Link(PathBuf, usize),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf),
}

struct SimFile {
    state: Arc<Mutex<State>>,
    resumed: Arc<Condvar>,
    boot: u64,
    inode: usize,
}

struct SimLock {
    state: Arc<Mutex<State>>,
    boot: u64,
    path: PathBuf,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// An independent copy of the disk.
    pub fn fork(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.state.lock().clone())), resumed: Arc::default() }
    }

    /// Simulates a power loss. Open files and locks become invalid, and `crash` decides which unsynced data survives.
    pub fn crash(&self, crash: Crash) {
        let mut state = self.state.lock();
        let mut rng = Rng(match crash {
            Crash::Tear(seed) => seed,
            _ => 0,
        });
        for inode in &mut state.inodes {
            inode.crash(crash, &mut rng);
        }
        let changes = std::mem::take(&mut state.unsynced_names);
        let kept = match crash {
            Crash::DropUnsynced => 0,
            Crash::KeepUnsynced => changes.len(),
            Crash::Tear(_) => rng.below(changes.len() as u64 + 1) as usize,
        };
        for change in &changes[..kept] {
            change.apply(&mut state.durable_names);
        }
        state.names = state.durable_names.clone();
        state.locks.clear();
        state.boot += 1;
        state.halted = false;
        state.fault = None;
    }

    /// Injects a fault after `after` more mutating operations.
    pub fn fail(&self, after: u64, fault: Fault) {
        let mut state = self.state.lock();
        state.fault = Some((state.operations + after, fault));
    }

    /// Cancels any injected fault.
    pub fn recover(&self) {
        let mut state = self.state.lock();
        state.fault = None;
        state.halted = false;
    }

    /// Erases the disk. The operation count continues, so that a test can still detect activity.
    pub fn wipe(&self) {
        let mut state = self.state.lock();
        let (boot, operations, extra_latency) = (state.boot + 1, state.operations, state.extra_latency);
        *state = State { boot, operations, extra_latency, ..State::default() };
    }

    /// Loses power and continues with the durable content of `copy`.
    pub fn restore(&self, copy: &SimDisk) {
        let boot = self.state.lock().boot;
        *self.state.lock() = State { boot, ..copy.state.lock().clone() };
        self.crash(Crash::DropUnsynced);
    }

    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    pub fn is_blank(&self) -> bool {
        self.state.lock().used() == 0
    }

    /// Makes the disk full, by setting its capacity to its current usage.
    pub fn fill(&self) {
        let mut state = self.state.lock();
        state.capacity = Some(state.used());
    }

    pub fn slow_down(&self, by: Duration) {
        self.state.lock().extra_latency = by;
    }

    /// While set, writing or syncing a file blocks the calling thread.
    pub fn hang(&self, hangs: bool) {
        self.state.lock().hangs = hangs;
        self.resumed.notify_all();
    }

    /// Corrupts a file's bytes, both cached and durable.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state.lock();
        let inode = state.names[path];
        let inode = &mut state.inodes[inode];
        change(&mut inode.current);
        inode.durable = inode.current.clone();
        inode.dirty.clear();
    }

    /// A file's bytes as a reader sees them.
    pub fn content(&self, path: &Path) -> Vec<u8> {
        let state = self.state.lock();
        state.inodes[state.names[path]].current.clone()
    }
}

impl State {
    /// Counts a mutating operation, and fails it if a fault is due.
    fn change(&mut self) -> io::Result<()> {
        if self.halted {
            return Err(io::Error::other("the disk is gone"));
        }
        let operation = self.operations;
        self.operations += 1;
        match self.fault {
            Some((at, fault)) if at == operation => {
                self.halted = fault == Fault::Halt;
                self.fault = None;
                Err(io::Error::other(format!("injected failure at operation {operation}")))
            }
            _ => Ok(()),
        }
    }

    fn inode(&self, path: &Path) -> io::Result<usize> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("no file {}", path.display()));
        self.names.get(path).copied().ok_or_else(missing)
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.unsynced_names.push(change);
    }

    fn used(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[*inode].current.len() as u64).sum()
    }

    fn grow(&self, by: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if self.used() + by > capacity => {
                Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the simulated disk"))
            }
            _ => Ok(()),
        }
    }
}

impl Inode {
    fn write(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
        let end = offset as usize + data.len();
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[offset as usize..end].copy_from_slice(data);
    }

    fn crash(&mut self, crash: Crash, rng: &mut Rng) {
        for (offset, data) in std::mem::take(&mut self.dirty) {
            match crash {
                Crash::DropUnsynced => {}
                Crash::KeepUnsynced => Self::write(&mut self.durable, offset, &data),
                Crash::Tear(_) => {
                    // Sectors are aligned in the file, not in the write.
                    let mut done = 0;
                    while done < data.len() {
                        let position = offset as usize + done;
                        let piece = (SECTOR_BYTES - position % SECTOR_BYTES).min(data.len() - done);
                        if rng.below(2) == 0 {
                            Self::write(&mut self.durable, position as u64, &data[done..done + piece]);
                        }
                        done += piece;
                    }
                }
            }
        }
        self.current = self.durable.clone();
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            NameChange::Link(path, inode) => {
                names.insert(path.clone(), *inode);
            }
            NameChange::Unlink(path) => {
                names.remove(path);
            }
            NameChange::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }

    fn is_in(&self, dir: &Path) -> bool {
        let (NameChange::Link(path, _) | NameChange::Unlink(path) | NameChange::Rename(_, path)) = self;
        path.parent() == Some(dir)
    }
}

/// A small seeded random number generator (splitmix64).
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

impl SimDisk {
    fn link(&self, state: &mut State, path: &Path, bytes: Vec<u8>) -> Arc<dyn File> {
        let inode = state.inodes.len();
        state.inodes.push(Inode { durable: bytes.clone(), current: bytes, dirty: Vec::new() });
        state.change_name(NameChange::Link(path.to_path_buf(), inode));
        Arc::new(SimFile { state: self.state.clone(), resumed: self.resumed.clone(), boot: state.boot, inode })
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.change()?;
        state.directories.insert(path.to_path_buf());
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        state.change()?;
        Ok(self.link(&mut state, path, Vec::new()))
    }

    fn create_zeroed(&self, path: &Path, len: u64) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        let half = state.change().err();
        if half.is_none() {
            state.grow(len)?;
        }
        let len = if half.is_some() { len / 2 } else { len };
        let file = self.link(&mut state, path, vec![0; len as usize]);
        half.map_or(Ok(file), Err)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let state = self.state.lock();
        let inode = state.inode(path)?;
        Ok(Arc::new(SimFile { state: self.state.clone(), resumed: self.resumed.clone(), boot: state.boot, inode }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.change()?;
        state.inode(from)?;
        state.change_name(NameChange::Rename(from.to_path_buf(), to.to_path_buf()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.change()?;
        state.inode(path)?;
        state.change_name(NameChange::Unlink(path.to_path_buf()));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| path.file_name()).map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.change()?;
        let changes = std::mem::take(&mut state.unsynced_names);
        let (synced, left): (Vec<_>, Vec<_>) = changes.into_iter().partition(|change| change.is_in(dir));
        for change in synced {
            change.apply(&mut state.durable_names);
        }
        state.unsynced_names = left;
        Ok(())
    }

    fn pause(&self) -> Duration {
        FLUSH_LATENCY + self.state.lock().extra_latency
    }

    fn space(&self, _dir: &Path) -> io::Result<Space> {
        let state = self.state.lock();
        let total_bytes = state.capacity.unwrap_or(1 << 40);
        Ok(Space { free_bytes: total_bytes.saturating_sub(state.used()), total_bytes })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let mut state = self.state.lock();
        if !state.locks.insert(path.to_path_buf()) {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, format!("{} is locked", path.display())));
        }
        Ok(Box::new(SimLock { state: self.state.clone(), boot: state.boot, path: path.to_path_buf() }))
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if state.boot == self.boot {
            state.locks.remove(&self.path);
        }
    }
}

impl SimFile {
    fn lock_to_change(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.resumed.wait_while(&mut state, |state| state.hangs);
        state
    }

    fn check(&self, state: &State) -> io::Result<()> {
        if state.boot == self.boot { Ok(()) } else { Err(io::Error::other("opened before the crash")) }
    }
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        let state = self.state.lock();
        self.check(&state)?;
        Ok(state.inodes[self.inode].current.len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.state.lock();
        self.check(&state)?;
        let bytes = &state.inodes[self.inode].current;
        let from = (offset as usize).min(bytes.len());
        let read = buf.len().min(bytes.len() - from);
        buf[..read].copy_from_slice(&bytes[from..from + read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.lock_to_change();
        self.check(&state)?;
        let failed = state.change().err();
        let size = state.inodes[self.inode].current.len() as u64;
        if failed.is_none() {
            state.grow((offset + bytes.len() as u64).saturating_sub(size))?;
        }
        let written = if failed.is_some() { &bytes[..bytes.len() / 2] } else { bytes };
        let inode = &mut state.inodes[self.inode];
        Inode::write(&mut inode.current, offset, written);
        inode.dirty.push((offset, written.to_vec()));
        failed.map_or(Ok(()), Err)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock_to_change();
        self.check(&state)?;
        let failed = state.change();
        let inode = &mut state.inodes[self.inode];
        let dirty = std::mem::take(&mut inode.dirty);
        failed?;
        for (offset, data) in dirty {
            Inode::write(&mut inode.durable, offset, &data);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_synced_survives() {
        let disk = SimDisk::new();
        let (dir, kept, lost) = (Path::new("/d"), Path::new("/d/kept"), Path::new("/d/lost"));
        let file = disk.create(kept).expect("created");
        file.write_at(b"one", 0).expect("written");
        file.sync().expect("synced");
        disk.sync_dir(dir).expect("synced");
        file.write_at(b"two", 3).expect("written");
        disk.create(lost).expect("created");
        disk.crash(Crash::DropUnsynced);
        assert_eq!(disk.content(kept), b"one");
        assert_eq!(disk.list(dir).expect("listed"), ["kept"]);
        assert!(file.sync().is_err(), "a crash invalidates open handles");
    }

    #[test]
    fn a_wiped_disk_is_empty_and_keeps_its_operation_count() {
        let disk = SimDisk::new();
        let file = disk.create(Path::new("/d/file")).expect("created");
        let before = disk.operations();
        disk.wipe();
        assert!(disk.list(Path::new("/d")).expect("listed").is_empty() && file.sync().is_err());
        disk.create(Path::new("/d/file")).expect("created");
        assert!(disk.operations() > before);
    }

    #[test]
    fn a_failed_sync_discards_its_data() {
        let disk = SimDisk::new();
        let path = Path::new("/d/file");
        let file = disk.create(path).expect("created");
        disk.sync_dir(Path::new("/d")).expect("synced");
        file.write_at(b"data", 0).expect("written");
        disk.fail(0, Fault::Error);
        assert!(file.sync().is_err());
        file.sync().expect("a retry succeeds without writing the data");
        disk.crash(Crash::DropUnsynced);
        assert_eq!(disk.content(path), b"");
    }
}
