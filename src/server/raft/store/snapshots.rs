//! Snapshots on their way: between the machine, the files that keep them and a follower.
//!
//! Invariants: a snapshot counts only whole, checked and durable; one that was not finished leaves
//! nothing behind. Its state travels in pieces, so that none is in memory whole, and is checked
//! where it is read; the receiver keeps it in a file of its own.
//! Reading and writing happen off the apply path.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotMetaOf;
use openraft::{SnapshotMeta, StoredMembership};
use parking_lot::Mutex;
use prost::Message;
use wharf_base::proto::internal as pb;
use wharf_base::types::limits;
use wharf_base::types::stored::Pins;
use wharf_machine::{Broken, Frozen, Machine, Stretch};
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::{Builder, Complete, Meta, Part, Snapshot as Kept, Snapshots};

use super::log_store::{Membership, id_from_openraft, id_to_openraft, membership_from_proto, membership_to_proto};
use crate::backup::rewrite::{Inline, Rewriter};
use crate::raft::types::TypeConfig;

/// Where work that blocks goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// Tokio's blocking threads.
    Threads,
    /// The calling task: a simulation has one thread, and its disk does not block.
    Inline,
}

impl Blocking {
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match self {
            Blocking::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
            Blocking::Inline => Ok(work()),
        }
    }
}

/// openraft's handle to a snapshot's content.
pub enum Snapshot {
    Kept(Kept),
    /// Came from the leader; kept once Raft wants it.
    Received(Complete),
    /// There was no room for it.
    Unwritten,
}

/// A node's snapshots, and the one in use: the newest whose every byte checks.
pub struct Shelf {
    files: Snapshots,
    payloads: PayloadFiles,
    /// So many tombstones make a part.
    stretch_len: u64,
    current: Mutex<Option<Kept>>,
    /// The payload files of snapshots that failed, but that a restart may find anyway.
    in_doubt: Mutex<Vec<Pins>>,
}

impl Shelf {
    pub fn new(files: Snapshots, payloads: PayloadFiles, stretch_len: u64) -> Self {
        Self { files, payloads, stretch_len, current: Mutex::default(), in_doubt: Mutex::default() }
    }

    pub fn payloads(&self) -> &PayloadFiles {
        &self.payloads
    }

    /// The bytes of payload files that only the snapshot in use still needs, and whether one of them is damaged.
    pub fn obsolete_payloads(&self) -> (u64, bool) {
        let pins = self.current().map(|current| current.payloads).unwrap_or_default();
        pins.obsolete().fold((0, false), |(bytes, any), file| (bytes + file.size(), any || file.is_damaged()))
    }

    pub fn files(&self) -> &Snapshots {
        &self.files
    }

    pub fn current(&self) -> Option<Kept> {
        self.current.lock().clone()
    }

    /// The one in use has failed a read: no follower can have it, and this node could not start from it.
    pub fn is_damaged(&self) -> bool {
        self.current.lock().as_ref().is_some_and(|current| !current.is_trusted())
    }

    /// Writes a snapshot, and uses it from now on. `written` is of the machine that was frozen.
    pub(crate) fn write(&self, meta: Meta, frozen: &Frozen, written: &Written) -> io::Result<Kept> {
        // What a reader has let go of may take the room that is needed.
        self.files.remove_unused_parts();
        let write = || {
            let mut file = self.files.build_of(meta, written.parts(frozen, self)?)?;
            frozen.write_around(&mut file, self.stretch_len, Builder::put_part)?;
            let kept = file.complete()?.pinning(frozen.pins()).keep();
            kept.inspect(|_| self.in_doubt.lock().clear()).inspect_err(|_| self.in_doubt.lock().push(frozen.pins()))
        };
        let kept = write().inspect(|kept| self.use_from_now(kept));
        // Its own if it failed; or those of the one in use until now, if that had the same name.
        self.files.remove_unused_parts();
        kept
    }

    /// A newer one came meanwhile: it stays.
    pub(crate) fn use_from_now(&self, kept: &Kept) {
        let mut current = self.current.lock();
        if current.as_ref().is_none_or(|current| current.meta.last <= kept.meta.last) {
            *current = Some(kept.clone());
        }
    }
}

/// The stretches of one machine that are on disk. A machine that is restored needs a new one.
#[derive(Default)]
pub struct Written(Mutex<BTreeMap<Stretch, Weak<Part>>>);

impl Written {
    /// One for each stretch; writes those that are not there.
    fn parts(&self, frozen: &Frozen, shelf: &Shelf) -> io::Result<Vec<Arc<Part>>> {
        let mut known = self.0.lock();
        known.retain(|_, part| part.strong_count() > 0);
        let part_of = |stretch| match known.get(&stretch).and_then(Weak::upgrade) {
            Some(part) if part.is_trusted() => Ok(part),
            _ => {
                let part = shelf.files.write_part(|to| frozen.write_stretch(stretch, to))?;
                known.insert(stretch, Arc::downgrade(&part));
                Ok(part)
            }
        };
        frozen.stretches(shelf.stretch_len).map(part_of).collect()
    }
}

/// Builds the state from one of this node's snapshots. Also returns the payload files that the snapshot refers to.
pub(crate) fn restore(body: &mut dyn Read, knows: u32, payloads: &PayloadFiles) -> Result<(Machine, Pins), Broken> {
    let mut pins = Pins::default();
    let mut resolve = |at| {
        let stored = payloads.resolve(at);
        pins.add(&stored);
        stored
    };
    Ok((Machine::restore_with(body, knows, &mut resolve)?, pins))
}

/// A kept snapshot in the pieces that travel, `head` first, with its payloads inline. A read that fails ends them early: the
/// receiver misses bytes and refuses. A damaged payload is left out, and the receiver fetches it later.
pub fn chunks(
    kept: Kept,
    payloads: &PayloadFiles,
    blocking: Blocking,
    head: pb::SnapshotHead,
) -> impl Stream<Item = pb::SnapshotChunk> + Send + use<> {
    let first = pb::SnapshotChunk { head: Some(head), data: Bytes::new() };
    let body: Box<dyn Read + Send> = match kept.payloads.payload_bytes() {
        0 => Box::new(kept.body()),
        _ => Box::new(Rewriter::new(kept.body(), Inline::new(payloads, |_, _| Ok(None)))),
    };
    let rest = futures::stream::unfold(body, move |mut body| async move {
        let read = move || {
            let mut data = Vec::with_capacity(limits::SNAPSHOT_CHUNK_BYTES);
            let mut piece = (&mut body).take(limits::SNAPSHOT_CHUNK_BYTES as u64);
            piece.read_to_end(&mut data).map(|_| (data, body))
        };
        match blocking.run(read).await.and_then(|read| read) {
            Ok((data, _)) if data.is_empty() => None,
            Ok((data, body)) => Some((pb::SnapshotChunk { head: None, data: data.into() }, body)),
            Err(error) => {
                tracing::error!(%error, "cannot read the snapshot that a follower needs");
                None
            }
        }
    });
    futures::stream::iter([first]).chain(rest)
}

/// What a file says of the log, in openraft's words.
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
