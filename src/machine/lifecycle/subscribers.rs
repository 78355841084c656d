//! Keeps a subscriber in another team from refusing a publish or parking a forwarded result. Unless its route is required, it
//! misses the copy, and the route counts that.

use std::collections::BTreeMap;
use std::sync::Arc;

use wharf_base::types::QueueName;
use wharf_base::types::permission::Action;

use crate::lifecycle::origin::{Origin, Validation};
use crate::lifecycle::routing::canonical;
use crate::lifecycle::validate::check_fields;
use crate::machine::Machine;
use crate::model::command::Publish;
use crate::model::entry::WrittenPackage;
use crate::model::owners::Referrer;
use crate::model::queue::Route;
use crate::model::reject::Reject;
use crate::model::version;

/// The queues that may miss a copy, each with the name of a route that leads to it.
pub(crate) type Optional = BTreeMap<String, String>;

impl Machine {
    /// Whether a queue is another team's: the principal can neither submit to it, work on it nor manage it.
    pub(super) fn is_foreign_to(&self, principal: &str, queue: &str) -> bool {
        let allows = self.permissions_of(principal);
        ![Action::Submit, Action::Work, Action::Manage].into_iter().any(|action| allows(action, queue))
    }

    /// Whether the publisher reaches a queue only through another team's route.
    pub(super) fn is_foreign(&self, queue: &str) -> bool {
        self.pending.publisher.as_deref().is_some_and(|principal| self.is_foreign_to(principal, queue))
    }

    /// The queues that may miss their copy of a principal's publish, each with the name of its route.
    pub fn optional_subscribers(&self, op: &Publish, principal: &str) -> BTreeMap<String, String> {
        self.optional_queues(op, |route| self.is_foreign_to(principal, &route.stored.queue))
    }

    /// The same for a result from `queue`. It has no publisher, so the owner of each route is judged instead.
    pub(super) fn optional_receivers(&self, op: &Publish, queue: &str) -> Optional {
        if !self.state.access.is_enabled() {
            return Optional::new();
        }
        self.optional_queues(op, |route| match self.team_of(route) {
            Some(principal) => self.is_foreign_to(principal, queue),
            None => QueueName::namespace_of(&route.stored.queue) != QueueName::namespace_of(queue),
        })
    }

    /// The route's owner, unless that is an administrator.
    fn team_of(&self, route: &Route) -> Option<&str> {
        let owner = self.state.owners.get(Referrer::Route, &route.stored.name)?;
        (!owner.is_admin).then_some(&owner.principal)
    }

    /// Whether the route is the subject's own team's, or no team's. A producer often has no permission on its team's queues.
    fn belongs_with(&self, route: &Route, subject: &str) -> bool {
        match QueueName::namespace_of(&route.stored.queue) {
            "" => self.team_of(route).is_none(),
            namespace => subject.split('.').next() == Some(namespace),
        }
    }

    fn optional_queues(&self, op: &Publish, is_foreign: impl Fn(&Route) -> bool) -> Optional {
        let (optional, required): (Vec<_>, Vec<_>) = self
            .matching_routes(op)
            .filter(|route| self.is_active(route))
            .partition(|route| route.policy.is_optional && !self.belongs_with(route, &op.subject) && is_foreign(route));
        let mut queues: Optional =
            optional.into_iter().rev().map(|route| (route.stored.queue.clone(), route.stored.name.clone())).collect();
        required.into_iter().for_each(|route| drop(queues.remove(&route.stored.queue)));
        op.queues.iter().for_each(|queue| drop(queues.remove(&canonical(queue))));
        queues
    }

    /// Whether a copy was rejected because of its queue, and not because of the package or the cluster.
    pub(crate) fn is_subscribers_fault(&self, new: &WrittenPackage<'_>, reject: &Reject) -> bool {
        !matches!(reject, Reject::MemoryBudget { .. } | Reject::DedupBudget { .. })
            && check_fields(Origin::Publish, Validation::Full, new).is_ok()
            && new.more.flow.iter().all(|flow| self.check_flow_fields(Origin::Publish, flow).is_ok())
            && self.check_destinations(Origin::Publish, new).is_ok()
            && self.check_destination_quotas(new, &[]).is_ok()
    }

    /// The suspended routes that match a publish, apart from those whose queue gets a copy anyway.
    pub(crate) fn suspended_subscribers(&self, op: &Publish, gets_copy: impl Fn(&str) -> bool) -> Vec<String> {
        if !self.state.has(version::OWNER_PAYS) || !self.state.access.is_enabled() {
            return Vec::new();
        }
        let suspended = self.matching_routes(op).filter(|route| !self.is_active(route)).map(|route| &route.stored);
        suspended.filter(|route| !route.alternate && !gets_copy(&route.queue)).map(|route| route.name.clone()).collect()
    }

    pub(crate) fn count_missed_copy(&mut self, route: &str) {
        if let Some(route) = self.state.routes.get_mut(route) {
            let policy = &mut Arc::make_mut(route).policy;
            (policy.missed, policy.last_miss) = (policy.missed + 1, self.state.wall.0);
        }
    }
}
