//! Parks a backlog before it starts, so that a full quota repeats only the work that was in flight.
//!
//! A queue's `park_backlog` declares that its packages of one kind need the same space. When one is parked because its children or
//! its result do not fit, matching therefore parks the next with a copy of the claim instead of leasing it. Such a claim is
//! *presumed*. As space becomes free, its package returns with a reservation, like any other.
//!
//! A presumption can be wrong, so it must never be what limits or stops the work. In two situations, the packages are released to
//! run without a reservation, a few at a time:
//!
//! - The space is mostly unused. They need less than the claim says, or their consumer keeps up.
//! - They occupy space that something waits for, and nothing else is going to free any. The newest go first, because in a cycle
//!   those are the last stage.

use std::collections::BTreeSet;
use std::sync::Arc;

use wharf_base::types::{State as Phase, Ticks};

use crate::machine::Machine;
use crate::model::claim::{Bound, Claim, Need, Unit};
use crate::model::package::Package;
use crate::model::{QueueNo, Slot};

// The numbers are part of the machine version.
/// How many queues of a pipeline are searched for work.
const MAX_STAGES: usize = 8;
/// Space is mostly unused below this fraction (1/n) of its threshold.
const UNUSED_DIVISOR: u64 = 4;
/// How many packages are released whenever their queue has no ready one of their kind.
const RELEASED_AT_ONCE: usize = 16;

/// What is to happen to the packages that have a presumed claim.
#[derive(Clone, Copy, PartialEq)]
enum Outlook {
    Wait,
    Reserve,
    ReleaseOldest,
    ReleaseNewest,
}

impl Machine {
    /// Handles a package that matching has chosen. Returns false if it may start.
    #[cold]
    pub(crate) fn park_before_start(&mut self, slot: Slot) -> bool {
        let package = self.state.packages.at(slot);
        let Some(claim) = self.claim_to_presume(package) else { return false };
        let claim =
            if claim.is_presumed { claim.clone() } else { Claim { is_presumed: true, ..Claim::clone(claim) }.into() };
        self.transition(slot, None, |package| {
            (package.phase, package.ticks, package.extra().claim) = (Phase::Scheduled, Ticks(0), Some(claim));
        });
        self.update_groups(None);
        true
    }

    fn claim_to_presume(&self, package: &Package) -> Option<&Arc<Claim>> {
        let parked = self.index.parking.by_kind.get(&(package.queue, package.body.kind().clone()))?;
        let similar = self.state.packages.at(parked.last()?.2);
        let waits_to_reply = similar.body.reply_to() == similar.claim()?.destination.as_ref();
        // A package that has steps may be about to finish. The others in this list must not be delayed on a guess.
        let is_exempt = package.claim().is_some()
            || package.has_steps()
            || (waits_to_reply && package.body.reply_to().is_none())
            || package.suspect
            || package.body.expire().is_some()
            || package.level > similar.level;
        similar.claim().filter(|_| !is_exempt && matches!(self.outlook(similar), Outlook::Wait | Outlook::Reserve))
    }

    fn outlook(&self, parked: &Package) -> Outlook {
        let Some(claim) = parked.claim() else { return Outlook::Wait };
        let reserved = |bound: &Bound| self.index.parking.reserved.get(bound);
        let is_unused = |Need { bound, .. }: &Need| {
            self.gauge(bound)
                .is_none_or(|gauge| gauge.used + reserved(bound) < gauge.threshold.div_ceil(UNUSED_DIVISOR))
        };
        match claim.needs.iter().find(|need| self.must_wait(need, 0)).map(|need| &need.bound) {
            None if claim.awaited().is_some_and(is_unused) => Outlook::ReleaseOldest,
            None => Outlook::Reserve,
            Some(bound) if reserved(bound) > 0 || !self.holds_awaited_space(parked.queue, bound) => Outlook::Wait,
            Some(_) if self.destination_has_work(claim) => Outlook::Wait,
            Some(_) => Outlook::ReleaseNewest,
        }
    }

    /// Whether the packages of a queue count against `bound`, or against one that other packages wait for.
    fn holds_awaited_space(&self, queue: QueueNo, bound: &Bound) -> bool {
        let is_own = |scope: &str| self.quotas_at(queue).iter().any(|at| self.state.quotas[*at].pattern == scope);
        let mut bounds = self.index.parking.waiting.keys().chain([bound]).filter(|bound| bound.unit != Unit::Route);
        bounds.any(|bound| bound.scope.is_empty() || is_own(&bound.scope))
    }

    /// Whether the queue that was to receive the children has packages that can run. If it has only parked ones, the next stage
    /// of the pipeline counts.
    fn destination_has_work(&self, claim: &Claim) -> bool {
        let destination = |claim: &Claim| self.index.queue(claim.destination.as_ref()?.as_str());
        let next_stage = |queue: &QueueNo| {
            let mut kinds = self.index.parking.by_kind.range((*queue, Arc::default())..(queue + 1, Arc::default()));
            destination(self.state.packages.at(kinds.next()?.1.last()?.2).claim()?)
        };
        std::iter::successors(destination(claim), next_stage).take(MAX_STAGES).any(|queue| {
            let index = self.index.of_queue(queue);
            index.ready + index.leased + index.retrying > 0
        })
    }

    /// The presumed packages that return next, and whether they get a reservation. The kind with the oldest one goes first.
    pub(super) fn next_presumed(&self) -> Option<(Vec<Slot>, bool)> {
        let presumed = |parked: &BTreeSet<_>| parked.range((true, 0, 0)..).next().copied();
        let heads = self.index.parking.by_kind.values().filter_map(|parked| {
            let (_, seq, slot) = presumed(parked)?;
            let (package, index) =
                (self.state.packages.at(slot), self.index.of_queue(self.state.packages.at(slot).queue));
            let has_ready =
                || index.kinds.get(package.body.kind()).is_some_and(|kind| !index.lane(kind).plain.is_empty());
            match self.outlook(package) {
                Outlook::Wait => None,
                Outlook::ReleaseOldest | Outlook::ReleaseNewest if has_ready() => None,
                outlook => Some((seq, outlook, parked)),
            }
        });
        let (_, outlook, parked) = heads.min_by_key(|(seq, ..)| *seq)?;
        let slots = parked.range((true, 0, 0)..).map(|(.., slot)| *slot);
        Some(match outlook {
            Outlook::ReleaseOldest => (slots.take(RELEASED_AT_ONCE).collect(), false),
            Outlook::ReleaseNewest => (slots.rev().take(RELEASED_AT_ONCE).collect(), false),
            Outlook::Reserve | Outlook::Wait => (slots.take(1).collect(), true),
        })
    }

    /// Changes about `budget` packages at most.
    pub(super) fn return_presumed(&mut self, mut budget: usize) {
        while budget > 0
            && let Some((slots, reserves)) = self.next_presumed()
        {
            budget = budget.saturating_sub(slots.len());
            for slot in slots {
                // A released package keeps a claim for nothing, so that it is not parked again before it has run.
                let needs = self.state.packages.at(slot).claim().filter(|_| reserves).map(|claim| claim.needs.clone());
                let claim = Claim { needs: needs.unwrap_or_default(), ..Claim::default() };
                self.transition(slot, None, |package| {
                    (package.phase, package.extra().claim) = (Phase::Ready, Some(claim.into()))
                });
            }
            self.update_groups(None);
        }
    }
}
