//! Reports a node's status, readiness and metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use wharf_base::types::{NodeId, limits};

use super::{Freshness, Handle, MemberStatus, Status};
use crate::raft::cluster::membership::rules::Seen;
use crate::raft::common::TypeConfig;
use crate::raft::transport::PeerView;

impl Handle {
    /// Sets the memory limit that this node reports to the leader. 0: none.
    pub(crate) fn set_memory_limit(&self, bytes: u64) {
        self.inner.peers.report(|health| health.memory_limit = bytes);
    }

    /// Why this node is not ready to serve. None: it leads, or is a caught-up follower.
    pub(crate) fn why_not_ready(&self) -> Option<String> {
        let standing = self.inner.standing.borrow().clone();
        match (standing.leading, standing.leader) {
            _ if self.has_old_data() => {
                Some("the leader has not raised the machine version of the old data".to_owned())
            }
            (Some(_), _) if self.inner.peers.health().stalled_ms < limits::DISK_STALL_MS => None,
            (None, _) if self.stands_apart() && self.waiting().is_some() => self.waiting(),
            (None, None) if !self.inner.peers.eligibility.state().is_stale() => {
                Some(self.waiting().unwrap_or_else(|| "no leader is known".to_owned()))
            }
            _ => self.inner.reconfig.catch_up.check().map(str::to_owned),
        }
    }

    pub(crate) fn freshness(&self) -> Freshness {
        match self.inner.reconfig.catch_up.freshness() {
            _ if self.inner.peers.eligibility.state().is_stale() => Freshness::Behind,
            // It is joining, and its log does not reach its own addition.
            Freshness::Unknown if self.inner.peers.member(self.node()).is_none() => Freshness::Behind,
            freshness => freshness,
        }
    }

    /// Whether a member is reachable and caught up. Only the leader knows.
    pub(crate) fn is_caught_up(&self, node: NodeId) -> bool {
        self.inner.reconfig.view().members.get(&node).is_some_and(Seen::is_current)
    }

    /// Whether this node formed its cluster alone from an empty data directory, and has had no peer since.
    pub(crate) fn formed_alone(&self) -> bool {
        self.inner.founding.get().formed_alone
    }

    /// The type of the data directory's file system.
    pub(crate) fn file_system(&self) -> Option<String> {
        self.inner.disk.file_system()
    }

    /// The lag of each standby, or `None` where it is unknown. Only the leader knows.
    pub(crate) fn standby_lags(&self) -> BTreeMap<NodeId, Option<Duration>> {
        self.inner.standbys.lags()
    }

    /// The matched log index of each member. It is empty on followers.
    fn matched(&self) -> BTreeMap<NodeId, u64> {
        let replication = self.inner.raft.metrics().borrow_watched().replication.clone();
        let matched = replication.into_iter().flatten();
        matched.filter_map(|(node, id)| Some((node, id?.index))).collect()
    }

    pub fn status(&self) -> Status {
        let inner = &self.inner;
        let view = inner.raft.metrics().borrow_watched().clone();
        let index = |id: &Option<openraft::alias::LogIdOf<TypeConfig>>| id.as_ref().map_or(0, |id| id.index);
        let matched = self.matched();
        let member = |peer: PeerView| MemberStatus {
            node: peer.node,
            voter: peer.voter,
            reachable: peer.reachable,
            machine_version: match peer.node == inner.peers.node {
                true => Some(inner.peers.machine_version()),
                false => peer.heard.map(|heard| heard.machine_version),
            },
            matched_index: matched.get(&peer.node).copied(),
            member: peer.member,
        };
        let mut metrics = inner.state.counters.metrics();
        metrics.commands_waiting = inner.proposer.waiting() as u64;
        metrics.memory_limit_bytes = inner.peers.health().memory_limit;
        metrics.memory_budget_bytes = inner.state.machine.read().memory_budget();
        metrics.payload_cache_bytes = inner.state.machine.read().cached_payload_bytes();
        inner.disk.fill_metrics(&mut metrics);
        // The borrow must end here: `under_way` borrows too, which deadlocks with a waiting writer.
        let leader = inner.standing.borrow().leader.clone();
        Status {
            cluster_id: self.cluster_id_text(),
            node: self.node(),
            leader,
            term: view.current_term,
            last_log_index: view.last_log_index.unwrap_or(0),
            committed_index: index(&view.local_committed),
            applied_index: index(&view.last_applied),
            snapshot_index: index(&view.snapshot),
            purged_index: index(&view.purged),
            members: inner.peers.members().into_iter().map(member).collect(),
            change_under_way: inner.reconfig.under_way(),
            disk: inner.disk.status(),
            alarms: inner.alarms.all(),
            metrics,
        }
    }
}
