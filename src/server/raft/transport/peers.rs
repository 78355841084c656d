//! The peer table: this node's identity, and each member's address, health and last contact. It also builds and checks the
//! envelope that identifies both nodes in every peer call.
//!
//! A member is the process that responds at its address. While it does, requests from other processes with its incarnation are
//! rejected. The address is the one in the membership, unless `cluster::probes` has found the member elsewhere.
//!
//! Invariants: the table lags the log's membership by at most one metrics update. A peer's health is only what that peer itself
//! reported, with the time of receipt. No lock is held across an await.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;
use wharf_base::env::Env;
use wharf_base::proto::internal as pb;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{NodeId, Wall, limits};
use wharf_storage::acknowledged::Position;
use wharf_storage::data_dir::Storage;
use wharf_storage::identity::ClusterId;
use wharf_storage::space::SpaceStatus;

use super::eligibility::{Eligibility, Listing, position, position_to_proto};
use super::reversions::Acks;
use super::timeouts::{RoundTrips, Timeouts};
use crate::raft::common::clock::{Reading, SteadyClock};
use crate::raft::common::{Member, TimerClock, TypeConfig};

/// The health that a peer last reported.
#[derive(Clone, Copy, Debug)]
pub struct PeerHealth {
    pub clock: Reading,
    pub room: SpaceStatus,
    pub free_bytes: Option<u64>,
    /// It accepts no entries, for lack of disk space.
    pub is_paused: bool,
    pub machine_version: u32,
    /// How long its log flush had been running.
    pub stalled: Duration,
    /// The longest of its recent flushes, if several were slow.
    pub slow_flush: Duration,
    pub is_caught_up: bool,
    /// 0: none.
    pub memory_limit: u64,
    pub holds_version: bool,
    /// The index and hash of its latest state check.
    pub checked: (u64, u64),
    /// The process that answered.
    pub process: u64,
    /// Not 0 while it is stale.
    pub stale_token: u64,
    /// It should not be given the leadership. See `cluster::step_down`.
    pub has_stepped_down: bool,
    pub is_stopping: bool,
    /// The round trip within which it reaches a quorum.
    pub quorum_round_trip: Option<Duration>,
    pub at: Instant,
}

impl PeerHealth {
    /// Whether it reports nothing that would keep it from leading, or make it give up the leadership again.
    pub fn is_fit_to_lead(&self) -> bool {
        let has_good_disk = self.room == SpaceStatus::Ok && self.slow_flush.max(self.stalled).is_zero();
        has_good_disk && self.quorum_round_trip.is_some() && !self.has_stepped_down && !self.is_stopping
    }
}

#[derive(Default)]
struct Peer {
    member: Option<Member>,
    voter: bool,
    heard: Option<PeerHealth>,
    last_response: Option<Instant>,
    round_trips: RoundTrips,
    /// When the last request from it arrived.
    last_request: Option<Instant>,
    /// When it last sent a heartbeat as a leader that has a quorum.
    last_heartbeat: Option<Instant>,
    /// The addresses that it last advertised.
    advertised: Option<Member>,
    /// The number of open append streams from it.
    inbound: u32,
    /// Where it answers, if not at the membership's address.
    found_at: Option<String>,
    /// Another address that it may have. Nothing but a probe is sent there.
    announced: Option<String>,
    /// Another process has sent a request in its name since its last answer.
    is_disputed: bool,
    /// A node with an empty data directory has answered at its address since its last answer.
    is_wiped: bool,
    /// When a copy of it last reported itself, and the copy's address.
    copy: Option<(Instant, String)>,
    confirmation: Option<pb::Confirmation>,
}

impl Peer {
    fn last_contact(&self) -> Option<Instant> {
        self.last_request.max(self.last_response)
    }

    fn answers(&self) -> bool {
        let within = Timeouts::new(self.round_trips.estimate()).of(limits::PEER_REACHABLE_MS);
        self.last_response.is_some_and(|at| at.elapsed() < within)
    }

    fn round_trip(&self) -> Option<Duration> {
        self.round_trips.estimate().filter(|_| self.answers())
    }

    fn is(&self, incarnation: u64) -> bool {
        self.member.as_ref().is_some_and(|member| member.incarnation == incarnation)
    }

    fn process(&self) -> u64 {
        self.heard.map_or(0, |heard| heard.process)
    }

    /// The member, with the peer address that is in use.
    fn located(&self) -> Option<Member> {
        let member = self.member.clone()?;
        Some(Member { peer_addr: self.found_at.clone().unwrap_or(member.peer_addr), ..member })
    }
}

#[derive(Clone, Debug)]
pub struct PeerView {
    pub node: NodeId,
    pub member: Member,
    pub voter: bool,
    pub heard: Option<PeerHealth>,
    pub reachable: bool,
    /// None if it does not answer, or has not been measured yet.
    pub round_trip: Option<Duration>,
    /// The addresses that it last advertised, which may differ from the membership's.
    pub advertised: Option<Member>,
}

impl PeerView {
    pub fn has_slow_disk(&self) -> bool {
        self.reachable && self.heard.is_some_and(|heard| !heard.slow_flush.max(heard.stalled).is_zero())
    }

    pub fn is_out_of_space(&self) -> bool {
        self.heard.is_some_and(|heard| heard.is_paused || heard.room == SpaceStatus::Full)
    }

    /// How long its log flush had been running when it was last heard.
    pub fn stalled(&self) -> Duration {
        self.heard.map_or(Duration::ZERO, |heard| heard.stalled)
    }
}

/// The peer table, which the network, the peer service and the background tasks share.
pub struct Peers {
    pub node: NodeId,
    pub own: Member,
    pub clock: SteadyClock,
    pub timers: TimerClock,
    pub acks: Acks,
    pub eligibility: Eligibility,
    /// A member's position has risen, and should be saved.
    pub position_raised: Notify,
    /// A member should be probed now, to learn which process it is.
    pub disputed: Notify,
    /// Raft regards this node as the leader, but no quorum answers it.
    pub lacks_quorum: AtomicBool,
    env: Env,
    /// The health that this node reports, apart from its clock and process.
    health: Mutex<pb::Health>,
    /// Stores the cluster id and the members' acknowledged positions.
    home: Arc<Storage>,
    machine_version: u32,
    cluster_id: Mutex<Bytes>,
    table: Mutex<BTreeMap<NodeId, Peer>>,
    /// Log index of the membership that the table follows.
    members_at: AtomicU64,
    /// Why this node is not yet part of a cluster, and what to do about it.
    waiting: Mutex<Option<String>>,
    needs_operator: AtomicBool,
    /// The incarnation that a cluster expected of this node, if that differs from its own. Otherwise 0.
    mistaken: watch::Sender<u64>,
    /// That cluster's leader has called too.
    pub is_called_by_leader: AtomicBool,
    /// The peer whose append stream broke last. The failover task takes it.
    lost: Mutex<Option<NodeId>>,
    pub(crate) lost_notify: Notify,
}

impl Peers {
    pub fn new(node: NodeId, own: Member, home: Arc<Storage>, machine_version: u32, env: Env) -> Self {
        let cluster_id = home.identity().cluster.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.0));
        Self {
            node,
            own,
            clock: SteadyClock::new(Arc::clone(&env.clock)),
            timers: TimerClock::new(),
            acks: Acks::default(),
            eligibility: Eligibility::new(Arc::clone(&home), Arc::clone(&env.random)),
            position_raised: Notify::new(),
            disputed: Notify::new(),
            lacks_quorum: AtomicBool::new(false),
            env,
            health: Mutex::new(pb::Health { machine_version, ..pb::Health::default() }),
            home,
            machine_version,
            cluster_id: Mutex::new(cluster_id),
            table: Mutex::default(),
            members_at: AtomicU64::new(0),
            waiting: Mutex::default(),
            needs_operator: AtomicBool::new(false),
            mistaken: watch::Sender::new(0),
            is_called_by_leader: AtomicBool::new(false),
            lost: Mutex::new(None),
            lost_notify: Notify::new(),
        }
    }

    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Empty until the node belongs to a cluster.
    pub fn cluster_id(&self) -> Bytes {
        self.cluster_id.lock().clone()
    }

    /// Joins this cluster. The id is durable when this returns.
    pub fn adopt_cluster(&self, cluster_id: &Bytes) -> io::Result<()> {
        let mut own = self.cluster_id.lock();
        if *own == *cluster_id {
            return Ok(());
        }
        if !own.is_empty() {
            return Err(io::Error::other("the node belongs to another cluster"));
        }
        let id = ClusterId::try_from(&cluster_id[..]).map_err(io::Error::other)?;
        self.home.join(id).map_err(io::Error::other)?;
        *own = cluster_id.clone();
        Ok(())
    }

    pub fn machine_version(&self) -> u32 {
        self.machine_version
    }

    /// Why this node is not yet part of a cluster, or `None` once it is.
    pub fn waiting(&self) -> Option<String> {
        self.waiting.lock().clone()
    }

    /// Whether this node is waiting for an operator, and not merely for other nodes to start.
    pub fn needs_operator(&self) -> bool {
        self.needs_operator.load(Ordering::Relaxed)
    }

    pub fn set_needs_operator(&self, needs_operator: bool) {
        self.needs_operator.store(needs_operator, Ordering::Relaxed);
    }

    /// Returns whether the reason has changed.
    pub fn set_waiting(&self, why: Option<String>) -> bool {
        let mut waiting = self.waiting.lock();
        let has_changed = *waiting != why;
        *waiting = why;
        has_changed
    }

    /// Records the incarnation that a caller expects of this node, unless that is unknown (0) or correct.
    pub fn mistaken_for(&self, incarnation: u64) {
        if incarnation != 0 && incarnation != self.own.incarnation {
            self.mistaken.send_if_modified(|known| std::mem::replace(known, incarnation) != incarnation);
        }
    }

    /// Like [`Self::check`], for a request that only a leader sends.
    pub fn check_leader(&self, envelope: Option<pb::Envelope>) -> Result<NodeId, Status> {
        if let Some(envelope) = envelope.as_ref().filter(|envelope| envelope.to_node == self.node) {
            self.mistaken_by_leader(envelope.to_incarnation);
        }
        self.check(envelope)
    }

    /// Like [`Self::mistaken_for`], for a caller that leads its cluster, or speaks for its leader by being caught up with it.
    pub fn mistaken_by_leader(&self, incarnation: u64) {
        if incarnation != 0
            && incarnation != self.own.incarnation
            && !self.is_called_by_leader.swap(true, Ordering::Relaxed)
        {
            self.mistaken.send_replace(incarnation);
        }
    }

    pub fn mistaken(&self) -> watch::Receiver<u64> {
        self.mistaken.subscribe()
    }

    /// The advice for the operator, if a cluster knows this node's id with a different data directory.
    pub fn refused(&self) -> Option<String> {
        let known = *self.mistaken.borrow();
        (known != 0).then(|| rejoin_advice(self.node, self.own.incarnation, known, &self.own.peer_addr))
    }

    pub fn room(&self) -> SpaceStatus {
        SpaceStatus::of(self.health.lock().disk)
    }

    pub fn report(&self, change: impl FnOnce(&mut pb::Health)) {
        change(&mut self.health.lock());
    }

    pub fn health(&self) -> pb::Health {
        let Reading { system, steady } = self.clock.read();
        let steady_wall_ms = if steady == system { 0 } else { steady.0 };
        let process = Some(self.eligibility.process());
        pb::Health { wall_ms: system.0, steady_wall_ms, process, ..*self.health.lock() }
    }

    /// Records a peer's response and health. A late response from an earlier incarnation is ignored.
    pub fn record_response(&self, node: NodeId, incarnation: u64, health: Option<pb::Health>) {
        let now = Instant::now();
        let mut table = self.table.lock();
        let Some(peer) = table.get_mut(&node).filter(|peer| peer.is(incarnation)) else { return };
        (peer.last_response, peer.is_disputed, peer.is_wiped) = (Some(now), false, false);
        if let Some(health) = health {
            let process = health.process.unwrap_or_default();
            if process.id != peer.process() {
                peer.advertised = None;
            }
            if let Some(reached) = process.position {
                self.record_position(incarnation, position(reached));
            }
            let steady = if health.steady_wall_ms == 0 { health.wall_ms } else { health.steady_wall_ms };
            peer.heard = Some(PeerHealth {
                clock: Reading { system: Wall(health.wall_ms), steady: Wall(steady) },
                stalled: Duration::from_millis(health.stalled_ms),
                slow_flush: Duration::from_millis(health.slow_flush_ms),
                is_caught_up: health.is_caught_up,
                memory_limit: health.memory_limit,
                holds_version: health.holds_version,
                checked: (health.checked_index, health.checked_hash),
                room: SpaceStatus::of(health.disk),
                free_bytes: health.free_bytes,
                is_paused: health.is_paused,
                machine_version: health.machine_version,
                process: process.id,
                stale_token: process.stale_token,
                has_stepped_down: health.has_stepped_down,
                is_stopping: health.is_stopping,
                quorum_round_trip: health.quorum_round_trip_us.map(Duration::from_micros),
                at: now,
            });
        }
    }

    /// Records how long a heartbeat or a probe took.
    pub fn record_round_trip(&self, node: NodeId, took: Duration) {
        self.table.lock().entry(node).and_modify(|peer| peer.round_trips.record(took));
    }

    /// The timeouts for calls to this node, by its last known round trip.
    pub fn timeouts(&self, node: NodeId) -> Timeouts {
        Timeouts::new(self.table.lock().get(&node).and_then(|peer| peer.round_trips.estimate()))
    }

    /// The timeouts for elections, by the most distant voter that answers.
    pub fn voter_timeouts(&self) -> Timeouts {
        Timeouts::new(self.table.lock().values().filter(|peer| peer.voter).filter_map(Peer::round_trip).max())
    }

    /// The round trip within which a majority of the voters answers, including this node.
    pub fn quorum_round_trip(&self) -> Option<Duration> {
        let table = self.table.lock();
        let voters = || table.iter().filter(|(_, peer)| peer.voter);
        let round_trip =
            |(node, peer): (&NodeId, &Peer)| if *node == self.node { Some(Duration::ZERO) } else { peer.round_trip() };
        let mut round_trips: Vec<_> = voters().filter_map(round_trip).collect();
        round_trips.sort_unstable();
        round_trips.get(voters().count() / 2).copied()
    }

    /// Records that the member with this incarnation has made this position durable.
    pub fn record_position(&self, incarnation: u64, position: Position) {
        if incarnation != self.own.incarnation && self.home.acknowledged.raise(incarnation, position) {
            self.position_raised.notify_one();
        }
    }

    /// The position that a member must have.
    pub fn acknowledged(&self, incarnation: u64) -> Option<pb::Acknowledged> {
        let position = self.home.acknowledged.get(incarnation).filter(|_| incarnation != self.own.incarnation)?;
        Some(pb::Acknowledged { position: Some(position_to_proto(position)), voters: self.voter_count() })
    }

    /// Checks this node against what a peer remembers of it. Of two voters none needs to abstain, because every quorum includes
    /// the other.
    pub fn compare(&self, acknowledged: Option<pb::Acknowledged>) {
        let matters = |acknowledged: &pb::Acknowledged| acknowledged.voters != 2 || self.voter_count() != 2;
        self.eligibility.compare(acknowledged.filter(matters).and_then(|acknowledged| acknowledged.position));
    }

    pub fn voter_count(&self) -> u32 {
        self.table.lock().values().filter(|peer| peer.voter).count() as u32
    }

    /// The stale members that have no confirmation for this term, with their tokens.
    pub fn unconfirmed(&self, term: u64) -> Vec<(NodeId, u64)> {
        let waits = |(node, peer): (&NodeId, &Peer)| {
            let token = peer.heard.map(|heard| heard.stale_token).filter(|token| *token != 0)?;
            let is_current = |given: pb::Confirmation| {
                given.stale_token == token && given.position.is_some_and(|at| at.term == term)
            };
            (!peer.confirmation.is_some_and(is_current)).then_some((*node, token))
        };
        self.table.lock().iter().filter_map(waits).collect()
    }

    pub fn set_confirmation(&self, node: NodeId, confirmation: pb::Confirmation) {
        self.table.lock().entry(node).and_modify(|peer| peer.confirmation = Some(confirmation));
    }

    pub fn record_request(&self, node: NodeId) {
        self.table.lock().entry(node).and_modify(|peer| peer.last_request = Some(Instant::now()));
    }

    pub fn record_heartbeat(&self, node: NodeId) {
        self.table.lock().entry(node).and_modify(|peer| peer.last_heartbeat = Some(Instant::now()));
    }

    pub fn last_heartbeat(&self, node: NodeId) -> Option<Instant> {
        self.table.lock().get(&node)?.last_heartbeat
    }

    pub fn record_wiped(&self, node: NodeId) {
        self.table.lock().entry(node).and_modify(|peer| peer.is_wiped = true);
    }

    /// Whether this member has lost everything that it acknowledged.
    pub fn is_wiped(&self, node: NodeId) -> bool {
        self.table.lock().get(&node).is_some_and(|peer| peer.is_wiped)
    }

    /// Whether this member has answered a call recently.
    pub fn answers(&self, node: NodeId) -> bool {
        self.table.lock().get(&node).is_some_and(Peer::answers)
    }

    /// When the last request or response from this node arrived.
    pub fn last_contact(&self, node: NodeId) -> Option<Instant> {
        self.table.lock().get(&node).and_then(Peer::last_contact)
    }

    /// The latest time by which a majority of the voters, including this node, had been in contact.
    pub fn last_quorum_contact(&self) -> Option<Instant> {
        let table = self.table.lock();
        let contact = |(node, peer): (&NodeId, &Peer)| {
            if *node == self.node { Some(Instant::now()) } else { peer.last_contact() }
        };
        let mut contacts: Vec<_> = table.iter().filter(|(_, peer)| peer.voter).map(contact).collect();
        contacts.sort_unstable();
        *contacts.iter().nth_back(contacts.len() / 2)?
    }

    /// Records the address at which a member responded, and those that it advertises. Call it after [`Peers::record_response`].
    pub fn found(&self, node: NodeId, addr: &str, member: Member) {
        if let Some(peer) = self.table.lock().get_mut(&node).filter(|peer| peer.is(member.incarnation)) {
            let is_elsewhere = peer.member.as_ref().is_some_and(|known| known.peer_addr != addr);
            (peer.found_at, peer.advertised) = (is_elsewhere.then(|| addr.to_owned()), Some(member));
        }
    }

    /// A member may be at this address. It is tried once the member stops answering.
    pub fn announce(&self, node: NodeId, incarnation: u64, addr: &str) {
        if let Some(peer) = self.table.lock().get_mut(&node).filter(|peer| peer.is(incarnation)) {
            peer.announced = Some(addr.to_owned());
        }
    }

    /// Records the addresses that a probe's sender advertises. They are trusted only from the process that responds as the
    /// member.
    pub fn introduced(&self, node: NodeId, process: u64, member: Member, is_copy: bool) {
        let mut table = self.table.lock();
        let Some(peer) = table.get_mut(&node).filter(|peer| peer.is(member.incarnation)) else { return };
        peer.announced = Some(member.peer_addr.clone());
        if is_copy {
            peer.copy = Some((Instant::now(), member.peer_addr));
        } else if peer.process() == process
            && (process != 0 || peer.located().is_some_and(|now| now.peer_addr == member.peer_addr))
        {
            peer.advertised = Some(member);
        }
    }

    /// The addresses at which to probe a member, in order of preference. The list is empty if no probe is due.
    pub fn addresses_to_probe(&self, node: NodeId, heard_within: Duration, configured: Option<&str>) -> Vec<String> {
        let table = self.table.lock();
        let is_due =
            |peer: &&Peer| peer.is_disputed || peer.heard.is_none_or(|heard| heard.at.elapsed() >= heard_within);
        let Some((peer, member)) = table.get(&node).filter(is_due).and_then(|peer| Some((peer, peer.member.as_ref()?)))
        else {
            return Vec::new();
        };
        let mut addrs = Vec::new();
        let others = [configured, peer.announced.as_deref()].map(|addr| addr.filter(|_| !peer.answers()));
        for addr in [Some(&*member.peer_addr), peer.found_at.as_deref()].into_iter().chain(others).flatten() {
            if !addrs.iter().any(|known| known == addr) {
                addrs.push(addr.to_owned());
            }
        }
        addrs
    }

    /// Where the other members have answered recently. Only the membership's address shows `asker` that it is a copy.
    pub fn locations(&self, asker: NodeId) -> Vec<pb::Location> {
        let locate = |(node, peer): (&NodeId, &Peer)| {
            let counts = peer.answers() && (*node != asker || peer.found_at.is_none());
            let Member { peer_addr, incarnation, .. } = peer.located().filter(|_| counts)?;
            Some(pb::Location { node: *node, incarnation, peer_addr, process: peer.process() })
        };
        self.table.lock().iter().filter_map(locate).collect()
    }

    /// The members of which a copy has reported itself within this time, with the copy's address.
    pub fn copies(&self, within: Duration) -> Vec<(NodeId, String)> {
        let recent = |(node, peer): (&NodeId, &Peer)| {
            peer.copy.clone().filter(|(at, _)| at.elapsed() < within).map(|(_, addr)| (*node, addr))
        };
        self.table.lock().iter().filter_map(recent).collect()
    }

    /// Updates the table and this node's eligibility from Raft's membership.
    pub fn follow(&self, view: &RaftServerMetrics<TypeConfig>) {
        let membership = view.membership_config.membership();
        let voters: Vec<_> = membership.voter_ids().collect();
        let at = view.membership_config.log_id().as_ref().map_or(0, |log_id| log_id.index);
        self.set_members(at, membership.nodes().map(|(node, member)| (*node, &**member, voters.contains(node))));
        // Raft lets a removed voter campaign until its removal is committed.
        let listed =
            membership.get_node(&self.node).or(view.committed_membership_config.membership().get_node(&self.node));
        self.eligibility.set_listing(match listed {
            None => Listing::Absent,
            Some(member) if member.incarnation == self.own.incarnation => Listing::Own,
            Some(_) => Listing::Predecessor,
        });
    }

    /// Sets the effective membership, which is from log index `at`. A member with a new incarnation gets a fresh entry.
    pub fn set_members<'a>(&self, at: u64, members: impl Iterator<Item = (NodeId, &'a Member, bool)>) {
        let mut table = self.table.lock();
        self.members_at.store(at, Ordering::Relaxed);
        let mut before = BTreeMap::new();
        for (node, peer) in table.iter_mut() {
            before.insert(*node, peer.member.take());
            peer.voter = false;
        }
        for (node, member, voter) in members {
            let peer = table.entry(node).or_default();
            let known = before.get(&node).and_then(Option::as_ref);
            if known.is_none_or(|known| known.incarnation != member.incarnation) {
                *peer = Peer { last_request: peer.last_request, inbound: peer.inbound, ..Peer::default() };
            } else if known.is_some_and(|known| known.peer_addr != member.peer_addr) {
                peer.found_at = None;
            }
            peer.member = Some(member.clone());
            peer.voter = voter;
        }
        table.retain(|_, peer| peer.member.is_some() || peer.inbound > 0);
    }

    /// A member, with the peer address that is in use.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.table.lock().get(&node).and_then(Peer::located)
    }

    /// How many voters a quorum can do without, or 0 if `node` is not a voter.
    pub fn spare_voters(&self, node: NodeId) -> usize {
        let table = self.table.lock();
        let voters = table.values().filter(|peer| peer.voter).count();
        if table.get(&node).is_some_and(|peer| peer.voter) { (voters - 1) / 2 } else { 0 }
    }

    pub fn members(&self) -> Vec<PeerView> {
        let table = self.table.lock();
        let view = |(node, peer): (&NodeId, &Peer)| {
            let member = peer.located()?;
            let reachable = *node == self.node || peer.inbound > 0 || peer.answers();
            Some(PeerView {
                node: *node,
                member,
                voter: peer.voter,
                heard: peer.heard,
                reachable,
                round_trip: peer.round_trip(),
                advertised: peer.advertised.clone(),
            })
        };
        table.iter().filter_map(view).collect()
    }

    /// The voters and their health, ordered by id. Every batch calls this, so it copies no addresses.
    pub fn voters(&self) -> Vec<(NodeId, Option<PeerHealth>)> {
        let table = self.table.lock();
        table.iter().filter(|(_, peer)| peer.voter).map(|(node, peer)| (*node, peer.heard)).collect()
    }

    /// Whether an append stream from `node` is open.
    pub fn has_stream_from(&self, node: NodeId) -> bool {
        self.table.lock().get(&node).is_some_and(|peer| peer.inbound > 0)
    }

    /// Registers an append stream from `node` until the guard is dropped.
    pub fn inbound(self: &Arc<Self>, node: NodeId) -> Inbound {
        self.table.lock().entry(node).or_default().inbound += 1;
        Inbound { peers: Arc::clone(self), node, broken: false }
    }

    pub(crate) fn take_lost(&self) -> Option<NodeId> {
        self.lost.lock().take()
    }

    /// The envelope for a request to `to`, which is expected to have this incarnation.
    pub fn envelope(&self, to: NodeId, incarnation: u64) -> pb::Envelope {
        let is_stale = |peer: &&Peer| peer.heard.is_some_and(|heard| heard.stale_token != 0);
        let confirmation = self.table.lock().get(&to).filter(is_stale).and_then(|peer| peer.confirmation);
        pb::Envelope {
            cluster_id: self.cluster_id(),
            from_node: self.node,
            from_incarnation: self.own.incarnation,
            to_node: to,
            to_incarnation: incarnation,
            known_at: self.known_at(),
            sender: Some(self.eligibility.process()),
            acknowledged: self.acknowledged(incarnation),
            confirmation,
            prev_checksum: 0,
        }
    }

    /// The log index of the current membership if it lists this node's incarnation, and otherwise 0.
    fn known_at(&self) -> u64 {
        let table = self.table.lock();
        let knows = |member: &Member| member.incarnation == self.own.incarnation;
        let known = table.get(&self.node).and_then(|own| own.member.as_ref()).is_some_and(knows);
        if known { self.members_at.load(Ordering::Relaxed) } else { 0 }
    }

    /// Verifies a request's recipient, sender and cluster, and returns the sender. A node that has no cluster yet adopts that of
    /// a sender which knows its incarnation.
    ///
    /// A sender with an unexpected incarnation is accepted if a later membership lists it. It was then replaced while this node
    /// was behind, and may be the leader that delivers that membership. A wiped node has no such membership.
    pub fn check(&self, envelope: Option<pb::Envelope>) -> Result<NodeId, Status> {
        let envelope = envelope.ok_or_else(|| Status::invalid_argument("no envelope"))?;
        let me = self.node;
        if envelope.to_node != me {
            let meant = envelope.to_node;
            return Err(Status::failed_precondition(format!(
                "this is node {me}, not node {meant}: check the peer addresses in the configuration"
            )));
        }
        if envelope.to_incarnation != self.own.incarnation {
            let (own, known) = (self.own.incarnation, envelope.to_incarnation);
            self.mistaken_for(known);
            return Err(Status::failed_precondition(rejoin_advice(me, own, known, &self.own.peer_addr)));
        }
        let known = self.member(envelope.from_node);
        if let Some(known) = known
            && known.incarnation != envelope.from_incarnation
            && envelope.known_at <= self.members_at.load(Ordering::Relaxed)
            && !mutant::is(Mutant::AcceptWipedPeer)
        {
            return Err(Status::failed_precondition(rejoin_advice(
                envelope.from_node,
                envelope.from_incarnation,
                known.incarnation,
                &known.peer_addr,
            )));
        }
        let own = self.cluster_id();
        if own.is_empty() && !envelope.cluster_id.is_empty() {
            self.adopt_cluster(&envelope.cluster_id)
                .map_err(|error| Status::unavailable(format!("cannot persist the cluster id: {error}")))?;
            tracing::info!(from = envelope.from_node, "joined the cluster");
        } else if own != envelope.cluster_id {
            return Err(Status::failed_precondition(format!(
                "node {me} belongs to a different cluster than node {}: check the peer addresses",
                envelope.from_node
            )));
        }
        self.check_process(&envelope)?;
        Ok(envelope.from_node)
    }

    /// Rejects a sender while another process responds as that member. Otherwise records what it reports.
    pub fn check_process(&self, envelope: &pb::Envelope) -> Result<(), Status> {
        let (from, sender) = (envelope.from_node, envelope.sender.unwrap_or_default());
        if let Some(peer) = self.table.lock().get_mut(&from).filter(|peer| peer.is(envelope.from_incarnation)) {
            if peer.process() != sender.id && peer.answers() {
                // It may only have restarted, which the next answer will show.
                peer.is_disputed = true;
                self.disputed.notify_waiters();
                return Err(Status::unavailable(format!("another process answers as node {from}")));
            }
            if let Some(reached) = sender.position.filter(|_| peer.process() == sender.id) {
                self.record_position(envelope.from_incarnation, position(reached));
            }
        }
        self.record_request(from);
        if envelope.to_incarnation == self.own.incarnation {
            self.compare(envelope.acknowledged);
            envelope.confirmation.into_iter().for_each(|confirmation| self.eligibility.confirm(confirmation));
        }
        Ok(())
    }
}

/// The error message for a node whose data directory was wiped.
pub(crate) fn rejoin_advice(node: NodeId, actual: u64, known: u64, addr: &str) -> String {
    format!(
        "node {node} has a new data directory (incarnation {actual:016x}, expected {known:016x}). It has lost writes \
         that it acknowledged, so it cannot vote. To add it again, run: wharf cluster replace {node} --peer {addr}"
    )
}

pub struct Inbound {
    peers: Arc<Peers>,
    node: NodeId,
    broken: bool,
}

impl Inbound {
    pub fn record_request(&self) {
        self.peers.record_request(self.node);
    }

    /// Marks the stream as broken, as opposed to closed by its sender.
    pub fn broke(&mut self) {
        self.broken = true;
    }
}

impl Drop for Inbound {
    fn drop(&mut self) {
        if let Some(peer) = self.peers.table.lock().get_mut(&self.node) {
            peer.inbound = peer.inbound.saturating_sub(1);
        }
        if self.broken {
            *self.peers.lost.lock() = Some(self.node);
            self.peers.lost_notify.notify_one();
        }
    }
}

/// A data directory in memory.
#[cfg(test)]
pub(crate) fn home(node: NodeId, incarnation: u64) -> Arc<Storage> {
    use wharf_storage::disk::SimDisk;
    use wharf_storage::wal::{Flusher, Options};
    let options = Options { flusher: Flusher::Inline, ..Options::default() };
    let dir = std::path::Path::new("/data");
    Arc::new(Storage::open(Arc::new(SimDisk::new()), dir, node, incarnation, options).expect("a new disk"))
}

#[cfg(test)]
mod tests;
