//! `CreateRoute`, `UpdateRoutePolicy`, `DeleteRoute`, and validation of routes.

use std::sync::Arc;

use wharf_base::proto::internal::RoutePolicy;
use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::{QueueName, limits};

use crate::commands::expect;
use crate::lifecycle::validate::check_labels;
use crate::machine::Machine;
use crate::model::command::{CreateRoute, DeleteRoute, Op, Reply, Route as Stored, UpdateRoutePolicy};
use crate::model::owners::Referrer;
use crate::model::queue::Route;
use crate::model::reject::{Reject, Result};
use crate::model::version;
use crate::queries::catalog::route_view;
use crate::tables::pattern;

impl Machine {
    pub(crate) fn on_create_route(&mut self, op: &CreateRoute) -> Result<Reply> {
        let mut stored = op.route.clone().unwrap_or_default();
        let name = check_route(&stored, self.state.version)?;
        let queue = self.queue_no(&stored.queue)?;
        if self.state.queues.at(queue).deleting {
            return Err(Reject::QueueNotFound { queue: stored.queue });
        }
        stored.name = name.to_string();
        stored.queue = self.state.queues.at(queue).name.to_string();
        if let Some(route) = self.state.routes.get(&name) {
            return match route.stored == stored {
                true => Ok(Reply::Route(Arc::new(route_view(route)))),
                false => Err(Reject::RouteExists { route: name.to_string() }),
            };
        }
        if self.state.routes.len() >= limits::MAX_ROUTES {
            return Err(Reject::TooManyRoutes { limit: limits::MAX_ROUTES as u64 });
        }
        let at_regex_limit = self.index.patterns.regexes() >= limits::MAX_REGEX_ROUTES;
        if at_regex_limit && matches!(stored.pattern, Some(Pattern::Regex(_))) {
            return Err(Reject::TooManyRoutes { limit: limits::MAX_REGEX_ROUTES as u64 });
        }
        Ok(Reply::Route(Arc::new(route_view(&self.insert_route(name, stored, None)))))
    }

    /// Stores a validated route. `policy` is that of the route which it replaces.
    pub(crate) fn insert_route(&mut self, name: QueueName, stored: Stored, policy: Option<RoutePolicy>) -> Arc<Route> {
        let policy = policy
            .unwrap_or(RoutePolicy { is_optional: self.state.has(version::OWNER_PAYS), ..RoutePolicy::default() });
        if let Some(pattern) = &stored.pattern {
            self.index.patterns.insert(&name, pattern);
        }
        self.index.references.set_route(&stored, true);
        let route = Arc::new(Route { stored, policy, revision: self.state.next_revision() });
        self.state.routes.insert(name, route.clone());
        self.note_routing_change();
        route
    }

    pub(crate) fn on_update_route_policy(&mut self, op: &UpdateRoutePolicy) -> Result<Reply> {
        let route =
            self.state.routes.get_mut(&*op.name).ok_or_else(|| Reject::RouteNotFound { route: op.name.clone() })?;
        Arc::make_mut(route).policy.is_optional = !op.required;
        self.state.next_revision();
        Ok(Reply::Done)
    }

    pub(crate) fn on_delete_route(&mut self, op: &DeleteRoute) -> Result<Reply> {
        let not_found = || Reject::RouteNotFound { route: op.name.clone() };
        let name = QueueName::parse(&op.name).map_err(|_| not_found())?;
        let route = self.state.routes.get(&name).ok_or_else(not_found)?;
        expect(route.revision, op.if_revision)?;
        self.remove_route(&name);
        Ok(Reply::Done)
    }

    /// Removes a route if it exists.
    pub(crate) fn remove_route(&mut self, name: &QueueName) {
        let Some(route) = self.state.routes.remove(name) else { return };
        if let Some(pattern) = &route.stored.pattern {
            self.index.patterns.remove(name, pattern);
        }
        self.index.references.set_route(&route.stored, false);
        self.state.owners.remove(Referrer::Route, name.as_str());
        self.state.next_revision();
    }
}

/// Validates a route and returns its canonical name.
pub(crate) fn check_route(route: &Stored, version: u32) -> Result<QueueName> {
    let bad = |field: &str, problem: String| Reject::BadField { field: format!("route.{field}"), problem };
    let name = QueueName::parse(&route.name).map_err(|error| bad("name", error.to_string()))?;
    // Whether an expression compiles is the library's verdict, which may differ between two nodes' binaries.
    let is_checked = version >= version::BOUNDED
        && matches!(&route.pattern, Some(Pattern::Regex(regex)) if (1..=limits::MAX_REGEX_BYTES).contains(&regex.len()));
    if !is_checked {
        pattern::check(route.pattern.as_ref()).map_err(|(field, problem)| bad(field, problem))?;
    }
    if route.kinds.len() > limits::MAX_KINDS_PER_ROUTE {
        let problem = format!("has {} items; the limit is {}", route.kinds.len(), limits::MAX_KINDS_PER_ROUTE);
        return Err(bad("kinds", problem));
    }
    if let Some(kind) = route.kinds.iter().find(|kind| kind.len() > limits::MAX_IDENTIFIER_BYTES) {
        return Err(bad(
            "kinds",
            format!("has an item of {} bytes; the limit is {}", kind.len(), limits::MAX_IDENTIFIER_BYTES),
        ));
    }
    check_labels(&route.labels).map_err(|problem| bad("labels", problem))?;
    if let Some(priority) = route.priority.filter(|priority| *priority > limits::MAX_PRIORITY) {
        return Err(bad("priority", format!("must be 0 to {}, got {priority}", limits::MAX_PRIORITY)));
    }
    if route.ttl_ms == Some(0) {
        return Err(bad("ttl", "must be longer than zero".to_owned()));
    }
    Ok(name)
}

/// Compiles the regular expressions of a command. Call it before proposing one: `apply` does not.
pub fn check_expressions(op: &Op) -> Result<()> {
    match op {
        Op::CreateRoute(CreateRoute { route: Some(route) }) => check_expression(route, format_args!("route")),
        Op::ApplyTopology(op) => check_declared_expressions(&op.routes),
        _ => Ok(()),
    }
}

pub(crate) fn check_declared_expressions(routes: &[Stored]) -> Result<()> {
    let mut routes = routes.iter().enumerate();
    routes.try_for_each(|(index, route)| check_expression(route, format_args!("topology.routes[{index}]")))
}

fn check_expression(route: &Stored, at: std::fmt::Arguments<'_>) -> Result<()> {
    if !matches!(route.pattern, Some(Pattern::Regex(_))) {
        return Ok(());
    }
    let bad = |(field, problem)| Reject::BadField { field: format!("{at}.{field}"), problem };
    pattern::check(route.pattern.as_ref()).map_err(bad)
}
