//! A seed is a backup in a data directory, from which the node forms a new cluster when it starts (`raft/membership`).
//! `wharf backup restore` writes one from a backup file, and `wharf cluster recover` from the directory's own state.
//!
//! Invariants: a seed appears by one rename, and nothing else changes before that. The files of the node that it replaces are
//! moved aside afterwards, the identity last, and a start finishes that move if it was interrupted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use wharf_base::proto::internal::Membership;
use wharf_base::types::{Wall, limits};
use wharf_machine::command::Batch;
use wharf_machine::{Machine, Meta, version};
use wharf_storage::disk::{Disk, RealDisk};
use wharf_storage::home::Home;
use wharf_storage::log::{Kind, Log, LogId};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::{Identity, wal};

use super::rewrite::Inline;
use super::{FrameReader, Header};

const SEED: &str = "seed";
const UNFINISHED: &str = "seed.tmp";
/// What belongs to one incarnation of a node.
const REPLACED: [&str; 5] = ["log", "snapshots", "payloads", "clean-stop", "identity"];

/// Why a data directory cannot be seeded or started.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{dir} is not empty (it contains `{found}`); restore into a new or empty directory")]
    NotEmpty { dir: PathBuf, found: String },
    #[error("{0} holds no data of a cluster member")]
    NoMember(PathBuf),
    #[error("{0} is already prepared to start a new cluster; start the node")]
    Seeded(PathBuf),
    #[error("cannot use {0}: {1}")]
    Unreadable(PathBuf, super::Error),
    /// The backup that was to be restored is unusable.
    #[error(transparent)]
    Backup(super::Error),
    #[error("cannot rebuild the node's state: {0}")]
    State(String),
    #[error(transparent)]
    Storage(#[from] wharf_storage::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Seed {
    path: PathBuf,
    pub header: Header,
}

impl Seed {
    /// The directory's seed, if it has one. Finishes an interrupted recovery.
    pub fn find(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(SEED);
        if !path.exists() {
            return Ok(None);
        }
        let opened = File::open(&path).map_err(Into::into).and_then(FrameReader::open);
        let (header, _) = opened.map_err(|error| Error::Unreadable(path.clone(), error))?;
        if Identity::read(&RealDisk, dir)?.is_some_and(|identity| identity.incarnation == header.replaces) {
            let _lock = lock(dir)?;
            let aside = replaced_dir(dir, &header);
            RealDisk.create_dir(&aside)?;
            for name in REPLACED.into_iter().filter(|name| dir.join(name).exists()) {
                fs::rename(dir.join(name), aside.join(name))?;
                RealDisk.sync_dir(&aside).and_then(|()| RealDisk.sync_dir(dir))?;
            }
        }
        Ok(Some(Self { path, header }))
    }

    /// The same for all seeds from one backup.
    pub fn origin(&self) -> Bytes {
        [&self.header.cluster_id[..], &self.header.revision.to_le_bytes()].concat().into()
    }

    /// The first state of the new cluster, with its payloads in `files`.
    pub fn state(&self, now: Wall, files: &PayloadFiles) -> Result<Machine, Error> {
        let read = super::read_into(BufReader::new(File::open(&self.path)?), files, None);
        let (header, machine) = read.map_err(|error| Error::Unreadable(self.path.clone(), error))?;
        machine.reseeded(now, header.paused).map_err(|broken| Error::State(broken.to_string()))
    }

    /// The node has the state in its own files now.
    pub fn remove(&self) {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        if let Err(error) = fs::remove_file(&self.path).and_then(|()| RealDisk.sync_dir(dir)) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the seed, which is no longer needed");
        }
    }
}

fn lock(dir: &Path) -> Result<Box<dyn Send + Sync>, wharf_storage::Error> {
    RealDisk.lock(&dir.join("lock")).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => wharf_storage::Error::InUse { dir: dir.to_owned() },
        _ => error.into(),
    })
}

fn replaced_dir(dir: &Path, header: &Header) -> PathBuf {
    dir.join(format!("before-recovery-{:016x}", header.replaces))
}

/// Fails if the directory holds anything that a restore would have to replace.
pub fn check_empty(dir: &Path) -> Result<(), Error> {
    let names = match RealDisk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    let found = names.into_iter().find(|name| ![UNFINISHED, "lock", "lost+found"].contains(&name.as_str()));
    found.map_or(Ok(()), |found| Err(Error::NotEmpty { dir: dir.to_owned(), found }))
}

/// Seeds an empty directory with a backup. Returns the state in it, without payloads.
pub fn restore(dir: &Path, backup: impl Read, paused: bool) -> Result<Machine, Error> {
    let is_new = !dir.exists();
    RealDisk.create_dir(dir)?;
    let _lock = lock(dir)?;
    check_empty(dir)?;
    let restored = write(dir, |file| {
        let seed = |header| Header { paused, alone: false, replaces: 0, ..header };
        super::copy(backup, file, seed)?.map_err(Error::Backup)?;
        let read = super::read(BufReader::new(File::open(dir.join(UNFINISHED))?));
        read.and_then(|(_, state)| super::consistent(state)).map_err(Error::Backup)
    });
    if restored.is_err() && is_new {
        let _ = fs::remove_file(dir.join("lock")).and_then(|()| fs::remove_dir(dir));
    }
    restored
}

/// The file becomes the seed if `fill` succeeds.
fn write<T>(dir: &Path, fill: impl FnOnce(&File) -> Result<T, Error>) -> Result<T, Error> {
    let (unfinished, owner) = (dir.join(UNFINISHED), fs::metadata(dir)?);
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
    // An operator may run this as root, in the directory of the service's user. Anyone else owns the files already.
    for made in [&file, &File::open(dir.join("lock"))?] {
        let _ = fchown(made, Some(owner.uid()), Some(owner.gid()));
    }
    let filled = fill(&file).inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
    file.sync_all()?;
    fs::rename(unfinished, dir.join(SEED))?;
    RealDisk.sync_dir(dir)?;
    Ok(filled)
}

/// A stopped node's data, which stays locked while this lives.
pub struct Survivor {
    home: Home,
    /// With every entry of the log applied. Those after `committed` may have been confirmed to clients too.
    pub state: Machine,
    pub last: Option<LogId>,
    /// The last entry that this node knew to be committed.
    pub committed: Option<LogId>,
    pub membership: Membership,
}

impl Survivor {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let identity = Identity::read(&RealDisk, dir)?.filter(|identity| identity.cluster.is_some());
        if Seed::find(dir)?.is_some() {
            return Err(Error::Seeded(dir.to_owned()));
        }
        let identity = identity.ok_or_else(|| Error::NoMember(dir.to_owned()))?;
        let home = Home::open(Arc::new(RealDisk), dir, identity.node, identity.incarnation, wal::Options::default())?;
        let broken = |error: &dyn std::fmt::Display| Error::State(error.to_string());
        let restore =
            |body: &mut dyn Read| Machine::restore_with(body, version::CURRENT, &mut |at| home.payloads.resolve(at));
        let (meta, mut state) = match home.snapshots.read_latest(restore).0 {
            Some((snapshot, state)) => (snapshot.meta, state.map_err(|error| broken(&error))?),
            None => Default::default(),
        };
        home.check_covers(meta.last)?;
        state.deliver(false);
        let (mut last, mut membership) = (meta.last, meta.membership);
        while last < home.log.ends().last {
            let next = last.map_or(0, |id| id.index + 1);
            let entries = home.log.read(next..u64::MAX, limits::MAX_APPEND_BYTES)?.wait()?;
            if entries.first().is_none_or(|entry| entry.id.index != next) {
                return Err(Error::State(format!("log entry {next} is missing")));
            }
            for entry in entries {
                let meta = Meta { index: entry.id.index, term: entry.id.term };
                let unusable =
                    |error: &dyn std::fmt::Display| Error::State(format!("log entry {}: {error}", meta.index));
                match entry.kind {
                    Kind::Normal => {
                        let batch = Batch::decode(entry.payload).map_err(|error| unusable(&error))?;
                        state.apply(meta, &batch).map_err(|error| unusable(&error))?;
                    }
                    Kind::Membership => membership = entry.payload,
                    Kind::Blank => {}
                }
                last = Some(entry.id);
            }
        }
        let membership = Membership::decode(membership).map_err(|error| broken(&error))?;
        if membership.members.is_empty() {
            return Err(Error::NoMember(dir.to_owned()));
        }
        Ok(Self { committed: home.log.committed().max(meta.last), home, state, last, membership })
    }

    pub fn identity(&self) -> Identity {
        self.home.identity()
    }

    /// Makes the node form a new cluster by itself when it next starts. Returns where its old files are.
    pub fn recover(self, now: Wall, paused: bool) -> Result<PathBuf, Error> {
        let (identity, dir) = (self.identity(), self.home.dir().to_owned());
        let header = Header {
            cluster_id: identity.cluster.map(|id| id.0.to_vec()).unwrap_or_default().into(),
            node: identity.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_version: self.state.version(),
            revision: self.state.revision().0,
            create: now.0,
            paused,
            alone: true,
            replaces: identity.incarnation,
        };
        // A damaged payload must not prevent the recovery of all others. The new cluster raises an alarm for it.
        let payloads = Inline::new(&self.home.payloads, |_, _| Ok(None));
        write(&dir, |file| Ok(super::write(&header, &self.state.freeze(), payloads, file, drop)?))?;
        self.home.close();
        drop(self);
        Seed::find(&dir)?;
        Ok(replaced_dir(&dir, &header))
    }
}
