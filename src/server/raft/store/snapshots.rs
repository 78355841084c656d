//! Writes and restores this node's snapshots, and keeps the payload files that they refer to.
//!
//! Invariants: a snapshot is used only once it is complete and durable, and an unfinished one leaves nothing behind. Reading and
//! writing happen off the apply path.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use openraft::alias::SnapshotMetaOf;
use openraft::{SnapshotMeta, StoredMembership};
use parking_lot::Mutex;
use prost::Message;
use wharf_base::proto::internal as pb;
use wharf_base::types::stored::{PayloadFile, Pins};
use wharf_machine::{Broken, Frozen, Machine, Stretch};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::{Builder, Complete, Meta, Part, Snapshot as SnapshotFile, Snapshots};

use super::log_store::{Membership, id_from_openraft, id_to_openraft, membership_from_proto, membership_to_proto};
use crate::backup::rewrite::write_payloads;
use crate::raft::common::TypeConfig;

/// openraft's handle to a snapshot's content.
pub enum Snapshot {
    Kept(SnapshotFile),
    /// Received from the leader. It gets its name when Raft installs it.
    Received(Complete),
    /// The disk was full.
    Unwritten,
}

/// A node's snapshots. The current one is the newest that is intact.
pub struct SnapshotStore {
    files: Snapshots,
    payloads: PayloadFiles,
    /// Tombstones per part.
    stretch_len: u64,
    current: Mutex<Option<SnapshotFile>>,
    /// The payload files that a start from the previous snapshot would need.
    fallback: Mutex<Vec<Arc<PayloadFile>>>,
    /// The payload files of snapshots that failed, but that a restart may find anyway.
    in_doubt: Mutex<Vec<Pins>>,
    attempts: AtomicU64,
    repairs: AtomicU64,
    has_failed: AtomicBool,
}

impl SnapshotStore {
    pub fn new(files: Snapshots, payloads: PayloadFiles, stretch_len: u64) -> Self {
        let (current, fallback, in_doubt, attempts, repairs, has_failed) = Default::default();
        Self { files, payloads, stretch_len, current, fallback, in_doubt, attempts, repairs, has_failed }
    }

    pub fn payloads(&self) -> &PayloadFiles {
        &self.payloads
    }

    /// The bytes of payload files that only snapshots still need, and whether one of them is damaged or released.
    pub fn obsolete_payloads(&self) -> (u64, bool) {
        let (pins, fallback) = (self.pins(), self.fallback.lock());
        let files = pins.files().chain(fallback.iter()).filter(|file| file.live() == 0);
        let files: BTreeMap<_, _> = files.map(|file| (file.number, file)).collect();
        (
            files.values().map(|file| file.size()).sum(),
            files.values().any(|file| file.is_damaged() || file.is_released()),
        )
    }

    /// The payload files of the current snapshot.
    pub(crate) fn pins(&self) -> Arc<Pins> {
        self.current().map(|current| current.payloads).unwrap_or_default()
    }

    /// Keeps these files until the previous snapshot is replaced.
    pub(crate) fn keep_for_fallback(&self, files: Vec<Arc<PayloadFile>>) {
        self.fallback.lock().extend(files);
    }

    /// Releases the previous snapshot's payload files once the log is purged beyond it, so that it is no longer usable.
    pub(crate) fn expire_fallback(&self, purged: Option<u64>) {
        let mut fallback = self.fallback.lock();
        if self.files.previous().is_none_or(|previous| previous.meta.last.map(|id| id.index) < purged) {
            fallback.clear();
        }
    }

    /// Removes the previous snapshot to free its space. It blocks.
    pub(crate) fn remove_fallback(&self) {
        if !self.is_damaged() {
            self.files.remove_previous();
        }
        self.fallback.lock().clear();
    }

    pub fn files(&self) -> &Snapshots {
        &self.files
    }

    pub fn current(&self) -> Option<SnapshotFile> {
        self.current.lock().clone()
    }

    /// Whether a snapshot is unreadable, so that a new one is needed.
    pub fn is_damaged(&self) -> bool {
        self.current().is_some_and(|current| !current.is_trusted()) || self.files.has_damage()
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.files.disk_bytes() + self.payloads.disk_bytes()
    }

    /// How many writes of a snapshot have ended, with or without success.
    pub(crate) fn attempts(&self) -> u64 {
        self.attempts.load(Ordering::Relaxed)
    }

    /// How many snapshots were written while another was damaged.
    pub(crate) fn repairs(&self) -> u64 {
        self.repairs.load(Ordering::Relaxed)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    pub(crate) fn stretch_len(&self) -> u64 {
        self.stretch_len
    }

    /// Whether a snapshot of this size must wait for space. That counts as a failed write.
    pub(crate) fn defers(&self, bytes: u64) -> bool {
        let defers = self.payloads.free_bytes().is_ok_and(|free| free <= bytes);
        if defers {
            self.has_failed.store(true, Ordering::Relaxed);
            self.attempts.fetch_add(1, Ordering::Relaxed);
        }
        defers
    }

    /// Writes a snapshot and makes it the current one. `written` belongs to the machine that was frozen.
    pub(crate) fn write(&self, meta: Meta, frozen: &Frozen, written: &Written) -> io::Result<SnapshotFile> {
        // Parts that a reader has released may take the space that is needed.
        self.files.remove_unused_parts();
        self.repairs.fetch_add(self.is_damaged().into(), Ordering::Relaxed);
        let write = || {
            // Otherwise the snapshot would contain them once per copy.
            let shared = frozen.payloads(|body| body.shared().is_some() && body.durable().is_none());
            write_payloads(&mut self.payloads.writer(), &shared.collect::<Vec<_>>())?;
            let mut file = self.files.build_of(meta, written.parts(frozen, self)?)?;
            frozen.write_around(&mut file, self.stretch_len, Builder::put_part)?;
            let kept = file.complete()?.pinning(frozen.pins()).keep();
            kept.inspect(|_| self.in_doubt.lock().clear()).inspect_err(|_| self.in_doubt.lock().push(frozen.pins()))
        };
        let kept = write().inspect(|kept| self.set_current(kept));
        self.files.remove_unused_parts();
        self.has_failed.store(kept.is_err(), Ordering::Relaxed);
        self.attempts.fetch_add(1, Ordering::Relaxed);
        kept
    }

    /// If a newer snapshot was installed meanwhile, that one stays.
    pub(crate) fn set_current(&self, kept: &SnapshotFile) {
        let mut current = self.current.lock();
        if current.as_ref().is_none_or(|current| current.meta.last <= kept.meta.last)
            && let Some(previous) = current.replace(kept.clone())
        {
            *self.fallback.lock() = previous.payloads.files().cloned().collect();
        }
    }
}

/// The part files that hold one machine's stretches of tombstones. A restored machine needs a new map.
#[derive(Default)]
pub struct Written(Mutex<BTreeMap<Stretch, Weak<Part>>>);

impl Written {
    /// Returns the part file of each stretch, and writes those that are missing or damaged.
    fn parts(&self, frozen: &Frozen, store: &SnapshotStore) -> io::Result<Vec<Arc<Part>>> {
        let mut known = self.0.lock();
        known.retain(|_, part| part.strong_count() > 0);
        let part_of = |stretch| match known.get(&stretch).and_then(Weak::upgrade) {
            Some(part) if part.is_trusted() => Ok(part),
            _ => {
                let part = store.files.write_part(|to| frozen.write_stretch(stretch, to))?;
                known.insert(stretch, Arc::downgrade(&part));
                Ok(part)
            }
        };
        frozen.stretches(store.stretch_len).map(part_of).collect()
    }
}

/// Builds the state from one of this node's snapshots. Also returns the payload files that the snapshot refers to.
pub(crate) fn restore(
    body: &mut dyn Read,
    max_version: u32,
    payloads: &PayloadFiles,
) -> Result<(Machine, Pins), Broken> {
    let mut pins = Pins::default();
    let mut resolve = |at| {
        let stored = payloads.resolve(at);
        pins.add(&stored);
        stored
    };
    Ok((Machine::restore_with(body, max_version, &mut resolve)?, pins))
}

pub fn meta_from_stored(meta: &Meta) -> io::Result<SnapshotMetaOf<TypeConfig>> {
    let membership = pb::Membership::decode(meta.membership.clone()).map_err(io::Error::other)?;
    // Before the cluster was formed there is none.
    let membership =
        if membership.configs.is_empty() { Membership::default() } else { membership_from_proto(membership)? };
    Ok(SnapshotMeta {
        last_log_id: meta.last.map(id_to_openraft),
        last_membership: StoredMembership::new(meta.membership_at.map(id_to_openraft), membership),
    })
}

/// The inverse of [`meta_from_stored`].
pub fn meta_to_stored(meta: &SnapshotMetaOf<TypeConfig>) -> Meta {
    let membership = membership_to_proto(meta.last_membership.membership());
    Meta {
        last: meta.last_log_id.map(id_from_openraft),
        membership_at: meta.last_membership.log_id().map(id_from_openraft),
        membership: membership.encode_to_vec().into(),
    }
}

#[cfg(test)]
mod tests;
