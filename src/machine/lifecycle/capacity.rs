//! Checks queue limits and cluster budgets.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{QueueName, limits, mutant};

use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::entry::WrittenPackage;
use crate::model::options::cost;
use crate::model::reject::{Reject, Result};
use crate::model::settings::Settings;
use crate::model::{QueueNo, overhead};
use crate::tables::ids::HashedId;

/// What an atomic submit would take so far.
#[derive(Default)]
pub(crate) struct Planned<'a> {
    pub queues: BTreeMap<QueueName, PlannedQueue<'a>>,
    /// Queues that would be made on the way.
    pub new_queues: u64,
    /// What counts against the memory budget.
    pub bytes: u64,
    /// By how much they may exceed the memory budget.
    pub allowance: u64,
}

/// Most packages are taken each for itself.
pub(crate) static NOTHING: Planned<'static> =
    Planned { queues: BTreeMap::new(), new_queues: 0, bytes: 0, allowance: 0 };

#[derive(Default)]
pub(crate) struct PlannedQueue<'a> {
    /// With their content.
    pub ids: BTreeMap<&'a HashedId, u64>,
    /// Those that the queue does not know yet.
    pub new_kinds: BTreeSet<&'a str>,
    pub bytes: u64,
}

impl Machine {
    #[inline(always)]
    pub(crate) fn memory_cost_of(&self, new: &WrittenPackage<'_>) -> u64 {
        self.memory_cost(cost(new), new.payload.len()) + self.counted(overhead::of_new(new))
    }

    pub(crate) fn plan<'a>(&self, name: &QueueName, new: &'a WrittenPackage<'a>, planned: &mut Planned<'a>) {
        let number = self.index.queue_by_name.get(name);
        if number.is_none() && !planned.queues.contains_key(name) {
            planned.new_queues += 1;
        }
        let known = number.is_some_and(|number| self.index.of_queue(*number).kinds.contains_key(new.kind));
        let queue = planned.queues.entry(name.clone()).or_default();
        queue.ids.insert(&new.named, new.content_hash);
        queue.bytes += cost(new);
        if !known {
            queue.new_kinds.insert(new.kind);
        }
        planned.bytes += self.memory_cost_of(new);
    }

    #[inline(always)]
    pub(crate) fn check_limits(
        &self,
        number: Option<QueueNo>,
        settings: &Settings,
        origin: Origin,
        new: &WrittenPackage<'_>,
        name: &QueueName,
        planned: &Planned<'_>,
    ) -> Result<()> {
        if mutant::is(Mutant::IgnoreLimits) {
            return Ok(());
        }
        let size = new.payload.len() as u64;
        if size > settings.max_payload {
            return Err(Reject::BadField {
                field: format!("{origin}.payload"),
                problem: format!("is {size} bytes; the queue's max_payload is {}", settings.max_payload),
            });
        }
        let (mut count, mut bytes, mut kinds, mut known) = (0, 0, 0, false);
        if let Some(number) = number {
            let queue_index = self.index.of_queue(number);
            count = queue_index.counted();
            bytes = queue_index.bytes;
            kinds = queue_index.kinds.len();
            known = queue_index.kinds.contains_key(new.kind);
        }
        if let Some(planned) = planned.queues.get(name) {
            count += planned.ids.len() as u64;
            bytes += planned.bytes;
            kinds += planned.new_kinds.len();
            known |= planned.new_kinds.contains(new.kind);
        }
        let full = |limit, unit| Reject::QueueFull { queue: name.to_string(), limit, unit };
        let cost = cost(new);
        // Work that is under way must be able to end: its children take its place.
        let capped = !matches!(origin, Origin::Child { .. });
        if capped && count >= settings.max_packages {
            return Err(full(settings.max_packages, "packages"));
        }
        if capped && bytes.saturating_add(cost) > settings.max_bytes {
            return Err(full(settings.max_bytes, "bytes"));
        }
        if !known && kinds >= limits::MAX_KINDS_A_QUEUE {
            return Err(Reject::TooManyKinds { queue: name.to_string(), limit: limits::MAX_KINDS_A_QUEUE as u64 });
        }
        if self.index.tombstones >= self.dedup_budget() {
            return Err(Reject::DedupBudget { limit: self.dedup_budget() });
        }
        let budget = self.memory_budget();
        let cost = self.memory_cost(cost, new.payload.len()) + self.counted(overhead::of_new(new));
        if self.memory_needed().saturating_add(planned.bytes).saturating_add(cost)
            > budget.saturating_add(planned.allowance)
        {
            return Err(Reject::MemoryBudget { limit_bytes: budget });
        }
        Ok(())
    }
}

impl Planned<'_> {
    /// Whether an earlier package of the same request has this id.
    pub(crate) fn has(&self, queue: &str, named: &HashedId) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.ids.contains_key(named))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}
