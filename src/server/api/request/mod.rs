//! The path that every RPC takes before its service runs, and [`Core`], the handles that the services share.
//!
//! 1. Middleware checks the expected cluster (`cluster_id`) and authenticates the caller (`caller`).
//! 2. `routing` finds the RPC by its path, and `rpc` erases the request's type, so that the remaining steps are compiled once.
//! 3. `context` builds the [`Call`], with its deadline.
//! 4. `forward` sends the call to the leader if it must run there, and retries it if that is safe.
//! 5. On the node that serves it, `authorize` checks the RPC's entry in `rules`, runs it, and writes the `audit` record.

pub mod audit;
pub mod authorize;
pub mod caller;
pub mod cluster_id;
pub mod coalesce;
pub mod context;
pub mod forward;
pub mod freshness;
pub mod oversize;
pub mod paging;
pub(super) mod routing;
mod rpc;
pub mod rules;
mod shutdown;
mod teams;

use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::{Notify, Semaphore};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use wharf_base::env::Env;
use wharf_base::types::{Revision, limits};
use wharf_machine::command::{Command, Op};
use wharf_machine::{Machine, Outcome, Reject, Reply, version};

pub use self::authorize::Check;
pub use self::context::{Call, Mode};
pub use self::paging::TextPage;
pub(crate) use self::routing::Method;
pub(crate) use self::rpc::{Placement, Rpc};
pub use self::rules::Rule;
use crate::api::admission::payloads::Validator;
use crate::api::admission::rejections::Reporter;
use crate::api::errors::{Refusal, SWEEP_CONTINUES};
use crate::api::local::activity::Activity;
use crate::api::local::listeners::Listeners;
use crate::api::local::rates::Rates;
use crate::api::local::refusals::Refusals;
use crate::api::local::release_delay;
use crate::api::local::rounds::Rounds;
use crate::api::local::submit_rates::SubmitRates;
use crate::auth::Authenticator;
use crate::erasure::{Erasures, Member};
use crate::raft::handle::{Lane, ProposeError};
use crate::{dispatch, history, raft};

/// The response stream of a streaming RPC.
pub type BoxStream<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

/// A node's gRPC services, for either its client listener or its peer listener. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    pub(super) core: Arc<Core>,
    pub(super) mode: Mode,
}

impl Api {
    /// Adds the leader's address and the cluster id to a response or error, so that the client can connect to the leader.
    pub(super) fn with_leader<T>(&self, mut result: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
        self.add_leader(match &mut result {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        });
        result
    }

    fn add_leader(&self, metadata: &mut MetadataMap) {
        let standing = self.core.raft.standing();
        let leader = standing.borrow().leader.as_ref().and_then(|leader| leader.member.client_addr.parse().ok());
        let Some(leader) = leader else { return };
        metadata.insert(context::LEADER, leader);
        if let Ok(cluster) = self.core.raft.cluster_id_text().parse() {
            metadata.insert(cluster_id::CLUSTER, cluster);
        }
    }
}

/// The handles and node-local state that all calls share.
pub(crate) struct Core {
    pub raft: raft::Handle,
    pub dispatch: dispatch::Handle,
    pub history: history::Handle,
    pub auth: Arc<Authenticator>,
    audit_locks: audit::Locks,
    pub env: Env,
    pub rates: Rates,
    pub submit_rates: SubmitRates,
    pub activity: Activity,
    pub schemas: Validator,
    pub rejections: Reporter,
    pub releases: release_delay::ByPackage,
    pub refusals: Arc<Refusals>,
    /// Limits the concurrent reads of calls that wait for a package.
    pub wait_reads: Semaphore,
    /// Held while a backup is streamed.
    pub backing_up: Arc<Semaphore>,
    pub erasures: Erasures,
    pub listeners: Listeners,
    pub rounds: Rounds,
    pub health: tonic_health::server::HealthReporter,
    /// Cancelled when the node shuts down, which ends its streams.
    pub stopping: CancellationToken,
    /// Notified while the node has no leader; see `shutdown`.
    leaderless: Notify,
    pub began: Instant,
}

impl Core {
    pub fn new(
        raft: raft::Handle,
        dispatch: dispatch::Handle,
        history: history::Handle,
        env: Env,
        auth: Arc<Authenticator>,
    ) -> Self {
        let stopping = CancellationToken::new();
        Self {
            erasures: Erasures::new(Member::new(raft.clone(), history.clone(), auth.clone())),
            schemas: Validator::new(raft.clone()),
            rejections: Reporter::new(raft.clone(), stopping.clone()),
            auth,
            raft,
            dispatch,
            history,
            env,
            rates: Rates::default(),
            submit_rates: SubmitRates::default(),
            audit_locks: Default::default(),
            activity: Activity::default(),
            releases: release_delay::ByPackage::default(),
            refusals: Arc::default(),
            wait_reads: Semaphore::new(limits::MAX_CONCURRENT_WAIT_READS),
            backing_up: Arc::new(Semaphore::new(1)),
            listeners: Listeners::default(),
            rounds: Rounds::default(),
            health: tonic_health::server::HealthReporter::new(),
            stopping,
            leaderless: Notify::new(),
            began: Instant::now(),
        }
    }

    /// Proposes a command, and returns the state machine's reply and the resulting revision.
    pub async fn propose(&self, lane: Lane, mut op: Op, call: &Call) -> Result<(Reply, Revision), Refusal> {
        wharf_machine::check_expressions(&op)?;
        let is_frequent = matches!(op, Op::Submit(_) | Op::Complete(_));
        if call.grant().is_enforced() && !is_frequent && self.raft.view(|machine| machine.needs_principal(&op)) {
            op = call.on_behalf(op, Vec::new());
        }
        self.propose_unchanged(lane, op, call).await
    }

    /// Like [`Self::propose`], without making the caller the owner of what the command defines.
    pub async fn propose_unchanged(&self, lane: Lane, op: Op, call: &Call) -> Result<(Reply, Revision), Refusal> {
        let (team, command) = (call.team(&op), Command { op: Some(op) });
        let Outcome { revision, result } = self.raft.propose_for(team, lane, command, call.left()).await?;
        Ok((result?, revision))
    }

    /// Backpressure: waits for space in the submit lane, until the call's deadline.
    pub async fn ready_to_submit(&self, op: &Op, call: &Call) -> Result<(), ProposeError> {
        tokio::time::timeout_at(call.ends(), self.raft.ready_for(call.team(op), false))
            .await
            .map_err(|_| ProposeError::Overloaded)
    }

    /// Fails while some member could not apply a command of this machine version.
    pub fn require_version(&self, needs: u32) -> Result<(), Refusal> {
        match self.raft.view(Machine::version) {
            in_force if in_force < needs => Err(Reject::VersionTooLow { needs, in_force }.into()),
            _ => Ok(()),
        }
    }

    /// Fails if the state is still that of an old release when the call can wait no longer.
    async fn await_served_version(&self, call: &Call) -> Result<(), Refusal> {
        while self.raft.has_old_data() {
            if Instant::now() >= call.leader_wait_ends() {
                return self.require_version(version::OLDEST_SERVED);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        Ok(())
    }

    /// Reads the state. The read is linearizable unless `stale_ok` is set.
    pub async fn read<T>(
        &self,
        stale_ok: bool,
        call: &Call,
        read_state: impl FnOnce(&Machine) -> T,
    ) -> Result<(T, Revision), Refusal> {
        if !stale_ok {
            self.raft.read_barrier(call.left()).await?;
        }
        Ok(self.raft.view(|machine| (read_state(machine), machine.summary().revision)))
    }

    /// Waits for a sweep to finish, and returns its counts.
    pub async fn swept(&self, sweep: u64, call: &Call) -> Result<dispatch::Swept, Refusal> {
        let mut waiter = self.dispatch.wait_sweep(sweep)?;
        match tokio::time::timeout_at(call.ends(), waiter.woken()).await {
            Ok(dispatch::Wake::Swept(swept)) => Ok(swept),
            // The sweep continues under the next leader, or the effect that reported its end was lost.
            Ok(dispatch::Wake::LeaderLost | dispatch::Wake::Look) => {
                Err(ProposeError::Unknown { why: SWEEP_CONTINUES }.into())
            }
            Err(_) => Err(Refusal::Deadline),
        }
    }

    pub fn revision(&self) -> u64 {
        self.raft.view(|machine| machine.summary().revision.0)
    }
}
