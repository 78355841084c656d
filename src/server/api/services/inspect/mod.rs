//! InspectService: summaries and searches of this node's own state.

mod search;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use wharf_base::proto::v1;
use wharf_base::proto::v1::cluster_service_client::ClusterServiceClient;
use wharf_base::types::permission::Action;
use wharf_base::types::{NodeId, Wall, limits};
use wharf_machine::Reject;
use wharf_machine::view::{PackageView, QueueView};

use super::package::history;
use super::queue::{is_visible, shown_worker};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::local::activity::{self, Scope};
use crate::api::local::rates;
use crate::api::request::forward::peer_request;
use crate::api::request::{Call, Core, Method, Placement, Rpc};

/// A node that applies entries older than this is catching up.
const BEHIND_MS: u64 = 30_000;
/// How long `ListNodes` waits for a member.
const STATUS_TIMEOUT_MS: u64 = 1_000;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::ListNodesRequest>(),
    Method::unary::<v1::GetActivityRequest>(),
    Method::unary::<v1::SearchQueuesRequest>(),
    Method::unary::<v1::FindPackagesRequest>(),
    Method::unary::<v1::ListAttemptsRequest>(),
    Method::unary::<v1::GetWorkerRequest>(),
];

impl Core {
    /// Samples queue rates and activity until the node stops.
    pub async fn sample_rates(&self) {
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
            let is_old = std::mem::replace(&mut applied, index) != index && now.since(wall) > BEHIND_MS;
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

impl Rpc for v1::ListNodesRequest {
    fn placement(&self) -> Placement {
        Placement::Local
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let own = v1::GetStatusRequest::default().run(core, call).await?;
        let (node, revision) = (own.node, own.revision);
        let others = own.members.iter().map(|member| member.node).filter(|other| *other != node);
        let mut nodes = join_all(others.map(async |node| match status_of(core, call, node).await {
            Ok(status) => v1::NodeReport { node, status: Some(status), error: String::new() },
            Err(error) => v1::NodeReport { node, status: None, error },
        }))
        .await;
        nodes.push(v1::NodeReport { node, status: Some(own), error: String::new() });
        nodes.sort_by_key(|report| report.node);
        Ok(v1::ListNodesResponse { nodes, node, revision })
    }
}

async fn status_of(core: &Core, call: &Call, node: NodeId) -> Result<v1::GetStatusResponse, String> {
    let mut client = ClusterServiceClient::new(core.raft.peer_channel(node).ok_or("its address is unknown")?);
    let request = client.get_status(peer_request(call, v1::GetStatusRequest::default()));
    let until = call.ends().min(Instant::now() + core.raft.peer_timeout(STATUS_TIMEOUT_MS));
    match timeout_at(until, request).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(error)) if crate::api::errors::reason(&error).is_some() => Err(error.message().to_owned()),
        Ok(Err(_)) => Err("the connection failed".to_owned()),
        Err(_) => Err("it did not answer in time".to_owned()),
    }
}

impl Rpc for v1::GetActivityRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue_or_none(At::Top, "queue", &self.queue);
        let since = self.since.as_ref().map_or(Wall(0), |since| problems.wall(At::Top, "since", since));
        problems.check()?;
        let may_read = |queue: &str| call.grant().allows(Action::Read, queue);
        let scope = match queue.as_str() {
            "" if call.grant().permissions().allows_prefix(Action::Read, "") => Scope::All,
            "" => Scope::Matching(&may_read),
            queue => core.raft.view(|machine| machine.queue(queue)).map(|_| Scope::One(queue))?,
        };
        let mut samples = Vec::new();
        for sample in core.activity.since(since) {
            samples.push(sample.message(&scope));
            tokio::task::coop::consume_budget().await;
        }
        let interval = Some(wharf_base::proto::durations::duration(activity::INTERVAL));
        Ok(v1::GetActivityResponse { samples, interval, revision: core.revision() })
    }
}

impl Rpc for v1::FindPackagesRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        problems.id(At::Top, &self.id);
        problems.check()?;
        let queues = core.readable_queues(call).await;
        let find = |queue: &str| {
            core.raft.view(|machine| {
                let copy = || super::job::follow(machine, call, queue, &self.id).map(|job| job.current);
                machine.package(queue, &self.id).or_else(|_| copy()).ok()
            })
        };
        let found = queues.iter().filter_map(|queue| find(queue.name.as_str())).take(limits::DEFAULT_LIST_PAGE);
        Ok(v1::FindPackagesResponse { packages: found.map(|view| outline(&view)).collect(), revision: core.revision() })
    }
}

/// A package without its payload, checkpoint and result.
fn outline(view: &PackageView) -> v1::Package {
    let mut package = convert::package(view, false);
    (package.checkpoint, package.result) = Default::default();
    package
}

impl Rpc for v1::ListAttemptsRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        problems.id(At::Top, &self.id);
        problems.check()?;
        let created = core.raft.view(|machine| machine.package(&queue, &self.id))?.create_revision.0;
        let attempts = core.history.attempts(queue, self.id.clone(), created, call.left()).await?;
        let attempts = attempts.into_iter().map(history::attempt).collect();
        Ok(v1::ListAttemptsResponse { attempts, revision: core.revision() })
    }
}

impl Rpc for v1::GetWorkerRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        problems.at_most(At::Top, "session", self.session.len(), limits::MAX_IDENTIFIER_BYTES);
        problems.check()?;
        let (session, held) = core.raft.view(|machine| {
            (machine.session(&self.session), machine.held_packages(&self.session, limits::DEFAULT_LIST_PAGE))
        });
        let session = session?;
        if !is_visible(&session, call) {
            return Err(Reject::SessionNotFound { session: self.session.clone() }.into());
        }
        let held = held.iter().filter(|view| call.grant().allows(Action::Read, view.queue.as_str()));
        let (worker, packages) = (Some(shown_worker(&session, call)), held.map(outline).collect());
        Ok(v1::GetWorkerResponse { worker, packages, revision: core.revision() })
    }
}
