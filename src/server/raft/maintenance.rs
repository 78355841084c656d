//! What a node does beside the hot path: snapshots by log bytes, purging behind them, the disk's
//! room, a word with each silent peer, alarms.
//!
//! Invariants: the log is purged only up to a durable snapshot, and keeps `Tuning::log_keep_bytes` behind
//! it, so that a follower that was away briefly needs no snapshot. One that fails a read is taken again. A node stops because it was removed
//! only if its own membership has it, and a committed one that is later has not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::{NodeId, limits};
use wharf_storage::space::Room;

use super::alarms::{Alarms, list};
use super::apply::machine_adapter::{Raft, State};
use super::fatal::{Fatal, Refused};
use super::interface::Standing;
use super::membership::reconfig::Reconfig;
use super::proposals::proposer::Proposer;
use super::settings::Tuning;
use super::status::report::DiskStatus;
use super::store::data_dir::DataDir;
use super::store::log_store::LogStore;
use super::store::snapshots::Shelf;
use super::transport::convert;
use super::transport::network::{Channels, Purpose};
use super::transport::peers::{Heard, PeerView, Peers};

pub const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A snapshot that did not come by then may have found no room: it is asked for again. And a disk that fails every read is not
/// given more than one new snapshot in that time.
const ASK_AGAIN: Duration = Duration::from_secs(60);

/// On a nearly full disk, snapshots are taken at most this often to free space.
const RECLAIM_EVERY: Duration = Duration::from_secs(5);

/// While a snapshot is sent to another node, the log of so many snapshots stays.
const KEPT_WHILE_SENDING: u64 = 16;

/// See the module.
pub struct Maintenance {
    pub raft: Raft,
    pub log: LogStore,
    pub state: Arc<State>,
    pub shelf: Arc<Shelf>,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub proposer: Arc<Proposer>,
    pub reconfig: Arc<Reconfig>,
    pub disk: Arc<DataDir>,
    pub standing: watch::Receiver<Standing>,
    pub alarms: Arc<Alarms>,
    pub tuning: Tuning,
    pub fatal: mpsc::Sender<Fatal>,
}

/// What a probe of a peer brought to light.
enum Word {
    /// A later membership than this node's does not have it.
    Removed,
    /// Another node answers under that number: it lost its data directory.
    Wiped(NodeId, String),
}

/// When snapshots were asked for.
#[derive(Default)]
struct Asked {
    /// With the index of the one that was in use then.
    last: Option<(Option<u64>, Instant)>,
    for_damage: Option<Instant>,
}

impl Asked {
    /// Whether to ask for one after `snapshot` now. Once for each: a build takes as long as it takes.
    fn asks(&mut self, snapshot: Option<u64>, is_due: bool, is_damaged: bool, now: Instant) -> bool {
        let lately = |at: Instant| now - at < ASK_AGAIN;
        let retakes = is_damaged && !self.for_damage.is_some_and(lately);
        let awaited = self.last.is_some_and(|(before, at)| before == snapshot && lately(at));
        if awaited || !(is_due || retakes) {
            return false;
        }
        if retakes {
            tracing::warn!(index = snapshot, "the snapshot is unreadable; taking a new one");
            self.for_damage = Some(now);
        }
        self.last = Some((snapshot, now));
        true
    }
}

impl Maintenance {
    /// The task: until Raft stops.
    pub async fn run(self) {
        let metrics = self.raft.metrics();
        let mut asked = Asked::default();
        let mut purged = None;
        let mut lost = BTreeSet::new();
        loop {
            sleep(LOOK_EVERY).await;
            let view = metrics.borrow_watched().clone();
            if view.running_state.is_err() {
                return;
            }
            let snapshot = view.snapshot.map(|id| id.index);
            let applied = view.last_applied.map(|id| id.index);
            let state_bytes = self.state.machine.read().snapshot_bytes(self.tuning.stretch_len);
            let due_at = snapshot_due_at(self.tuning.snapshot_every_log_bytes, state_bytes, self.peers.node);
            let whole_bytes = self.state.machine.read().snapshot_bytes(u64::MAX);
            let log_bytes = self.log.bytes_after(snapshot);
            let may_reclaim = asked.last.is_none_or(|(_, at)| at.elapsed() >= RECLAIM_EVERY);
            let is_tight = self.peers.room() != Room::Ok;
            let frees_payloads = may_reclaim && self.frees_payloads(whole_bytes, is_tight);
            let reclaims =
                frees_payloads || (is_tight && may_reclaim && frees_space(&self.disk.status(), log_bytes, whole_bytes));
            let is_due = frees_payloads || ((log_bytes >= due_at || reclaims) && applied > snapshot);
            if (self.peers.room() != Room::Full || reclaims)
                && asked.asks(snapshot, is_due, self.shelf.is_damaged(), Instant::now())
                && self.raft.trigger().snapshot().await.is_err()
            {
                return;
            }
            let keep_bytes = self.keep_bytes();
            if let Some(snapshot) = snapshot
                && purged != Some((snapshot, keep_bytes))
            {
                purged = Some((snapshot, keep_bytes));
                let first = view.purged.map_or(0, |id| id.index);
                if let Some(upto) = purge_upto(&self.log, first, snapshot, keep_bytes)
                    && self.raft.trigger().purge_log(upto).await.is_err()
                {
                    return;
                }
            }
            self.look_at_peers().await;
            self.tell_of_lost_peers(&mut lost);
            self.look_at_disk(whole_bytes).await;
        }
    }

    /// Whether a snapshot of this size is worth taking for the payload files that it would release.
    fn frees_payloads(&self, state_bytes: u64, is_tight: bool) -> bool {
        let (bytes, any_damaged) = self.shelf.obsolete_payloads();
        match is_tight {
            true => bytes > 0 && self.disk.status().free_bytes > state_bytes + state_bytes / 2,
            false => any_damaged || bytes >= 2 * state_bytes.max(self.shelf.payloads().file_bytes() / 2),
        }
    }

    /// How much log stays behind a snapshot. What comes while one travels must be there when it has arrived, or the
    /// other node needs the next one, and under load so for ever.
    fn keep_bytes(&self) -> u64 {
        let Tuning { log_keep_bytes, snapshot_every_log_bytes, .. } = self.tuning;
        match self.channels.sends_snapshots() && self.peers.room() == Room::Ok {
            true => log_keep_bytes.max(snapshot_every_log_bytes.saturating_mul(KEPT_WHILE_SENDING)),
            false => log_keep_bytes,
        }
    }

    /// Followers speak to each other too: whoever leads next knows the others' clocks at once, and
    /// the connections that an election needs are warm.
    async fn look_at_peers(&self) {
        let members = self.peers.members();
        self.channels.keep(|node| members.iter().any(|peer| peer.node == node));
        let silent = members.into_iter().filter(|peer| {
            let lately = |heard: Heard| heard.at.elapsed() < LOOK_EVERY;
            peer.node != self.peers.node && !peer.heard.is_some_and(lately)
        });
        let probes: FuturesUnordered<_> = silent.map(|peer| self.probe(peer)).collect();
        let mut wiped = Vec::new();
        for word in probes.collect::<Vec<_>>().await.into_iter().flatten() {
            match word {
                Word::Wiped(node, addr) => wiped.push((node, addr)),
                Word::Removed => {
                    let node = self.peers.node;
                    let why = format!(
                        "node {node} was removed from the cluster. To add it again, \
                         delete its data directory, start it with `--join` and run: wharf cluster add-node {node} \
                         --peer {}",
                        self.peers.own.peer_addr
                    );
                    // A reason that is already there counts more.
                    let _ = self.fatal.try_send(Refused::Removed(why).into());
                }
            }
        }
        wiped.sort_unstable();
        let commands: Vec<_> =
            wiped.iter().map(|(node, addr)| format!("wharf cluster replace {node} --peer {addr}")).collect();
        let message =
            |nodes| format!("{nodes} restarted with a new data directory; to rejoin, run: {}", commands.join("; "));
        self.alarms.set("NODE_WIPED", list(wiped.iter().map(|(node, _)| *node)).map(message));
    }

    /// Once when a member that has answered does so no more, and once when it is back.
    fn tell_of_lost_peers(&self, lost: &mut BTreeSet<NodeId>) {
        let members = self.peers.members();
        lost.retain(|node| members.iter().any(|peer| peer.node == *node));
        for PeerView { node: peer, member, heard, reachable, .. } in members {
            if reachable && lost.remove(&peer) {
                tracing::info!(peer, "a member is reachable again");
            } else if !reachable && heard.is_some() && lost.insert(peer) {
                tracing::warn!(peer, addr = member.peer_addr, "a member is unreachable");
            }
        }
    }

    async fn probe(&self, peer: PeerView) -> Option<Word> {
        let envelope = Some(self.peers.envelope(peer.node, peer.member.incarnation));
        let member = Some(convert::member_to_proto(self.peers.node, &self.peers.own));
        let request = pb::ProbeRequest { envelope, member, ..pb::ProbeRequest::default() };
        let mut client = self.channels.client(peer.node, &peer.member.peer_addr, Purpose::Raft);
        let Ok(Ok(answer)) = timeout(LOOK_EVERY, client.probe(request)).await else { return None };
        let answer = answer.into_inner();
        let ours = self.peers.cluster_id();
        if answer.incarnation != peer.member.incarnation {
            let blank = answer.cluster_id.is_empty() || answer.cluster_id == ours;
            return (blank && !answer.initialized).then_some(Word::Wiped(peer.node, peer.member.peer_addr));
        }
        self.peers.heard(peer.node, answer.incarnation, answer.health);
        if let Some(member) = answer.member {
            self.peers.told(peer.node, convert::member(member));
        }
        let own = self.raft.server_metrics().borrow_watched().membership_config.clone();
        // A learner may have begun with a snapshot from before it was added.
        let was_member =
            own.membership().get_node(&self.peers.node).is_some_and(|me| me.incarnation == self.peers.own.incarnation);
        let later = answer.membership.as_ref().map(convert::log_id) > *own.log_id();
        let known = answer.known_incarnation == self.peers.own.incarnation;
        (was_member && later && !known && answer.cluster_id == ours).then_some(Word::Removed)
    }

    /// Submits need room on a quorum; a leader without any hands over. Followers look too, so that
    /// whoever leads next knows.
    async fn look_at_disk(&self, state_bytes: u64) {
        // A node that cannot write payloads would run out of memory.
        let least = if self.state.cache.is_failing() { Room::Reserve } else { Room::Ok };
        let room = self.disk.look(state_bytes).max(least);
        self.peers.set_room(room);
        let voters: Vec<_> = self.peers.members().into_iter().filter(|peer| peer.voter).collect();
        let of = |peer: &PeerView| match peer.node == self.peers.node {
            true => room,
            false => peer.heard.map_or(Room::Ok, |heard| heard.room),
        };
        let answering: Vec<Room> = voters.iter().filter(|peer| peer.reachable).map(of).collect();
        let full = lacks_room(voters.len(), &answering);
        self.proposer.set_disk_full(full);
        let tight = voters.iter().filter(|peer| of(peer) != Room::Ok).map(|peer| peer.node);
        let message =
            |nodes| format!("the disk of {nodes} is nearly full{}", if full { ": submits are refused" } else { "" });
        self.alarms.set("DISK_FULL", list(tight).map(message));
        if room == Room::Full && self.standing.borrow().leading.is_some() {
            let no_room: BTreeSet<NodeId> =
                voters.iter().filter(|peer| of(peer) == Room::Full).map(|peer| peer.node).collect();
            if let Some(to) = self.reconfig.view().relief(&no_room) {
                tracing::warn!(to, "the disk is full; transferring leadership");
                let _ = self.raft.trigger().transfer_leader(to).await;
            }
        }
    }
}

/// Whether a snapshot fits on the disk and would replace much more than its own size. Two are kept, and the size of the
/// state is an estimate.
fn frees_space(disk: &DiskStatus, log_bytes: u64, state_bytes: u64) -> bool {
    disk.free_bytes > 2 * state_bytes && disk.snapshot_bytes + log_bytes > 3 * state_bytes + limits::SEGMENT_BYTES
}

/// After so many bytes of log a snapshot is taken. One that is as large as the log which it replaces saves nothing, and all of a
/// large state would be written again and again: then the log may grow a quarter beyond it, within a bound (`docs/adr/performance.md#snapshot-scheduling`).
///
/// A little less on each node than on its neighbour: while one writes a snapshot, the others make the quorum.
fn snapshot_due_at(every_bytes: u64, state_bytes: u64, node: NodeId) -> u64 {
    let most =
        (state_bytes + state_bytes / 4).clamp(every_bytes, every_bytes.saturating_mul(limits::MAX_SNAPSHOT_DEFERRAL));
    most - most / 32 * (node.wrapping_sub(1) % 5)
}

/// Whether every quorum of those that answer needs a disk that is nearly full. Who does not answer has no room to
/// offer.
fn lacks_room(voters: usize, answering: &[Room]) -> bool {
    let roomy = answering.iter().filter(|room| **room == Room::Ok).count();
    roomy < answering.len() && roomy <= voters / 2
}

/// The last index whose purge leaves `keep_bytes` of log before the snapshot.
fn purge_upto(log: &LogStore, first: u64, snapshot: u64, keep_bytes: u64) -> Option<u64> {
    let behind = log.bytes_after(Some(snapshot));
    let kept = |upto: u64| log.bytes_after(Some(upto)).saturating_sub(behind);
    if first >= snapshot || kept(first) <= keep_bytes {
        return None;
    }
    let (mut purge, mut keep) = (first, snapshot);
    while keep - purge > 1 {
        let middle = purge + (keep - purge) / 2;
        if kept(middle) >= keep_bytes { purge = middle } else { keep = middle }
    }
    (purge > first).then_some(purge)
}

#[cfg(test)]
mod tests {
    use wharf_storage::{Entry, Kind, LogId};

    use super::*;

    #[test]
    fn a_snapshot_waits_for_a_log_that_is_larger_than_itself_within_a_bound() {
        const EVERY: u64 = 3_200;
        let due_at = |state_bytes| [1, 2, 5, 6].map(|node| snapshot_due_at(EVERY, state_bytes, node));
        assert_eq!(due_at(0), [EVERY, 3_100, 2_800, EVERY]);
        assert_eq!(due_at(EVERY / 2), due_at(0));
        assert_eq!(due_at(5_120), [6_400, 6_200, 5_600, 6_400]);
        assert_eq!(due_at(1_000 * EVERY), due_at(0).map(|bytes| bytes * limits::MAX_SNAPSHOT_DEFERRAL));
        assert_eq!(snapshot_due_at(u64::MAX, 0, 1), u64::MAX);
    }

    #[test]
    fn a_snapshot_is_asked_for_once_unless_it_does_not_come() {
        let (mut asked, start) = (Asked::default(), Instant::now());
        let mut asks = |snapshot, is_due, after| asked.asks(snapshot, is_due, false, start + after);
        assert!(!asks(None, false, Duration::ZERO));
        assert!(asks(None, true, Duration::ZERO));
        assert!(!asks(None, true, ASK_AGAIN - LOOK_EVERY), "it may be under way");
        assert!(asks(None, true, ASK_AGAIN));
        assert!(asks(Some(7), true, ASK_AGAIN + LOOK_EVERY), "it came, and the next is due");
    }

    #[test]
    fn a_disk_that_damages_every_snapshot_is_not_given_one_after_the_other() {
        let (mut asked, start) = (Asked::default(), Instant::now());
        let mut asks = |index, is_due, after| asked.asks(Some(index), is_due, true, start + after);
        assert!(asks(1, false, Duration::ZERO));
        assert!(!asks(2, false, LOOK_EVERY));
        assert!(asks(2, true, 2 * LOOK_EVERY), "the log is still kept short");
        assert!(!asks(3, false, ASK_AGAIN - LOOK_EVERY));
        assert!(asks(3, false, ASK_AGAIN));
    }

    #[test]
    fn snapshots_of_a_drained_state_replace_large_ones_until_both_are_small() {
        const GIB: u64 = 1 << 30;
        let frees = |free_bytes, snapshot_bytes, state_bytes| {
            frees_space(&DiskStatus { free_bytes, snapshot_bytes, ..DiskStatus::default() }, 0, state_bytes)
        };
        assert!(!frees(3 * GIB, 2 * GIB, GIB), "the state is still large");
        assert!(frees(1 << 20, 2 * GIB, 1_000) && frees(1 << 20, GIB, 1_000));
        assert!(!frees(1 << 20, 2_000, 1_000));
        assert!(!frees(1_000, 2 * GIB, 1_000), "it would not fit");
    }

    /// What happened: a node that was down counted as one with room, and the reserve went on submits.
    #[test]
    fn only_who_answers_has_room_to_offer() {
        let (ok, tight) = (Room::Ok, Room::Reserve);
        let cases: [(usize, &[Room], bool); 8] = [
            (0, &[], false),
            (1, &[ok], false),
            (1, &[tight], true),
            (3, &[ok, ok, tight], false),
            (3, &[ok, tight, Room::Full], true),
            (3, &[ok, tight], true),
            (3, &[ok, ok], false),
            (3, &[ok], false),
        ];
        for (voters, answering, wanted) in cases {
            assert_eq!(lacks_room(voters, answering), wanted, "{answering:?} of {voters}");
        }
    }

    #[test]
    fn a_purge_leaves_a_follower_that_was_away_briefly_its_log() {
        const ENTRY: usize = 1 << 20;
        let log = LogStore::memory();
        let count = 2 * limits::LOG_KEEP_BYTES / ENTRY as u64;
        let payload = bytes::Bytes::from(vec![0; ENTRY]);
        let entry = |index| Entry { id: LogId { term: 1, index }, kind: Kind::Normal, payload: payload.clone() };
        log.log().append((0..count).map(entry).collect(), Box::new(|_| {})).expect("appended");
        let snapshot = count - 1;
        let purge_upto = |snapshot| purge_upto(&log, 0, snapshot, Tuning::default().log_keep_bytes);
        let upto = purge_upto(snapshot).expect("there is more than that");
        let kept = |upto| log.bytes_after(Some(upto)) - log.bytes_after(Some(snapshot));
        assert!(kept(upto) >= limits::LOG_KEEP_BYTES, "{} bytes are kept", kept(upto));
        assert!(kept(upto + 1) < limits::LOG_KEEP_BYTES, "and no more than that");
        assert_eq!(purge_upto(count / 2 - 2), None, "so much is not there yet");
    }
}
