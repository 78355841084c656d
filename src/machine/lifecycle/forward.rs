//! Forwards a result in the command that completes its package. `forward_to` names a queue or, if there is no such
//! queue at completion, a subject to publish to.
//!
//! The copies are part of what the completion claims. If a route is suspended, the package is parked until that route or a
//! replacement takes the result.

use wharf_base::types::{QueueName, State as Phase, limits};

use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::Slot;
use crate::model::command::{Authority, NewPackage, Publish};
use crate::model::entry::WrittenCompletion;
use crate::model::labels::{outcome_of, result_of, under};
use crate::model::options::cost;
use crate::model::payload::FanOut;
use crate::model::reject::{Reject, Result};
use crate::tables::pattern;

/// The copies of a result.
#[derive(Default)]
pub(crate) struct Forwarding {
    pub copies: Vec<NewPackage>,
    /// The publication for listeners.
    pub published: Option<Box<Publish>>,
    /// A suspended route that must not miss the result.
    pub awaited_route: Option<String>,
    /// The routes that miss it.
    missed: Vec<String>,
}

/// What the completions of one command may still create. This bounds the command's work.
pub(crate) struct CompletionLimits {
    pub children: usize,
    /// Copies beyond the first of each result. The completion that uses up the limit may exceed it.
    pub copies: usize,
    pub copied_bytes: u64,
}

impl Default for CompletionLimits {
    fn default() -> Self {
        let max = limits::MAX_PACKAGES_PER_SUBMIT;
        Self { children: max, copies: max, copied_bytes: limits::MAX_PUBLISH_BYTES as u64 }
    }
}

impl Machine {
    /// Whether forwarding this package's result to `to` would reach a queue, directly or through a route.
    pub fn leads(&self, to: &str, new: &NewPackage) -> bool {
        let result = || under(to, result_of(new));
        self.resolves_to_queue(to, result) || self.is_routed(to, result)
    }

    /// Whether `to` is an existing queue, or one to create automatically because no route matches the result.
    pub(super) fn resolves_to_queue(&self, to: &str, result: impl FnOnce() -> NewPackage) -> bool {
        match self.index.queue(to) {
            Some(number) => !self.state.queues.at(number).deleting,
            None => {
                self.state.cluster.auto_create_queues && QueueName::parse(to).is_ok() && !self.is_routed(to, result)
            }
        }
    }

    /// Whether a route matches the published result. Calls `result` only if a pattern matches the subject.
    fn is_routed(&self, subject: &str, result: impl FnOnce() -> NewPackage) -> bool {
        if pattern::check_subject(subject).is_err() {
            return false;
        }
        let names = self.index.patterns.matching(subject);
        if names.is_empty() {
            return false;
        }
        let result = result();
        names
            .into_iter()
            .filter_map(|name| self.state.routes.get(name))
            .any(|route| self.is_active(route) && route.takes(&result))
    }

    /// Whether a queue or an active route would take a package's result.
    pub(super) fn has_result_destination(&self, slot: Slot) -> bool {
        let package = self.state.packages.at(slot);
        let Some(to) = package.body.forward_to() else { return false };
        let is_queue = self.index.queue(to).is_some_and(|queue| !self.state.queues.at(queue).deleting);
        (is_queue && !package.authority().unwrap_or_default().no_queue)
            || self.is_routed(to, || under(to, outcome_of(package, Phase::Completed)))
    }

    /// Resolves the destinations of a package's result.
    pub(crate) fn plan_forwarding(
        &mut self,
        slot: Slot,
        index: usize,
        op: &WrittenCompletion<'_>,
        remaining: &mut CompletionLimits,
    ) -> Result<Forwarding> {
        let forwarding = self.forwarding(slot, op).map_err(|reject| match reject {
            Reject::BadField { problem, .. } => Reject::BadField {
                field: format!("completions[{index}].result"),
                problem: format!("cannot be published: {problem}"),
            },
            other => other,
        })?;
        let more = forwarding.copies.get(1..).unwrap_or_default();
        if more.is_empty() {
            return Ok(forwarding);
        }
        if remaining.copies == 0 || remaining.copied_bytes == 0 {
            return Err(Reject::TooManyCopies);
        }
        let bytes: u64 = more.iter().map(|copy| cost(&copy.into())).sum();
        if !self.has_ceilings() {
            self.reserve_copies(slot, more)?;
        }
        remaining.copies = remaining.copies.saturating_sub(more.len());
        remaining.copied_bytes = remaining.copied_bytes.saturating_sub(bytes);
        Ok(forwarding)
    }

    fn forwarding(&self, slot: Slot, op: &WrittenCompletion<'_>) -> Result<Forwarding> {
        let package = self.state.packages.at(slot);
        let Some(to) = package.body.forward_to() else { return Ok(Forwarding::default()) };
        let mut result = NewPackage {
            payload: op.around.slice_ref(op.result),
            content_type: op.result_content_type.to_owned(),
            ..outcome_of(package, Phase::Completed)
        };
        // Queues come and go, so the name may no longer mean what the submitter was authorized for.
        let Authority { no_queue, no_subject, .. } = package.authority().unwrap_or_default();
        let publish =
            |result| Publish { subject: to.to_owned(), package: Some(under(to, result)), ..Publish::default() };
        // A queue of that name must not be created in place of a route that is only suspended.
        let has_route = || {
            self.has_ceilings()
                && !no_subject
                && self.index.queue(to).is_none()
                && self.matching_routes(&publish(result.clone())).next().is_some()
        };
        if !no_queue && self.resolves_to_queue(to, || under(to, result.clone())) && !has_route() {
            result.queue = to.to_owned();
            return Ok(Forwarding { copies: vec![result], ..Forwarding::default() });
        }
        if no_subject || pattern::check_subject(to).is_err() {
            // It named a queue that has been deleted.
            return Ok(Forwarding::default());
        }
        let publish = publish(result);
        let copies = match self.copies(&publish) {
            // No route matches any more, but there may be listeners.
            Err(Reject::Unroutable { .. }) => Vec::new(),
            copies => copies?,
        };
        let mut forwarding = Forwarding { copies, ..Forwarding::default() };
        if self.has_ceilings() {
            self.sort_out_routes(package.body.queue().as_str(), &publish, &mut forwarding);
        }
        Ok(Forwarding { published: Some(publish.into()), ..forwarding })
    }

    /// Finds the routes that cannot take a result from `source` now.
    fn sort_out_routes(&self, source: &str, publish: &Publish, forwarding: &mut Forwarding) {
        let Forwarding { copies, awaited_route, missed, .. } = forwarding;
        for route in self.matching_routes(publish).filter(|route| !self.is_active(route)).map(|route| &route.stored) {
            if copies.iter().any(|copy| route.alternate || copy.queue == route.queue) {
                continue;
            }
            // Its owner has lost the permissions that showed which team it belongs to.
            match copies.is_empty() || QueueName::namespace_of(&route.queue) == QueueName::namespace_of(source) {
                true => *awaited_route = Some(route.name.clone()),
                false => missed.push(route.name.clone()),
            }
        }
        let mut optional = self.optional_receivers(publish, source);
        copies.retain(|copy| {
            let fits = || {
                self.index.queue(&copy.queue).is_some_and(|queue| {
                    let size = self.size_of(&copy.into());
                    self.check_queue_limits(queue, size, None).is_ok()
                        && self.quotas_at(queue).iter().all(|at| self.check_quota(*at, size.into()).is_ok())
                })
            };
            optional.remove(&copy.queue).filter(|_| !fits()).map(|route| missed.push(route)).is_none()
        });
    }

    /// Admits the planned copies. The package's unique `finish_seq` is the suffix if an id is taken.
    pub(crate) fn forward(&mut self, forwarding: Forwarding, finish_seq: u64) {
        self.pending.fan_out =
            forwarding.copies.first().and_then(|copy| FanOut::new(&copy.payload, forwarding.copies.len()));
        for copy in forwarding.copies {
            let Ok(name) = QueueName::parse(&copy.queue) else { continue };
            let Some(queue) = self.destination_queue(&name) else { continue };
            self.admit_derived(Origin::Forward, queue, &copy, finish_seq).expect("its capacity was reserved");
        }
        self.pending.fan_out = None;
        forwarding.missed.iter().for_each(|route| self.count_missed_copy(route));
        if let Some(publish) = forwarding.published.filter(|_| self.listens) {
            self.notify_listeners(&publish);
        }
    }
}
