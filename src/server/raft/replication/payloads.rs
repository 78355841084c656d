//! Loads payloads that `apply::cache` has moved to disk (`docs/adr/0035`). If this node's copy is unreadable, it fetches one from
//! another member.
//!
//! Invariants: files are read off the apply path. A payload is returned only if it matches its checksum, whether it came from
//! this node's disk or from a peer.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Code, Status};
use wharf_base::proto::internal::{FetchPayloadRequest, PayloadLocation};
use wharf_machine::view::PackageBody;
use wharf_storage::payloads::{PayloadFiles, is_damage};

use crate::raft::apply::State;
use crate::raft::transport::{Channels, PeerView, Peers, Purpose};

const CONCURRENT_FETCHES: usize = 16;
/// Each takes a thread and twice its bytes, and a publish can start one for every worker at once.
pub(crate) const CONCURRENT_READS: usize = 8;

/// A payload that neither this node nor a peer could supply.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the payload of {queue}/{id} is damaged, and {}",
    if *is_lost { "no member has an intact copy" } else { "no member with an intact copy is reachable" }
)]
pub struct Unreadable {
    pub queue: String,
    pub id: String,
    /// Every member's copy is damaged.
    pub is_lost: bool,
}

pub struct Payloads {
    pub(crate) files: PayloadFiles,
    pub(crate) state: Arc<State>,
    pub(crate) reads: Arc<Semaphore>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) channels: Arc<Channels>,
}

impl Payloads {
    pub fn files(&self) -> &PayloadFiles {
        &self.files
    }

    /// Returns each body with its payload in memory.
    pub async fn load(&self, bodies: Vec<PackageBody>) -> Vec<Result<PackageBody, Unreadable>> {
        let read = self.read(bodies).await;
        if read.iter().all(Result::is_ok) {
            return read.into_iter().flatten().map(Ok).collect();
        }
        let fetch = |read| async move {
            match read {
                Ok(body) => Ok(body),
                Err(Failed { body, at, is_damaged }) => {
                    let fetched = self.fetch(body.queue().as_str(), &body.id().to_string(), body.create().0, at).await;
                    let fetched = fetched.map_err(|error| Unreadable { is_lost: error.is_lost && is_damaged, ..error });
                    fetched.map(|payload| body.with_payload(&payload))
                }
            }
        };
        futures::stream::iter(read).map(fetch).buffered(CONCURRENT_FETCHES).collect().await
    }

    pub async fn load_one(&self, body: PackageBody) -> Result<PackageBody, Unreadable> {
        if body.stored().is_none() { Ok(body) } else { self.load(vec![body]).await.remove(0) }
    }

    /// Reads from this node's files only.
    async fn read(&self, bodies: Vec<PackageBody>) -> Vec<Result<PackageBody, Failed>> {
        let (mut reader, bodies) = (self.files.reader(), Arc::<[PackageBody]>::from(bodies));
        let each = |body: &PackageBody, read: &mut dyn FnMut(&_) -> Result<PackageBody, bool>| {
            let Some(stored) = body.stored() else { return Ok(body.clone()) };
            read(stored).map_err(|is_damaged| Failed { body: body.clone(), at: stored.location(), is_damaged })
        };
        let all = Arc::clone(&bodies);
        let read = move || {
            let one = |body: &PackageBody| {
                each(body, &mut |at| {
                    reader.read(at).map(|bytes| body.with_payload(bytes)).map_err(|error| is_damage(&error))
                })
            };
            all.iter().map(one).collect()
        };
        // It fails only if the runtime is shutting down.
        let unread = |_| bodies.iter().map(|body| each(body, &mut |_| Err(false))).collect();
        let (reads, blocking) = (Arc::clone(&self.reads), self.state.blocking);
        // In a task, because a stream whose client does not read is not polled, and would keep its permit.
        let task = tokio::spawn(async move {
            let _permit = reads.acquire().await;
            blocking.run(read).await
        });
        task.await.unwrap_or_else(|error| Err(error.into())).unwrap_or_else(unread)
    }

    /// Asks the other members for the payload of a package that was created at `create`.
    pub async fn fetch(&self, queue: &str, id: &str, create: u64, at: PayloadLocation) -> Result<Bytes, Unreadable> {
        let ask = async |peer: PeerView| {
            if !peer.reachable {
                return Err(Code::Unavailable);
            }
            let envelope = Some(self.peers.envelope(peer.node, peer.member.incarnation));
            let request = FetchPayloadRequest { envelope, queue: queue.to_owned(), id: id.to_owned(), create };
            let mut client = self.channels.client(peer.node, &peer.member.peer_addr, Purpose::Forward);
            let limit = self.peers.timeouts(peer.node).append(u64::from(at.len) * CONCURRENT_FETCHES as u64);
            let answer = timeout(limit, client.fetch_payload(request)).await.map_err(|_| Code::DeadlineExceeded)?;
            let payload = answer.map_err(|status| status.code())?.into_inner().payload;
            let is_intact = payload.len() == at.len as usize && crc32c::crc32c(&payload) == at.crc;
            if is_intact { Ok(payload) } else { Err(Code::DataLoss) }
        };
        let others = self.peers.members().into_iter().filter(|peer| peer.node != self.peers.node);
        let (mut answers, mut is_lost) = (others.map(ask).collect::<FuturesUnordered<_>>(), true);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(payload) => return Ok(payload),
                Err(code) => is_lost &= code == Code::DataLoss,
            }
        }
        Err(Unreadable { queue: queue.to_owned(), id: id.to_owned(), is_lost })
    }

    /// Answers a peer's [`Payloads::fetch`].
    pub(crate) async fn serve(&self, request: &FetchPayloadRequest) -> Result<Bytes, Status> {
        let view = self.state.machine.read().package(&request.queue, &request.id).ok();
        let body = view.and_then(|view| view.body).filter(|body| body.create().0 == request.create);
        let body = body.filter(|body| body.payload_len() > 0).ok_or_else(|| Status::not_found("no such payload"))?;
        match self.read(vec![body]).await.remove(0) {
            Ok(body) => Ok(body.share_payload()),
            Err(Failed { is_damaged: true, .. }) => Err(Status::data_loss("the payload is damaged")),
            Err(_) => Err(Status::unavailable("cannot read the payload")),
        }
    }
}

struct Failed {
    body: PackageBody,
    at: PayloadLocation,
    /// Reading again would not help.
    is_damaged: bool,
}
