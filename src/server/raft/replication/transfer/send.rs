//! The leader's side of a snapshot transfer.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;
use wharf_base::proto::internal as pb;
use wharf_base::proto::internal::peer_client::PeerClient;
use wharf_base::proto::internal::snapshot_head::Mode;
use wharf_base::types::limits;
use wharf_storage::payloads::PayloadFiles;
use wharf_storage::snapshots::Snapshot as SnapshotFile;

use super::{IDLE_TIMEOUT, key_of};
use crate::backup::rewrite::{Change, Inline, Rewriter, missing};
use crate::raft::common::Blocking;
use crate::raft::replication::space::DiskSpace;

const CHUNK_BYTES: u64 = limits::SNAPSHOT_CHUNK_BYTES as u64;
/// What a payload's location adds to a record, at most.
const LOCATION_BYTES: u64 = 32;
/// After this long, a transfer starts over with a newer snapshot if its own keeps a nearly full disk from being freed.
const RESTART_AFTER: Duration = Duration::from_secs(30);

pub struct Sender<'a> {
    pub client: PeerClient<Channel>,
    pub snapshot: SnapshotFile,
    pub head: pb::SnapshotHead,
    pub files: &'a PayloadFiles,
    pub space: &'a DiskSpace,
    pub blocking: Blocking,
}

impl Sender<'_> {
    pub async fn send(self) -> Result<pb::SnapshotResponse, Status> {
        let shared = Arc::default();
        let held = self.call(self.offer(Arc::clone(&shared))).await?.held;
        let shared = std::mem::take(&mut *shared.lock()).into_iter().filter(|copy| is_set(&held, copy.position));
        let held_shared = shared.map(|copy| (copy.number, copy.revision)).collect();
        let inline = Inline::new(self.files, |_, _| Ok(None)).deduplicating(true);
        let body = Rewriter::new(self.snapshot.body(), Delta { held, held_shared, position: 0, inline });
        self.call(data(self.head(Mode::Delta), body, self.blocking)).await
    }

    fn head(&self, mode: Mode) -> pb::SnapshotHead {
        pb::SnapshotHead { mode: mode.into(), ..self.head.clone() }
    }

    fn offer(&self, shared: Arc<Mutex<Vec<SharedCopy>>>) -> impl Stream<Item = pb::SnapshotChunk> + Send + use<> {
        let offer = Offer { payloads: Vec::new(), position: 0, metadata_bytes: self.snapshot.state_bytes, shared };
        let mut body = Some(Rewriter::new(self.snapshot.body(), offer));
        stream(self.head(Mode::Offer), self.blocking, move || {
            let Some(records) = &mut body else { return Ok(None) };
            let is_last = io::copy(&mut records.take(CHUNK_BYTES), &mut io::sink())? < CHUNK_BYTES;
            let offer = records.change_mut();
            let (offered, metadata_bytes) =
                (std::mem::take(&mut offer.payloads), is_last.then_some(offer.metadata_bytes));
            body.take_if(|_| is_last);
            Ok(Some(pb::SnapshotChunk { offered, metadata_bytes, ..Default::default() }))
        })
    }

    /// It may take any time, as long as chunks keep moving.
    async fn call(
        &self,
        chunks: impl Stream<Item = pb::SnapshotChunk> + Send + 'static,
    ) -> Result<pb::SnapshotResponse, Status> {
        let start = Instant::now();
        let deadline = Arc::new(Mutex::new(start + IDLE_TIMEOUT));
        let (extended, mut chunks) = (Arc::clone(&deadline), Box::pin(chunks));
        let chunks = futures::stream::poll_fn(move |context| {
            let next = std::task::ready!(chunks.poll_next_unpin(context));
            let install = Duration::from_millis(limits::SNAPSHOT_TRANSFER_MS);
            *extended.lock() = Instant::now() + if next.is_some() { IDLE_TIMEOUT } else { install };
            next.into()
        });
        let watchdog = async {
            while Instant::now() < *deadline.lock() {
                let obsolete = || self.snapshot.payloads.obsolete().map(|file| file.size()).sum::<u64>();
                if start.elapsed() > RESTART_AFTER && self.space.is_short() && obsolete() > self.space.free_bytes() / 4
                {
                    return Status::aborted("the leader needs the disk space of this snapshot");
                }
                sleep(Duration::from_secs(1)).await;
            }
            Status::deadline_exceeded("the member stopped reading the snapshot")
        };
        let mut client = self.client.clone();
        tokio::select! {
            biased;
            response = client.snapshot(chunks) => Ok(response?.into_inner()),
            status = watchdog => Err(status),
        }
    }
}

fn data(
    head: pb::SnapshotHead,
    mut body: impl Read + Send + 'static,
    blocking: Blocking,
) -> impl Stream<Item = pb::SnapshotChunk> + Send {
    stream(head, blocking, move || {
        let mut data = Vec::with_capacity(CHUNK_BYTES as usize);
        (&mut body).take(CHUNK_BYTES).read_to_end(&mut data)?;
        Ok((!data.is_empty()).then(|| pb::SnapshotChunk { data: data.into(), ..Default::default() }))
    })
}

/// An error ends the stream early, which the receiver detects.
fn stream(
    head: pb::SnapshotHead,
    blocking: Blocking,
    next: impl FnMut() -> io::Result<Option<pb::SnapshotChunk>> + Send + 'static,
) -> impl Stream<Item = pb::SnapshotChunk> + Send {
    let rest = futures::stream::unfold(next, move |mut next| async move {
        let read = blocking.run(move || Ok(next()?.map(|chunk| (chunk, next)))).await.and_then(|read| read);
        read.inspect_err(|error| tracing::error!(%error, "cannot read the snapshot that a follower needs")).ok()?
    });
    futures::stream::iter([pb::SnapshotChunk { head: Some(head), ..Default::default() }]).chain(rest)
}

fn is_set(bits: &[u8], position: usize) -> bool {
    bits.get(position / 8).is_some_and(|byte| byte & (1 << (position % 8)) != 0)
}

struct SharedCopy {
    position: usize,
    number: u64,
    revision: u64,
}

struct Offer {
    payloads: Vec<pb::OfferedPayload>,
    position: usize,
    metadata_bytes: u64,
    shared: Arc<Mutex<Vec<SharedCopy>>>,
}

impl Change for Offer {
    fn change(&mut self, _: &str, package: &mut pb::SnapshotPackage) -> io::Result<bool> {
        let Some(key) = key_of(package) else { return Ok(false) };
        let ((len, crc, content_hash), shared_payload) = (key.content, package.shared_payload);
        self.payloads.push(pb::OfferedPayload {
            create_revision: key.revision,
            content_hash,
            len,
            crc,
            shared_payload,
        });
        if shared_payload != 0 {
            self.shared.lock().push(SharedCopy {
                position: self.position,
                number: shared_payload,
                revision: key.revision,
            });
        }
        self.metadata_bytes =
            self.metadata_bytes.saturating_sub((package.payload.len() as u64).saturating_sub(LOCATION_BYTES));
        self.position += 1;
        Ok(false)
    }
}

/// Leaves out the payloads that the receiver has, and inlines the others.
struct Delta<C> {
    held: Bytes,
    /// For each shared payload that the receiver has: the revision of a package for which it has it.
    held_shared: BTreeMap<u64, u64>,
    position: usize,
    inline: C,
}

impl<C: Change> Change for Delta<C> {
    fn change(&mut self, queue: &str, package: &mut pb::SnapshotPackage) -> io::Result<bool> {
        let Some(key) = key_of(package) else { return Ok(false) };
        let held = is_set(&self.held, self.position).then_some(key.revision);
        self.position += 1;
        let Some(revision) = held.or(self.held_shared.get(&package.shared_payload).copied()) else {
            return self.inline.change(queue, package);
        };
        (package.payload, package.stored, package.held_as) =
            (Bytes::new(), Some(missing(key.content.0, key.content.1)), revision);
        Ok(true)
    }
}
