//! Routes, and packages that are published: to every queue that wants them, or to none.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal::new_package::Expiry;
use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{QueueName, limits};

use crate::change::Publication;
use crate::command::{CreateRoute, DeleteRoute, NewPackage, Op, Publish, Published, Route as Stored, Submitted};
use crate::entry::WrittenPackage;
use crate::letters::under;
use crate::on::expect;
use crate::on::submit::{Door, Planned, Verdict, check_fields, check_labels};
use crate::payloads::FanOut;
use crate::state::Route;
use crate::tables::ids::Named;
use crate::view::RouteView;
use crate::{Machine, Reject, Reply, Result, pattern, version};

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
                true => Ok(Reply::Route(Arc::new(view(route)))),
                false => Err(Reject::RouteExists { route: name.to_string() }),
            };
        }
        if self.state.routes.len() >= limits::MAX_ROUTES {
            return Err(Reject::TooManyRoutes { limit: limits::MAX_ROUTES as u64 });
        }
        let many = self.index.patterns.regexes() >= limits::MAX_REGEX_ROUTES;
        if many && matches!(stored.pattern, Some(Pattern::Regex(_))) {
            return Err(Reject::TooManyRoutes { limit: limits::MAX_REGEX_ROUTES as u64 });
        }
        Ok(Reply::Route(Arc::new(view(&self.insert_route(name, stored)))))
    }

    /// A new route, checked.
    pub(crate) fn insert_route(&mut self, name: QueueName, stored: Stored) -> Arc<Route> {
        if let Some(pattern) = &stored.pattern {
            self.index.patterns.insert(&name, pattern);
        }
        self.refer(&stored.queue, true);
        let route = Arc::new(Route { stored, revision: self.state.bump() });
        self.state.routes.insert(name, route.clone());
        route
    }

    pub(crate) fn on_delete_route(&mut self, op: &DeleteRoute) -> Result<Reply> {
        let not_found = || Reject::RouteNotFound { route: op.name.clone() };
        let name = QueueName::parse(&op.name).map_err(|_| not_found())?;
        let route = self.state.routes.get(&name).ok_or_else(not_found)?;
        expect(route.revision, op.if_revision)?;
        self.forget_route(&name);
        Ok(Reply::Done)
    }

    /// Nothing happens if it is not there.
    pub(crate) fn forget_route(&mut self, name: &QueueName) {
        let Some(route) = self.state.routes.remove(name) else { return };
        if let Some(pattern) = &route.stored.pattern {
            self.index.patterns.remove(name, pattern);
        }
        self.refer(&route.stored.queue, false);
        self.state.bump();
    }

    pub(crate) fn on_publish(&mut self, op: &Publish) -> Result<Reply> {
        // One package, addressed to each queue in turn: there may be many.
        let mut package = op.package.clone().unwrap_or_default();
        let mut copies = self.addresses(&package, op)?;
        self.spread = copies.len();
        let named = Named::from(package.id.as_str());
        if mutant::is(Mutant::PublishInPart) {
            copies.retain(|copy| {
                copy.onto(&mut package);
                let queue = self.index.queue(&copy.queue);
                let new = WrittenPackage::of(&package, named.clone());
                self.check_alone(Door::Publisher, queue, &new, &mut Planned::default()).is_ok()
            });
        }
        let mut planned = Planned::default();
        let mut verdicts = Vec::with_capacity(copies.len());
        let queues = self.index.queues(copies.iter().map(|copy| copy.queue.as_str()));
        for (copy, queue) in copies.iter().zip(queues) {
            copy.onto(&mut package);
            let refused = |cause| Reject::NotPublished { queue: copy.queue.clone(), cause: Box::new(cause) };
            let new = WrittenPackage::of(&package, named.clone());
            verdicts.push(self.check_alone(Door::Publisher, queue, &new, &mut planned).map_err(refused)?);
        }
        let bytes = planned.bytes();
        if !self.make_room(bytes) {
            return Err(self.over_budget());
        }
        if copies.is_empty() {
            // Only for who listens: it has a revision nevertheless.
            self.state.bump();
        }
        let repeated = !copies.is_empty() && verdicts.iter().all(|verdict| matches!(verdict, Verdict::Duplicate));
        let mut published = Vec::with_capacity(copies.len());
        package = under(&op.subject, package);
        self.now.fan_out = FanOut::new(&package.payload, copies.len());
        for (copy, verdict) in copies.into_iter().zip(verdicts) {
            copy.onto(&mut package);
            let Submitted { duplicate, holder } = self.obey(&WrittenPackage::of(&package, named.clone()), verdict);
            published.push(Published { queue: copy.queue, duplicate, holder });
        }
        self.now.fan_out = None;
        if self.listens && !repeated {
            self.tell_listeners(op);
        }
        Ok(Reply::Published(published))
    }

    pub(super) fn tell_listeners(&mut self, op: &Publish) {
        let mut package = under(&op.subject, op.package.clone().unwrap_or_default());
        // Copied: it is kept for who listens, and a slice of the entry would keep the whole entry.
        package.payload = Bytes::copy_from_slice(&package.payload);
        let Machine { state, now, .. } = self;
        let subject = op.subject.clone();
        now.publications.push(Publication { revision: state.revision, subject, package, time: state.wall });
    }

    /// Which queues a package would go to, in the order of their routes' names, and then as they are named.
    pub fn destinations(&self, op: &Publish) -> Result<Vec<String>> {
        let package = op.package.clone().unwrap_or_default();
        Ok(self.addresses(&package, op)?.into_iter().map(|copy| copy.queue).collect())
    }

    /// What is published, for each queue once: for the API, which checks them against schemas.
    pub fn copies(&self, op: &Publish) -> Result<Vec<NewPackage>> {
        let package = op.package.clone().unwrap_or_default();
        let copy = |address: Address| {
            let mut copy = package.clone();
            address.onto(&mut copy);
            copy
        };
        Ok(self.addresses(&package, op)?.into_iter().map(copy).collect())
    }

    /// Where what is published goes, each queue once.
    fn addresses(&self, package: &NewPackage, op: &Publish) -> Result<Vec<Address>> {
        pattern::check_subject(&op.subject)
            .map_err(|problem| Reject::BadField { field: "subject".to_owned(), problem })?;
        let routes = self.routes_of(&self.index.patterns.matching(&op.subject));
        let wanted = |alternate| {
            routes.iter().filter(move |route| route.stored.alternate == alternate).filter(|route| route.takes(package))
        };
        // Who gets it is known before anything is copied.
        let mut places = Places::default();
        wanted(false).for_each(|route| places.add(&route.stored.queue, Some(*route)));
        let named: Vec<String> = op.queues.iter().map(|queue| canonical(queue)).collect();
        named.iter().for_each(|queue| places.add(queue, None));
        if places.all.is_empty() {
            wanted(true).for_each(|route| places.add(&route.stored.queue, Some(*route)));
        }
        let labels: usize = package.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let (many, bytes) = (places.all.len(), package.payload.len() + labels);
        match many {
            0 if op.unrouted_ok => check_fields(Door::Publisher, &package.into()).map(|()| Vec::new()),
            0 => Err(Reject::Unroutable { subject: op.subject.clone() }),
            _ if many > limits::MAX_PACKAGES_A_SUBMIT => Err(Reject::BadField {
                field: "subject".to_owned(),
                problem: format!("matches {many} queues; the limit is {}", limits::MAX_PACKAGES_A_SUBMIT),
            }),
            _ if many * bytes > limits::MAX_PUBLISH_BYTES => Err(Reject::BadField {
                field: "package.payload".to_owned(),
                problem: format!(
                    "is {bytes} bytes with its labels, copied to {many} queues; the total limit is {}",
                    limits::MAX_PUBLISH_BYTES
                ),
            }),
            _ => Ok(places.all.iter().map(|(queue, route)| Address::of(package, queue, *route)).collect()),
        }
    }

    /// The routes with these names, which are in order: each is mostly the next after the one before it.
    fn routes_of(&self, names: &[&QueueName]) -> Vec<&Route> {
        let from = |name: &QueueName| self.state.routes.range::<QueueName, _>(name..);
        let mut routes: Vec<&Route> = Vec::with_capacity(names.len());
        let Some(first) = names.first() else { return routes };
        let mut rest = from(first);
        for name in names {
            let mut next = rest.next();
            if next.is_none_or(|(next, _)| next != *name) {
                rest = from(name);
                next = rest.next();
            }
            routes.extend(next.filter(|(next, _)| next == name).map(|(_, route)| &**route));
        }
        routes
    }

    pub fn route(&self, name: &str) -> Result<RouteView> {
        let route = QueueName::parse(name).ok().and_then(|name| self.state.routes.get(&name));
        route.map(|route| view(route)).ok_or_else(|| Reject::RouteNotFound { route: name.to_owned() })
    }

    /// In the order of their names; at most so many, from after a name on, which need not be that of a route any more.
    pub fn routes_after(&self, prefix: &str, after: Option<&str>, most: usize) -> Vec<RouteView> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let routes = self.state.routes.range::<str, _>((from, Unbounded));
        let meant = routes.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(most);
        meant.map(|(_, route)| view(route)).collect()
    }
}

/// One a queue: the first that is added.
#[derive(Default)]
struct Places<'a> {
    all: Vec<(&'a str, Option<&'a Route>)>,
    /// Queues that came after all that come before them by name, as most do.
    ascending: Vec<&'a str>,
    /// The other ones.
    between: BTreeSet<&'a str>,
}

impl<'a> Places<'a> {
    fn add(&mut self, queue: &'a str, route: Option<&'a Route>) {
        let is_last = self.ascending.last().is_none_or(|last| *last < queue);
        if is_last {
            self.ascending.push(queue);
        }
        if is_last || (self.ascending.binary_search(&queue).is_err() && self.between.insert(queue)) {
            self.all.push((queue, route));
        }
    }
}

fn canonical(queue: &str) -> String {
    QueueName::parse(queue).map_or_else(|_| queue.to_owned(), |name| name.to_string())
}

/// What the copies of a package do not have in common. Its content, and so what a repeat is, is its publisher's.
struct Address {
    queue: String,
    priority: Option<u32>,
    expiry: Option<Expiry>,
}

impl Address {
    fn of(package: &NewPackage, queue: &str, route: Option<&Route>) -> Self {
        let sets = route.map(|route| (route.stored.priority, route.stored.ttl_ms)).unwrap_or_default();
        let expiry = sets.1.map(Expiry::TtlMs).or(package.expiry);
        Self { queue: queue.to_owned(), priority: sets.0.or(package.priority), expiry }
    }

    fn onto(&self, package: &mut NewPackage) {
        package.queue.clone_from(&self.queue);
        (package.priority, package.expiry) = (self.priority, self.expiry);
    }
}

impl Route {
    pub(super) fn takes(&self, package: &NewPackage) -> bool {
        let Stored { kinds, labels, .. } = &self.stored;
        let kind = kinds.is_empty() || kinds.contains(&package.kind);
        kind && labels.iter().all(|(key, value)| package.labels.get(key) == Some(value))
    }
}

fn view(route: &Route) -> RouteView {
    RouteView { route: route.stored.clone(), revision: route.revision }
}

/// What the machine depends on; its name in canonical form.
pub(super) fn check_route(route: &Stored, version: u32) -> Result<QueueName> {
    let bad = |field: &str, problem: String| Reject::BadField { field: format!("route.{field}"), problem };
    let name = QueueName::parse(&route.name).map_err(|error| bad("name", error.to_string()))?;
    // Whether an expression compiles is the library's verdict, which may differ between two nodes' binaries.
    let is_checked = version >= version::BOUNDED
        && matches!(&route.pattern, Some(Pattern::Regex(regex)) if (1..=limits::MAX_REGEX_BYTES).contains(&regex.len()));
    if !is_checked {
        pattern::check(route.pattern.as_ref()).map_err(|(field, problem)| bad(field, problem))?;
    }
    if route.kinds.len() > limits::MAX_KINDS_A_ROUTE {
        let problem = format!("has {} items; the limit is {}", route.kinds.len(), limits::MAX_KINDS_A_ROUTE);
        return Err(bad("kinds", problem));
    }
    if let Some(kind) = route.kinds.iter().find(|kind| kind.len() > limits::MAX_WORD_BYTES) {
        return Err(bad(
            "kinds",
            format!("has an item of {} bytes; the limit is {}", kind.len(), limits::MAX_WORD_BYTES),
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

pub(super) fn check_declared_expressions(routes: &[Stored]) -> Result<()> {
    let mut routes = routes.iter().enumerate();
    routes.try_for_each(|(place, route)| check_expression(route, format_args!("topology.routes[{place}]")))
}

fn check_expression(route: &Stored, at: std::fmt::Arguments<'_>) -> Result<()> {
    if !matches!(route.pattern, Some(Pattern::Regex(_))) {
        return Ok(());
    }
    let bad = |(field, problem)| Reject::BadField { field: format!("{at}.{field}"), problem };
    pattern::check(route.pattern.as_ref()).map_err(bad)
}
