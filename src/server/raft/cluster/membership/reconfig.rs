//! Executes membership changes on the leader. [`super::rules`] decides which are allowed.
//!
//! A change of voters takes two log entries: a joint configuration, and then the new one alone. openraft leaves the second entry
//! to the caller, so a leader that dies between them leaves the cluster in the joint configuration. If the first entry was
//! committed, the next leader finishes the change. If the next leader does not have that entry, the change is undone.
//!
//! The members' settings (priority and standby) are in the state machine. They are written before the membership entries that
//! they belong to, so a new standby is never an ordinary learner.
//!
//! Invariants:
//! - A lock allows one change at a time, and none starts before the previous one is committed.
//! - A change is abandoned when the leadership that started it ends.
//! - A removed voter does not remain as a learner. openraft remembers a member's log position, which would be wrong for a later
//!   node with the same id.
//! - A member's addresses are updated only once it responds at the new one. Its incarnation never changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};
use tokio::time::{sleep, timeout};
use wharf_base::proto::internal as pb;
use wharf_base::types::{NodeId, limits};
use wharf_machine::command::{Command, MemberSettings, Op, RaiseVersion, SetMemberSettings};

use super::bootstrap;
use super::catch_up::CatchUp;
use super::rules::{Add, Error, Newcomer, Rank, Remove, Seen, View};
use crate::raft::apply::{Raft, State};
use crate::raft::common::{Lane, Member, ProposeError, Responder, Standing, TypeConfig};
use crate::raft::proposals::Proposer;
use crate::raft::transport::{Channels, PeerView, Peers, Purpose};

type Change = ChangeMembers<NodeId, Arc<Member>>;

/// What a node is added as.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Joining {
    Learner,
    Standby,
    /// A learner that takes the place of the member with its id.
    Replacement {
        force: bool,
    },
}

/// How often the leader checks for an interrupted change, a moved member, or a machine version that can be raised.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A peer's reported version is ignored once it is this old.
const VERSION_STALE: Duration = Duration::from_millis(limits::PEER_CLOCK_STALE_MS);

/// Larger than a jumbo frame.
pub(crate) const LARGE_PROBE_BYTES: usize = 10_000;
static PADDING: [u8; LARGE_PROBE_BYTES] = [0; LARGE_PROBE_BYTES];

pub struct Reconfig {
    pub raft: Raft,
    pub catch_up: Arc<CatchUp>,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    pub proposer: Arc<Proposer>,
    pub state: Arc<State>,
    pub standing: watch::Receiver<Standing>,
    /// Held for the duration of a change.
    pub change_lock: Arc<tokio::sync::Mutex<()>>,
    /// The members that did not answer the latest large probe.
    pub(crate) lost_probes: Mutex<BTreeSet<NodeId>>,
}

/// Permission to make one membership change in this term.
struct ChangePermit {
    term: u64,
    view: View,
    lock: OwnedMutexGuard<()>,
    /// The settings to store before the change's membership entries.
    settings: Option<BTreeMap<NodeId, MemberSettings>>,
}

impl ChangePermit {
    /// Marks the members that did not respond to the latest probe as unreachable.
    fn among(mut self, answering: &Answers) -> Self {
        self.view.only(&incarnations(answering));
        self
    }

    /// Adds settings to the change, unless the nodes already have them.
    fn with_settings(mut self, changes: Vec<(NodeId, MemberSettings)>) -> Self {
        if changes.iter().any(|(node, settings)| self.view.settings_of(*node) != *settings) {
            self.settings = Some(self.view.settings_with(changes));
        }
        self
    }
}

/// The members that have just answered a probe.
type Answers = BTreeMap<NodeId, pb::ProbeResponse>;

fn incarnations(answers: &Answers) -> BTreeMap<NodeId, u64> {
    answers.iter().map(|(node, answer)| (*node, answer.incarnation)).collect()
}

impl Reconfig {
    /// Adds the node that is waiting at `addr`. Returns false if it is already such a member, in which case its address is updated
    /// if it has moved.
    pub(crate) async fn add(&self, node: NodeId, addr: &str, joining: Joining, limit: Duration) -> Result<bool, Error> {
        let (replace, force) = match joining {
            Joining::Replacement { force } => (true, force),
            Joining::Learner | Joining::Standby => (false, false),
        };
        self.term()?;
        let newcomer = self.probe_newcomer(node, addr).await?;
        // A member that moved before it received a membership cannot announce its new address itself.
        self.peers.announce(node, newcomer.member.incarnation, &newcomer.member.peer_addr);
        let answering = self.answering().await;
        let permit = self.begin()?.among(&answering);
        let settings = permit.view.settings_to_add(node, replace, joining == Joining::Standby);
        let (permit, state_version) = (permit.with_settings(vec![(node, settings)]), self.state_version());
        let learner = |member| ChangeMembers::AddNodes(BTreeMap::from([(node, member)]));
        let member = Arc::new(newcomer.member.clone());
        let steps = match permit.view.add(&newcomer, state_version, replace, force)? {
            Add::Nothing if permit.settings.is_none() => return Ok(false),
            Add::Nothing => Vec::new(),
            Add::Learner => {
                // A cluster that has lost a voter needs another at once.
                if !replace && permit.view.is_whole() {
                    self.check_founders(&answering)?;
                }
                vec![learner(member)]
            }
            Add::Replace { voter: true } => vec![ChangeMembers::RemoveVoters([node].into()), learner(member)],
            Add::Replace { voter: false } => vec![ChangeMembers::RemoveNodes([node].into()), learner(member)],
        };
        tracing::info!(node, addr = newcomer.member.peer_addr, replace, settings.standby, "adding a learner");
        self.execute(permit, steps, limit).await?;
        Ok(true)
    }

    /// Fails if a member would form a second cluster after losing its disk.
    fn check_founders(&self, answering: &Answers) -> Result<(), Error> {
        let others = answering.iter().filter_map(|(node, answer)| Some((*node, answer.health?)));
        match others.chain([(self.peers.node, self.peers.health())]).find(|(_, health)| health.forms_alone) {
            Some((node, _)) => Err(Error::FormsAlone(node)),
            None => Ok(()),
        }
    }

    /// Promotes learners to voters in one change. Returns false if all are already voters.
    pub async fn promote(&self, nodes: &BTreeSet<NodeId>, limit: Duration) -> Result<bool, Error> {
        self.term()?;
        let answering = self.answering().await;
        let permit = self.begin()?.among(&answering);
        let learners = permit.view.promote(nodes)?;
        if learners.is_empty() {
            return Ok(false);
        }
        tracing::info!(nodes = ?learners, "promoting learners to voters");
        let as_voter = |node: &NodeId| (*node, MemberSettings { standby: false, ..permit.view.settings_of(*node) });
        let settings = learners.iter().map(as_voter).collect();
        self.execute(permit.with_settings(settings), vec![ChangeMembers::AddVoterIds(learners)], limit).await?;
        Ok(true)
    }

    /// Commits the priority even if it is unchanged, because only a commit shows that this node still leads.
    pub(crate) async fn set_priority(&self, node: NodeId, priority: u32, limit: Duration) -> Result<(), Error> {
        let permit = self.begin()?;
        if !permit.view.members.contains_key(&node) {
            return Err(Error::NoMember(node));
        }
        tracing::info!(node, priority, "setting a member's priority");
        let settings =
            permit.view.settings_with([(node, MemberSettings { priority, ..permit.view.settings_of(node) })]);
        self.execute(ChangePermit { settings: Some(settings), ..permit }, Vec::new(), limit).await
    }

    /// Removes members in one change. If this node is among them, it only returns the node that should take over as the leader.
    pub async fn remove(
        &self,
        nodes: &BTreeSet<NodeId>,
        force: bool,
        limit: Duration,
    ) -> Result<Option<NodeId>, Error> {
        self.term()?;
        let answering = self.answering().await;
        let permit = self.begin()?.among(&answering);
        let Remove { voters, learners } = permit.view.remove(nodes, force)?;
        if nodes.contains(&permit.view.own) {
            let voters = permit.view.voters.iter().flatten().count();
            return permit.view.successor(nodes).map(Some).ok_or(Error::QuorumLost { current: 0, voters });
        }
        tracing::info!(?nodes, "removing members");
        let mut changes = Vec::new();
        changes.extend((!learners.is_empty()).then_some(ChangeMembers::RemoveNodes(learners)));
        changes.extend((!voters.is_empty()).then_some(ChangeMembers::RemoveVoters(voters)));
        self.execute(permit, vec![ChangeMembers::Batch(changes)], limit).await?;
        Ok(None)
    }

    /// Whether the cluster stays available if `node` stops now, with an explanation.
    pub async fn safe_to_stop(&self, node: NodeId) -> Result<(bool, String), Error> {
        self.term()?;
        let answering = self.answering().await;
        let mut view = self.view();
        view.only(&incarnations(&answering));
        let verdict = view.safe_to_stop(node)?;
        let reaches = |from: NodeId, to: NodeId| {
            answering.get(&from).is_none_or(|answer| answer.locations.iter().any(|location| location.node == to))
        };
        if verdict.0 && node == view.own && !view.can_elect_successor(reaches) {
            return Ok((
                false,
                format!("without node {node}, no voter can reach a quorum; check the links between them"),
            ));
        }
        Ok(verdict)
    }

    pub fn under_way(&self) -> bool {
        self.view().under_way()
    }

    /// The leader's task, which finishes interrupted changes, updates the addresses of moved members, and raises the machine
    /// version. It runs until Raft stops.
    pub async fn run(self: Arc<Self>) {
        let metrics = self.raft.metrics();
        let mut warned = BTreeMap::new();
        loop {
            sleep(CHECK_EVERY).await;
            if metrics.borrow_watched().running_state.is_err() {
                return;
            }
            if self.term().is_err() {
                warned.clear();
                continue;
            }
            let view = self.view();
            if view.half_done() {
                self.finish().await;
            } else if !view.under_way() {
                self.update_addresses(&view, &mut warned).await;
                self.raise_version_unless_held().await;
            }
        }
    }

    /// Finishes a change that an earlier leader left in the joint configuration.
    async fn finish(&self) {
        // If the lock is taken, its holder finishes the change.
        let Ok(lock) = Arc::clone(&self.change_lock).try_lock_owned() else { return };
        let Ok(term) = self.term() else { return };
        let view = self.view();
        if !view.half_done() {
            return;
        }
        tracing::info!(voters = ?view.voters, "resuming an interrupted membership change");
        // An empty change only leaves the joint configuration.
        let step = ChangeMembers::AddVoterIds(BTreeSet::new());
        let limit = Duration::from_millis(limits::PROPOSAL_DEADLINE_MS);
        if let Err(error) = self.execute(ChangePermit { term, view, lock, settings: None }, vec![step], limit).await {
            tracing::warn!(%error, "cannot finish the membership change; will retry");
        }
    }

    /// Updates the addresses of members that have moved, once they respond there.
    async fn update_addresses(&self, view: &View, warned: &mut BTreeMap<NodeId, Member>) {
        for (node, advertised) in view.moved() {
            let answered = self.probe(node, &advertised.peer_addr).await;
            let same = answered.is_ok_and(|answer| answer.incarnation == advertised.incarnation);
            if !same {
                if warned.insert(node, advertised.clone()).as_ref() != Some(&advertised) {
                    tracing::warn!(
                        node,
                        told.peer_addr = advertised.peer_addr,
                        "member is not reachable at its advertised address"
                    );
                }
                continue;
            }
            let Ok(permit) = self.begin() else { return };
            if !permit.view.moved().contains(&(node, advertised.clone())) {
                continue;
            }
            tracing::info!(
                node,
                peer = advertised.peer_addr,
                client = advertised.client_addr,
                "updating a member's addresses"
            );
            let step = ChangeMembers::SetNodes(BTreeMap::from([(node, Arc::new(advertised))]));
            let limit = Duration::from_millis(limits::PROPOSAL_DEADLINE_MS);
            if let Err(error) = self.execute(permit, vec![step], limit).await {
                tracing::warn!(node, %error, "cannot update the member's addresses; will retry");
            }
        }
    }

    /// The highest machine version that the members support, as far as they respond.
    pub(crate) async fn supported_version(&self) -> u32 {
        let reported = self.answering().await.into_values().filter_map(|answer| answer.health);
        reported.map(|health| health.machine_version).fold(self.peers.machine_version(), u32::min)
    }

    async fn raise_version_unless_held(&self) {
        let holds = |peer: &PeerView| peer.heard.is_some_and(|heard| heard.holds_version);
        let is_held = self.peers.health().holds_version || self.peers.members().iter().any(holds);
        if !is_held {
            self.raise_version().await;
        }
    }

    /// Raises the machine version as far as possible. Returns the members that prevent a higher version.
    pub async fn finalize(&self) -> Result<Vec<NodeId>, Error> {
        drop(self.begin()?);
        self.raise_version().await;
        let members = self.view().members;
        let highest = members.values().filter_map(|seen| seen.version).max().unwrap_or(0);
        let is_done = self.state_version() >= highest;
        let lags = |version: Option<u32>| version.is_none_or(|version| version < highest);
        Ok(members.iter().filter(|(_, seen)| !is_done && lags(seen.version)).map(|(node, _)| *node).collect())
    }

    /// Holds the lock, so that no node joins meanwhile that does not support the new version.
    async fn raise_version(&self) {
        if self.view().version_to_raise(self.state_version()).is_none() {
            return;
        }
        let Ok(permit) = self.begin() else { return };
        let Some(version) = permit.view.version_to_raise(self.state_version()) else { return };
        tracing::info!(version, "raising the machine version, which every member now supports");
        // The result is not needed, because the next check reads the state.
        let _ = propose(&self.proposer, Op::RaiseVersion(RaiseVersion { version })).await;
    }

    fn state_version(&self) -> u32 {
        self.state.machine.read().version()
    }

    fn term(&self) -> Result<u64, Error> {
        let standing = self.standing.borrow();
        standing.leading.ok_or_else(|| Error::NotLeader { leader: standing.leader.clone() })
    }

    fn begin(&self) -> Result<ChangePermit, Error> {
        let term = self.term()?;
        let lock = Arc::clone(&self.change_lock).try_lock_owned().map_err(|_| Error::UnderWay)?;
        let view = self.view();
        if view.under_way() { Err(Error::UnderWay) } else { Ok(ChangePermit { term, view, lock, settings: None }) }
    }

    /// The effective membership, with what is known about each member.
    pub fn view(&self) -> View {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let stored = &metrics.membership_config;
        let heard: BTreeMap<NodeId, PeerView> =
            self.peers.members().into_iter().map(|peer| (peer.node, peer)).collect();
        let last = metrics.last_log_index.unwrap_or(0);
        let settings = self.state.machine.read().member_settings().clone();
        let matched = |node: &NodeId| metrics.replication.as_ref()?.get(node)?.as_ref().map(|id| id.index);
        let seen = |node: &NodeId, member: &Member| {
            let own = *node == self.peers.node;
            let peer = heard.get(node).filter(|peer| peer.member.incarnation == member.incarnation);
            let recent = peer.and_then(|peer| peer.heard).filter(|heard| heard.at.elapsed() < VERSION_STALE);
            let lag = matched(node).map(|at| last.saturating_sub(at));
            let behind = match own {
                true => self.catch_up.check().is_none().then_some(0),
                false => lag
                    .filter(|_| recent.is_some_and(|heard| heard.is_caught_up))
                    .map(|lag| lag.min(limits::CAUGHT_UP_ENTRIES)),
            };
            let needs_snapshot = !own && matched(node) < metrics.purged.map(|id| id.index);
            let is_unfit =
                !recent.is_some_and(|heard| heard.is_fit_to_lead()) || self.lost_probes.lock().contains(node);
            let priority = settings.get(node).map_or(0, |settings| settings.priority);
            Seen {
                member: member.clone(),
                reachable: own || peer.is_some_and(|peer| peer.reachable),
                behind: behind.filter(|_| !needs_snapshot),
                version: if own {
                    Some(self.peers.machine_version())
                } else {
                    recent.map(|heard| heard.machine_version)
                },
                told: if own { Some(self.peers.own.clone()) } else { peer.and_then(|peer| peer.advertised.clone()) },
                rank: Rank::new(is_unfit, priority, recent.and_then(|heard| heard.quorum_round_trip)),
            }
        };
        View {
            own: self.peers.node,
            voters: stored.membership().get_joint_config().clone(),
            committed: stored.log_id() == metrics.committed_membership_config.log_id(),
            last,
            members: stored.membership().nodes().map(|(node, member)| (*node, seen(node, member))).collect(),
            settings,
        }
    }

    /// Probes the node at `addr`, and verifies that it also responds at the address that it advertises.
    async fn probe_newcomer(&self, node: NodeId, addr: &str) -> Result<Newcomer, Error> {
        // The first lookup of a name may outlast a probe, which reports any error.
        let _ = self.peers.env().net.resolve(addr).await;
        // A node that was just removed or replaced may have left a connection whose end has not been noticed yet.
        self.channels.forget(node, Purpose::Probe);
        let answer = self.probe(node, addr).await?;
        let (health, incarnation) = (answer.health.unwrap_or_default(), answer.incarnation);
        let ours = self.peers.cluster_id();
        let another = !answer.cluster_id.is_empty() && answer.cluster_id != ours;
        let member = bootstrap::advertised_member(answer);
        if member.peer_addr != addr {
            let _ = self.peers.env().net.resolve(&member.peer_addr).await;
            let again = self.probe(node, &member.peer_addr).await;
            if !again.is_ok_and(|again| again.incarnation == incarnation) {
                return Err(Error::Misadvertised { node, told: member.peer_addr });
            }
        }
        Ok(Newcomer { node, member, machine_version: health.machine_version, elsewhere: another })
    }

    /// Whether this member responds to a probe now, with the expected incarnation.
    pub async fn answers(&self, node: NodeId) -> bool {
        let Some(member) = self.peers.member(node) else { return false };
        let answer = self.probe(node, &member.peer_addr).await;
        let answer = answer.inspect(|answer| self.peers.record_response(node, answer.incarnation, answer.health));
        answer.is_ok_and(|answer| answer.incarnation == member.incarnation)
    }

    /// Probes all members with large packets, because a quorum needs those. A member that has just died still counts as reachable,
    /// and a change that relied on it would block the whole cluster.
    pub(crate) async fn answering(&self) -> Answers {
        let members = self.view().members;
        let probes = members.iter().map(|(&node, seen)| async move {
            if node == self.peers.node {
                return Some((
                    node,
                    pb::ProbeResponse { incarnation: self.peers.own.incarnation, ..Default::default() },
                ));
            }
            let answer = self.probe_with(node, &seen.member.peer_addr, Bytes::from_static(&PADDING)).await.ok()?;
            self.peers.record_response(node, answer.incarnation, answer.health);
            Some((node, answer))
        });
        let answers: Answers = futures::future::join_all(probes).await.into_iter().flatten().collect();
        *self.lost_probes.lock() = members.into_keys().filter(|node| !answers.contains_key(node)).collect();
        answers
    }

    async fn probe(&self, node: NodeId, addr: &str) -> Result<pb::ProbeResponse, Error> {
        self.probe_with(node, addr, Bytes::new()).await
    }

    async fn probe_with(&self, node: NodeId, addr: &str, padding: Bytes) -> Result<pb::ProbeResponse, Error> {
        // An incarnation of 0 means unknown.
        let request = pb::ProbeRequest { envelope: Some(self.peers.envelope(node, 0)), padding, ..Default::default() };
        let mut client = self.channels.client(node, addr, Purpose::Probe);
        let no_answer = |why: String| Error::NoAnswer { node, addr: addr.to_owned(), why };
        match timeout(self.peers.timeouts(node).call(), client.probe(request)).await {
            Err(_) => {
                // A lost packet blocks everything behind it.
                self.channels.forget(node, Purpose::Probe);
                Err(no_answer("timed out".to_owned()))
            }
            Ok(Err(status)) => Err(no_answer(status.message().to_owned())),
            Ok(Ok(answer)) => Ok(answer.into_inner()),
        }
    }

    /// Commits the steps in order. They continue if the caller times out. They are abandoned when leadership ends, because
    /// openraft may then never respond.
    async fn execute(&self, permit: ChangePermit, steps: Vec<Change>, limit: Duration) -> Result<(), Error> {
        let (raft, proposer) = (self.raft.clone(), Arc::clone(&self.proposer));
        let mut standing = self.standing.clone();
        let work = tokio::spawn(async move {
            let ChangePermit { term, lock, settings, .. } = permit;
            let all = async {
                if let Some(members) = settings {
                    propose(&proposer, Op::SetMemberSettings(SetMemberSettings { members })).await?;
                }
                for step in steps {
                    commit(&raft, term, step).await?;
                }
                Ok(())
            };
            let ended = standing.wait_for(|now| now.leading != Some(term));
            let done = tokio::select! {
                biased;
                done = all => done,
                _ = ended => Err(Error::Unknown { why: "leadership was lost" }),
            };
            drop(lock);
            done
        });
        match timeout(limit, work).await {
            Ok(Ok(done)) => done,
            Ok(Err(_)) => Err(Error::Unknown { why: "the node stopped" }),
            Err(_) => Err(Error::Unknown { why: "the change was not committed before the deadline" }),
        }
    }
}

/// Commits a command that the state machine does not reject.
async fn propose(proposer: &Proposer, op: Op) -> Result<(), ProposeError> {
    let (answer, answered) = oneshot::channel();
    proposer.send(Lane::Settle, &Command { op: Some(op) }, Responder::Oneshot(answer));
    answered.await.unwrap_or(Err(ProposeError::Unknown { why: "the node stopped" })).map(drop)
}

/// Commits one change. Removed voters are not kept as learners.
async fn commit(raft: &Raft, term: u64, change: Change) -> Result<(), Error> {
    let committed_leader_id = openraft::vote::leader_id_std::CommittedLeaderId::new(term);
    let leads = Precondition::<TypeConfig>::CommittedLeaderId { committed_leader_id };
    let outcome = raft.change_membership_if(change, false, [leads]).await;
    match outcome {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(refused))) => match refused {
            ChangeMembershipError::InProgress(_) => Err(Error::UnderWay),
            ChangeMembershipError::EmptyMembership(_) => Err(Error::LastVoter),
            ChangeMembershipError::LearnerNotFound(missing) => Err(Error::NoMember(missing.node_id)),
            _ => Err(Error::Unknown { why: "Raft rejected a step of the change" }),
        },
        // The first of the two entries may have been appended.
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
            Err(Error::Unknown { why: "leadership was lost" })
        }
        Err(RaftError::APIError(_)) => Err(Error::Unknown { why: "the leader changed" }),
        Err(RaftError::Fatal(_)) => Err(Error::Unknown { why: "the node is shutting down" }),
    }
}
