//! Reads a stopped node's data directory, for `wharf verify` and `wharf cluster recover`.
//!
//! Invariant: inspecting and verifying change nothing in the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use wharf_base::proto::internal::{Membership, PayloadLocation};
use wharf_base::types::Wall;
use wharf_base::types::stored::{MISSING_FILE, StoredPayload};
use wharf_machine::view::PackageBody;
use wharf_machine::{Machine, version};
use wharf_storage::disk::{Disk, ReadOnlyDisk, RealDisk};
use wharf_storage::error::without_advice;
use wharf_storage::log::LogId;
use wharf_storage::payloads::{PayloadFiles, Writer};
use wharf_storage::snapshots::Snapshots;
use wharf_storage::{Error as StorageError, Identity};

use super::Header;
use super::rebuild::{Rebuilt, Source, placeholder};
use super::rewrite::write_payloads;
use super::seed::{Error, PAYLOADS, SEED, Seed, check_space, replaced_dir, write};

/// What is lost when a node that cannot start is recovered.
#[derive(Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// Why the node cannot start.
    pub cause: String,
    /// The last entry that its log is known to have had. Those after [`Survivor::last`] are lost.
    pub last_seen: Option<LogId>,
}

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
    source: Source,
    dir: PathBuf,
    identity: Identity,
    snapshot_errors: Vec<String>,
    salvaged: Option<Salvaged>,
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

    /// Like [`Survivor::open`]. If the node cannot start, it uses the newest intact snapshot and the log up to its first gap.
    pub fn salvage(dir: &Path) -> Result<Self, Error> {
        match Self::open(dir) {
            Err(Error::Storage(error @ (StorageError::Damaged { .. } | StorageError::NoLog { .. }))) => {
                let cause = without_advice(&error.to_string());
                match Self::read(dir, Some(cause.clone())) {
                    Err(Error::NoMember(_) | Error::Storage(StorageError::Damaged { .. })) => {
                        Err(Error::State(format!("{cause}. Nothing can be salvaged; restore from a backup")))
                    }
                    salvaged => salvaged,
                }
            }
            opened => opened,
        }
    }

    /// Verifies the log and the newest snapshot, and rebuilds the state from them.
    pub fn inspect(dir: &Path) -> Result<Self, Error> {
        Self::read(dir, None)
    }

    /// `damage`: why the log cannot be opened.
    fn read(dir: &Path, damage: Option<String>) -> Result<Self, Error> {
        let disk = ReadOnlyDisk::default();
        if dir.join(SEED).exists() {
            return Err(Error::Seeded(dir.to_owned()));
        }
        let identity = match Identity::read(&disk, dir)? {
            None if Snapshots::are_in(&disk, &dir.join("snapshots")) => {
                Err(StorageError::NoIdentity { dir: dir.to_owned() })?
            }
            found => {
                found.filter(|identity| identity.cluster.is_some()).ok_or_else(|| Error::NoMember(dir.to_owned()))?
            }
        };
        let source =
            if damage.is_some() { Source::open_damaged(dir, &identity)? } else { Source::open(dir, &identity)? };
        let Rebuilt { state, last, committed, last_seen, membership, snapshot_errors } =
            source.rebuild(&mut |_, _| Ok(None))?;
        if membership.members.is_empty() {
            return Err(Error::NoMember(dir.to_owned()));
        }
        let salvaged = damage.map(|cause| Salvaged { cause, last_seen });
        Ok(Self {
            source,
            dir: dir.to_owned(),
            identity,
            snapshot_errors,
            salvaged,
            state,
            last,
            committed,
            membership,
        })
    }

    pub fn identity(&self) -> Identity {
        self.identity.clone()
    }

    /// Whether another node has seen this one acknowledge more than it has.
    pub fn is_stale(&self) -> bool {
        matches!(&self.source, Source::Opened(storage) if storage.acknowledged.get(self.identity.incarnation) > Some(storage.position()))
    }

    /// None unless the node cannot start.
    pub fn salvaged(&self) -> Option<&Salvaged> {
        self.salvaged.as_ref()
    }

    /// Reads every payload that is in a file, and the previous snapshot. `progress` gets the length of each package's payload.
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> Damage {
        let location = |body: &PackageBody| body.stored().map(StoredPayload::location).map(|at| (at.file, at.offset));
        let mut bodies: Vec<_> =
            self.state.freeze().payloads(|body| body.stored().is_some()).map(|found| found.body).collect();
        bodies.sort_by_key(location);
        let (snapshots, payloads) = self.source.files();
        let (mut damage, mut reader, mut files) = (Damage::default(), payloads.reader(), BTreeMap::new());
        for copies in bodies.chunk_by(|one, other| location(one) == location(other)) {
            let Some(stored) = copies[0].stored() else { continue };
            if stored.file().is_released() {
                damage.finished_elsewhere += copies.len() as u64;
                continue;
            }
            let len = u64::from(stored.location().len);
            progress(len * copies.len() as u64);
            // It was verified as part of the log or the snapshot.
            if placeholder(&copies[0]).is_some() {
                continue;
            }
            (damage.checked_payloads, damage.checked_bytes) = (damage.checked_payloads + 1, damage.checked_bytes + len);
            if let Err(error) = reader.read(stored) {
                files.entry(stored.file().number).or_insert(error);
                damage.packages.extend_from_slice(copies);
            }
        }
        damage.files.clone_from(&self.snapshot_errors);
        let previous = snapshots.previous().filter(|snapshot| snapshot.is_trusted());
        damage.files.extend(
            previous
                .and_then(|snapshot| io::copy(&mut snapshot.body(), &mut io::sink()).err())
                .map(|error| error.to_string()),
        );
        if let Source::Opened(storage) = &self.source {
            let skipped = storage.log.skipped().map(|(_, error)| error.to_string());
            damage.files.extend(skipped.or(storage.log.damage().map(|damage| damage.description)));
        }
        // The state was rebuilt in spite of them, so their advice to replace the node does not apply.
        damage.files.iter_mut().for_each(|error| *error = without_advice(error));
        files.remove(&MISSING_FILE);
        let describe = |(number, error)| format!("{} is damaged: {error}", payloads.path(number).display());
        damage.files.extend(files.into_iter().map(describe));
        damage
    }

    /// Fails if the disk is too full for [`Survivor::recover`] and the next start.
    pub fn check_space(&self) -> Result<(), Error> {
        check_space(&self.dir, &self.state, |body| body.stored().is_none() || placeholder(body).is_some())
    }

    /// Writes the payloads that are only in the log or the snapshot to new files.
    fn store_payloads(&mut self) -> Result<(), Error> {
        let (dir, (_, known)) = (&self.dir, self.source.files());
        if !dir.join(PAYLOADS).exists() {
            let owner = fs::metadata(dir)?;
            RealDisk.create_dir(&dir.join(PAYLOADS))?;
            // Only root needs this, and only root can do it.
            let _ = lchown(dir.join(PAYLOADS), Some(owner.uid()), Some(owner.gid()));
        }
        let files = PayloadFiles::open(Arc::new(RealDisk), &dir.join(PAYLOADS), known.file_bytes())?;
        // A new file must not get the number of a missing one.
        let last = known.list().last().map_or(MISSING_FILE, |file| file.number);
        files.resolve(PayloadLocation { file: last, ..PayloadLocation::default() });
        let stored = self.write_payloads(&mut files.writer());
        if stored.is_err() {
            self.state = Machine::new();
            let _ = files.remove_unused_new();
        }
        stored
    }

    fn write_payloads(&mut self, writer: &mut Writer) -> Result<(), Error> {
        let needed: BTreeSet<u32> =
            self.state.freeze().payloads(|_| true).filter_map(|found| placeholder(&found.body)).collect();
        if !needed.is_empty() {
            // Two states may not fit in memory.
            self.state = Machine::new();
            let mut keep = |serial, payload: &[u8]| needed.contains(&serial).then(|| writer.put(payload)).transpose();
            self.state = self.source.rebuild(&mut keep)?.state;
        }
        let found: Vec<_> = self.state.freeze().payloads(|body| body.stored().is_none()).collect();
        let stored = write_payloads(writer, &found)?;
        found.iter().zip(stored).for_each(|(found, to)| self.state.relocate(found, to));
        Ok(())
    }

    /// Makes the node form a new cluster by itself when it next starts. Returns where its old files are.
    pub fn recover(mut self, now: Wall, paused: bool) -> Result<PathBuf, Error> {
        self.check_space()?;
        self.store_payloads()?;
        let (identity, dir) = (self.identity(), self.dir.clone());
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
