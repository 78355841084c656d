//! Rebuilds a stopped node's state from its snapshot and log, with no more payloads in memory than the node would have.
//!
//! The directory is only read, so a payload that leaves memory gets a placeholder: a serial number in a file that does not exist.
//! The result is deterministic, so a second run can write exactly the payloads whose placeholders were left in the first.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use wharf_base::proto::internal::{Membership, PayloadLocation};
use wharf_base::types::limits;
use wharf_base::types::stored::{PayloadFile, StoredPayload};
use wharf_machine::command::Batch;
use wharf_machine::payloads::Scan;
use wharf_machine::view::PackageBody;
use wharf_machine::{Machine, Meta, version};
use wharf_storage::data_dir::{LockedDir, Storage};
use wharf_storage::disk::ReadOnlyDisk;
use wharf_storage::log::{Entry, Kind, Log, LogId};
use wharf_storage::payloads::{BATCH_BYTES, PayloadFiles};
use wharf_storage::snapshots::Snapshots;
use wharf_storage::{Identity, wal};

use super::rewrite::{put_payloads, share_locations};
use super::seed::Error;

const PLACEHOLDER_FILE: u64 = u64::MAX;
/// Payloads leave memory once they take this much.
const CACHE_BYTES: u64 = 4 << 20;

/// Gets each payload that leaves memory with its serial number, and may store it.
type Keep<'a> = &'a mut dyn FnMut(u32, &[u8]) -> io::Result<Option<StoredPayload>>;
/// Returns some entries from an index on, or none at the end.
type ReadFrom<'a> = Box<dyn Fn(u64) -> io::Result<Vec<Entry>> + 'a>;

/// The serial number of a payload that is only in the log or the snapshot, and no longer in memory.
pub fn placeholder(body: &PackageBody) -> Option<u32> {
    body.stored().map(StoredPayload::location).filter(|at| at.file == PLACEHOLDER_FILE).map(|at| at.offset)
}

/// A locked data directory.
pub enum Source {
    /// Its log opens as it would for the node.
    Opened(Storage),
    /// The node would refuse to start.
    Damaged(LockedDir),
}

pub struct Rebuilt {
    pub state: Machine,
    pub last: Option<LogId>,
    pub committed: Option<LogId>,
    /// The last entry that a damaged log is known to have had.
    pub last_seen: Option<LogId>,
    pub membership: Membership,
    pub snapshot_errors: Vec<String>,
}

impl Source {
    pub fn open(dir: &Path, identity: &Identity) -> Result<Self, Error> {
        let locked = lock(dir, identity)?;
        let covered = locked.snapshots.latest().and_then(|snapshot| snapshot.meta.last).map(|id| id.index);
        Ok(Self::Opened(locked.recover(wal::Replay::covered(covered))?))
    }

    pub fn open_damaged(dir: &Path, identity: &Identity) -> Result<Self, Error> {
        lock(dir, identity).map(Self::Damaged)
    }

    pub fn files(&self) -> (&Snapshots, &PayloadFiles) {
        match self {
            Self::Opened(storage) => (&storage.snapshots, &storage.payloads),
            Self::Damaged(locked) => (&locked.snapshots, &locked.payloads),
        }
    }

    /// Applies every usable entry.
    pub fn rebuild(&self, keep: Keep<'_>) -> Result<Rebuilt, Error> {
        let broken = |error: &dyn std::fmt::Display| Error::State(error.to_string());
        let (snapshots, payloads) = self.files();
        let restore =
            |body: &mut dyn Read| Machine::restore_with(body, version::CURRENT, &mut |at| payloads.resolve(at));
        let (snapshot, snapshot_errors) = snapshots.read_latest(restore);
        let (meta, mut state) = match snapshot {
            Some((snapshot, state)) => (snapshot.meta, state.map_err(|error| broken(&error))?),
            None => Default::default(),
        };
        let (read, committed, last_seen): (ReadFrom<'_>, _, _) = match self {
            Self::Opened(storage) => {
                storage.check_covers(meta.last)?;
                let end = if storage.log_continues(meta.last) { u64::MAX } else { 0 };
                (
                    Box::new(move |next| storage.log.read(next..end, limits::MAX_APPEND_BYTES)?.wait()),
                    storage.log.committed(),
                    None,
                )
            }
            Self::Damaged(locked) => {
                let salvage = locked.salvage(meta.last)?;
                let (committed, last_seen) = (salvage.committed, salvage.last_seen);
                (Box::new(move |next| salvage.read(next).map(Vec::from_iter)), committed, last_seen)
            }
        };
        state.deliver(false);
        let mut evictor = Evictor { file: PayloadFile::new(PLACEHOLDER_FILE, 0), serial: 0, done: 0, keep };
        let (mut last, mut membership) = (meta.last, meta.membership);
        let next = |last: Option<LogId>| last.map_or(0, |id| id.index + 1);
        while let entries @ [_, ..] = &read(next(last))?[..] {
            for Entry { id, kind, payload } in entries.iter().cloned() {
                if id.index != next(last) {
                    return Err(Error::State(format!("log entry {} is missing", next(last))));
                }
                let unusable = |error: &dyn std::fmt::Display| Error::State(format!("log entry {}: {error}", id.index));
                match kind {
                    Kind::Normal => {
                        evictor.run(&mut state)?;
                        let batch = Batch::decode(payload).map_err(|error| unusable(&error))?;
                        state
                            .apply(Meta { index: id.index, term: id.term }, &batch)
                            .map_err(|error| unusable(&error))?;
                    }
                    Kind::Membership => membership = payload,
                    Kind::Blank => {}
                }
                last = Some(id);
            }
        }
        let membership = Membership::decode(membership).map_err(|error| broken(&error))?;
        Ok(Rebuilt {
            state,
            last,
            committed: committed.max(meta.last).min(last),
            last_seen,
            membership,
            snapshot_errors,
        })
    }
}

fn lock(dir: &Path, identity: &Identity) -> Result<LockedDir, Error> {
    let options = wal::Options { flusher: wal::Flusher::Inline, ..wal::Options::default() };
    Ok(LockedDir::take(Arc::new(ReadOnlyDisk::default()), dir, identity.node, identity.incarnation, options)?)
}

struct Evictor<'a> {
    file: Arc<PayloadFile>,
    serial: u32,
    /// Below this sequence number, only debounced replacements have payloads in memory.
    done: u64,
    keep: Keep<'a>,
}

impl Evictor<'_> {
    fn run(&mut self, state: &mut Machine) -> io::Result<()> {
        if !state.has_payload_files() || state.cached_payload_bytes() < CACHE_BYTES {
            return Ok(());
        }
        for mut scan in [Scan::replacements(), Scan::new(self.done..state.next_seq())] {
            let mut has_more = true;
            while has_more {
                let (mut found, mut bytes) = (Vec::new(), BATCH_BYTES);
                has_more = state.scan(&mut scan, &mut bytes, &mut found, |body| body.cached_bytes() > 0);
                let stored = share_locations(&found, put_payloads(&found, |payload| self.put(payload))?);
                found.iter().zip(stored).for_each(|(found, to)| state.relocate(found, to));
            }
        }
        self.done = state.next_seq();
        Ok(())
    }

    fn put(&mut self, payload: &[u8]) -> io::Result<StoredPayload> {
        self.serial += 1;
        Ok((self.keep)(self.serial, payload)?.unwrap_or_else(|| {
            let (len, crc) = (payload.len() as u32, crc32c::crc32c(payload));
            StoredPayload::new(
                Arc::clone(&self.file),
                PayloadLocation { file: PLACEHOLDER_FILE, offset: self.serial, len, crc },
            )
        }))
    }
}
