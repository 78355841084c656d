//! `ClusterService`: status, leadership, snapshots, state fingerprints, settings and upgrades.

pub(super) mod members;

use std::time::Duration;

use wharf_base::proto::v1;
use wharf_base::types::permission::Action;
use wharf_base::types::{alarms, limits};
use wharf_machine::Reply;
use wharf_machine::command::{Fingerprint, Op, SetCluster};

use self::members::members;
use crate::api::admission::validate::Problems;
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::raft::handle::{FingerprintResult, Lane, MICROS_BUCKETS, ProposeError, TransferError};
use crate::raft::shortages;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::GetStatusRequest>(),
    Method::unary::<v1::TransferLeadershipRequest>(),
    Method::unary::<v1::TakeSnapshotRequest>(),
    Method::unary::<v1::FingerprintRequest>(),
    Method::unary::<v1::SetClusterRequest>(),
    Method::unary::<v1::AddMemberRequest>(),
    Method::unary::<v1::PromoteMemberRequest>(),
    Method::unary::<v1::RemoveMemberRequest>(),
    Method::unary::<v1::SafeToStopRequest>(),
    Method::unary::<v1::FinalizeUpgradeRequest>(),
];

impl Rpc for v1::GetStatusRequest {
    fn placement(&self) -> Placement {
        Placement::Local
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        if let Some(index) = self.fingerprint_index {
            core.fingerprinted(call, |found| found.index >= index).await?;
        }
        let status = core.raft.status();
        let (summary, last_backup) = core.raft.view(|machine| (machine.summary(), machine.last_backup()));
        let state_hash = core.raft.fingerprint().borrow().clone().map(|found| v1::StateHash {
            index: found.index,
            hash: found.hash,
            violations: found.violations,
        });
        let leader = status.leader.as_ref();
        let leader_node = leader.map_or(0, |leader| leader.node);
        let (now, visible) = (core.env.clock.wall(), |name: &str| call.grant().allows(Action::Read, name));
        let for_caller = |alarm| core.raft.view(|machine| shortages::message(alarm, machine, now, &visible));
        let alarms = status.alarms.iter().map(|alarm| v1::Alarm {
            name: alarm.name.to_owned(),
            message: for_caller(alarm.name).unwrap_or_else(|| alarm.message.clone()),
            since: Some(convert::timestamp(alarm.since)),
            remedy: alarms::remedy(alarm.name).to_owned(),
        });
        Ok(v1::GetStatusResponse {
            cluster_id: status.cluster_id.clone(),
            node: status.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_version: summary.machine_version,
            leader: leader_node,
            leader_client_addr: leader.map(|leader| leader.member.client_addr.clone()).unwrap_or_default(),
            term: status.term,
            last_log_index: status.last_log_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            purged_index: status.purged_index,
            members: members(core, &status),
            change_under_way: status.change_under_way,
            waiting: core.raft.waiting().unwrap_or_default(),
            disk: Some(v1::Disk {
                path: status.disk.path.clone(),
                free_bytes: status.disk.free_bytes,
                total_bytes: status.disk.total_bytes,
                log_bytes: status.disk.log_bytes,
                snapshot_bytes: status.disk.snapshot_bytes,
                payload_bytes: status.disk.payload_bytes,
                status: status.disk.status.to_owned(),
                file_system: core.raft.file_system().unwrap_or_default(),
            }),
            alarms: alarms.collect(),
            state_hash,
            queues: summary.queues,
            packages: summary.packages,
            sessions: summary.sessions,
            uptime: Some(convert::duration(core.began.elapsed().as_millis() as u64)),
            revision: summary.revision.0,
            last_backup_time: last_backup.map(convert::timestamp),
            time: Some(convert::timestamp(core.env.clock.wall())),
            packages_bytes: summary.packages_bytes,
            payload_bytes: summary.payload_bytes,
            formed_alone: core.raft.formed_alone(),
            memory_budget_bytes: status.metrics.memory_budget_bytes,
            fsync_p99: p99(&status.metrics.fsync_micros_buckets).map(wharf_base::proto::durations::duration),
        })
    }
}

/// The upper bound of the bucket that holds the 99th percentile. The last bucket has none, so it counts as twice its lower.
fn p99(buckets: &[u64]) -> Option<Duration> {
    let (total, mut sum): (u64, u64) = (buckets.iter().sum(), 0);
    let bucket = buckets.iter().position(|count| {
        sum += count;
        total >= 100 && sum * 100 >= total * 99
    })?;
    Some(Duration::from_micros(
        MICROS_BUCKETS.get(bucket).copied().unwrap_or(2 * MICROS_BUCKETS[MICROS_BUCKETS.len() - 1]),
    ))
}

impl Rpc for v1::FinalizeUpgradeRequest {
    async fn run(&self, core: &Core, _: &Call) -> Result<Self::Response, Refusal> {
        let waiting_for = core.raft.finalize().await?;
        let machine_version = core.raft.view(|machine| machine.version());
        Ok(v1::FinalizeUpgradeResponse { machine_version, waiting_for, revision: core.revision() })
    }
}

impl Core {
    /// Waits for a fingerprint of this node's state.
    async fn fingerprinted(
        &self,
        call: &Call,
        wanted: impl Fn(&FingerprintResult) -> bool,
    ) -> Result<FingerprintResult, Refusal> {
        let mut latest = self.raft.fingerprint();
        let found = latest.wait_for(|found| found.as_ref().is_some_and(&wanted));
        match tokio::time::timeout_at(call.ends(), found).await {
            Ok(Ok(found)) => found.clone().ok_or(Refusal::Internal("a fingerprint is missing")),
            Ok(Err(_)) => Err(ProposeError::ShuttingDown.into()),
            Err(_) => Err(Refusal::Deadline),
        }
    }
}

impl Rpc for v1::TransferLeadershipRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let to = Some(self.to).filter(|to| *to != 0);
        if let Some(node) = core.raft.lagging_successor(to).await {
            let status = core.raft.status();
            let lag = members(core, &status).iter().find(|member| member.node == node).and_then(|member| member.lag);
            return Err(
                crate::raft::membership::Error::Behind { node, behind: lag.unwrap_or(status.last_log_index) }.into()
            );
        }
        let leader = core.raft.transfer_leadership(to, call.left()).await.map_err(|error| match error {
            TransferError::NotLeader { leader } => ProposeError::NotLeader { leader }.into(),
            other => Refusal::Transfer(other),
        })?;
        Ok(v1::TransferLeadershipResponse { leader, revision: core.revision() })
    }
}

impl Rpc for v1::TakeSnapshotRequest {
    fn placement(&self) -> Placement {
        Placement::Local
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        // A snapshot of a large state takes longer than the default deadline.
        let within = call.waits_until().map_or(Duration::from_millis(limits::SNAPSHOT_TRANSFER_MS), |_| call.left());
        let snapshot_index = core.raft.take_snapshot(within).await?;
        Ok(v1::TakeSnapshotResponse { snapshot_index, revision: core.revision() })
    }
}

impl Rpc for v1::FingerprintRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let before = core.raft.fingerprint().borrow().as_ref().map_or(0, |found| found.index);
        let (_, revision) = core.propose(Lane::Settle, Op::Fingerprint(Fingerprint {}), call).await?;
        // A later fingerprint will do: every node computes each one, and reports its latest.
        let found = core.fingerprinted(call, |found| found.index > before).await?;
        Ok(v1::FingerprintResponse { index: found.index, revision: revision.0 })
    }
}

impl Rpc for v1::SetClusterRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let settings = convert::new_cluster(&self.settings.unwrap_or_default(), &mut problems);
        problems.check()?;
        match core.propose(Lane::Settle, Op::SetCluster(SetCluster { settings: Some(settings) }), call).await? {
            (Reply::Cluster(settings), revision) => {
                Ok(v1::SetClusterResponse { settings: Some(convert::cluster(&settings)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a change of settings")),
        }
    }
}
