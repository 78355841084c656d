//! Drops redundant commit notices from an append stream.
//!
//! openraft reports every commit to every follower: with the next entries if there are any, and otherwise in an empty append, a
//! *notice*. Notices and their responses would be up to half of all peer messages, and matter only to a client that watches or
//! waits on the follower. So while it has no such client, a notice is delayed, and dropped if the next append arrives in time.
//!
//! Invariants: only notices are delayed, for at most [`limits::PEER_NOTICE_MS`]. Dropping one is safe, because openraft tracks
//! responses by their matched log id, and any later append carries the same commit index or a higher one.

use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use futures::stream::{Fuse, StreamExt};
use openraft::alias::LogIdOf;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};
use wharf_base::types::limits;

use super::lazy_replication::Follower;
use crate::raft::common::TypeConfig;

pub type Append = AppendEntriesRequest<TypeConfig>;

const HELD_FOR: Duration = Duration::from_millis(limits::PEER_NOTICE_MS);

/// Returns `input` without the notices that a later append supersedes.
pub fn drop_redundant(
    input: impl Stream<Item = Append> + Unpin,
    follower: Arc<Follower>,
) -> impl Stream<Item = Append> {
    let filter = NoticeFilter { input: input.fuse(), matched: None, follower };
    futures::stream::unfold(filter, |mut filter| async move { Some((filter.next().await?, filter)) })
}

/// The last log id that the follower has once it accepts this append.
pub fn reach(append: &Append) -> Option<LogIdOf<TypeConfig>> {
    append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id)
}

struct NoticeFilter<S> {
    input: Fuse<S>,
    /// The last log id that was sent to the follower.
    matched: Option<LogIdOf<TypeConfig>>,
    follower: Arc<Follower>,
}

impl<S: Stream<Item = Append> + Unpin> NoticeFilter<S> {
    async fn next(&mut self) -> Option<Append> {
        let mut append = self.input.next().await?;
        let until = Instant::now() + HELD_FOR;
        while self.is_redundant(&append) {
            match timeout_at(until, self.input.next()).await {
                Ok(Some(next)) => append = next,
                // The delay has expired, or the stream has ended.
                Ok(None) | Err(_) => break,
            }
        }
        self.matched = reach(&append);
        Some(append)
    }

    /// Whether this is a notice that nobody waits for. An empty append at another position is a probe.
    fn is_redundant(&self, append: &Append) -> bool {
        let is_notice = append.entries.is_empty() && self.matched.is_some() && append.prev_log_id == self.matched;
        is_notice && self.follower.is_patient()
    }
}

/// An append with `entries` blank entries after the index `prev`.
#[cfg(test)]
pub(super) fn append(prev: u64, entries: u64, commit: u64) -> Append {
    let log_id =
        |index| crate::raft::transport::convert::log_id(&wharf_base::proto::internal::LogId { term: 1, index });
    let entry = |index| openraft::Entry { log_id: log_id(index), payload: openraft::EntryPayload::Blank };
    Append {
        vote: openraft::Vote::new(1, 1),
        prev_log_id: Some(log_id(prev)),
        leader_commit: Some(log_id(commit)),
        entries: (prev + 1..=prev + entries).map(entry).collect(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    use super::*;

    /// A sent append: its previous index, number of entries, commit index, and time in milliseconds.
    type Seen = (u64, usize, u64, u64);

    /// Passes each append through the filter after its pause in milliseconds.
    async fn through(appends: Vec<(u64, Append)>) -> Vec<Seen> {
        through_to(appends, true).await
    }

    async fn through_to(appends: Vec<(u64, Append)>, is_patient: bool) -> Vec<Seen> {
        let follower = Arc::new(Follower::default());
        follower.answered(0, is_patient);
        let (send, receive) = mpsc::channel(1);
        let begin = Instant::now();
        tokio::spawn(async move {
            for (pause, append) in appends {
                sleep(Duration::from_millis(pause)).await;
                send.send(append).await.unwrap();
            }
        });
        let input =
            futures::stream::unfold(receive, |mut receive| async move { Some((receive.recv().await?, receive)) });
        let index = |id: Option<LogIdOf<TypeConfig>>| id.map_or(0, |id| id.index);
        let seen = |append: Append| {
            let at = begin.elapsed().as_millis() as u64;
            (index(append.prev_log_id), append.entries.len(), index(append.leader_commit), at)
        };
        drop_redundant(input.boxed(), follower).map(seen).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_dropped_if_entries_follow_soon() {
        let busy = vec![
            (0, append(0, 1, 0)),
            (1, append(1, 1, 0)),
            (1, append(2, 0, 1)),
            (0, append(2, 0, 2)),
            (1, append(2, 1, 2)),
        ];
        assert_eq!(through(busy).await, [(0, 1, 0, 0), (1, 1, 0, 1), (2, 1, 2, 3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_sent_after_the_delay_if_nothing_follows() {
        let mut calm = vec![(0, append(0, 1, 0)), (1, append(1, 1, 0)), (1, append(2, 0, 1)), (2, append(2, 0, 2))];
        calm.push((50, append(2, 1, 2)));
        let held = [(0, 1, 0, 0), (1, 1, 0, 1), (2, 0, 2, 2 + limits::PEER_NOTICE_MS), (2, 1, 2, 54)];
        assert_eq!(through(calm).await, held);
    }

    #[tokio::test(start_paused = true)]
    async fn probes_final_notices_and_notices_for_a_watched_follower_are_not_delayed() {
        let watched = vec![(0, append(0, 1, 0)), (1, append(1, 0, 1)), (1, append(1, 1, 1))];
        assert_eq!(through_to(watched, false).await, [(0, 1, 0, 0), (1, 0, 1, 1), (1, 1, 1, 2)]);
        let probe = vec![(0, append(0, 1, 0)), (1, append(1, 1, 1)), (0, append(1, 0, 2)), (50, append(1, 0, 2))];
        assert_eq!(through(probe).await, [(0, 1, 0, 0), (1, 1, 1, 1), (1, 0, 2, 1), (1, 0, 2, 51)]);
        let last = vec![(0, append(0, 1, 0)), (1, append(1, 1, 1)), (1, append(2, 0, 2))];
        assert_eq!(through(last).await, [(0, 1, 0, 0), (1, 1, 1, 1), (2, 0, 2, 2)]);
    }
}
