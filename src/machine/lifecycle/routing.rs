//! Resolves a published subject to its destination queues.

use std::collections::BTreeSet;

use bytes::Bytes;
use wharf_base::proto::internal::new_package::Expiry;
use wharf_base::types::{QueueName, limits};

use crate::lifecycle::origin::{Origin, Validation};
use crate::lifecycle::validate::check_fields;
use crate::machine::Machine;
use crate::model::change::Publication;
use crate::model::command::{NewPackage, Publish, Route as Stored};
use crate::model::labels::under;
use crate::model::owners::Referrer;
use crate::model::queue::Route;
use crate::model::reject::{Reject, Result};
use crate::tables::pattern;

impl Machine {
    /// The queues that a publish would reach: routed ones in order of route name, then those that it names.
    pub fn destinations(&self, op: &Publish) -> Result<Vec<String>> {
        let package = op.package.clone().unwrap_or_default();
        Ok(self.resolve_destinations(&package, op)?.into_iter().map(|copy| copy.queue).collect())
    }

    /// The copy for each destination queue, which the API validates against that queue's schema.
    pub fn copies(&self, op: &Publish) -> Result<Vec<NewPackage>> {
        let package = op.package.clone().unwrap_or_default();
        let copy = |destination: Destination| {
            let mut copy = package.clone();
            destination.apply_to(&mut copy);
            copy
        };
        Ok(self.resolve_destinations(&package, op)?.into_iter().map(copy).collect())
    }

    /// Resolves the destinations of a publish, with each queue at most once.
    pub(crate) fn resolve_destinations(&self, package: &NewPackage, op: &Publish) -> Result<Vec<Destination>> {
        pattern::check_subject(&op.subject)
            .map_err(|problem| Reject::BadField { field: "subject".to_owned(), problem })?;
        let mut routes = self.routes_of(&self.index.patterns.matching(&op.subject));
        routes.retain(|route| self.is_active(route));
        let wanted = |alternate| {
            routes.iter().filter(move |route| route.stored.alternate == alternate).filter(|route| route.takes(package))
        };
        // Resolve all queues before copying anything.
        let mut destinations = Destinations::default();
        wanted(false).for_each(|route| destinations.add(&route.stored.queue, Some(*route)));
        let named: Vec<String> = op.queues.iter().map(|queue| canonical(queue)).collect();
        named.iter().for_each(|queue| destinations.add(queue, None));
        if destinations.all.is_empty() {
            wanted(true).for_each(|route| destinations.add(&route.stored.queue, Some(*route)));
        }
        let labels: usize = package.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let (count, bytes) = (destinations.all.len(), package.payload.len() + labels);
        match count {
            0 if op.unrouted_ok => {
                check_fields(Origin::Publish, Validation::Full, &package.into()).map(|()| Vec::new())
            }
            0 => Err(Reject::Unroutable { subject: op.subject.clone() }),
            _ if count > limits::MAX_PACKAGES_PER_SUBMIT => Err(Reject::BadField {
                field: "subject".to_owned(),
                problem: format!("matches {count} queues; the limit is {}", limits::MAX_PACKAGES_PER_SUBMIT),
            }),
            _ if count * bytes > limits::MAX_PUBLISH_BYTES => Err(Reject::BadField {
                field: "package.payload".to_owned(),
                problem: format!(
                    "is {bytes} bytes with its labels, copied to {count} queues; the total limit is {}",
                    limits::MAX_PUBLISH_BYTES
                ),
            }),
            _ => Ok(destinations.all.iter().map(|(queue, route)| Destination::of(package, queue, *route)).collect()),
        }
    }

    /// The routes that match a publish, including the alternate and the suspended ones.
    pub(super) fn matching_routes(&self, op: &Publish) -> impl Iterator<Item = &Route> {
        let routes = self.routes_of(&self.index.patterns.matching(&op.subject)).into_iter();
        routes.filter(|route| op.package.as_ref().is_some_and(|package| route.takes(package)))
    }

    pub(super) fn is_active(&self, route: &Route) -> bool {
        !self.state.owners.is_suspended(Referrer::Route, &route.stored.name)
    }

    /// Looks up routes by sorted names. They are usually adjacent, so it tries the next entry before seeking.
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

    pub(crate) fn notify_listeners(&mut self, op: &Publish) {
        let mut package = under(&op.subject, op.package.clone().unwrap_or_default());
        // Listeners retain the payload, and a slice would keep the whole log entry in memory.
        package.payload = Bytes::copy_from_slice(&package.payload);
        let Machine { state, pending, .. } = self;
        let subject = op.subject.clone();
        pending.publications.push(Publication { revision: state.revision, subject, package, time: state.wall });
    }
}

/// Destinations, deduplicated by queue. The first one added wins.
#[derive(Default)]
struct Destinations<'a> {
    all: Vec<(&'a str, Option<&'a Route>)>,
    /// Queues that were added in ascending order, which is the common case.
    ascending: Vec<&'a str>,
    /// Queues that were added out of order.
    out_of_order: BTreeSet<&'a str>,
}

impl<'a> Destinations<'a> {
    fn add(&mut self, queue: &'a str, route: Option<&'a Route>) {
        let is_last = self.ascending.last().is_none_or(|last| *last < queue);
        if is_last {
            self.ascending.push(queue);
        }
        if is_last || (self.ascending.binary_search(&queue).is_err() && self.out_of_order.insert(queue)) {
            self.all.push((queue, route));
        }
    }
}

pub(super) fn canonical(queue: &str) -> String {
    QueueName::parse(queue).map_or_else(|_| queue.to_owned(), |name| name.to_string())
}

/// The fields that differ between a published package's copies. They do not affect its content hash or deduplication.
pub(crate) struct Destination {
    pub queue: String,
    pub priority: Option<u32>,
    pub expiry: Option<Expiry>,
}

impl Destination {
    pub(crate) fn of(package: &NewPackage, queue: &str, route: Option<&Route>) -> Self {
        let sets = route.map(|route| (route.stored.priority, route.stored.ttl_ms)).unwrap_or_default();
        let expiry = sets.1.map(Expiry::TtlMs).or(package.expiry);
        Self { queue: queue.to_owned(), priority: sets.0.or(package.priority), expiry }
    }

    pub(crate) fn apply_to(&self, package: &mut NewPackage) {
        package.queue.clone_from(&self.queue);
        (package.priority, package.expiry) = (self.priority, self.expiry);
    }
}

impl Route {
    pub(crate) fn takes(&self, package: &NewPackage) -> bool {
        let Stored { kinds, labels, .. } = &self.stored;
        let kind = kinds.is_empty() || kinds.contains(&package.kind);
        kind && labels.iter().all(|(key, value)| package.labels.get(key) == Some(value))
    }
}
