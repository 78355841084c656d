//! Reads ceilings, what parked packages wait for, and the policies of routes.

use std::sync::Arc;

use wharf_base::proto::internal::RoutePolicy;
use wharf_base::types::QueueName;

use crate::lifecycle::capacity::ceilings::unit_name;
use crate::machine::Machine;
use crate::model::claim::{Bound, Level, Unit};
use crate::model::command::RateLimit;
use crate::model::package::Package;

/// Something that parked packages wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shortage {
    /// A quota's pattern, or empty for the cluster. With the unit `route`, the name of a suspended route.
    pub scope: Arc<str>,
    /// `queues`, `packages`, `bytes`, `memory`, `ids`, `disk` or `route`.
    pub unit: &'static str,
    /// The packages would add new work, so the threshold is a limit and not a ceiling.
    pub is_limit: bool,
    /// 0 for a disk or a route.
    pub threshold: u64,
    /// The threshold is reached only with the space that is reserved for returned packages.
    pub is_reserved: bool,
    /// The threshold is not reached yet.
    pub is_near: bool,
    pub parked: u64,
    /// The queue that uses the most of it.
    pub largest_queue: Option<QueueName>,
}

impl Machine {
    pub fn shortages(&self) -> impl ExactSizeIterator<Item = Shortage> {
        self.index.parking.waiting.keys().map(|bound| self.shortage(bound))
    }

    /// The ceilings that are reached although no package is parked there. They refuse requests that have no lease.
    pub fn reached_ceilings(&self) -> impl Iterator<Item = Shortage> {
        self.ceilings(&[Unit::Bytes, Unit::Memory, Unit::Ids])
            .filter(|bound| self.gauge(bound).is_some_and(|gauge| gauge.used >= gauge.threshold.max(1)))
            .filter(|bound| !self.index.parking.waiting.contains_key(bound))
            .map(|bound| self.shortage(&bound))
    }

    /// The ceilings that are not reached, but so near that continuations run depth first.
    pub fn near_ceilings(&self) -> impl Iterator<Item = Shortage> {
        self.ceilings(&[Unit::Bytes, Unit::Memory])
            .filter(|bound| self.is_near_ceiling(self.quota_position(&bound.scope), bound.unit, 0))
            .filter(|bound| self.gauge(bound).is_some_and(|gauge| gauge.used < gauge.threshold))
            .map(|bound| Shortage { is_reserved: false, is_near: true, ..self.shortage(&bound) })
    }

    fn ceilings(&self, units: &'static [Unit]) -> impl Iterator<Item = Bound> {
        let scopes = self.state.quotas.iter().map(|quota| &*quota.pattern).chain([""]).filter(|_| self.has_ceilings());
        scopes.flat_map(move |scope| units.iter().map(move |unit| Bound::new(scope, *unit, Level::Ceiling)))
    }

    /// What a package waits for, if it is parked.
    pub fn shortage_of(&self, queue: &str, id: &str) -> Option<Shortage> {
        Some(self.shortage(&self.stored(queue, id)?.claim()?.awaited()?.bound))
    }

    /// Whether a package is parked only because another one of its queue and kind is.
    pub fn is_parked_before_start(&self, queue: &str, id: &str) -> bool {
        self.stored(queue, id).and_then(Package::claim).is_some_and(|claim| claim.is_presumed)
    }

    /// The reply queue of a finished package, if there is no such queue.
    pub fn missing_reply_queue(&self, queue: &str, id: &str) -> Option<QueueName> {
        let target = self.stored(queue, id).filter(|package| package.phase.is_finished())?.body.reply_to()?;
        self.index.queue(target.as_str()).is_none().then(|| target.clone())
    }

    /// Whether a package is DEAD in a queue that has a dead-letter queue.
    pub fn lacks_dead_letter(&self, queue: &str, id: &str) -> bool {
        self.stored(queue, id).is_some_and(|package| {
            let target = &self.state.queues.at(package.queue).settings.dead_letter_queue;
            package.phase.is_finished() && package.is_dead() && !target.is_empty()
        })
    }

    pub fn parked(&self) -> u64 {
        self.index.parking.waiting.values().map(|packages| packages.len() as u64).sum()
    }

    fn stored(&self, queue: &str, id: &str) -> Option<&Package> {
        Some(self.state.packages.at(self.locate(queue, id)?))
    }

    fn shortage(&self, bound: &Bound) -> Shortage {
        let queues: Vec<_> = match self.quota_position(&bound.scope) {
            Some(at) => self.index.quotas[at].queues.iter().copied().collect(),
            None => self.index.queue_by_name.values().copied().collect(),
        };
        let used = queues.into_iter().map(|queue| {
            let usage = self.index.usage_of(&self.state, queue);
            let used = match bound.unit {
                Unit::Packages => usage.packages,
                Unit::Bytes | Unit::Disk => usage.bytes,
                Unit::Memory => usage.memory,
                Unit::Ids => usage.tombstones,
                Unit::Queues | Unit::Route => 0,
            };
            (used, &self.state.queues.at(queue).name)
        });
        // Operators set the ceiling, and the reserve follows it.
        let named = Bound { level: bound.level.min(Level::Ceiling), ..bound.clone() };
        Shortage {
            scope: bound.scope.clone(),
            unit: unit_name(bound.unit),
            is_limit: bound.level == Level::Limit,
            threshold: self.gauge(&named).map_or(0, |gauge| gauge.threshold),
            is_reserved: bound.unit != Unit::Queues
                && self.gauge(bound).is_some_and(|gauge| gauge.used < gauge.threshold),
            is_near: false,
            parked: self.index.parking.waiting.get(bound).map_or(0, |packages| packages.len() as u64),
            largest_queue: used.filter(|(used, _)| *used > 0).max().map(|(_, name)| name.clone()),
        }
    }

    /// Whether an `Unpark` with this much space would return a package.
    pub fn can_unpark(&self, disk_bytes: u64) -> bool {
        self.index.parking.waiting.contains_key(&Bound::disk()) && self.reserved_disk_bytes() < disk_bytes
    }

    /// The disk space that is reserved for returned packages.
    pub fn reserved_disk_bytes(&self) -> u64 {
        self.index.parking.reserved.get(&Bound::disk())
    }

    /// One package's part of [`Machine::reserved_disk_bytes`].
    pub fn reserved_disk_bytes_of(&self, queue: &str, id: &str) -> u64 {
        self.stored(queue, id).map_or(0, |package| package.reserved(&Bound::disk()))
    }

    pub fn has_submit_rates(&self) -> bool {
        self.state.quotas.iter().any(|quota| quota.submit_rate.is_some())
    }

    /// Whether a submit with this id would be a duplicate or a conflict.
    pub fn knows_id(&self, queue: &str, id: &str) -> bool {
        self.index.queue(queue).is_some_and(|queue| self.content_hash_of(queue, &id.into()).is_some())
    }

    /// The patterns and submit rates of a queue's quotas. The leader enforces them.
    pub fn submit_rates(&self, queue: &str) -> Vec<(&str, RateLimit)> {
        let rate = |at: &usize| Some((&*self.state.quotas[*at].pattern, self.state.quotas[*at].submit_rate?));
        self.quotas_of(queue).iter().filter_map(rate).collect()
    }

    /// The policies of all routes, by name.
    pub fn route_policies(&self) -> impl Iterator<Item = (&str, RoutePolicy)> {
        self.state.routes.iter().map(|(name, route)| (name.as_str(), route.policy))
    }
}
