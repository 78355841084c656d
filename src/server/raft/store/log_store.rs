//! Implements openraft's log traits on a [`Log`], which is the WAL or an in-memory log.
//!
//! Invariants: an append's callback fires only once the entry is durable, and in log order. A vote is durable when `save_vote`
//! returns. `save_committed`, `truncate_after` and `purge` do not wait for a sync, but they are ordered with the appends, so any
//! later acknowledgement covers them. A committed entry is never truncated: the node stops instead.
//!
//! openraft bounds its reads by the number of entries, whatever their size. Only replication can be given fewer than it asks for.
//! All other reads therefore return entries without their commands, and apply reads those in bounded [`Pieces`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use wharf_base::proto::internal;
use wharf_base::types::{NodeId, limits};
use wharf_storage::memory::MemoryLog;
use wharf_storage::{Entry, Kind, Log, LogId, Vote, log};

use super::election_pacing::ElectionPacing;
use crate::raft::common::{EntryBytes, Member, TypeConfig};

/// The membership as openraft holds it.
pub type Membership = openraft::Membership<NodeId, Arc<Member>>;

/// Raft's log store, which is also its log reader. It is cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    log: Arc<dyn Log>,
    pub(in crate::raft) elections: Arc<ElectionPacing>,
    /// The first index of the last read for replication that met damage.
    damaged_read: Arc<Mutex<Option<u64>>>,
}

impl LogStore {
    pub fn new(log: Arc<dyn Log>) -> Self {
        Self { log, elections: Arc::default(), damaged_read: Arc::default() }
    }

    pub fn memory() -> Self {
        Self::new(Arc::new(MemoryLog::new()))
    }

    pub fn log(&self) -> &Arc<dyn Log> {
        &self.log
    }

    /// Bytes of log that a restart would replay on top of a snapshot at `index`.
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.log.bytes_after(index)
    }

    /// Reads a range in bounded pieces.
    pub(in crate::raft) fn pieces(&self, range: Range<u64>) -> Pieces {
        Pieces { store: self.clone(), left: range, ready: Vec::new().into_iter(), ahead: None }
    }

    /// Like [`Self::pieces`], for the next entries to apply. It also lets the log drop earlier entries from its cache.
    pub(in crate::raft) fn to_apply(&self, range: Range<u64>) -> Pieces {
        self.log.applied_before(range.start);
        self.pieces(range)
    }

    /// Whether this request is empty because the entries that it should carry are damaged.
    pub(in crate::raft) fn stops_at_damage(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        request.entries.is_empty()
            && *self.damaged_read.lock() == Some(request.prev_log_id.map_or(0, |id| id.index + 1))
    }

    fn begin(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Reading> {
        Ok(match self.log.read(range, max_bytes)? {
            log::Read::Ready(entries) => Reading::Done(entries),
            log::Read::Blocking(read) => Reading::FromDisk(tokio::task::spawn_blocking(read)),
        })
    }
}

enum Reading {
    Done(Vec<Entry>),
    FromDisk(JoinHandle<io::Result<Vec<Entry>>>),
}

impl Reading {
    async fn end(self) -> io::Result<Vec<EntryOf<TypeConfig>>> {
        let entries = match self {
            Self::Done(entries) => entries,
            Self::FromDisk(read) => read.await.map_err(io::Error::other)??,
        };
        entries.into_iter().map(to_openraft).collect()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf<TypeConfig>>, io::Error> {
        let (mut pieces, mut entries) = (self.pieces(bounds(&range)), Vec::new());
        while let Some(mut entry) = pieces.next().await? {
            if let EntryPayload::Normal(commands) = &mut entry.payload {
                commands.0 = bytes::Bytes::new();
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<TypeConfig>>, io::Error> {
        Ok(self.log.vote().map(vote_to_openraft))
    }

    /// An error stops Raft. Damage in committed entries yields none instead, because a snapshot will replace them.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<EntryOf<TypeConfig>>, io::Error> {
        let is_committed = || self.log.committed().is_some_and(|committed| start <= committed.index);
        match async { self.begin(start..end, limits::MAX_APPEND_BYTES)?.end().await }.await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData && is_committed() => {
                *self.damaged_read.lock() = Some(start);
                Ok(Vec::new())
            }
            read => read,
        }
    }
}

/// A range that is read piece by piece. While one from the disk is applied, the next is read.
pub(in crate::raft) struct Pieces {
    store: LogStore,
    left: Range<u64>,
    ready: std::vec::IntoIter<EntryOf<TypeConfig>>,
    /// The read-ahead, which starts at `left.start`.
    ahead: Option<Reading>,
}

impl Pieces {
    fn begin(&self) -> io::Result<Reading> {
        self.store.begin(self.left.clone(), limits::MAX_APPEND_BYTES)
    }

    pub async fn next(&mut self) -> io::Result<Option<EntryOf<TypeConfig>>> {
        if self.ready.len() == 0 && !self.left.is_empty() {
            let reading = self.ahead.take().map_or_else(|| self.begin(), Ok)?;
            let is_from_disk = matches!(reading, Reading::FromDisk(_));
            let piece = reading.end().await?;
            self.left.start = piece.last().map_or(self.left.end, |last| last.log_id.index + 1);
            self.ready = piece.into_iter();
            if is_from_disk && !self.left.is_empty() {
                self.ahead = Some(self.begin()?);
            }
        }
        Ok(self.ready.next())
    }
}

/// Why a node stops when the leader's log differs from its committed entries.
pub(super) fn conflict(committed: u64) -> String {
    format!(
        "the leader's log conflicts with committed entries on this node, at or before index {committed}: this node or others lost \
         data or were restored from old copies. This node's log is unchanged and may be the only copy of those entries. \
         See \"A node has committed entries that the leader lacks\" in docs/operations/troubleshooting.md"
    )
}

impl LogStore {
    /// Fails if a current leader's request contradicts what is committed here. openraft assumes that this cannot happen, and
    /// skips such entries without comparing them.
    pub fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), String> {
        let Some(committed) = self.log.committed() else { return Ok(()) };
        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(RaftEntry::log_id));
        let mut ids = ids.map(id_from_openraft).take_while(|id| id.index <= committed.index);
        let differs = ids.any(|id| id.term > committed.term || (id.index == committed.index && id != committed));
        // A deposed leader may have other entries there, and Raft rejects it.
        if differs && self.log.vote().is_none_or(|vote| vote.term <= request.vote.leader_id.term) {
            return Err(conflict(committed.index));
        }
        Ok(())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let ends = self.log.ends();
        Ok(LogState { last_purged_log_id: ends.purged.map(id_to_openraft), last_log_id: ends.last.map(id_to_openraft) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> Result<(), io::Error> {
        let ((done, saved), start) = (oneshot::channel(), tokio::time::Instant::now());
        self.log.save_vote(vote_from_openraft(vote), Box::new(move |result| drop(done.send(result))))?;
        saved.await.map_err(|_| io::Error::other("the log closed before the vote was saved"))??;
        self.elections.saved_vote(start.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<TypeConfig>>) -> Result<(), io::Error> {
        self.log.save_committed(committed.map(id_from_openraft))
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<TypeConfig>>, io::Error> {
        Ok(self.log.committed().map(id_to_openraft))
    }

    /// It never waits, because it runs in Raft's core. The proposer and the peer service wait for [`Log::room`] instead.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(from_openraft).collect();
        self.log.append(entries, Box::new(move |result| callback.io_completed(result)))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<TypeConfig>>) -> Result<(), io::Error> {
        let last = last_log_id.map(id_from_openraft);
        let ends = self.log.ends();
        let first_removed = last.max(ends.purged).map_or(0, |kept| kept.index + 1);
        // These entries may have been applied, so replacing them would make this replica diverge.
        if let Some((committed, stored)) = self.log.committed().zip(ends.last)
            && first_removed <= committed.index.min(stored.index)
        {
            return Err(io::Error::other(conflict(committed.index)));
        }
        self.log.truncate_after(last)
    }

    async fn purge(&mut self, log_id: LogIdOf<TypeConfig>) -> Result<(), io::Error> {
        self.log.purge(id_from_openraft(log_id))
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}

pub fn id_to_openraft(id: LogId) -> LogIdOf<TypeConfig> {
    openraft::LogId::new(id.term.into(), id.index)
}

pub fn id_from_openraft(id: LogIdOf<TypeConfig>) -> LogId {
    LogId { term: id.committed_leader_id().term, index: id.index }
}

pub(crate) fn vote_to_openraft(vote: Vote) -> VoteOf<TypeConfig> {
    openraft::Vote { leader_id: LeaderId { term: vote.term, voted_for: vote.node }, committed: vote.committed }
}

fn vote_from_openraft(vote: &VoteOf<TypeConfig>) -> Vote {
    Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub(crate) fn to_openraft(entry: Entry) -> io::Result<EntryOf<TypeConfig>> {
    let payload = match entry.kind {
        Kind::Blank => EntryPayload::Blank,
        Kind::Normal => EntryPayload::Normal(EntryBytes(entry.payload)),
        Kind::Membership => EntryPayload::Membership(decode_membership(entry.payload)?),
    };
    Ok(RaftEntry::new(id_to_openraft(entry.id), payload))
}

fn from_openraft(entry: EntryOf<TypeConfig>) -> Entry {
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (Kind::Blank, bytes::Bytes::new()),
        EntryPayload::Normal(bytes) => (Kind::Normal, bytes.0),
        EntryPayload::Membership(membership) => {
            (Kind::Membership, membership_to_proto(&membership).encode_to_vec().into())
        }
    };
    Entry { id: id_from_openraft(entry.log_id), kind, payload }
}

/// The stored and sent form of a membership.
pub fn membership_to_proto(membership: &Membership) -> internal::Membership {
    let configs = membership.get_joint_config().iter();
    let members = membership.nodes().map(|(node, member)| internal::Member {
        node: *node,
        peer_addr: member.peer_addr.clone(),
        client_addr: member.client_addr.clone(),
        admin_addr: member.admin_addr.clone(),
        incarnation: member.incarnation,
    });
    internal::Membership {
        configs: configs.map(|nodes| internal::membership::Config { nodes: nodes.iter().copied().collect() }).collect(),
        members: members.collect(),
    }
}

/// The inverse of [`membership_to_proto`]. It fails if the membership is invalid.
pub fn membership_from_proto(stored: internal::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<NodeId>> =
        stored.configs.into_iter().map(|config| config.nodes.into_iter().collect()).collect();
    let members: BTreeMap<NodeId, Arc<Member>> = stored
        .members
        .into_iter()
        .map(|member| {
            let node = member.node;
            let member = Member {
                peer_addr: member.peer_addr,
                client_addr: member.client_addr,
                admin_addr: member.admin_addr,
                incarnation: member.incarnation,
            };
            (node, Arc::new(member))
        })
        .collect();
    if configs.is_empty() && members.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, members)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("stored membership: {error}")))
}

fn decode_membership(bytes: bytes::Bytes) -> io::Result<Membership> {
    let stored = internal::Membership::decode(bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("stored membership: {error}")))?;
    membership_from_proto(stored)
}

#[cfg(test)]
mod tests;
