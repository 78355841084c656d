//! The model's routes, publishes and attributes.

use std::collections::BTreeSet;

use wharf_base::proto::internal::new_package::Expiry;
use wharf_base::proto::internal::route::Pattern;
use wharf_machine::command::{CreateRoute, DeleteAttribute, NewPackage, Publish, Reply, Route, SetAttribute};
use wharf_machine::{Machine, Outcome, Reject};

use super::{Check, Model, ensure, expect_one};

impl Model {
    pub(super) fn create_route(&mut self, op: &CreateRoute) -> &'static str {
        let route = op.route.clone().expect("set by the generator");
        if !self.queues.contains_key(&route.queue) {
            return "QueueNotFound";
        }
        let known = self.routes.entry(route.name.clone()).or_insert_with(|| route.clone());
        if *known == route { "ok" } else { "RouteExists" }
    }

    /// Publishes to all target queues or none. Returns each queue, and whether the package was a duplicate there.
    pub(super) fn publish(&mut self, op: &Publish) -> Result<Vec<(String, bool)>, &'static str> {
        let package = op.package.clone().expect("set by the generator");
        let copies = self.copies(op, &package);
        if copies.is_empty() && !op.unrouted_ok {
            return Err("Unroutable");
        }
        let before = (self.packages.clone(), self.queues.clone());
        let mut published = Vec::new();
        for copy in &copies {
            let Ok(duplicate) = self.submit(copy) else {
                (self.packages, self.queues) = before;
                return Err("NotPublished");
            };
            published.push((copy.queue.clone(), duplicate));
        }
        if published.is_empty() || published.iter().any(|(_, duplicate)| !duplicate) {
            self.published_now.push((op.subject.clone(), package.id));
        }
        Ok(published)
    }

    /// One copy per target queue, with the overrides of the first matching route, if any.
    fn copies(&self, op: &Publish, package: &NewPackage) -> Vec<NewPackage> {
        let wanted = |alternate: bool| {
            let takes = move |route: &&Route| {
                let pattern = route.pattern.as_ref().expect("set by the generator");
                let kind = route.kinds.is_empty() || route.kinds.contains(&package.kind);
                route.alternate == alternate && kind && matches(pattern, &op.subject)
            };
            self.routes.values().filter(takes).map(|route| (&route.queue, Some(route)))
        };
        let mut targets: Vec<_> = wanted(false).chain(op.queues.iter().map(|queue| (queue, None))).collect();
        if targets.is_empty() {
            targets = wanted(true).collect();
        }
        let mut queues = BTreeSet::new();
        targets.retain(|(queue, _)| queues.insert(*queue));
        let copy = |(queue, route): (&String, Option<&Route>)| NewPackage {
            queue: queue.clone(),
            priority: route.and_then(|route| route.priority).or(package.priority),
            expiry: route.and_then(|route| route.ttl_ms).map(Expiry::TtlMs).or(package.expiry),
            ..package.clone()
        };
        targets.into_iter().map(copy).collect()
    }

    pub(super) fn set_attribute(&mut self, op: &SetAttribute, outcome: &Outcome) -> Check {
        let wanted = op.attribute.clone().expect("set by the generator");
        let at = self.attributes.get(&wanted.name).map_or(0, |(_, revision)| *revision);
        let meets = op.if_revision.is_none_or(|expected| expected == at);
        expect_one(if meets { "ok" } else { "RevisionMismatch" }, &outcome.result)?;
        if meets {
            self.attributes.insert(wanted.name, (wanted.value.to_vec(), outcome.revision.0));
        }
        Ok(())
    }

    pub(super) fn delete_attribute(&mut self, op: &DeleteAttribute, result: &Result<Reply, Reject>) -> Check {
        let at = self.attributes.get(&op.name).map(|(_, revision)| *revision);
        let expected = match at {
            None => "AttributeNotFound",
            Some(at) if op.if_revision.is_some_and(|expected| expected != at) => "RevisionMismatch",
            Some(_) => "ok",
        };
        if expected == "ok" {
            self.attributes.remove(&op.name);
        }
        expect_one(expected, result)
    }

    pub(super) fn compare_routes_and_attributes(&self, machine: &Machine) -> Check {
        let actual: Vec<Route> =
            machine.routes_after("", None, usize::MAX).into_iter().map(|view| view.route).collect();
        ensure!(actual.iter().eq(self.routes.values()), "routes: machine {actual:?}, model {:?}", self.routes);
        let actual = machine.attributes_after("", None, usize::MAX);
        let plain = actual.iter().map(|view| (&*view.attribute.name, &*view.attribute.value, view.revision.0));
        let expected =
            self.attributes.iter().map(|(name, (value, revision))| (name.as_str(), value.as_slice(), *revision));
        ensure!(plain.eq(expected), "attributes: machine {actual:?}, model {:?}", self.attributes);
        Ok(())
    }
}

/// Matches globs word by word. Supports only regular expressions of the form `^PREFIX`.
fn matches(pattern: &Pattern, subject: &str) -> bool {
    let glob = match pattern {
        Pattern::Exact(text) => return text == subject,
        Pattern::Regex(text) => return subject.starts_with(text.strip_prefix('^').expect("a `^PREFIX` expression")),
        Pattern::Glob(text) => text,
    };
    let (mut wanted, words): (Vec<&str>, Vec<&str>) = (glob.split('.').collect(), subject.split('.').collect());
    let more = wanted.pop_if(|last| *last == ">").is_some();
    let long_enough = if more { words.len() > wanted.len() } else { words.len() == wanted.len() };
    long_enough && wanted.iter().zip(&words).all(|(want, word)| *want == "*" || want == word)
}
