//! The leader's view of members that are behind: which part of the log they need, and why one makes no progress.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use parking_lot::Mutex;
use tokio::time::Instant;
use wharf_base::env::link::Rate;
use wharf_base::types::NodeId;

use crate::raft::transport::PeerView;

/// A reachable member that is behind and has not advanced for this long, plus the time to send its next request, is stalled.
const STALL: Duration = Duration::from_secs(15);
/// A member with a full disk gets this long to free space by itself.
const SPACE_GRACE: Duration = Duration::from_secs(4);
/// A member that needs this many snapshots without ever catching up is slower than the writes.
const MAX_INSTALLS: u32 = 3;

/// The sizes of an append stream's requests that have no answer yet, oldest first.
pub type Unanswered = Arc<Mutex<VecDeque<u64>>>;

#[derive(Default)]
pub struct Progress(Mutex<BTreeMap<NodeId, Member>>);

#[derive(Default)]
struct Member {
    matched: u64,
    /// The leader's last index at the previous update.
    goal: u64,
    /// Since when it has been reachable and behind without advancing.
    stuck_since: Option<Instant>,
    is_reachable: bool,
    /// Its free bytes, if its disk is full.
    full_disk: Option<u64>,
    /// The index of the latest snapshot that it was offered, and when.
    snapshot: Option<(u64, Instant)>,
    transfers: u32,
    installs: u32,
    failure: Option<Failure>,
    unanswered: Unanswered,
}

#[derive(Clone, PartialEq)]
pub struct Failure {
    pub message: String,
    pub is_out_of_space: bool,
}

#[derive(Default)]
pub struct Needs {
    /// For each member that is catching up, the index after which it needs the log.
    pub log_after: Vec<u64>,
    /// The highest matched index among the members that are stuck for lack of disk space.
    pub out_of_space: Option<u64>,
}

/// A transfer is in progress while this lives.
pub struct Transfer<'a>(&'a Progress, NodeId);

impl Transfer<'_> {
    /// Records the result. Returns whether its kind (success, out of space or another failure) has changed.
    pub fn end(self, failure: Option<Failure>) -> bool {
        let mut members = self.0.0.lock();
        let member = members.entry(self.1).or_default();
        if failure.is_none() {
            member.matched = member.matched.max(member.snapshot.map_or(0, |(index, _)| index));
            (member.installs, member.stuck_since) = (member.installs + 1, None);
        }
        let kind = |failure: &Option<Failure>| failure.as_ref().map(|failure| failure.is_out_of_space);
        kind(&std::mem::replace(&mut member.failure, failure)) != kind(&member.failure)
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.0.lock().entry(self.1).and_modify(|member| member.transfers -= 1);
    }
}

impl Progress {
    pub fn begin(&self, node: NodeId, snapshot: u64) -> Transfer<'_> {
        let mut members = self.0.lock();
        let member = members.entry(node).or_default();
        (member.snapshot, member.transfers) = (Some((snapshot, Instant::now())), member.transfers + 1);
        Transfer(self, node)
    }

    pub fn watch_requests(&self, node: NodeId, unanswered: Unanswered) {
        self.0.lock().entry(node).or_default().unanswered = unanswered;
    }

    /// The size of the oldest request that this member has not answered, or 0.
    pub fn request_bytes(&self, node: NodeId) -> u64 {
        self.0.lock().get(&node).map_or(0, Member::request_bytes)
    }

    /// How long that request may take to send.
    pub fn sending_time(&self, node: NodeId) -> Duration {
        let members = self.0.lock();
        members.get(&node).map_or(Duration::ZERO, |member| member.sending_time(members.len()))
    }

    /// Whether a snapshot is being sent to this member, and none has failed since it last advanced.
    pub fn is_sending_snapshot(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|member| member.transfers > 0 && member.failure.is_none())
    }

    /// `peers`: the other members with their matched indexes, or none on a follower.
    pub fn update(&self, peers: &[(&PeerView, u64)], last_index: u64) {
        let mut members = self.0.lock();
        members.retain(|node, member| member.transfers > 0 || peers.iter().any(|(peer, _)| peer.node == *node));
        for (peer, matched) in peers {
            let member = members.entry(peer.node).or_default();
            let is_current = *matched >= std::mem::replace(&mut member.goal, last_index);
            if is_current || !peer.reachable {
                member.installs = 0;
            }
            if is_current || *matched > member.matched {
                (member.stuck_since, member.failure) = (None, None);
            } else {
                member.stuck_since = member.stuck_since.or(Some(Instant::now())).filter(|_| peer.reachable);
            }
            (member.matched, member.is_reachable) = (*matched, peer.reachable);
            member.full_disk = peer.heard.filter(|_| peer.is_out_of_space()).map(|heard| heard.free_bytes.unwrap_or(0));
        }
    }

    pub fn needs(&self) -> Needs {
        let mut needs = Needs::default();
        for member in self.0.lock().values() {
            if let Some((snapshot, _)) = member.snapshot.filter(|_| member.transfers > 0) {
                needs.log_after.push(snapshot);
            } else if member.is_out_of_space() && member.is_stuck_for(SPACE_GRACE) {
                needs.out_of_space = needs.out_of_space.max(Some(member.matched));
            } else if member.is_reachable && !member.is_stuck_for(STALL) {
                needs.log_after.push(member.matched);
            }
        }
        needs
    }

    pub fn alarm(&self) -> Option<String> {
        let members = self.0.lock();
        let describe = |(node, member): (&NodeId, &Member)| {
            Some(format!(
                "node {node} is not catching up: {}",
                member.cause(STALL + member.sending_time(members.len()))?
            ))
        };
        members.iter().filter_map(describe).reduce(|all, next| format!("{all}; {next}"))
    }
}

impl Member {
    fn request_bytes(&self) -> u64 {
        self.unanswered.lock().front().copied().unwrap_or(0)
    }

    /// All `members` share this node's bandwidth.
    fn sending_time(&self, members: usize) -> Duration {
        Rate::PEER.time_for(self.request_bytes() * members as u64)
    }

    fn is_stuck_for(&self, time: Duration) -> bool {
        self.stuck_since.is_some_and(|since| since.elapsed() >= time)
    }

    fn is_out_of_space(&self) -> bool {
        self.full_disk.is_some() || self.failure.as_ref().is_some_and(|failure| failure.is_out_of_space)
    }

    /// None if it is not stalled. A transfer that hangs times out, and so becomes a failure.
    fn cause(&self, stall: Duration) -> Option<String> {
        let has_lasted = self.snapshot.is_some_and(|(_, since)| since.elapsed() > super::IDLE_TIMEOUT + STALL);
        let is_receiving = self.transfers > 0 && self.full_disk.is_none() && (self.failure.is_none() || has_lasted);
        let is_looping = self.installs >= MAX_INSTALLS;
        (is_looping || (self.is_stuck_for(stall) && !is_receiving)).then(|| match (&self.failure, self.full_disk) {
            (Some(failure), _) => format!("the snapshot transfer failed: {}", failure.message),
            (None, Some(free)) => format!("its disk is full ({} free)", ByteSize(free)),
            _ if is_looping => {
                format!("it is still behind after {} snapshots; its link or disk is too slow", self.installs)
            }
            _ => "it answers heartbeats but acknowledges no entries; check its log, disk and link".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn update(progress: &Progress, matched: u64, reachable: bool) {
        let peer = PeerView {
            node: 2,
            member: Default::default(),
            voter: true,
            heard: None,
            reachable,
            round_trip: None,
            advertised: None,
        };
        (0..2).for_each(|_| progress.update(&[(&peer, matched)], 100));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_member_that_advances_or_receives_a_snapshot_retains_the_log() {
        let progress = Progress::default();
        update(&progress, 10, true);
        assert_eq!((progress.needs().log_after, progress.alarm()), (vec![10], None));
        advance(STALL).await;
        assert!(progress.needs().log_after.is_empty() && progress.alarm().is_some());
        let transfer = progress.begin(2, 50);
        assert_eq!((progress.needs().log_after, progress.alarm()), (vec![50], None));
        transfer.end(Some(Failure { message: "no disk space".into(), is_out_of_space: true }));
        assert!(progress.alarm().unwrap().ends_with("no disk space"));
        assert_eq!(progress.needs().out_of_space, Some(10));
        update(&progress, 10, false);
        assert_eq!((progress.needs().log_after, progress.alarm()), (vec![], None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_request_gets_time_to_cross_the_slowest_link() {
        let (progress, bytes) = (Progress::default(), 8 << 20);
        update(&progress, 10, true);
        progress.watch_requests(2, Arc::new(Mutex::new([bytes].into())));
        advance(STALL).await;
        assert_eq!(progress.alarm(), None);
        advance(Rate::PEER.time_for(bytes)).await;
        assert!(progress.alarm().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_loop_raises_the_alarm_until_the_member_catches_up() {
        let progress = Progress::default();
        update(&progress, 0, true);
        for index in 1..=u64::from(MAX_INSTALLS) {
            assert_eq!(progress.alarm(), None);
            progress.begin(2, index).end(None);
            update(&progress, index, true);
        }
        assert!(progress.alarm().unwrap().contains("too slow"));
        update(&progress, 100, true);
        assert_eq!(progress.alarm(), None);
    }
}
