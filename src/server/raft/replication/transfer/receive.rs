//! A member's side of a snapshot transfer.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytesize::ByteSize;
use openraft::alias::{SnapshotMetaOf, VoteOf};
use openraft::{SnapshotMeta, StoredMembership};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use tonic::{Status, Streaming};
use wharf_base::proto::internal as pb;
use wharf_base::proto::internal::snapshot_head::Mode;
use wharf_base::types::stored::{DISCARDED_OFFSET, Pins, StoredPayload};
use wharf_machine::Frozen;
use wharf_storage::payloads::{Journal, Key, Reader, Writer};

use super::inventory::{Inventory, Source, key_of_found};
use super::{IDLE_TIMEOUT, key_of};
use crate::backup::rewrite::{Change, Rewriter, missing};
use crate::raft::apply::mover::relocate;
use crate::raft::apply::{Raft, State};
use crate::raft::common::TypeConfig;
use crate::raft::replication::space::DiskSpace;
use crate::raft::store::DataDir;
use crate::raft::store::snapshots::{Snapshot, SnapshotStore, meta_to_stored};
use crate::raft::transport::Peers;
use crate::raft::transport::convert::{self, stopped};

type Chunks = Streaming<pb::SnapshotChunk>;

pub struct Receiver {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub state: Arc<State>,
    pub snapshots: Arc<SnapshotStore>,
    pub disk: Arc<DataDir>,
    pub space: Arc<DiskSpace>,
    /// Locked for a whole call, including the installation. openraft would answer a second snapshot before the first is durable,
    /// and let apply overtake it.
    pub journal: Arc<Mutex<Journal>>,
}

impl Receiver {
    pub async fn receive(self: &Arc<Self>, mut chunks: Chunks) -> Result<pb::SnapshotResponse, Status> {
        let head = next(&mut chunks).await?.and_then(|first| first.head);
        let mut head = head.ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
        let from = self.peers.check_leader(head.envelope.take())?;
        let vote = convert::vote(head.vote.take())?;
        self.peers.eligibility.informed().await.check_follow(vote.leader_id.term)?;
        let membership = convert::membership(head.membership.take().unwrap_or_default())?;
        let meta = SnapshotMeta {
            last_log_id: head.last_log_id.as_ref().map(convert::log_id),
            last_membership: StoredMembership::new(head.membership_log_id.as_ref().map(convert::log_id), membership),
        };
        let journal = Arc::clone(&self.journal).lock_owned().await;
        let (this, frozen) = (Arc::clone(self), self.state.machine.read().freeze());
        let (importer, frozen) = self.run(move || Ok((this.importer(journal, &frozen), frozen))).await?;
        if head.mode() == Mode::Offer {
            return self.answer_offer(chunks, importer, frozen, head.last_log_id.map_or(0, |id| id.index)).await;
        }
        drop(frozen);
        tracing::info!(from, index = head.last_log_id.map(|id| id.index), "receiving a snapshot");
        self.install(chunks, importer, vote, meta, head.size_bytes).await
    }

    /// Removes the journal once the node has caught up, from a snapshot or from the log. It blocks.
    pub fn remove_obsolete_journal(&self) -> io::Result<()> {
        let revision = self.state.machine.read().revision().0;
        self.journal
            .try_lock()
            .ok()
            .filter(|journal| journal.is_obsolete(revision))
            .map_or(Ok(()), |mut journal| journal.clear())
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, Status> {
        self.state.blocking.run(work).await.and_then(|result| result).map_err(failed)
    }

    fn importer(&self, journal: OwnedMutexGuard<Journal>, state: &Frozen) -> Importer {
        let (files, inventory) = (self.snapshots.payloads(), Inventory::new(state, &*self.disk.log()));
        let (unsynced, shared, pins) = Default::default();
        Importer { inventory, journal, reader: files.reader(), writer: files.writer(), unsynced, shared, pins }
    }

    /// New payloads must leave space for the log to continue.
    fn check_space(&self, metadata_bytes: u64, payload_bytes: u64) -> io::Result<()> {
        let needed = metadata_bytes + payload_bytes + payload_bytes.min(self.disk.segment_bytes());
        // Installing waits for the log, which takes any space that it can use.
        let free = if self.disk.log_waits_for_room() { 0 } else { self.snapshots.payloads().free_bytes()? };
        self.space.note_offer(needed <= free);
        let message = || format!("it needs {} of disk space, and {} is free", ByteSize(needed), ByteSize(free));
        if needed <= free { Ok(()) } else { Err(io::Error::new(io::ErrorKind::StorageFull, message())) }
    }

    async fn answer_offer(
        self: &Arc<Self>,
        mut chunks: Chunks,
        mut importer: Importer,
        frozen: Frozen,
        index: u64,
    ) -> Result<pb::SnapshotResponse, Status> {
        let mut offered = Vec::new();
        let metadata_bytes = loop {
            let chunk = next(&mut chunks).await?.ok_or_else(ended_early)?;
            offered.extend(chunk.offered);
            if let Some(bytes) = chunk.metadata_bytes {
                break bytes;
            }
        };
        let this = Arc::clone(self);
        let answer = move || {
            let (held, payload_bytes) = importer.compare(&offered);
            offered.sort_unstable_by_key(key_of_offered);
            let is_offered =
                |key: &Key| offered.binary_search_by_key(&key.content, |one| key_of_offered(one).content).is_ok();
            let fits = this.check_space(metadata_bytes, payload_bytes);
            // A snapshot is committed, so an earlier package that it lacks has finished.
            if fits.is_err() && index > frozen.index() {
                importer.journal.retain(is_offered);
                this.discard_finished(&frozen, is_offered);
            }
            fits.map(|()| pb::SnapshotResponse { vote: None, held: held.into() })
        };
        self.run(answer).await
    }

    /// Drops the payloads of finished packages ahead of the snapshot, so that their space is reclaimed before the next offer.
    fn discard_finished(&self, state: &Frozen, is_offered: impl Fn(&Key) -> bool) {
        for found in state.payloads(|body| !body.stored().is_some_and(|stored| stored.file().is_released())) {
            let key = key_of_found(&found);
            if !is_offered(&key) {
                let gone = self
                    .snapshots
                    .payloads()
                    .resolve(pb::PayloadLocation { offset: DISCARDED_OFFSET, ..missing(key.content.0, key.content.1) });
                relocate(&self.state, std::iter::once((&found, gone.into())));
            }
        }
    }

    async fn install(
        &self,
        mut chunks: Chunks,
        importer: Importer,
        vote: VoteOf<TypeConfig>,
        meta: SnapshotMetaOf<TypeConfig>,
        max_bytes: u64,
    ) -> Result<pb::SnapshotResponse, Status> {
        let file = self.snapshots.files().build(meta_to_stored(&meta)).map_err(failed)?;
        let (mut file, mut received) = (Rewriter::new(file, importer), 0);
        while let Some(pb::SnapshotChunk { data, .. }) = next(&mut chunks).await? {
            received += data.len() as u64;
            if received > max_bytes {
                return Err(Status::invalid_argument("the snapshot is longer than its header declares"));
            }
            self.state.counters.snapshot_received_bytes.fetch_add(data.len() as u64, Relaxed);
            file =
                self.run(move || file.write_all(&data).and_then(|()| file.change_mut().sync()).map(|()| file)).await?;
        }
        if !file.has_ended() {
            return Err(ended_early());
        }
        // Every write happens here, because an error inside Raft would stop the node.
        let complete = move || {
            let (file, Importer { journal, pins, .. }) = file.into_parts();
            Ok((file.complete()?.pinning(pins), journal))
        };
        let (complete, journal) = self.run(complete).await?;
        self.peers.eligibility.state().check_follow(vote.leader_id.term)?;
        let (raft, snapshot) = (self.raft.clone(), openraft::Snapshot { meta, snapshot: Snapshot::Received(complete) });
        // The journal stays locked until the install has finished, even if the call is cancelled.
        let install = tokio::spawn(async move {
            let _journal = journal;
            raft.install_full_snapshot(vote, snapshot).await
        });
        let response = install.await.map_err(stopped)?.map_err(stopped)?;
        Ok(pb::SnapshotResponse { vote: Some(convert::vote_to_proto(&response.vote)), ..Default::default() })
    }
}

async fn next(chunks: &mut Chunks) -> Result<Option<pb::SnapshotChunk>, Status> {
    timeout(IDLE_TIMEOUT, chunks.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the snapshot stream is idle"))?
}

fn ended_early() -> Status {
    Status::data_loss("the snapshot stream ended early; see the leader's log")
}

fn failed(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Status::resource_exhausted(format!("not enough disk space: {error}"))
        }
        _ => Status::internal(format!("cannot store the snapshot: {error}")),
    }
}

fn key_of_offered(payload: &pb::OfferedPayload) -> Key {
    Key::new(payload.len, payload.crc, payload.content_hash, payload.create_revision)
}

/// Replaces the payloads of an arriving state with locations in this node's files.
struct Importer {
    inventory: Inventory,
    journal: OwnedMutexGuard<Journal>,
    reader: Reader,
    writer: Writer,
    unsynced: Vec<(Key, StoredPayload)>,
    /// By `SnapshotPackage::shared_payload`.
    shared: BTreeMap<u64, StoredPayload>,
    pins: Pins,
}

impl Importer {
    fn exact(&mut self, key: &Key) -> Option<Source> {
        let received = self.journal.get(key).cloned().map(Source::File);
        received.into_iter().chain(self.inventory.exact(key)).find(|source| source.is_usable(&mut self.reader))
    }

    fn similar(&mut self, key: Key) -> Option<Source> {
        self.exact(&key).or_else(|| self.inventory.similar(key).find(|source| source.is_usable(&mut self.reader)))
    }

    /// Returns a bit for each payload that need not be sent, and the bytes that will be written.
    fn compare(&mut self, offered: &[pb::OfferedPayload]) -> (Vec<u8>, u64) {
        let (mut held, mut total, mut shared) = (vec![0; offered.len().div_ceil(8)], 0, BTreeMap::new());
        for (position, payload) in offered.iter().enumerate() {
            let key = key_of_offered(payload);
            let exact = self.exact(&key);
            held[position / 8] |= u8::from(exact.is_some()) << (position % 8);
            let is_stored = matches!(exact.or_else(|| self.similar(key)), Some(Source::File(_)));
            let bytes = if is_stored { 0 } else { u64::from(payload.len) };
            match payload.shared_payload {
                0 => total += bytes,
                number => {
                    _ = shared.entry(number).and_modify(|least: &mut u64| *least = bytes.min(*least)).or_insert(bytes)
                }
            }
        }
        (held, total + shared.values().sum::<u64>())
    }

    /// None if neither node has an intact copy.
    fn store(&mut self, key: Key, package: &pb::SnapshotPackage) -> io::Result<Option<StoredPayload>> {
        let source = if package.held_as != 0 {
            let mut held = key;
            held.revision = package.held_as;
            Some(self.exact(&held).ok_or_else(|| io::Error::other("a payload was removed after the offer"))?)
        } else if package.payload.is_empty() {
            self.similar(key)
        } else {
            // Checksums can be forged, so a similar payload is used only if its bytes are equal.
            Some(match self.similar(key) {
                Some(Source::File(stored)) if self.reader.read(&stored).is_ok_and(|local| local == package.payload) => {
                    Source::File(stored)
                }
                _ => Source::Memory(package.payload.clone()),
            })
        };
        let stored = match source {
            None => return Ok(None),
            Some(Source::File(stored)) if package.payload.is_empty() => return Ok(Some(stored)),
            Some(Source::File(stored)) => stored,
            Some(Source::Memory(bytes)) => self.writer.put(&bytes)?,
        };
        self.unsynced.push((key, stored.clone()));
        Ok(Some(stored))
    }

    fn sync(&mut self) -> io::Result<()> {
        self.writer.sync()?;
        self.journal.append(std::mem::take(&mut self.unsynced))
    }
}

impl Change for Importer {
    fn change(&mut self, _: &str, package: &mut pb::SnapshotPackage) -> io::Result<bool> {
        let Some(key) = key_of(package) else { return Ok(false) };
        let stored = match self.shared.get(&package.shared_payload) {
            Some(stored) => Some(stored.clone()),
            None => self.store(key, package)?,
        };
        let location = stored.as_ref().map_or(missing(key.content.0, key.content.1), StoredPayload::location);
        (package.payload, package.stored, package.held_as) = (Default::default(), Some(location), 0);
        if let Some(stored) = stored {
            self.pins.add(&stored);
            self.shared.extend((package.shared_payload != 0).then_some((package.shared_payload, stored)));
        }
        Ok(true)
    }
}
