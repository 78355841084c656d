//! Converts between openraft's types and the peer protocol's messages (`proto::internal`).
//!
//! Invariant: messages from peers are validated here, so nothing malformed reaches Raft.

use bytes::Bytes;
use openraft::alias::{LogIdOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, LogId, Vote};
use prost::Message;
use wharf_base::proto::internal as pb;
use wharf_base::proto::outgoing::LARGE_BYTES;
use wharf_base::proto::write::{self, Written};
use wharf_base::types::NodeId;

use crate::raft::common::{EntryBytes, Member, TypeConfig};
use crate::raft::store::log_store::membership_from_proto;
pub use crate::raft::store::log_store::{Membership, membership_to_proto};

pub(crate) type Entry = <TypeConfig as openraft::RaftTypeConfig>::Entry;

/// An invalid message, from an incompatible peer or from corruption.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message from a peer: {0}")]
pub struct Malformed(pub &'static str);

impl From<Malformed> for tonic::Status {
    fn from(malformed: Malformed) -> Self {
        tonic::Status::invalid_argument(malformed.to_string())
    }
}

/// The status for a peer's call that failed because Raft has stopped.
pub fn stopped(error: impl std::fmt::Display) -> tonic::Status {
    tonic::Status::unavailable(format!("the node is stopping: {error}"))
}

pub fn vote_to_proto(vote: &VoteOf<TypeConfig>) -> pb::Vote {
    pb::Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub fn vote(from: Option<pb::Vote>) -> Result<VoteOf<TypeConfig>, Malformed> {
    let from = from.ok_or(Malformed("no vote"))?;
    Ok(if from.committed { Vote::new_committed(from.term, from.node) } else { Vote::new(from.term, from.node) })
}

pub fn log_id_to_proto(id: &LogIdOf<TypeConfig>) -> pb::LogId {
    pb::LogId { term: **id.committed_leader_id(), index: id.index }
}

pub fn log_id(from: &pb::LogId) -> LogIdOf<TypeConfig> {
    LogId::new_term_index(from.term, from.index)
}

fn optional_log_id(from: &Option<pb::LogId>) -> Option<LogIdOf<TypeConfig>> {
    from.as_ref().map(log_id)
}

pub fn member_to_proto(node: NodeId, member: &Member) -> pb::Member {
    pb::Member {
        node,
        peer_addr: member.peer_addr.clone(),
        client_addr: member.client_addr.clone(),
        admin_addr: member.admin_addr.clone(),
        incarnation: member.incarnation,
    }
}

pub fn member(from: pb::Member) -> Member {
    Member {
        peer_addr: from.peer_addr,
        client_addr: from.client_addr,
        admin_addr: from.admin_addr,
        incarnation: from.incarnation,
    }
}

pub fn membership(from: pb::Membership) -> Result<Membership, Malformed> {
    membership_from_proto(from).map_err(|_| Malformed("membership"))
}

pub fn entry_to_proto(entry: &Entry) -> pb::Entry {
    use pb::entry::Kind;
    let (kind, payload) = match &entry.payload {
        EntryPayload::Blank => (Kind::Blank, Bytes::new()),
        EntryPayload::Normal(bytes) => (Kind::Normal, bytes.0.clone()),
        EntryPayload::Membership(membership) => {
            (Kind::Membership, membership_to_proto(membership).encode_to_vec().into())
        }
    };
    pb::Entry { log_id: Some(log_id_to_proto(&entry.log_id)), kind: kind as i32, payload }
}

/// Converts a received entry. A large payload stays in its receive buffer (`proto::incoming`). A small one is copied, because it
/// could otherwise pin a buffer many times its size.
pub fn entry(from: pb::Entry) -> Result<Entry, Malformed> {
    use pb::entry::Kind;
    let id = log_id(from.log_id.as_ref().ok_or(Malformed("an entry without a log id"))?);
    let payload = match Kind::try_from(from.kind) {
        Ok(Kind::Blank) => EntryPayload::Blank,
        Ok(Kind::Normal) if from.payload.len() >= LARGE_BYTES => EntryPayload::Normal(EntryBytes(from.payload)),
        Ok(Kind::Normal) => EntryPayload::Normal(EntryBytes(Bytes::copy_from_slice(&from.payload))),
        Ok(Kind::Membership) => {
            let decoded = pb::Membership::decode(from.payload).map_err(|_| Malformed("membership"))?;
            EntryPayload::Membership(membership(decoded)?)
        }
        Err(_) => return Err(Malformed("an entry of an unknown kind")),
    };
    Ok(Entry::new(id, payload))
}

pub fn append_to_proto(
    envelope: Option<pb::Envelope>,
    request: &AppendEntriesRequest<TypeConfig>,
) -> pb::AppendRequest {
    pb::AppendRequest {
        envelope,
        vote: Some(vote_to_proto(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_proto),
        committed: request.leader_commit.as_ref().map(log_id_to_proto),
        entries: request.entries.iter().map(entry_to_proto).collect(),
        lacks_quorum: false,
    }
}

/// Encodes the same bytes as prost, without copying large payloads.
pub fn written(mut append: pb::AppendRequest) -> Written {
    /// The numbers of the last fields of `AppendRequest` and `Entry`.
    const ENTRIES: u32 = 5;
    const PAYLOAD: u32 = 3;
    /// The most bytes that precede an entry's payload.
    const HEAD_BYTES: usize = 32;
    let (entries, mut written) = (std::mem::take(&mut append.entries), Written::default());
    let capacity = |entry: &pb::Entry| HEAD_BYTES + write::payload_capacity(&entry.payload);
    written.fields().reserve(append.encoded_len() + entries.iter().map(capacity).sum::<usize>());
    append.encode_raw(written.fields());
    for mut entry in entries {
        write::head(ENTRIES, entry.encoded_len(), written.fields());
        let payload = std::mem::take(&mut entry.payload);
        entry.encode_raw(written.fields());
        written.payload(PAYLOAD, &payload);
    }
    written
}

pub fn append(from: pb::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let first = from.prev.map_or(0, |previous| previous.index + 1);
    if !from.entries.iter().zip(first..).all(|(entry, index)| entry.log_id.is_some_and(|id| id.index == index)) {
        return Err(Malformed("entries with a gap"));
    }
    Ok(AppendEntriesRequest {
        vote: vote(from.vote)?,
        prev_log_id: optional_log_id(&from.prev),
        leader_commit: optional_log_id(&from.committed),
        entries: from.entries.into_iter().map(entry).collect::<Result<_, _>>()?,
    })
}

pub fn append_result_to_proto(result: &AppendResult<TypeConfig>, health: pb::Health) -> pb::AppendResponse {
    use pb::append_response::Outcome;
    let (outcome, log_id, vote) = match result {
        Ok(flushed) => (Outcome::Success, flushed.as_ref().map(log_id_to_proto), None),
        Err(AppendError::Conflict { log_id: at, hint: _ }) => (Outcome::Conflict, Some(log_id_to_proto(at)), None),
        Err(AppendError::HigherVote(vote)) => (Outcome::HigherVote, None, Some(vote_to_proto(vote))),
    };
    pb::AppendResponse { outcome: outcome as i32, log_id, vote, health: Some(health), patient: false }
}

pub fn append_result(from: pb::AppendResponse) -> Result<AppendResult<TypeConfig>, Malformed> {
    use pb::append_response::Outcome;
    match Outcome::try_from(from.outcome) {
        Ok(Outcome::Success | Outcome::Partial) => Ok(Ok(optional_log_id(&from.log_id))),
        Ok(Outcome::Conflict) => {
            let at = from.log_id.as_ref().ok_or(Malformed("a conflict without a log id"))?;
            Ok(Err(AppendError::Conflict { log_id: log_id(at), hint: None }))
        }
        Ok(Outcome::HigherVote) => Ok(Err(AppendError::HigherVote(vote(from.vote)?))),
        Err(_) => Err(Malformed("an append's outcome")),
    }
}

pub fn vote_request_to_proto(
    envelope: pb::Envelope,
    request: &VoteRequest<TypeConfig>,
    leader_gone: bool,
) -> pb::VoteRequest {
    pb::VoteRequest {
        envelope: Some(envelope),
        vote: Some(vote_to_proto(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_proto),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        leader_gone,
    }
}

pub fn vote_request(from: &pb::VoteRequest) -> Result<VoteRequest<TypeConfig>, Malformed> {
    Ok(VoteRequest::new(vote(from.vote)?, optional_log_id(&from.last_log_id)))
}

pub fn vote_response_to_proto(response: &VoteResponse<TypeConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(vote_to_proto(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_proto),
    }
}

pub fn vote_response(from: pb::VoteResponse) -> Result<VoteResponse<TypeConfig>, Malformed> {
    Ok(VoteResponse::new(vote(from.vote)?, optional_log_id(&from.last_log_id), from.granted))
}

pub fn transfer_to_proto(
    envelope: pb::Envelope,
    request: &TransferLeaderRequest<TypeConfig>,
) -> pb::TransferLeaderRequest {
    pb::TransferLeaderRequest {
        envelope: Some(envelope),
        from: Some(vote_to_proto(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_proto),
    }
}

pub fn transfer(from: &pb::TransferLeaderRequest) -> Result<TransferLeaderRequest<TypeConfig>, Malformed> {
    Ok(TransferLeaderRequest::new(vote(from.from)?, from.to, optional_log_id(&from.last_log_id)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn entries_survive_the_wire() {
        let first = Arc::new(Member { incarnation: 7, ..Member::default() });
        let members = BTreeMap::from([(1, first), (2, Arc::default())]);
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], members).unwrap();
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(EntryBytes(Bytes::from_static(b"batch"))),
            EntryPayload::Membership(membership),
        ] {
            let original = Entry::new(LogId::new_term_index(3, 9), payload);
            assert_eq!(entry(entry_to_proto(&original)).unwrap(), original);
        }
    }

    #[test]
    fn no_small_entry_pins_the_buffer_that_it_came_in() {
        for len in [10, LARGE_BYTES - 1, LARGE_BYTES] {
            let buffer = Bytes::from(vec![7; len + 100]);
            let (kind, payload) = (pb::entry::Kind::Normal as i32, buffer.slice(50..50 + len));
            let kept = entry(pb::Entry { log_id: Some(pb::LogId::default()), kind, payload }).unwrap();
            assert_eq!(buffer.is_unique(), len < LARGE_BYTES, "{len} bytes");
            assert_eq!(kept.payload, EntryPayload::Normal(EntryBytes(buffer.slice(50..50 + len))));
        }
    }

    #[test]
    fn an_append_is_written_as_prost_writes_it() {
        let log_id = Some(pb::LogId { term: u64::MAX, index: u64::MAX });
        let entries = [0, 1, 300, LARGE_BYTES, 5, write::COPIED_BYTES + 1].map(|len| pb::Entry {
            log_id,
            kind: len as i32 % 3,
            payload: vec![len as u8; len].into(),
        });
        for count in 0..=entries.len() {
            let append = pb::AppendRequest {
                envelope: Some(pb::Envelope { from_node: 1, ..Default::default() }),
                vote: Some(pb::Vote { term: 3, node: 1, committed: true }),
                prev: log_id,
                committed: log_id,
                entries: entries[..count].to_vec(),
                lacks_quorum: false,
            };
            assert!(written(append.clone()).to_vec() == append.encode_to_vec(), "with {count} entries");
        }
    }

    #[test]
    fn malformed_messages_are_rejected() {
        assert!(vote(None).is_err());
        assert!(entry(pb::Entry::default()).is_err());
        assert!(entry(pb::Entry { log_id: Some(pb::LogId::default()), kind: 9, ..pb::Entry::default() }).is_err());
        assert!(append_result(pb::AppendResponse { outcome: 2, ..pb::AppendResponse::default() }).is_err());
    }
}
