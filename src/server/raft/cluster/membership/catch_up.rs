//! Decides whether this node is caught up. Readiness, `safe-to-stop`, membership changes, leadership transfers and `doctor` all
//! use this verdict, which the node reports to the leader.
//!
//! A node is caught up if it has flushed and applied the log up to a commit index that a serving leader announced within the last
//! two seconds (at least four heartbeats), its disk accepts entries, and its data directory is not stale. The measure is time,
//! because a few entries can hold a large backlog.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use wharf_base::proto::internal as pb;
use wharf_base::types::limits;

use crate::raft::apply::Raft;
use crate::raft::common::{Standing, Tuning};
use crate::raft::transport::{Peers, convert};

const WINDOW: Duration = Duration::from_secs(2);
const SAMPLE_EVERY: Duration = Duration::from_millis(50);

pub struct CatchUp {
    raft: Raft,
    peers: Arc<Peers>,
    standing: watch::Receiver<Standing>,
    commits: Mutex<Commits>,
    /// When a leader's commit index was last known, and whether this node had applied it.
    last_contact: Mutex<Option<(Instant, bool)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It lacks at most the last two seconds.
    Current,
    Behind,
    /// It was last current this long ago. It has lost the leader, or has only just fallen behind.
    CutOff(Duration),
    /// It has not heard from a leader since it started.
    Unknown,
}

/// The commit indexes that were announced within the window, oldest first.
#[derive(Default)]
struct Commits {
    window: Duration,
    latest: pb::LogId,
    samples: VecDeque<(Instant, u64)>,
}

impl Commits {
    fn observe(&mut self, term: u64, committed: pb::LogId, now: Instant) {
        // A leader knows the commit index only once it has committed in its own term.
        if committed.term != term || term < self.latest.term {
            return;
        }
        // Heartbeats overtake the appends that wait on a slow link.
        self.latest = pb::LogId { term, index: committed.index.max(self.latest.index) };
        if self.goal(now).is_none() || self.samples.back().is_some_and(|(at, _)| now - *at >= SAMPLE_EVERY) {
            self.samples.push_back((now, self.latest.index));
        }
    }

    /// The index that this node must have reached, or `None` if no leader has announced one within the window.
    fn goal(&mut self, now: Instant) -> Option<u64> {
        while self.samples.front().is_some_and(|(at, _)| now - *at > self.window) {
            self.samples.pop_front();
        }
        self.samples.front().map(|(_, index)| *index)
    }
}

impl CatchUp {
    pub fn new(raft: Raft, peers: Arc<Peers>, standing: watch::Receiver<Standing>, tuning: &Tuning) -> Self {
        let window = WINDOW.max(Duration::from_millis(4 * tuning.heartbeat_ms));
        Self {
            raft,
            peers,
            standing,
            last_contact: Mutex::default(),
            commits: Mutex::new(Commits { window, ..Commits::default() }),
        }
    }

    pub fn observe(&self, term: u64, committed: pb::LogId) {
        self.commits.lock().observe(term, committed, Instant::now());
    }

    /// When a serving leader last announced its commit index, if that was recently.
    pub fn last_announcement(&self) -> Option<Instant> {
        self.commits.lock().samples.back().map(|(at, _)| *at)
    }

    pub fn freshness(&self) -> Freshness {
        let applied = self.raft.data_metrics().borrow_watched().last_applied.map(|id| id.index);
        let (now, leads) = (Instant::now(), self.standing.borrow().leading.is_some());
        let goal = self.commits.lock().goal(now);
        let mut last = self.last_contact.lock();
        let has_contact = leads || goal.is_some();
        if has_contact {
            // The last announcement of a leader that dies can be for entries that have not arrived.
            let was_current = last.is_some_and(|(at, is_current)| is_current && now - at < WINDOW);
            if leads || applied >= goal {
                *last = Some((now, true));
            } else if !was_current {
                *last = Some((now, false));
            }
        }
        match *last {
            Some((at, true)) if has_contact && at == now => Freshness::Current,
            Some((at, true)) => Freshness::CutOff(now - at),
            Some((_, false)) => Freshness::Behind,
            None => Freshness::Unknown,
        }
    }

    /// Returns why this node is not caught up, and updates what it reports to its peers.
    pub fn check(&self) -> Option<&'static str> {
        let (committed, applied) = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.local_committed, metrics.last_applied)
        };
        let leading = self.standing.borrow().leading;
        if let Some((term, committed)) = leading.zip(committed) {
            self.observe(term, convert::log_id_to_proto(&committed));
        }
        self.freshness();
        let flushed = self.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
        let (health, goal) = (self.peers.health(), self.commits.lock().goal(Instant::now()));
        let problem = match goal {
            _ if self.peers.eligibility.state().is_stale() => {
                Some("the data directory is stale; see the alarm NODE_STALE")
            }
            None => Some("no contact with a leader that has a quorum"),
            _ if health.is_paused => Some("replication is paused, because the disk is nearly full"),
            _ if health.stalled_ms >= limits::DISK_STALL_MS => Some("the disk is stalled"),
            _ if flushed.min(applied).map(|id| id.index) < goal => Some("catching up with the leader"),
            _ => None,
        };
        self.peers.report(|health| health.is_caught_up = problem.is_none());
        problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_goal_is_the_oldest_commit_index_in_the_window() {
        let (mut commits, start) = (Commits { window: WINDOW, ..Commits::default() }, Instant::now());
        let mut after = |ms, leader_term, term, index| {
            let now = start + Duration::from_millis(ms);
            commits.observe(leader_term, pb::LogId { term, index }, now);
            commits.goal(now)
        };
        assert_eq!(after(0, 2, 1, 5), None, "the leader has committed nothing yet");
        assert_eq!(after(100, 2, 2, 10), Some(10));
        assert_eq!(after(2_000, 2, 2, 90), Some(10));
        assert_eq!(after(4_100, 2, 2, 11), Some(90), "a delayed append");
        assert_eq!(after(6_200, 1, 1, 5), None, "a deposed leader");
    }
}
