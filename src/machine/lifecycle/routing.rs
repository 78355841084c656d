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
use crate::model::queue::Route;
use crate::model::reject::{Reject, Result};
use crate::tables::pattern;

impl Machine {
    pub(crate) fn notify_listeners(&mut self, op: &Publish) {
        let mut package = under(&op.subject, op.package.clone().unwrap_or_default());
        // Copied: it is kept for who listens, and a slice of the entry would keep the whole entry.
        package.payload = Bytes::copy_from_slice(&package.payload);
        let Machine { state, pending, .. } = self;
        let subject = op.subject.clone();
        pending.publications.push(Publication { revision: state.revision, subject, package, time: state.wall });
    }

    /// Which queues a package would go to, in the order of their routes' names, and then as they are named.
    pub fn destinations(&self, op: &Publish) -> Result<Vec<String>> {
        let package = op.package.clone().unwrap_or_default();
        Ok(self.addresses(&package, op)?.into_iter().map(|copy| copy.queue).collect())
    }

    /// What is published, for each queue once: for the API, which checks them against schemas.
    pub fn copies(&self, op: &Publish) -> Result<Vec<NewPackage>> {
        let package = op.package.clone().unwrap_or_default();
        let copy = |address: Destination| {
            let mut copy = package.clone();
            address.onto(&mut copy);
            copy
        };
        Ok(self.addresses(&package, op)?.into_iter().map(copy).collect())
    }

    /// Where what is published goes, each queue once.
    pub(crate) fn addresses(&self, package: &NewPackage, op: &Publish) -> Result<Vec<Destination>> {
        pattern::check_subject(&op.subject)
            .map_err(|problem| Reject::BadField { field: "subject".to_owned(), problem })?;
        let routes = self.routes_of(&self.index.patterns.matching(&op.subject));
        let wanted = |alternate| {
            routes.iter().filter(move |route| route.stored.alternate == alternate).filter(|route| route.takes(package))
        };
        // Who gets it is known before anything is copied.
        let mut places = Destinations::default();
        wanted(false).for_each(|route| places.add(&route.stored.queue, Some(*route)));
        let named: Vec<String> = op.queues.iter().map(|queue| canonical(queue)).collect();
        named.iter().for_each(|queue| places.add(queue, None));
        if places.all.is_empty() {
            wanted(true).for_each(|route| places.add(&route.stored.queue, Some(*route)));
        }
        let labels: usize = package.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let (many, bytes) = (places.all.len(), package.payload.len() + labels);
        match many {
            0 if op.unrouted_ok => {
                check_fields(Origin::Publish, Validation::Full, &package.into()).map(|()| Vec::new())
            }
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
            _ => Ok(places.all.iter().map(|(queue, route)| Destination::of(package, queue, *route)).collect()),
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
}

/// One a queue: the first that is added.
#[derive(Default)]
struct Destinations<'a> {
    all: Vec<(&'a str, Option<&'a Route>)>,
    /// Queues that came after all that come before them by name, as most do.
    ascending: Vec<&'a str>,
    /// The other ones.
    between: BTreeSet<&'a str>,
}

impl<'a> Destinations<'a> {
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

    pub(crate) fn onto(&self, package: &mut NewPackage) {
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
