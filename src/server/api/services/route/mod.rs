//! `RouteService`: manages routes, and publishes packages to the queues and listeners that match a subject.

pub mod subscribe;

use std::collections::BTreeMap;

use wharf_base::proto::internal::route::Pattern as Stored;
use wharf_base::proto::v1;
use wharf_base::proto::v1::route::Pattern;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::command::{CreateRoute, DeleteRoute, Op, Publish, Published, Route};
use wharf_machine::view::RouteView;
use wharf_machine::{Machine, Reject, Reply};

use super::resource::{Resource, resource_rpcs};
use crate::api::admission::content_hash;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::local::submit_rates::Limits;
use crate::api::request::authorize::knows;
use crate::api::request::{Call, Check, Core, Method, Placement, Rpc};
use crate::api::services::worker::capacity::{is_continuation, lane_for_publish};
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::CreateRouteRequest>(),
    Method::unary::<v1::GetRouteRequest>(),
    Method::unary::<v1::ListRoutesRequest>(),
    Method::unary::<v1::DeleteRouteRequest>(),
    Method::unary::<v1::PublishRequest>(),
    Method::custom("/wharf.v1.RouteService/Subscribe", |call| {
        call.server_stream(|api, request| api.stream_locally(request, subscribe::serve))
    }),
];

/// Validates and converts a route.
pub fn stored(route: v1::Route, at: At, problems: &mut Problems) -> Route {
    let v1::Route { name, pattern, queue, kinds, labels, priority, ttl, alternate, revision: _ } = route;
    if let Some(Pattern::Glob(glob)) = &pattern {
        problems.glob(at, glob);
    }
    Route {
        name: problems.queue(at, "name", &name),
        pattern: pattern.map(|pattern| match pattern {
            Pattern::Exact(text) => Stored::Exact(text),
            Pattern::Glob(text) => Stored::Glob(text),
            Pattern::Regex(text) => Stored::Regex(text),
        }),
        queue: problems.queue(at, "queue", &queue),
        kinds,
        labels,
        priority,
        ttl_ms: ttl.as_ref().map(|ttl| problems.ttl_ms(at, "ttl", ttl)),
        alternate,
    }
}

impl Rpc for v1::CreateRouteRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let route = stored(self.route.clone().unwrap_or_default(), At::In("route"), &mut problems);
        problems.check()?;
        let warnings = super::warnings::of_route(&route);
        match core.propose(Lane::Settle, Op::CreateRoute(CreateRoute { route: Some(route) }), call).await? {
            (Reply::Route(view), revision) => {
                let route = Some(view.message(core));
                Ok(v1::CreateRouteResponse { route, revision: revision.0, warnings })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a new route")),
        }
    }
}

impl Resource for RouteView {
    type Message = v1::Route;

    fn get(machine: &Machine, name: &str) -> Result<Self, Refusal> {
        Ok(machine.route(name)?)
    }

    fn list(machine: &Machine, prefix: &str, after: Option<&str>, count: usize) -> Vec<Self> {
        machine.routes_after(prefix, after, count)
    }

    fn name(&self) -> &str {
        &self.route.name
    }

    fn destination(&self) -> &str {
        &self.route.queue
    }

    fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 64;
        OVERHEAD_BYTES + prost::Message::encoded_len(&self.route)
    }

    fn message(&self, _: &Core) -> v1::Route {
        v1::Route { revision: self.revision.0, ..convert::route(self.route.clone()) }
    }
}

resource_rpcs! {
    RouteView,
    get GetRouteRequest -> GetRouteResponse { route },
    list ListRoutesRequest -> ListRoutesResponse { routes },
    delete DeleteRouteRequest -> DeleteRouteResponse by DeleteRoute,
}

impl Rpc for v1::PublishRequest {
    fn placement(&self) -> Placement {
        if self.validate_only { Placement::LeaderRead } else { Placement::Leader }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let outcome = publish(self, core, call).await;
        let refusal = match outcome {
            Err(refusal) if !self.validate_only => core.rejections.report_publish(refusal).await,
            Err(refusal) => refusal,
            outcome => return outcome,
        };
        Err(match refusal {
            Refusal::Reject(Reject::NotPublished { queue, cause }) if !knows(call.grant(), &queue) => {
                Reject::NotPublished { queue: String::new(), cause }.into()
            }
            refusal => refusal,
        })
    }
}

async fn publish(request: &v1::PublishRequest, core: &Core, call: &Call) -> Result<v1::PublishResponse, Refusal> {
    let mut problems = Problems::default();
    problems.items("queues", request.queues.len(), limits::MAX_PACKAGES_PER_SUBMIT, false);
    for (index, queue) in request.queues.iter().take(limits::MAX_PACKAGES_PER_SUBMIT).enumerate() {
        problems.queue(At::Top, &format!("queues[{index}]"), queue);
    }
    let package = request.package.clone().unwrap_or_default();
    if !package.queue.is_empty() {
        problems.bad(At::In("package"), "queue", "must be empty: `queues` and the routes determine the destinations");
    }
    for (field, _) in
        [("batch", package.batch.is_empty()), ("after", package.after.is_empty())].iter().filter(|(_, unset)| !unset)
    {
        problems.bad(At::In("package"), field, "cannot be set on a package that is published");
    }
    let mint = || convert::mint_id(&core.env);
    // A placeholder for the destination queues.
    let package = v1::NewPackage { queue: "any".to_owned(), ..package };
    let mut package = convert::new_package(package, At::In("package"), &mut problems, mint);
    problems.check()?;
    // The same content under another subject is a different publish.
    package.content_hash = content_hash::with_subject(&request.subject, package.content_hash);
    core.check_forward_listeners(std::slice::from_mut(&mut package)).await;
    // Its queues are not known yet, and permissions on the placeholder must not count.
    let placeholder = std::mem::take(&mut package.queue);
    Check { core, call }.stamp(std::slice::from_mut(&mut package));
    package.queue = placeholder;
    package
        .authority
        .iter_mut()
        .for_each(|authority| authority.no_cancel = !call.grant().permissions().allows_prefix(Action::Manage, ""));
    let id = package.id.clone();
    let mut publish = Publish {
        subject: request.subject.clone(),
        package: Some(package),
        queues: request.queues.clone(),
        unrouted_ok: request.unrouted_ok,
    };
    let result = |Published { queue, duplicate, holder }| {
        if !knows(call.grant(), &queue) {
            return v1::PublishResult { queue: String::new(), id: id.clone(), duplicate };
        }
        let id = holder.map_or_else(|| id.clone(), |holder| holder.to_string());
        v1::PublishResult { queue, id, duplicate }
    };
    if request.validate_only {
        let (queues, revision) = core.read(false, call, |machine| machine.destinations(&publish)).await?;
        let queues = match queues {
            Err(Reject::Unroutable { .. }) if core.has_listener(&publish).await => Vec::new(),
            queues => queues?,
        };
        let results =
            queues.into_iter().map(|queue| result(Published { queue, duplicate: false, holder: None })).collect();
        return Ok(v1::PublishResponse { results, revision: revision.0 });
    }
    let mut invalid_for = Vec::new();
    if core.raft.knows_schemas() {
        // Uses the current routes. The state machine reports any other error.
        let copies = core.raft.view(|machine| machine.copies(&publish)).unwrap_or_default();
        let cases = core.schemas.cases(&copies, |_| "package.payload".to_owned());
        let mut optional = None;
        for (index, cause) in core.schemas.validate(cases).await? {
            let queue = copies[index].queue.clone();
            if !optional.get_or_insert_with(|| optional_subscribers(core, call, &publish)).contains_key(&queue) {
                return Err(Reject::NotPublished { queue, cause: Box::new(cause) }.into());
            }
            invalid_for.push(queue);
        }
    }
    check_rates(core, call, &publish)?;
    Check { core, call }.charge_queues(publish.package.as_slice(), &publish.queues).await?;
    let op = Op::Publish(publish.clone());
    let op = if invalid_for.is_empty() { op } else { call.on_behalf(op, invalid_for) };
    core.ready_to_submit(&op, call).await?;
    let lane = lane_for_publish(Check { core, call }, &publish);
    let mut outcome = core.propose(lane, op, call).await;
    // Listeners are not replicated, so the state machine considered only the routes.
    if matches!(&outcome, Err(Refusal::Reject(Reject::Unroutable { .. }))) && core.has_listener(&publish).await {
        publish.unrouted_ok = true;
        outcome = core.propose(lane, Op::Publish(publish), call).await;
    }
    match outcome? {
        (Reply::Published(each), revision) => {
            Ok(v1::PublishResponse { results: each.into_iter().map(result).collect(), revision: revision.0 })
        }
        _ => Err(Refusal::Internal("unexpected state machine reply to a publish")),
    }
}

fn optional_subscribers(core: &Core, call: &Call, publish: &Publish) -> BTreeMap<String, String> {
    match call.grant() {
        grant if !grant.is_enforced() || grant.is_admin() => BTreeMap::new(),
        grant => core.raft.view(|machine| machine.optional_subscribers(publish, grant.name())),
    }
}

/// Each copy counts against the submit rates of its queue. An optional subscriber cannot refuse a publish, so its rate is ignored.
fn check_rates(core: &Core, call: &Call, publish: &Publish) -> Result<(), Reject> {
    if !core.raft.knows_submit_rates() {
        return Ok(());
    }
    let (optional, continues) =
        (optional_subscribers(core, call, publish), publish.package.iter().any(is_continuation));
    core.raft.view(|machine| {
        let mut queues = machine.destinations(publish).unwrap_or_default();
        queues.retain(|queue| !(optional.contains_key(queue) || (continues && call.grant().allows(Action::Work, queue))));
        queues.retain(|queue| !publish.package.iter().any(|package| machine.knows_id(queue, &package.id)));
        let limits: Vec<_> = queues.iter().map(|queue| machine.submit_rates(queue)).collect();
        core.submit_rates.take(&limits.concat(), 1, tokio::time::Instant::now()).map_err(|cause| {
            let is_full = |limits: &Limits<'_>| matches!(&cause, Reject::QuotaExceeded { quota, .. } if limits.iter().any(|(name, _)| name == quota));
            let queue = limits.iter().position(is_full).map(|at| queues[at].clone()).unwrap_or_default();
            Reject::NotPublished { queue, cause: cause.into() }
        })
    })
}
