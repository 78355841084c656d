//! The only door to the replicated state: propose a command, look at the state, follow the
//! leadership. Cheap to clone.

mod payloads;
mod status;
mod transfer;

use std::collections::BTreeSet;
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
use wharf_machine::rows::Framed;
use wharf_machine::{AttributeChange, Machine, Outcome, Publication, Reject, version};

use super::alarms::Alarms;
use super::apply::changes::Changes;
use super::apply::ring::Ring;
use super::apply::{Raft, State};
pub use super::interface::{
    EffectBatch, Feed, FingerprintResult, Lane, Leader, ProposeError, Responder, Sink, Standing,
};
pub(crate) use super::membership::catch_up::Freshness;
use super::membership::reconfig::Reconfig;
use super::membership::rules;
use super::payloads::Payloads;
pub use super::payloads::Unreadable;
use super::proposals::proposer::Proposer;
use super::proposals::read_index::Reads;
use super::settings::Tuning;
pub use super::status::rejections::Refused;
pub use super::status::report::{Alarm, DiskStatus, MICROS_BUCKETS, MemberStatus, Metrics, Status};
use super::store::data_dir::DataDir;
use super::transport::network::{Channels, Purpose};
use super::transport::peers::Peers;
use super::types::TypeConfig;

/// See the module.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
}

/// What a handle reaches; put together by `raft::start`.
pub(super) struct Inner {
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) channels: Arc<Channels>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) state: Arc<State>,
    pub(super) reads: Arc<Reads>,
    pub(super) stamper: Arc<super::clock::Stamper>,
    pub(super) standing: watch::Receiver<Standing>,
    pub(super) effects: Mutex<Option<mpsc::Receiver<Feed>>>,
    pub(super) disk: Arc<DataDir>,
    pub(super) space: Arc<super::space::DiskSpace>,
    #[cfg(test)]
    pub(super) progress: Arc<super::transfer::progress::Progress>,
    pub(super) payloads: Arc<Payloads>,
    pub(super) alarms: Arc<Alarms>,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) reconfig: Arc<Reconfig>,
    pub(super) tuning: Tuning,
}

impl Handle {
    pub(super) fn new(inner: Inner) -> Self {
        Self { inner: Arc::new(inner) }
    }

    /// Proposes and waits for the outcome, at most `deadline`. On a node that does not lead:
    /// `NotLeader` at once.
    pub async fn propose(&self, lane: Lane, command: Command, deadline: Duration) -> Result<Outcome, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.send(lane, command, Responder::Oneshot(answer));
        match timeout(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(ProposeError::Unknown { why: "the node stopped" }),
            Err(_) => Err(ProposeError::Unknown { why: "the deadline passed before the write was committed" }),
        }
    }

    /// Proposes without waiting. The answer goes to `responder`, always, exactly once, also for
    /// errors.
    pub fn send(&self, lane: Lane, command: Command, responder: Responder) {
        if lane == Lane::Submit && mutant::is(Mutant::DeliverBeforeCommit) {
            self.inner.state.deliver_ahead(&command);
        }
        self.inner.proposer.send(lane, &command, responder);
    }

    /// Every member knows groups, unique keys, batches and dependencies. Once true, it stays true.
    pub fn knows_scheduling(&self) -> bool {
        self.inner.state.version.load(Ordering::Relaxed) >= version::SCHEDULING
    }

    /// Every member can apply commands in rows. Once true, it stays true.
    pub fn knows_rows(&self) -> bool {
        self.inner.state.version.load(Ordering::Relaxed) >= version::ROWS
    }

    /// [`Self::send`] for a command that is in rows already; see [`Self::knows_rows`].
    pub fn send_rows(&self, lane: Lane, command: Framed, responder: Responder) {
        self.inner.proposer.send_framed(lane, command, responder);
    }

    /// Waits until `lane` has room (backpressure for streams).
    pub async fn ready(&self, lane: Lane) {
        self.inner.proposer.ready(lane).await;
    }

    /// The same for a stream of submits, which lets calls pass.
    pub async fn ready_for_stream(&self) {
        self.inner.proposer.ready_for_stream().await;
    }

    /// Nothing new is taken: a quorum has disks without room.
    pub fn is_disk_full(&self) -> bool {
        self.inner.proposer.is_disk_full()
    }

    /// Whether a completion that stores, logs and frees so many bytes is accepted although the disks are full.
    pub(crate) fn admits_completion(&self, stores: u64, logs: u64, frees: u64) -> bool {
        self.inner.space.admits_completion(stores, logs, frees)
    }

    /// Like [`Self::admits_completion`], for what running jobs add without freeing anything.
    pub(crate) fn admits_growth(&self, bytes: u64) -> bool {
        self.inner.space.admits_growth(bytes)
    }

    #[cfg(test)]
    pub(super) fn progress(&self) -> &super::transfer::progress::Progress {
        &self.inner.progress
    }

    /// A linearizable read point: confirms leadership with a quorum (read index, never a lease)
    /// and waits until this node's state has it. `NotLeader` on followers.
    pub async fn read_barrier(&self, deadline: Duration) -> Result<(), ProposeError> {
        self.inner.reads.barrier(deadline).await
    }

    /// Looks at this node's own state. Must be short: apply waits meanwhile.
    pub fn view<R>(&self, look: impl FnOnce(&Machine) -> R) -> R {
        look(&self.inner.state.machine.read())
    }

    /// How many routes there are, without a look at the machine.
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
    pub(crate) fn has_version(&self, version: u32) -> bool {
        self.inner.state.version.load(Ordering::Relaxed) >= version
    }

    /// Raises the machine version even if it is held. Returns the members that keep it from going further.
    pub async fn finalize(&self) -> Result<Vec<NodeId>, rules::Error> {
        self.inner.reconfig.finalize().await
    }

    /// Some queue has a schema for its payloads. Cheap: every submit asks.
    pub fn knows_schemas(&self) -> bool {
        self.inner.state.schemas.load(Ordering::Acquire) > 0
    }

    /// Does work that may take long where it holds up nobody.
    pub async fn aside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ProposeError> {
        self.inner.state.blocking.run(work).await.map_err(|_| ProposeError::ShuttingDown)
    }

    /// Counts what the API refused in the place of the machine.
    pub fn count_refused(&self, reject: &Reject) {
        self.inner.state.counters.refused.reject(reject);
    }

    /// This node's standing, with changes.
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.inner.standing.clone()
    }

    /// The effect feed; there is one consumer (dispatch). Batches come only while this node leads.
    pub fn take_effects(&self) -> Option<mpsc::Receiver<Feed>> {
        self.inner.effects.lock().take()
    }

    /// What happened to packages lately, as this node applied it.
    pub fn changes(&self) -> &Arc<Changes> {
        &self.inner.state.changes
    }

    /// What happened to attributes lately, as this node applied it.
    pub fn attribute_changes(&self) -> &Arc<Ring<AttributeChange>> {
        &self.inner.state.attributes
    }

    /// What was published lately, while somebody listened.
    pub fn publications(&self) -> &Arc<Ring<Publication>> {
        &self.inner.state.publications
    }

    /// Whether somebody does: from the next entry on that is applied.
    pub fn listen(&self, listens: bool) {
        self.inner.state.listening.store(listens, Ordering::Release);
    }

    /// The cluster's id.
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

    /// This node's number.
    pub fn node(&self) -> NodeId {
        self.inner.peers.node
    }

    /// A connection to another node's peer listener for forwarded calls, made when first used.
    /// None: no such member, or this node itself.
    pub fn peer_channel(&self, node: NodeId) -> Option<Channel> {
        if node == self.node() {
            return None;
        }
        let member = self.inner.peers.member(node)?;
        Some(self.inner.channels.get(node, &member.peer_addr, Purpose::Forward))
    }

    /// The same for all other members, each with whether it has answered lately.
    pub fn peer_channels(&self) -> Vec<(Channel, bool)> {
        let members = self.inner.peers.members().into_iter();
        members.filter_map(|peer| Some((self.peer_channel(peer.node)?, peer.reachable))).collect()
    }

    /// Ends once nothing more is to be expected of `leader`: another node leads, and it has been silent for as long as it
    /// takes to be replaced for that. One that handed over still answers what it has.
    pub async fn given_up(self, leader: NodeId) {
        let mut standing = self.standing();
        let replaced = |standing: &Standing| standing.leader.as_ref().is_some_and(|now| now.node != leader);
        let mut last_word = None;
        while standing.wait_for(replaced).await.is_ok() {
            // Of one that is no member any more nothing is known: its time begins now.
            last_word = last_word.max(self.inner.peers.last_word(leader));
            let silent_at = *last_word.get_or_insert_with(Instant::now) + self.inner.tuning.patience().start;
            if silent_at <= Instant::now() {
                return;
            }
            sleep_until(silent_at).await;
        }
        // This node stops, which says nothing of that one.
        std::future::pending().await
    }

    /// Waits until this node's state has all that it had applied before a restart, and more: what
    /// the cluster has committed up to the end of its log. Needs a leader. False: not in time.
    pub async fn wait_recovered(&self, limit: Duration) -> bool {
        self.inner.raft.wait_for_recovery(Some(limit)).await.is_ok()
    }

    /// Adds the node that waits at `addr` as a learner; with `replace`, in the place of a node of that
    /// number that lost its data directory. False: it is a member already.
    pub async fn add_member(
        &self,
        node: NodeId,
        addr: &str,
        replace: bool,
        force: bool,
        deadline: Duration,
    ) -> Result<bool, rules::Error> {
        self.inner.reconfig.add(node, addr, replace, force, deadline).await
    }

    /// Makes learners that have caught up voters. False: all are voters already.
    pub async fn promote_members(&self, nodes: &BTreeSet<NodeId>, deadline: Duration) -> Result<bool, rules::Error> {
        self.inner.reconfig.promote(nodes, deadline).await
    }

    /// Removes members. If this node is one of them, it hands over and answers `NotLeader`: the next
    /// leader is to be asked.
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

    /// Whether the cluster goes on if `node` stops now, and why. Only the leader can tell.
    pub async fn safe_to_stop(&self, node: NodeId) -> Result<(bool, String), rules::Error> {
        self.inner.reconfig.safe_to_stop(node).await
    }

    /// This node waits for an operator to let it take part: no call can be served soon.
    pub fn stands_apart(&self) -> bool {
        self.inner.peers.stands_apart()
    }

    /// Why this node takes no part yet; None once it does.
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

    /// Writes a snapshot now; answers with its index.
    pub async fn take_snapshot(&self, deadline: Duration) -> Result<u64, ProposeError> {
        let raft = &self.inner.raft;
        let applied = raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
        let until = Instant::now() + deadline;
        loop {
            let before = raft.metrics().borrow_watched().snapshot;
            raft.trigger().snapshot().await.map_err(|_| ProposeError::ShuttingDown)?;
            // While one is being written Raft begins no other: then its end is not yet what was asked for.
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

    /// The latest fingerprint of this node's state (see `Effect::Fingerprint`), with changes.
    pub fn fingerprint(&self) -> watch::Receiver<Option<FingerprintResult>> {
        self.inner.state.fingerprint.subscribe()
    }

    /// Hands leadership over if this node has it, then stops Raft. Every proposal is answered.
    pub async fn shutdown(&self) {
        self.hand_over().await;
        self.halt().await;
    }

    /// Stops Raft as it is.
    pub async fn halt(&self) {
        self.inner.stopping.store(true, Ordering::Relaxed);
        self.inner.proposer.stop();
        // Its error is the core's end by panic, which the fatal channel tells too.
        let mut stopped = pin!(self.inner.raft.shutdown());
        let limit = Duration::from_millis(limits::SHUTDOWN_RAFT_MS);
        if timeout(limit, stopped.as_mut()).await.is_err() {
            // Raft hears nothing while its vote waits for room on a full disk. Only the log's end answers that.
            self.inner.disk.close();
            let _ = stopped.await;
        }
        self.inner.disk.close();
    }

    #[cfg(test)]
    pub(super) fn reconfig(&self) -> &Reconfig {
        &self.inner.reconfig
    }

    #[cfg(test)]
    pub(super) fn data_dir(&self) -> &DataDir {
        &self.inner.disk
    }

    #[cfg(test)]
    pub(super) fn inner_raft(&self) -> &Raft {
        &self.inner.raft
    }
}
