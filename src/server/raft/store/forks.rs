//! Detects that this node and the leader have different histories.
//!
//! Raft assumes that a term has one leader, and so that a log id names one entry. Nodes that were rolled back without a witness
//! break that by electing a leader in a term that they have forgotten (`docs/adr/0007`). openraft would then join the two logs.

use openraft::EntryPayload;
use openraft::alias::{EntryOf, LogIdOf};
use openraft::raft::AppendEntriesRequest;

use super::log_store::{LogStore, conflict};
use crate::raft::common::TypeConfig;

/// A checksum of the entry's commands, which is never 0. It omits memberships, because releases may encode them differently.
fn checksum(entry: &EntryOf<TypeConfig>) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(commands) => xxhash_rust::xxh3::xxh3_64(&commands.0) | 1,
        EntryPayload::Blank | EntryPayload::Membership(_) => 2,
    }
}

/// The checksum of the entry with this id, or `None` if the log has no such readable entry.
pub async fn stored_checksum(log: &LogStore, id: Option<LogIdOf<TypeConfig>>) -> Option<u64> {
    let id = id?;
    let entry = log.pieces(id.index..id.index + 1).next().await.ok()??;
    (entry.log_id == id).then(|| checksum(&entry))
}

/// Fails if the request contradicts this node's log or vote. `prev_checksum`: of the leader's previous entry, or 0.
pub async fn check(
    log: &LogStore,
    request: &AppendEntriesRequest<TypeConfig>,
    prev_checksum: u64,
) -> Result<(), String> {
    log.check_append(request)?;
    let (leader, last) = (request.vote.leader_id, log.log().ends().last.map_or(0, |last| last.index));
    let Some(vote) = log.log().vote().filter(|vote| vote.term <= leader.term) else { return Ok(()) };
    if vote.committed && vote.term == leader.term && vote.node != leader.voted_for {
        return Err(conflict(last));
    }
    // Commands carry the leader's time, so after a fork every later entry differs too.
    let (id, expected) = match request.entries.iter().rfind(|entry| entry.log_id.index <= last) {
        Some(resent) => (Some(resent.log_id), checksum(resent)),
        None if prev_checksum != 0 => (request.prev_log_id, prev_checksum),
        None => return Ok(()),
    };
    match (id, stored_checksum(log, id).await) {
        (Some(id), Some(stored)) if stored != expected => Err(conflict(id.index)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wharf_storage::log::{Entry, Kind};
    use wharf_storage::{LogId, Vote};

    use super::*;
    use crate::raft::store::log_store::{id_to_openraft, to_openraft, vote_to_openraft};

    fn entry(index: u64, payload: &'static str) -> Entry {
        Entry { id: LogId { term: 2, index }, kind: Kind::Normal, payload: Bytes::from(payload) }
    }

    #[tokio::test]
    async fn a_second_leader_or_a_second_entry_of_one_term_is_refused() {
        let log = LogStore::memory();
        log.log().save_vote(Vote { term: 2, node: 1, committed: true }, Box::new(drop)).unwrap();
        log.log().append(vec![entry(0, "a"), entry(1, "b")], Box::new(drop)).unwrap();
        let accepts = async |(term, node), prev: Entry, sends_checksum: bool, next: Entry| {
            let request = AppendEntriesRequest {
                vote: vote_to_openraft(Vote { term, node, committed: true }),
                prev_log_id: Some(id_to_openraft(prev.id)),
                leader_commit: None,
                entries: vec![to_openraft(next).unwrap()],
            };
            let prev_checksum = if sends_checksum { checksum(&to_openraft(prev).unwrap()) } else { 0 };
            check(&log, &request, prev_checksum).await.is_ok()
        };
        assert!(accepts((2, 1), entry(1, "b"), true, entry(2, "c")).await);
        assert!(accepts((3, 2), entry(0, "a"), true, entry(1, "b")).await);
        assert!(accepts((2, 1), entry(1, "other"), false, entry(2, "c")).await);
        assert!(accepts((1, 2), entry(1, "other"), true, entry(2, "c")).await, "Raft rejects a deposed leader");
        assert!(!accepts((2, 2), entry(1, "b"), true, entry(2, "c")).await);
        assert!(!accepts((2, 1), entry(1, "other"), true, entry(2, "c")).await);
        assert!(!accepts((3, 2), entry(0, "a"), true, entry(1, "other")).await);
    }
}
