//! [`Handle`], through which the rest of the server proposes commands, reads the replicated state, follows leadership and changes
//! the membership.

mod payloads;
mod status;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
pub use transfer::TransferError;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{NodeId, limits};
use wharf_machine::command::Command;
use wharf_machine::{AttributeChange, Machine, Outcome, Publication, Reject, version};

use crate::raft::apply::changes::Changes;
use crate::raft::apply::ring::Ring;
use crate::raft::apply::{Raft, State};
pub(crate) use crate::raft::cluster::membership::catch_up::Freshness;
use crate::raft::cluster::membership::reconfig::{Joining, Reconfig};
use crate::raft::cluster::membership::rules;
use crate::raft::cluster::standby::Standbys;
pub use crate::raft::common::rejections::Refused;
pub use crate::raft::common::{
    Alarm, DiskStatus, EffectBatch, Feed, FingerprintResult, Lane, Leader, MICROS_BUCKETS, MemberStatus, Metrics,
    ProposeError, Responder, Sink, Standing, Status,
};
use crate::raft::common::{Alarms, Tuning, TypeConfig};
use crate::raft::proposals::fair_queue::Team;
use crate::raft::proposals::{Proposer, Reads, Stamper};
pub use crate::raft::replication::payloads::Unreadable;
use crate::raft::replication::{DiskSpace, Payloads};
use crate::raft::store::{DataDir, SnapshotStore};
use crate::raft::transport::{Channels, PeerView, Peers, Purpose, Timeouts};
use crate::raft::upkeep::erasure::Eraser;

/// A running Raft node. It is cheap to clone.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub founding: Arc<wharf_storage::founding::FoundingFile>,
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) channels: Arc<Channels>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) state: Arc<State>,
    pub(super) reads: Arc<Reads>,
    pub(super) stamper: Arc<Stamper>,
    pub(super) standing: watch::Receiver<Standing>,
    pub(super) effects: Mutex<Option<mpsc::Receiver<Feed>>>,
    pub(super) disk: Arc<DataDir>,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) space: Arc<DiskSpace>,
    #[cfg(test)]
    pub(super) progress: Arc<crate::raft::replication::Progress>,
    pub(super) payloads: Arc<Payloads>,
    pub(super) alarms: Arc<Alarms>,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) reconfig: Arc<Reconfig>,
    pub(super) standbys: Arc<Standbys>,
    pub(super) tuning: Tuning,
}

impl Handle {
    pub(super) fn new(inner: Inner) -> Self {
        Self { inner: Arc::new(inner) }
    }

    /// Proposes a command, and waits up to `deadline` for its outcome. A follower returns `NotLeader` at once.
    pub async fn propose(&self, lane: Lane, command: Command, deadline: Duration) -> Result<Outcome, ProposeError> {
        self.propose_for(Team::default(), lane, command, deadline).await
    }

    pub(crate) async fn propose_for(
        &self,
        team: Team,
        lane: Lane,
        command: Command,
        deadline: Duration,
    ) -> Result<Outcome, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.send_for(team, lane, command, Responder::Oneshot(answer));
        match timeout(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ProposeError::Unknown { why: "the node stopped" }),
            Err(_) => Err(ProposeError::Unknown { why: "the deadline passed before the write was committed" }),
        }
    }

    /// Proposes a command without waiting. `responder` gets exactly one result, which may be an error.
    pub fn send(&self, lane: Lane, command: Command, responder: Responder) {
        self.send_for(Team::default(), lane, command, responder);
    }

    pub(crate) fn send_for(&self, team: Team, lane: Lane, command: Command, responder: Responder) {
        if lane == Lane::Submit && mutant::is(Mutant::DeliverBeforeCommit) {
            self.inner.state.deliver_ahead(&command);
        }
        self.inner.proposer.send_for(team, lane, &command, responder);
    }

    /// Whether the state is that of an old release, whose machine version the leader has yet to raise.
    pub(crate) fn has_old_data(&self) -> bool {
        version::OLD_DATA.contains(&self.inner.state.version.load(Ordering::Relaxed))
    }

    /// Waits until `lane` has capacity. Streams use this for backpressure.
    pub async fn ready(&self, lane: Lane) {
        self.inner.proposer.ready(lane).await;
    }

    /// Like [`Self::ready`], for a team's submits.
    pub(crate) async fn ready_for(&self, team: Team, is_stream: bool) {
        self.inner.proposer.ready_for(team, is_stream).await;
    }

    /// The disk space below the ceiling at which accepted work is parked.
    pub(crate) fn disk_headroom(&self) -> u64 {
        self.inner.space.headroom()
    }

    /// The free disk space below which submits are refused, or a little more.
    pub(crate) fn disk_reserve(&self) -> u64 {
        wharf_storage::space::reserve_bytes(self.view(|machine| machine.snapshot_bytes(u64::MAX)))
    }

    /// Whether [`Self::admits_completion`] refuses only until the next sample.
    pub(crate) fn has_disk_reserve(&self) -> bool {
        self.inner.space.has_reserve()
    }

    /// Like [`Self::ready`], for a stream of submits. It lets unary calls go ahead.
    pub async fn ready_for_stream(&self) {
        self.inner.proposer.ready_for_stream().await;
    }

    /// Whether submits are refused, because every quorum includes a nearly full disk.
    pub fn is_disk_full(&self) -> bool {
        self.inner.proposer.is_disk_full()
    }

    /// Whether a completion that stores, logs and frees these numbers of bytes is accepted although the disks are full.
    pub(crate) fn admits_completion(&self, stores: u64, logs: u64, frees: u64) -> bool {
        self.inner.space.admits_completion(stores, logs, frees)
    }

    /// Like [`Self::admits_completion`], for what running jobs add without freeing anything.
    pub(crate) fn admits_growth(&self, bytes: u64) -> bool {
        self.inner.space.admits_growth(bytes)
    }

    #[cfg(test)]
    pub(crate) fn progress(&self) -> &crate::raft::replication::Progress {
        &self.inner.progress
    }

    /// Makes a following [`Self::view`] linearizable. It confirms leadership with a quorum (read index, never a lease), and waits
    /// until this node has applied that index. A follower returns `NotLeader`.
    pub async fn read_barrier(&self, deadline: Duration) -> Result<(), ProposeError> {
        self.inner.reads.barrier(deadline).await
    }

    /// Reads this node's state. The closure must be quick, because it blocks apply.
    pub fn view<R>(&self, read: impl FnOnce(&Machine) -> R) -> R {
        read(&self.inner.state.machine.read())
    }

    pub fn route_count(&self) -> usize {
        self.inner.state.routes.load(Ordering::Relaxed)
    }

    /// Whether a submit creates its queue, without locking the state.
    pub fn creates_queues(&self) -> bool {
        self.inner.state.creates_queues.load(Ordering::Relaxed)
    }

    /// The principals, as this node has applied them.
    pub fn access(&self) -> watch::Receiver<Arc<wharf_machine::access::Access>> {
        self.inner.state.access.subscribe()
    }

    /// The owners of private queues. Unlike [`Self::view`], it can be read within a view.
    pub(crate) fn private_queues(&self) -> watch::Receiver<Arc<wharf_machine::access::PrivateQueues>> {
        self.inner.state.private_queues.subscribe()
    }

    /// Whether a machine version is in force, without locking the state.
    #[cfg(test)]
    pub(crate) fn has_version(&self, version: u32) -> bool {
        self.inner.state.version.load(Ordering::Relaxed) >= version
    }

    /// Raises the machine version even if it is held. Returns the members that prevent a higher version.
    pub async fn finalize(&self) -> Result<Vec<NodeId>, rules::Error> {
        self.inner.reconfig.finalize().await
    }

    /// Whether any queue has a payload schema. Every submit calls this, so it does not lock the state.
    pub fn knows_schemas(&self) -> bool {
        self.inner.state.schemas.load(Ordering::Acquire) > 0
    }

    pub(crate) fn knows_submit_rates(&self) -> bool {
        self.inner.state.has_submit_rates.load(Ordering::Acquire)
    }

    /// Runs slow work on a blocking thread.
    pub async fn aside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ProposeError> {
        self.inner.state.blocking.run(work).await.map_err(|_| ProposeError::ShuttingDown)
    }

    /// Counts a rejection that the API made on behalf of the state machine.
    pub fn count_refused(&self, reject: &Reject) {
        self.inner.state.counters.refused.reject(reject);
    }

    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.inner.standing.clone()
    }

    /// Takes the effect feed, which has one consumer: dispatch. Batches arrive only while this node leads.
    pub fn take_effects(&self) -> Option<mpsc::Receiver<Feed>> {
        self.inner.effects.lock().take()
    }

    pub fn changes(&self) -> &Arc<Changes> {
        &self.inner.state.changes
    }

    pub(crate) fn details(&self) -> &Arc<crate::raft::apply::details::DetailsBuffer> {
        &self.inner.state.details
    }

    pub(crate) fn run_counts(&self) -> &crate::raft::apply::runs::RunCounts {
        &self.inner.state.runs
    }

    pub fn attribute_changes(&self) -> &Arc<Ring<AttributeChange>> {
        &self.inner.state.attributes
    }

    /// The recent publications. They are recorded only while [`Self::listen`] is on.
    pub fn publications(&self) -> &Arc<Ring<Publication>> {
        &self.inner.state.publications
    }

    /// Turns the recording of publications on or off, starting with the next applied entry.
    pub fn listen(&self, listens: bool) {
        self.inner.state.listening.store(listens, Ordering::Release);
    }

    pub fn cluster_id(&self) -> bytes::Bytes {
        self.inner.peers.cluster_id()
    }

    /// The cluster's id in hexadecimal, as clients see it. Empty until the node has joined.
    pub fn cluster_id_text(&self) -> String {
        format!("{:x}", self.cluster_id())
    }

    /// Raises or updates an alarm, or clears it if there is no message.
    pub fn set_alarm(&self, name: &'static str, message: Option<String>) {
        self.inner.alarms.set(name, message);
    }

    pub fn node(&self) -> NodeId {
        self.inner.peers.node
    }

    /// A lazily connected channel to another member's peer listener, for forwarded calls. Returns `None` for this node, and for a
    /// node that is not a member.
    pub fn peer_channel(&self, node: NodeId) -> Option<Channel> {
        if node == self.node() {
            return None;
        }
        let member = self.inner.peers.member(node)?;
        Some(self.inner.channels.get(node, &member.peer_addr, Purpose::Forward))
    }

    /// The timeout whose constant is `ms`, for a call to any member. See `transport::timeouts`.
    pub(crate) fn peer_timeout(&self, ms: u64) -> Duration {
        Timeouts::new(self.round_trips().into_values().max()).of(ms)
    }

    /// The round trips to the members that answer.
    pub(crate) fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.inner.peers.members().into_iter().filter_map(|peer| Some((peer.node, peer.round_trip?))).collect()
    }

    /// The channels to all other members, each with whether that member is reachable.
    pub fn peer_channels(&self) -> Vec<(Channel, bool)> {
        let members = self.inner.peers.members().into_iter();
        members.filter_map(|peer| Some((self.peer_channel(peer.node)?, peer.reachable))).collect()
    }

    /// Resolves when no more responses can be expected from the former `leader`: another node leads, and it has been silent for
    /// an election timeout or has reported faulty links. A leader that transferred its leadership still responds to the
    /// calls that it has.
    pub async fn given_up(self, leader: NodeId) {
        let mut standing = self.standing();
        let replaced = |standing: &Standing| standing.leader.as_ref().is_some_and(|now| now.node != leader);
        let mut last_contact = None;
        while standing.wait_for(replaced).await.is_ok() {
            // A removed member has no record of contact, so its silence is counted from now.
            last_contact = last_contact.max(self.inner.peers.last_contact(leader));
            let silence = self.inner.tuning.election_timeout().start * self.inner.peers.timers.slowdown();
            let silent_at = *last_contact.get_or_insert_with(Instant::now) + silence;
            let has_stepped_down =
                |peer: &PeerView| peer.node == leader && peer.heard.is_some_and(|heard| heard.has_stepped_down);
            if silent_at <= Instant::now() || self.inner.peers.members().iter().any(has_stepped_down) {
                return;
            }
            sleep_until(silent_at).await;
        }
        // This node is stopping, which says nothing about the former leader.
        std::future::pending().await
    }

    /// Waits until this node has applied everything that it had applied before a restart, and whatever else the cluster has
    /// committed up to the end of its log. This needs a leader. Returns false on timeout.
    pub async fn wait_recovered(&self, limit: Duration) -> bool {
        self.inner.raft.wait_for_recovery(Some(limit)).await.is_ok()
    }

    /// Adds the node that is waiting at `addr` as a learner. With `replace`, it replaces a member with the same id that has lost
    /// its data directory. Returns false if it is already a member.
    pub async fn add_member(
        &self,
        node: NodeId,
        addr: &str,
        replace: bool,
        force: bool,
        deadline: Duration,
    ) -> Result<bool, rules::Error> {
        let joining = if replace { Joining::Replacement { force } } else { Joining::Learner };
        self.inner.reconfig.add(node, addr, joining, deadline).await
    }

    /// Like [`Self::add_member`], for a standby. An existing learner becomes one, and a voter is left as it is.
    pub(crate) async fn add_standby(&self, node: NodeId, addr: &str, deadline: Duration) -> Result<bool, rules::Error> {
        self.inner.reconfig.add(node, addr, Joining::Standby, deadline).await
    }

    pub(crate) async fn set_priority(
        &self,
        node: NodeId,
        priority: u32,
        deadline: Duration,
    ) -> Result<(), rules::Error> {
        self.inner.reconfig.set_priority(node, priority, deadline).await
    }

    /// Promotes learners that have caught up to voters. Returns false if all are already voters.
    pub async fn promote_members(&self, nodes: &BTreeSet<NodeId>, deadline: Duration) -> Result<bool, rules::Error> {
        self.inner.reconfig.promote(nodes, deadline).await
    }

    /// Removes members. If this node is one of them, it transfers leadership and returns `NotLeader`, so that the caller retries
    /// on the next leader.
    pub async fn remove_members(
        &self,
        nodes: &BTreeSet<NodeId>,
        force: bool,
        deadline: Duration,
    ) -> Result<(), rules::Error> {
        let Some(to) = self.inner.reconfig.remove(nodes, force, deadline).await? else { return Ok(()) };
        match self.transfer_leadership(Some(to), deadline).await {
            Ok(_) => Err(rules::Error::NotLeader { leader: self.standing().borrow().leader.clone() }),
            Err(TransferError::NotLeader { leader }) => Err(rules::Error::NotLeader { leader }),
            Err(_) => Err(rules::Error::NotHandedOver(to)),
        }
    }

    /// Whether the cluster stays available if `node` stops now, with an explanation. A follower returns `NotLeader`.
    pub async fn safe_to_stop(&self, node: NodeId) -> Result<(bool, String), rules::Error> {
        self.inner.reconfig.safe_to_stop(node).await
    }

    /// Whether this node needs an operator before it can join a cluster, so that calls should not wait for it.
    pub fn stands_apart(&self) -> bool {
        self.inner.peers.needs_operator()
    }

    /// Why this node is not yet part of a cluster, or `None` once it is.
    pub fn waiting(&self) -> Option<String> {
        self.inner.peers.waiting()
    }

    /// The time that a quorum of the voters' clocks has reached.
    pub(crate) fn wall(&self) -> wharf_base::types::Wall {
        self.inner.stamper.wall()
    }

    /// Keeps this much of the recent past from counting towards leases and grace periods.
    pub(crate) fn discount_time(&self, time: Duration) {
        self.inner.stamper.discount(time);
    }

    /// Takes a snapshot now, and returns its index.
    pub async fn take_snapshot(&self, deadline: Duration) -> Result<u64, ProposeError> {
        let raft = &self.inner.raft;
        let applied = raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
        let until = Instant::now() + deadline;
        loop {
            let before = raft.metrics().borrow_watched().snapshot;
            raft.trigger().snapshot().await.map_err(|_| ProposeError::ShuttingDown)?;
            // Raft ignores the trigger while it builds a snapshot. That one may be too old, and then the loop triggers again.
            let built = |view: &RaftMetrics<TypeConfig>| {
                let index = view.snapshot.map_or(0, |id| id.index);
                index >= applied || view.snapshot != before
            };
            let wait = raft.wait(Some(until.saturating_duration_since(Instant::now())));
            match wait.metrics(built, "a snapshot of what is applied").await {
                Ok(view) => match view.snapshot.map_or(0, |id| id.index) {
                    index if index >= applied => return Ok(index),
                    _ => {}
                },
                Err(_) => return Err(ProposeError::Unknown { why: "timed out waiting for the snapshot" }),
            }
        }
    }

    pub(crate) fn eraser(&self) -> Eraser {
        let Inner { raft, payloads, snapshots, disk, space, .. } = &*self.inner;
        Eraser {
            raft: raft.clone(),
            payloads: payloads.clone(),
            snapshots: snapshots.clone(),
            disk: disk.clone(),
            space: space.clone(),
        }
    }

    /// Subscribes to the latest fingerprint of this node's state. See `Effect::Fingerprint`.
    pub fn fingerprint(&self) -> watch::Receiver<Option<FingerprintResult>> {
        self.inner.state.fingerprint.subscribe()
    }

    /// Transfers leadership if this node leads, and then stops Raft. Every proposal gets a result.
    pub async fn shutdown(&self) {
        self.hand_over().await;
        self.halt().await;
    }

    /// Stops Raft without transferring leadership.
    pub async fn halt(&self) {
        self.inner.stopping.store(true, Ordering::Relaxed);
        self.inner.proposer.stop();
        // It fails only if the core panicked, which the fatal channel reports too.
        let mut stopped = pin!(self.inner.raft.shutdown());
        let limit = Duration::from_millis(limits::SHUTDOWN_RAFT_MS);
        if timeout(limit, stopped.as_mut()).await.is_err() {
            // Raft's core is blocked while its vote waits for disk space. Only closing the log unblocks it.
            self.inner.disk.close();
            let _ = stopped.await;
        }
        self.inner.disk.close();
    }

    #[cfg(test)]
    pub(crate) fn reconfig(&self) -> &Reconfig {
        &self.inner.reconfig
    }

    #[cfg(test)]
    pub(crate) fn data_dir(&self) -> &DataDir {
        &self.inner.disk
    }

    #[cfg(test)]
    pub(crate) fn inner_raft(&self) -> &Raft {
        &self.inner.raft
    }
}
