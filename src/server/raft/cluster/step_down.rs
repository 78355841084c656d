//! Makes a leader step down if its heartbeats reach a quorum but its entries do not, as with a wrong MTU.
//!
//! A follower fails to *receive* if it lacks entries and has acknowledged none for one append timeout, or if it answers no large
//! probe. The probes find the fault while no entry is large, which matters because large forwarded writes are lost too. A busy or
//! full disk excuses both. If the receiving voters are no quorum, and the other reachable voters are one, the leader steps down.
//!
//! It has the longest log and its small messages pass, so it would win the next election too. It therefore *sits out*: it does not
//! campaign, and sends nothing as a leader, until the others have had their chance to elect one. For a period that doubles each
//! time, it does the same whenever a later leader fails, and planned transfers avoid it.
//!
//! Invariant: sitting out only withholds messages, so it cannot affect Raft's safety.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use wharf_base::types::NodeId;

use super::failover::is_quorum;
use super::membership::reconfig::{LARGE_PROBE_BYTES, Reconfig};
use crate::raft::apply::Raft;
use crate::raft::common::{Alarms, Tuning, list_nodes};
use crate::raft::replication::Progress;
use crate::raft::transport::{PeerView, Peers};

const CHECK_EVERY: Duration = Duration::from_millis(250);
const PROBE_EVERY: Duration = Duration::from_secs(3);
/// One lost probe may have been sent before the follower returned from an outage.
const MAX_LOST_PROBES: u32 = 1;
const FIRST_PERIOD: Duration = Duration::from_secs(60);
/// Also the time without a new fault after which periods start from the first again.
const LONGEST_PERIOD: Duration = Duration::from_secs(3_600);
/// How many election timeouts it sits out after stepping down, and after another node has asked for its vote.
const FIRST_ELECTION: u32 = 4;
/// The same after another leader's last heartbeat. It is less, so that of two nodes that stepped down, the later one waits longer.
const LATER_ELECTIONS: u32 = 2;

pub struct StepDown {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub reconfig: Arc<Reconfig>,
    pub progress: Arc<Progress>,
    pub alarms: Arc<Alarms>,
    pub tuning: Tuning,
    pub period: Mutex<Option<Period>>,
    /// The other voters that are reachable, while this node leads.
    pub followers: Mutex<BTreeMap<NodeId, Follower>>,
}

/// The latest period in which this node leaves the leadership to others.
pub struct Period {
    length: Duration,
    ends: Instant,
    sits_out_until: Instant,
    cause: String,
}

impl Period {
    fn after(previous: Option<&Self>, election_timeout: Duration, cause: String) -> Self {
        let recent = previous.filter(|previous| previous.ends.elapsed() < LONGEST_PERIOD);
        let length = recent.map_or(FIRST_PERIOD, |previous| (2 * previous.length).min(LONGEST_PERIOD));
        let now = Instant::now();
        Self { length, ends: now + length, sits_out_until: now + FIRST_ELECTION * election_timeout, cause }
    }
}

#[derive(Default)]
pub struct Follower {
    matched: Option<u64>,
    /// How long it has lacked entries without acknowledging any. This counts checks instead of elapsed time, so that a process that
    /// was paused does not blame its links.
    waited: Duration,
    /// The consecutive large probes that it has not answered.
    lost_probes: u32,
}

impl StepDown {
    /// The task. It runs until Raft stops.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.check() => {}
            never = self.probe() => match never {},
        }
    }

    async fn probe(&self) -> Infallible {
        loop {
            let next = Instant::now() + PROBE_EVERY;
            // Transfers depend on the answers too.
            if !self.followers.lock().is_empty() {
                let answers = self.reconfig.answering().await;
                for (node, follower) in self.followers.lock().iter_mut() {
                    follower.lost_probes = if answers.contains_key(node) { 0 } else { follower.lost_probes + 1 };
                }
            }
            sleep_until(next).await;
        }
    }

    async fn check(&self) {
        while self.raft.metrics().borrow_watched().running_state.is_ok() {
            sleep(CHECK_EVERY).await;
            if let Some(nodes) = self.unreached().and_then(list_nodes) {
                let cause = format!("{nodes} answered its heartbeats but received no large messages or log entries");
                tracing::warn!(cause, "stepping down");
                let mut period = self.period.lock();
                *period = Some(Period::after(period.as_ref(), self.election_timeout(), cause));
                self.followers.lock().clear();
            }
            self.publish();
        }
    }

    /// Another node has passed its pre-vote. If the votes split, it needs time for another election.
    pub fn saw_candidate(&self) {
        if let Some(period) = self.period.lock().as_mut().filter(|period| Instant::now() < period.sits_out_until) {
            period.sits_out_until = Instant::now() + FIRST_ELECTION * self.election_timeout();
        }
    }

    /// Ends the period, because the leader is transferring its leadership to this node.
    pub fn cancel(&self) {
        if let Some(period) = &mut *self.period.lock() {
            period.ends = period.ends.min(Instant::now());
        }
        self.publish();
    }

    /// The voters that do not receive, if this node must step down because of them.
    fn unreached(&self) -> Option<Vec<NodeId>> {
        let mut followers = self.followers.lock();
        let view = self.raft.metrics().borrow_watched().clone();
        let Some(replication) = view.replication.filter(|_| !self.peers.lacks_quorum.load(Ordering::Relaxed)) else {
            followers.clear();
            return None;
        };
        let mut others = self.peers.members();
        others.retain(|peer| peer.voter && peer.reachable && peer.node != self.peers.node);
        followers.retain(|node, _| others.iter().any(|peer| peer.node == *node));
        let mut receives = |peer: &PeerView| {
            let matched = replication.get(&peer.node).copied().flatten().map(|id| id.index);
            let is_busy =
                peer.has_slow_disk() || peer.is_out_of_space() || self.progress.is_sending_snapshot(peer.node);
            let follower = followers.entry(peer.node).or_default();
            let is_waiting =
                std::mem::replace(&mut follower.matched, matched) == matched && matched < view.last_log_index;
            follower.waited = if is_waiting && !is_busy { follower.waited + CHECK_EVERY } else { Duration::ZERO };
            // A large request tests the link itself, and a probe may be stuck behind it.
            if is_busy || self.progress.request_bytes(peer.node) > LARGE_PROBE_BYTES as u64 {
                follower.lost_probes = 0;
            }
            let limit = self.peers.timeouts(peer.node).append(0) + self.progress.sending_time(peer.node);
            follower.waited < limit && follower.lost_probes <= MAX_LOST_PROBES
        };
        let unreached: Vec<_> = others.iter().filter(|peer| !receives(peer)).map(|peer| peer.node).collect();
        let others: Vec<_> = others.iter().map(|peer| peer.node).collect();
        let receiving = others.iter().copied().filter(|node| !unreached.contains(node)).chain([self.peers.node]);
        let membership = view.membership_config.membership();
        (!is_quorum(membership, &receiving.collect::<Vec<_>>()) && is_quorum(membership, &others)).then_some(unreached)
    }

    /// Updates this node's eligibility, health report and alarm.
    fn publish(&self) {
        let mut period = self.period.lock();
        let mut period = period.as_mut().filter(|period| Instant::now() < period.ends);
        let sits_out = period.as_mut().is_some_and(|period| {
            if let Some(heard) = self.other_leader_heard() {
                period.sits_out_until = period.sits_out_until.max(heard + LATER_ELECTIONS * self.election_timeout());
            }
            Instant::now() < period.sits_out_until
        });
        self.peers.eligibility.set_sits_out(sits_out);
        self.peers.report(|health| health.has_stepped_down = period.is_some());
        let message = |Period { length, cause, .. }: &Period| {
            format!("node {} stepped down, and avoids the leadership for {length:?}: {cause}", self.peers.node)
        };
        self.alarms.set("LEADER_STEPPED_DOWN", period.as_deref().map(message));
    }

    fn other_leader_heard(&self) -> Option<Instant> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        self.reconfig.catch_up.last_announcement().filter(|_| leader.is_some_and(|node| node != self.peers.node))
    }

    fn election_timeout(&self) -> Duration {
        self.tuning.election_timeout().end * self.peers.timers.slowdown()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn periods_double_up_to_a_limit_and_start_again_after_a_quiet_time() {
        let (mut period, mut minutes) = (None, Vec::new());
        for pause in [0, 1, 1, 1, 1, 1, 1, 1, 119, 121] {
            sleep(pause * FIRST_PERIOD).await;
            let next = Period::after(period.as_ref(), Duration::ZERO, String::new());
            minutes.push(next.length.as_secs() / 60);
            period = Some(next);
        }
        assert_eq!(minutes, [1, 2, 4, 8, 16, 32, 60, 60, 60, 1]);
    }
}
