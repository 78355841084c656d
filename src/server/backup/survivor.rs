//! Reads a stopped node's data directory, for `wharf verify` and `wharf cluster recover`.
//!
//! Invariant: inspecting and verifying change nothing in the directory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use wharf_base::proto::internal::{Membership, PayloadLocation};
use wharf_base::types::stored::{MISSING_FILE, StoredPayload};
use wharf_base::types::{Wall, limits};
use wharf_machine::command::Batch;
use wharf_machine::view::PackageBody;
use wharf_machine::{Machine, Meta, version};
use wharf_storage::disk::{Disk, ReadOnlyDisk, RealDisk};
use wharf_storage::error::without_advice;
use wharf_storage::home::{Claim, Home};
use wharf_storage::log::{Kind, Log, LogId};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::Snapshots;
use wharf_storage::{Identity, wal};

use super::Header;
use super::rewrite::write_payloads;
use super::seed::{Error, PAYLOADS, SEED, Seed, check_space, replaced_dir, write};

/// What [`Survivor::verify`] found.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Damage {
    /// The payloads in files that were read. A shared one counts once.
    pub checked_payloads: u64,
    pub checked_bytes: u64,
    /// The packages whose payload is missing or corrupt.
    pub packages: Vec<PackageBody>,
    /// Packages whose payload this node dropped to free space, because later entries that it lacks have finished them.
    pub finished_elsewhere: u64,
    /// What is wrong with each damaged file.
    pub files: Vec<String>,
}

/// A stopped node's data, which stays locked while this lives.
pub struct Survivor {
    home: Home,
    snapshot_errors: Vec<String>,
    /// With every entry of the log applied. Those after `committed` may have been confirmed to clients too.
    pub state: Machine,
    pub last: Option<LogId>,
    /// The last entry that this node knew to be committed.
    pub committed: Option<LogId>,
    pub membership: Membership,
}

impl Survivor {
    /// Like [`Survivor::inspect`], and finishes an interrupted recovery.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Seed::find(dir).and_then(|_| Self::inspect(dir))
    }

    /// Verifies the log and the newest snapshot, and rebuilds the state from them.
    pub fn inspect(dir: &Path) -> Result<Self, Error> {
        let disk = ReadOnlyDisk::default();
        if dir.join(SEED).exists() {
            return Err(Error::Seeded(dir.to_owned()));
        }
        let identity = match Identity::read(&disk, dir)? {
            None if Snapshots::are_in(&disk, &dir.join("snapshots")) => {
                Err(wharf_storage::Error::NoIdentity { dir: dir.to_owned() })?
            }
            found => {
                found.filter(|identity| identity.cluster.is_some()).ok_or_else(|| Error::NoMember(dir.to_owned()))?
            }
        };
        let options = wal::Options { flusher: wal::Flusher::Inline, ..wal::Options::default() };
        let claim = Claim::take(Arc::new(disk), dir, identity.node, identity.incarnation, options)?;
        let covered = claim.snapshots.latest().and_then(|snapshot| snapshot.meta.last).map(|id| id.index);
        let home = claim.recover(wal::Replay::covered(covered))?;
        let broken = |error: &dyn std::fmt::Display| Error::State(error.to_string());
        let restore =
            |body: &mut dyn Read| Machine::restore_with(body, version::CURRENT, &mut |at| home.payloads.resolve(at));
        let (snapshot, snapshot_errors) = home.snapshots.read_latest(restore);
        let (meta, mut state) = match snapshot {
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
        Ok(Self { committed: home.log.committed().max(meta.last), home, snapshot_errors, state, last, membership })
    }

    pub fn identity(&self) -> Identity {
        self.home.identity()
    }

    /// Reads every payload that is in a file, and the previous snapshot. `progress` gets the length of each package's payload.
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> Damage {
        let place = |body: &PackageBody| body.stored().map(StoredPayload::location).map(|at| (at.file, at.offset));
        let mut bodies: Vec<_> =
            self.state.freeze().payloads(|body| body.stored().is_some()).map(|found| found.body).collect();
        bodies.sort_by_key(place);
        let (mut damage, mut reader, mut files) = (Damage::default(), self.home.payloads.reader(), BTreeMap::new());
        for copies in bodies.chunk_by(|one, other| place(one) == place(other)) {
            let Some(stored) = copies[0].stored() else { continue };
            if stored.file().is_released() {
                damage.finished_elsewhere += copies.len() as u64;
                continue;
            }
            let len = u64::from(stored.location().len);
            (damage.checked_payloads, damage.checked_bytes) = (damage.checked_payloads + 1, damage.checked_bytes + len);
            if let Err(error) = reader.read(stored) {
                files.entry(stored.file().number).or_insert(error);
                damage.packages.extend_from_slice(copies);
            }
            progress(len * copies.len() as u64);
        }
        damage.files.clone_from(&self.snapshot_errors);
        let previous = self.home.snapshots.previous().filter(|snapshot| snapshot.is_trusted());
        damage.files.extend(
            previous
                .and_then(|snapshot| io::copy(&mut snapshot.body(), &mut io::sink()).err())
                .map(|error| error.to_string()),
        );
        damage.files.extend(self.home.log.skipped().map(|(_, error)| error.to_string()));
        // The state was rebuilt in spite of them, so their advice to replace the node does not apply.
        damage.files.iter_mut().for_each(|error| *error = without_advice(error));
        files.remove(&MISSING_FILE);
        let describe = |(number, error)| format!("{} is damaged: {error}", self.home.payloads.path(number).display());
        damage.files.extend(files.into_iter().map(describe));
        damage
    }

    /// Fails if the disk is too full for [`Survivor::recover`] and the next start.
    pub fn check_space(&self) -> Result<(), Error> {
        check_space(self.home.dir(), &self.state, |body| body.stored().is_none())
    }

    /// Writes the payloads that are only in the log or the snapshot to new files.
    fn store_payloads(&mut self) -> Result<(), Error> {
        let dir = self.home.dir();
        if !dir.join(PAYLOADS).exists() {
            let owner = fs::metadata(dir)?;
            RealDisk.create_dir(&dir.join(PAYLOADS))?;
            // It matters, and succeeds, only for root.
            let _ = lchown(dir.join(PAYLOADS), Some(owner.uid()), Some(owner.gid()));
        }
        let files = PayloadFiles::open(Arc::new(RealDisk), &dir.join(PAYLOADS), self.home.payloads.file_bytes())?;
        // A new file must not get the number of a missing one.
        let last = self.home.payloads.list().last().map_or(MISSING_FILE, |file| file.number);
        files.resolve(PayloadLocation { file: last, ..PayloadLocation::default() });
        let found: Vec<_> = self.state.freeze().payloads(|body| body.stored().is_none()).collect();
        let stored = write_payloads(&mut files.writer(), &found);
        let stored = stored.inspect_err(|_| _ = files.remove_unused_new())?;
        found.iter().zip(stored).for_each(|(found, to)| self.state.relocate(found, to));
        Ok(())
    }

    /// Makes the node form a new cluster by itself when it next starts. Returns where its old files are.
    pub fn recover(mut self, now: Wall, paused: bool) -> Result<PathBuf, Error> {
        self.check_space()?;
        self.store_payloads()?;
        let (identity, dir) = (self.identity(), self.home.dir().to_owned());
        let header = Header {
            cluster_id: identity.cluster.map(|id| id.0.to_vec()).unwrap_or_default().into(),
            node: identity.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            // Earlier releases must refuse it, because they would move the payload files aside.
            machine_version: self.state.version().max(version::SHARED_PAYLOADS),
            keeps_payload_files: true,
            revision: self.state.revision().0,
            create: now.0,
            paused,
            alone: true,
            replaces: identity.incarnation,
        };
        write(&dir, |file| Ok(super::write(&header, &self.state.freeze(), (), file, drop)?))?;
        drop(self);
        Seed::find(&dir)?;
        Ok(replaced_dir(&dir, &header))
    }
}
