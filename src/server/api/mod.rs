//! The gRPC services: authorize, check, convert, call, convert back.
//!
//! A submit goes through `request` (context, authorization, forwarding), `services::package::submit`, `admission`
//! and `convert`, and is then proposed to Raft.
//!
//! Invariants: generated API types stop here. Every refusal passes `errors`, the one place that knows
//! codes and reasons. No call is unbounded: it has a deadline, or waits in a bounded table; every
//! stream has a bounded number of requests and answers under way. Nothing here is state that matters.
//!
//! Absent on purpose: who gets which package (machine), who is alive (dispatch), TLS and sockets (node).

mod admission;
mod answers;
mod convert;
mod deliver;
pub mod errors;
mod released;
mod request;
mod services;
#[cfg(test)]
mod tests;
mod text;

use std::pin::Pin;
use std::sync::Arc;

use admission::payloads::Doors;
use admission::rejections::Refused;
/// The released name of [`errors`].
pub use errors as status;
use errors::Refusal;
pub use released::{Action, Identity};
use request::context::Call;
pub use request::context::Mode;
use request::forward::unary_service;
pub use services::backup::{restored_package, to_restore};
use services::health;
use services::inspect::{self, activity::Activity};
use services::package::SUBMIT_STREAM;
use services::queue::rates::{self, Rates};
use services::route::subscribe;
use services::worker::{WORK, release_delay};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Response, Status};
use wharf_base::env::Env;
use wharf_base::proto::direct::Direct;
use wharf_base::proto::internal::listening_server::ListeningServer;
use wharf_base::proto::v1::access_service_server::AccessServiceServer;
use wharf_base::proto::v1::alert_service_server::AlertServiceServer;
use wharf_base::proto::v1::attribute_service_server::AttributeServiceServer;
use wharf_base::proto::v1::auth_service_server::AuthServiceServer;
use wharf_base::proto::v1::backup_service_server::BackupServiceServer;
use wharf_base::proto::v1::batch_service_server::BatchServiceServer;
use wharf_base::proto::v1::cluster_service_server::ClusterServiceServer;
use wharf_base::proto::v1::failure_service_server::FailureServiceServer;
use wharf_base::proto::v1::inspect_service_server::InspectServiceServer;
use wharf_base::proto::v1::package_service_server::PackageServiceServer;
use wharf_base::proto::v1::queue_service_server::QueueServiceServer;
use wharf_base::proto::v1::quota_service_server::QuotaServiceServer;
use wharf_base::proto::v1::route_service_server::RouteServiceServer;
use wharf_base::proto::v1::schedule_service_server::ScheduleServiceServer;
use wharf_base::proto::v1::selection_service_server::SelectionServiceServer;
use wharf_base::proto::v1::step_service_server::StepServiceServer;
use wharf_base::proto::v1::topology_service_server::TopologyServiceServer;
use wharf_base::proto::v1::worker_service_server::WorkerServiceServer;
use wharf_base::types::{Revision, limits};
use wharf_machine::command::{Command, OnBehalf, Op};
use wharf_machine::view::QueueView;
use wharf_machine::{Machine, Outcome, Reject, Reply, version};

use crate::auth::audit::Audit;
use crate::auth::{Authenticator, LocalTokens};
use crate::raft::handle::{Lane, ProposeError};
use crate::{dispatch, raft};

/// What the streaming calls answer with.
type BoxStream<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

/// The services of one node, for one kind of listener. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    core: Arc<Core>,
    mode: Mode,
}

/// What every call works with.
pub(crate) struct Core {
    raft: raft::Handle,
    dispatch: dispatch::Handle,
    history: crate::history::Handle,
    auth: Arc<Authenticator>,
    audit_locks: request::audit::Locks,
    env: Env,
    rates: Rates,
    activity: Activity,
    doors: Doors,
    refused: Refused,
    releases: release_delay::ByPackage,
    refusals: Arc<services::worker::capacity::Refusals>,
    /// Looks of calls that wait for packages.
    looks: Semaphore,
    /// Held by the backup under way.
    backing_up: Arc<Semaphore>,
    listeners: subscribe::Listeners,
    health: tonic_health::server::HealthReporter,
    /// The node stops: streams end.
    leaving: CancellationToken,
    /// The node has lost the others: see `request::shutdown`.
    adrift: Notify,
    began: Instant,
}

impl Api {
    pub fn new(raft: raft::Handle, dispatch: dispatch::Handle, history: crate::history::Handle, env: Env) -> Self {
        let auth = Authenticator::new(raft.clone(), env.clock.clone(), LocalTokens::default(), Audit::default());
        Self::with_auth(raft, dispatch, history, env, Arc::new(auth))
    }

    pub fn with_auth(
        raft: raft::Handle,
        dispatch: dispatch::Handle,
        history: crate::history::Handle,
        env: Env,
        auth: Arc<Authenticator>,
    ) -> Self {
        let core = Core {
            auth,
            raft,
            dispatch,
            history,
            env,
            rates: Rates::default(),
            audit_locks: Default::default(),
            activity: Activity::default(),
            doors: Doors::default(),
            refused: Refused::default(),
            releases: release_delay::ByPackage::default(),
            refusals: Arc::default(),
            looks: Semaphore::new(limits::WAIT_LOOKS_AT_ONCE),
            backing_up: Arc::new(Semaphore::new(1)),
            listeners: subscribe::Listeners::default(),
            health: tonic_health::server::HealthReporter::new(),
            leaving: CancellationToken::new(),
            adrift: Notify::new(),
            began: Instant::now(),
        };
        Self { core: Arc::new(core), mode: Mode::Client }
    }

    /// The services to mount on a listener of this kind: on the client listener with health and
    /// reflection, on the peer listener (beside the peer service) for forwarded calls.
    pub fn routes(&self, mode: Mode) -> Routes {
        let api = Self { core: self.core.clone(), mode };
        let limit = match mode {
            Mode::Client => limits::MAX_CLIENT_MESSAGE_BYTES,
            Mode::Peer => limits::MAX_PEER_MESSAGE_BYTES,
        };
        macro_rules! limited {
            ($server:ident) => {
                $server::new(api.clone()).max_decoding_message_size(limit).max_encoding_message_size(limit)
            };
        }
        let packages = Direct { service: limited!(PackageServiceServer), method: SUBMIT_STREAM, most_bytes: limit };
        let routes = Routes::new(packages)
            .add_service(Direct { service: limited!(WorkerServiceServer), method: WORK, most_bytes: limit })
            .add_service(limited!(QueueServiceServer))
            .add_service(limited!(RouteServiceServer))
            .add_service(limited!(AttributeServiceServer))
            .add_service(limited!(TopologyServiceServer))
            .add_service(limited!(AlertServiceServer))
            .add_service(limited!(ClusterServiceServer))
            .add_service(limited!(InspectServiceServer))
            .add_service(limited!(FailureServiceServer))
            .add_service(limited!(ScheduleServiceServer))
            .add_service(limited!(BatchServiceServer))
            .add_service(limited!(AuthServiceServer))
            .add_service(limited!(AccessServiceServer))
            .add_service(limited!(QuotaServiceServer))
            .add_service(limited!(SelectionServiceServer))
            .add_service(limited!(StepServiceServer))
            .add_service(limited!(BackupServiceServer));
        let routes = request::caller::authenticated(request::oversize::named(routes), api.clone());
        match mode {
            Mode::Client => {
                health::mount(request::cluster_id::checked(routes, self.core.raft.clone()), &self.core.health)
            }
            Mode::Peer => routes.add_service(limited!(ListeningServer)),
        }
    }

    /// What goes on beside the calls: health follows this node's standing, rates are sampled, listeners are told,
    /// refused submits reported. Run it
    /// for as long as the node lives.
    pub async fn run(&self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = health::follow(&self.core.health, &self.core.raft) => {}
            () = self.core.mind_the_leader() => {}
            () = self.core.auth.run() => {}
            () = self.core.sample_rates() => {}
            () = subscribe::run(&self.core) => {}
            () = self.core.write_reports() => {}
            () = crate::cron::run(&self.core.raft) => {}
        }
        self.core.leaving.cancel();
        health::not_serving(&self.core.health).await;
    }

    /// Says who leads, so that the client goes there itself next time.
    fn with_leader<T>(&self, mut answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
        let standing = self.core.raft.standing();
        let leader = standing.borrow().leader.as_ref().and_then(|leader| leader.member.client_addr.parse().ok());
        let Some(leader) = leader else { return answer };
        let metadata = match &mut answer {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        };
        metadata.insert(request::context::LEADER, leader);
        if let Ok(cluster) = self.core.raft.cluster_id_text().parse() {
            metadata.insert(request::cluster_id::CLUSTER, cluster);
        }
        answer
    }
}

/// A gRPC server with the limits of a listener; the composition root adds routes and connections.
pub fn server() -> Server {
    const STREAM_WINDOW: u32 = 8 << 20;
    const CONNECTION_WINDOW: u32 = 16 << 20;
    Server::builder()
        .max_concurrent_streams(limits::MAX_STREAMS_A_CONNECTION)
        // Calls that expire while this node is stalled must not make it close the connection. The default is 20.
        .http2_max_pending_accept_reset_streams(Some(limits::MAX_STREAMS_A_CONNECTION as usize))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(limits::CLIENT_FRAME_BYTES)
        .http2_keepalive_interval(Some(Duration::from_millis(limits::KEEPALIVE_EVERY_MS)))
        .http2_keepalive_timeout(Some(Duration::from_millis(limits::KEEPALIVE_ANSWER_MS)))
}

impl Core {
    /// Proposes and gives what the machine answered, with the revision after it.
    async fn propose(&self, lane: Lane, mut op: Op, call: &Call) -> Result<(Reply, Revision), Refusal> {
        wharf_machine::check_expressions(&op)?;
        if version::uses_scheduling(&op) {
            self.require_version(version::SCHEDULING)?;
        }
        let is_frequent = matches!(op, Op::Submit(_) | Op::Complete(_));
        if call.grant().is_enforced() && !is_frequent && self.raft.view(|machine| machine.needs_principal(&op)) {
            let (principal, command) = (call.grant().name().to_owned(), Some(Command { op: Some(op) }.into()));
            op = Op::OnBehalf(OnBehalf { principal, is_admin: call.grant().is_admin(), command }.into());
        }
        let Outcome { revision, result } = self.raft.propose(lane, Command { op: Some(op) }, call.left()).await?;
        Ok((result?, revision))
    }

    /// Fails while some member could not apply a command of this machine version.
    fn require_version(&self, needs: u32) -> Result<(), Refusal> {
        match self.raft.view(Machine::version) {
            in_force if in_force < needs => Err(Reject::VersionTooLow { needs, in_force }.into()),
            _ => Ok(()),
        }
    }

    /// Whether the machine version reaches `needs` shortly, as it does in a cluster that has just formed.
    async fn reaches_version(&self, needs: u32, call: &Call) -> bool {
        const WAIT: Duration = Duration::from_secs(1);
        let until = call.ends().min(Instant::now() + WAIT);
        while Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
            if self.raft.view(Machine::version) >= needs {
                return true;
            }
        }
        false
    }

    /// Whether every member supports scheduling. Waits for that briefly if one of these packages needs it.
    async fn knows_flow(&self, packages: &[wharf_base::proto::v1::NewPackage], call: &Call) -> bool {
        self.raft.knows_scheduling()
            || (packages.iter().any(convert::has_flow)
                && Box::pin(self.reaches_version(version::SCHEDULING, call)).await)
    }

    /// Looks at the state: the latest that a quorum knows, or this node's own if stale will do.
    async fn read<T>(
        &self,
        stale_ok: bool,
        call: &Call,
        look: impl FnOnce(&Machine) -> T,
    ) -> Result<(T, Revision), Refusal> {
        if !stale_ok {
            self.raft.read_barrier(call.left()).await?;
        }
        Ok(self.raft.view(|machine| (look(machine), machine.summary().revision)))
    }

    /// Waits for a sweep's end: how many packages it changed.
    async fn swept(&self, sweep: u64, call: &Call) -> Result<u64, Refusal> {
        let mut waiter = self.dispatch.wait_sweep(sweep)?;
        match tokio::time::timeout_at(call.ends(), waiter.woken()).await {
            Ok(dispatch::Wake::Swept(changed)) => Ok(changed),
            // It goes on under the next leader, or its end was among lost effects.
            Ok(dispatch::Wake::LeaderLost | dispatch::Wake::Look) => {
                Err(ProposeError::Unknown { why: "the operation continues, but this node cannot report its end" }
                    .into())
            }
            Err(_) => Err(Refusal::Deadline),
        }
    }

    async fn sample_rates(&self) {
        let mut every = tokio::time::interval(rates::SAMPLE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut applied = 0;
        loop {
            every.tick().await;
            let views = self.queue_views().await;
            self.rates.sample(&views, Instant::now());
            let now = self.env.clock.wall();
            let (index, wall) = self.raft.view(|machine| (machine.summary().applied_index, machine.wall()));
            // An idle cluster logs nothing, so an old entry shows a lag only while entries are being applied.
            let is_old = std::mem::replace(&mut applied, index) != index && now.since(wall) > inspect::BEHIND_MS;
            let behind = is_old || self.raft.standing().borrow().leader.is_none();
            self.activity.sample(&views, Instant::now(), now, behind);
        }
    }

    /// All queues in name order, read in slices so that apply never waits long.
    async fn queue_views(&self) -> Vec<QueueView> {
        const AT_ONCE: usize = 128;
        let mut views: Vec<QueueView> = Vec::new();
        loop {
            let after = views.last().map(|view| view.name.as_str());
            let slice = self.raft.view(|machine| machine.queues_after("", after, AT_ONCE));
            let is_last = slice.len() < AT_ONCE;
            views.extend(slice);
            if is_last {
                return views;
            }
            tokio::task::yield_now().await;
        }
    }
}
