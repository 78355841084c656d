//! `MemberService`, and the membership RPCs of `ClusterService`. The leader carries them out in `raft::membership`.

use std::collections::BTreeSet;

use wharf_base::proto::durations::duration;
use wharf_base::proto::v1;
use wharf_base::types::{NodeId, limits};

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::raft::handle::Status;

pub const METHODS: &[Method] = &[Method::unary::<v1::SetPriorityRequest>(), Method::unary::<v1::AddStandbyRequest>()];

pub(crate) fn members(core: &Core, status: &Status) -> Vec<v1::Member> {
    let leader = status.leader.as_ref().map_or(0, |leader| leader.node);
    let (leads, round_trips) = (leader == status.node, core.raft.round_trips());
    let (settings, lags) = (core.raft.view(|machine| machine.member_settings().clone()), core.raft.standby_lags());
    let member = |member: &crate::raft::handle::MemberStatus| v1::Member {
        node: member.node,
        client_addr: member.member.client_addr.clone(),
        peer_addr: member.member.peer_addr.clone(),
        admin_addr: member.member.admin_addr.clone(),
        voter: member.voter,
        leader: member.node == leader,
        reachable: member.reachable,
        matched_index: member.matched_index.filter(|_| leads),
        lag: member.matched_index.filter(|_| leads).map(|matched| status.last_log_index.saturating_sub(matched)),
        caught_up: leads.then(|| core.raft.is_caught_up(member.node)),
        round_trip: round_trips.get(&member.node).copied().map(duration),
        priority: settings.get(&member.node).map_or(0, |settings| settings.priority),
        standby: settings.get(&member.node).is_some_and(|settings| settings.standby),
        standby_lag: lags.get(&member.node).copied().flatten().map(duration),
        incarnation: format!("{:016x}", member.member.incarnation),
        machine_version: member.machine_version.unwrap_or(0),
    };
    status.members.iter().map(member).collect()
}

impl Rpc for v1::AddMemberRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        check_newcomer(self.node, &self.peer_addr)?;
        let added = core.raft.add_member(self.node, &self.peer_addr, self.replace, self.force, call.left()).await?;
        let members = members(core, &core.raft.status());
        Ok(v1::AddMemberResponse { members, changed: added, revision: core.revision() })
    }
}

impl Rpc for v1::AddStandbyRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        check_newcomer(self.node, &self.peer_addr)?;
        let changed = core.raft.add_standby(self.node, &self.peer_addr, call.left()).await?;
        let (members, mut problems) = (members(core, &core.raft.status()), Problems::default());
        if members.iter().any(|member| member.node == self.node && member.voter) {
            problems.bad(At::Top, "node", "is a voter; to make it a standby, remove it and add it again");
        }
        problems.check()?;
        Ok(v1::AddStandbyResponse { members, changed, revision: core.revision() })
    }
}

impl Rpc for v1::SetPriorityRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        core.raft.set_priority(self.node, self.priority, call.left()).await?;
        Ok(v1::SetPriorityResponse { members: members(core, &core.raft.status()), revision: core.revision() })
    }
}

impl Rpc for v1::PromoteMemberRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let changed = core.raft.promote_members(&some_nodes(&self.nodes)?, call.left()).await?;
        let members = members(core, &core.raft.status());
        Ok(v1::PromoteMemberResponse { members, changed, revision: core.revision() })
    }
}

impl Rpc for v1::RemoveMemberRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        core.raft.remove_members(&some_nodes(&self.nodes)?, self.force, call.left()).await?;
        let members = members(core, &core.raft.status());
        Ok(v1::RemoveMemberResponse { members, revision: core.revision() })
    }
}

impl Rpc for v1::SafeToStopRequest {
    fn placement(&self) -> Placement {
        Placement::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        // A partitioned leader may still believe that it has a quorum.
        core.raft.read_barrier(call.left()).await?;
        let (safe, reason) = core.raft.safe_to_stop(self.node).await?;
        Ok(v1::SafeToStopResponse { safe, reason, revision: core.revision() })
    }
}

fn check_newcomer(node: NodeId, peer_addr: &str) -> Result<(), Refusal> {
    let mut problems = Problems::default();
    if node == 0 {
        problems.bad(At::Top, "node", "must be 1 or more");
    }
    if peer_addr.len() > limits::MAX_ADDR_BYTES || !is_addr(peer_addr) {
        problems.bad(At::Top, "peer_addr", "must be host:port, the peer address of the node");
    }
    problems.check()
}

fn some_nodes(nodes: &[NodeId]) -> Result<BTreeSet<NodeId>, Refusal> {
    let mut problems = Problems::default();
    problems.items("nodes", nodes.len(), limits::MAX_MEMBERS, true);
    problems.check()?;
    Ok(nodes.iter().copied().collect())
}

fn is_addr(addr: &str) -> bool {
    let port = |port: &str| port.parse::<u16>().is_ok_and(|port| port != 0);
    addr.rsplit_once(':').is_some_and(|(host, text)| !host.is_empty() && !host.contains(['/', ' ']) && port(text))
}
