//! Parks a package whose command does not fit, and returns it once the space is reserved (`docs/adr/0038`).
//!
//! A worker completes a package with children while its quota is at the ceiling. [`Machine::claim_space`] ends the lease, and
//! the package is SCHEDULED with a [`Claim`] that records what the command needed. At the end of each log entry,
//! [`Machine::return_parked`] makes the oldest ones READY while there is space. Their claims now count as used, so the same
//! command is accepted when the handler has run again.

use std::sync::Arc;

use wharf_base::types::{Cause, QueueName, State as Phase, Ticks, limits};

use crate::machine::Machine;
use crate::model::change::LeaseEnd;
use crate::model::claim::{Bound, Claim, Need, Unit};
use crate::model::reject::{Reject, Result};
use crate::model::{NONE, QueueNo, Slot, version};

impl Machine {
    /// Checks the needs of a command on a leased package, and deducts them from its reservation. If one must wait, the package is
    /// parked. Call it after every other check.
    pub(crate) fn claim_space(&mut self, slot: Slot, needs: &[Need]) -> Result<()> {
        self.claim_space_for(slot, needs, || None)
    }

    /// Like [`Machine::claim_space`], for a command that may add packages. `destination` is the queue that gets the most.
    pub(super) fn claim_space_for(
        &mut self,
        slot: Slot,
        needs: &[Need],
        destination: impl FnOnce() -> Option<QueueName>,
    ) -> Result<()> {
        let package = self.state.packages.at(slot);
        if let Some(at) = needs.iter().position(|need| self.must_wait(need, package.reserved(&need.bound))) {
            // Running other packages frees neither queues nor a suspended route.
            let drains = !matches!(needs[at].bound.unit, Unit::Queues | Unit::Route);
            let destination = destination().filter(|_| drains && self.state.has(version::BACK_PRESSURE));
            return Err(self.park(slot, needs, at, destination));
        }
        if let Some(claim) = package.claim() {
            let rest = claim.needs.iter().map(|Need { bound, amount }| {
                let used = needs.iter().find(|need| need.bound == *bound).map_or(0, |need| need.amount);
                Need { bound: bound.clone(), amount: amount.saturating_sub(used) }
            });
            let rest = Claim { needs: rest.collect(), ..Claim::default() };
            self.set_claim(slot, Some(rest.into()));
        }
        Ok(())
    }

    /// Ends a lease without counting an attempt, and returns the refusal for its worker.
    #[cold]
    pub(crate) fn park(
        &mut self,
        slot: Slot,
        needs: &[Need],
        waits_for: usize,
        destination: Option<QueueName>,
    ) -> Reject {
        // The next run may need more. A claim includes the package's steps and reservation so far, so each parking doubles it.
        let (package, awaited) = (self.state.packages.at(slot), &needs[waits_for].bound);
        let steps = package.run().map_or(0, |run| run.bytes() as u64);
        let claimed = |Need { bound, amount }: &Need| {
            let amount = match bound.unit {
                Unit::Bytes | Unit::Memory | Unit::Disk => {
                    (amount + steps + package.reserved(bound)).next_power_of_two()
                }
                // Queues are not reserved, and others may create them meanwhile.
                Unit::Queues if bound != awaited => return None,
                _ => *amount,
            };
            Some(Need { bound: bound.clone(), amount })
        };
        let needs: Box<[Need]> = needs.iter().filter_map(claimed).collect();
        let waits_for = needs.iter().position(|need| need.bound == *awaited);
        let claim = self.shared(Claim { waits_for, needs, destination, ..Claim::default() });
        let (lease, session) = (self.lease_ref(slot), self.detach_lease(slot));
        let current = lease.fence;
        self.revoke(session, vec![lease], "the package is parked and will run again; see `wharf explain`");
        self.pending.released_sessions.insert(session);
        self.transition(slot, LeaseEnd::free(Cause::Released), |package| {
            (package.phase, package.session, package.ticks) = (Phase::Scheduled, NONE, Ticks(0));
            package.clear_suspicion();
            package.extra().claim = Some(claim);
        });
        self.expire_if_due(slot);
        Reject::LeaseLost { current }
    }

    /// The packages of a backlog mostly have equal claims, and share one allocation.
    fn shared(&self, claim: Claim) -> Arc<Claim> {
        let newest = claim.awaited().and_then(|need| self.index.parking.waiting.get(&need.bound)?.last());
        let known = newest.and_then(|(.., slot)| self.state.packages.at(*slot).claim());
        known.filter(|known| ***known == claim).cloned().unwrap_or_else(|| claim.into())
    }

    fn set_claim(&mut self, slot: Slot, claim: Option<Arc<Claim>>) {
        let package = self.state.packages.at_mut(slot);
        self.index.parking.count(slot, package, false);
        package.extra().claim = claim;
        self.index.parking.count(slot, package, true);
    }

    /// Takes a bounded number of steps. `Advance` continues with the rest.
    #[inline]
    pub(crate) fn return_parked(&mut self) {
        let parking = &self.index.parking;
        if parking.waiting.is_empty() && parking.returned.is_empty() {
            return;
        }
        let unserved: Vec<Slot> = self.unserved_reservations().take(limits::MAX_CHANGES_PER_COMMAND).collect();
        unserved.into_iter().for_each(|slot| self.set_claim(slot, None));
        self.update_quota_usage();
        let mut budget = limits::MAX_CHANGES_PER_COMMAND;
        for slot in self.undeclared_backlog().take(budget).collect::<Vec<_>>() {
            self.transition(slot, None, |package| (package.phase, package.extra().claim) = (Phase::Ready, None));
            self.update_groups(None);
            budget -= 1;
        }
        for bound in self.index.parking.waiting.keys().cloned().collect::<Vec<_>>() {
            while budget > 0
                && let Some((slot, claim)) = self.next_to_return(&bound)
            {
                let waits_for = claim.needs.iter().position(|need| self.stays_parked(slot, need));
                let is_unroutable = waits_for.is_some_and(|at| !self.must_wait(&claim.needs[at], 0));
                let unroutable_at = is_unroutable.then_some(self.state.routing);
                let claim = self.shared(Claim { waits_for, unroutable_at, ..claim.clone() });
                match waits_for {
                    Some(_) => self.set_claim(slot, Some(claim)),
                    // If it is overdue, the next `Tick` expires it.
                    None => self.transition(slot, None, |package| {
                        (package.phase, package.extra().claim) = (Phase::Ready, Some(claim));
                    }),
                }
                budget -= 1;
            }
        }
        self.return_presumed(budget);
    }

    /// Whether [`Machine::return_parked`] has anything to do.
    pub(crate) fn can_return_parked(&self) -> bool {
        self.unserved_reservations().next().is_some()
            || self.undeclared_backlog().next().is_some()
            || self.next_presumed().is_some()
            || self.index.parking.waiting.keys().any(|bound| self.next_to_return(bound).is_some())
    }

    /// Whether `backlog` applies to a queue.
    pub(crate) fn parks_backlog(&self, queue: QueueNo) -> bool {
        self.state.queues.at(queue).settings.park_backlog || !self.state.has(version::DECLARED_BACKLOGS)
    }

    /// The packages that were parked before they started, in queues that no longer ask for that.
    fn undeclared_backlog(&self) -> impl Iterator<Item = Slot> {
        let kinds = self.index.parking.by_kind.iter().filter(|((queue, _), _)| !self.parks_backlog(*queue));
        kinds.flat_map(|(_, parked)| parked.range((true, 0, 0)..).map(|(.., slot)| *slot))
    }

    /// Has each parked result checked once more for a destination.
    pub(crate) fn note_routing_change(&mut self) {
        self.state.routing += u64::from(!self.index.parking.waiting.is_empty());
    }

    /// The first package that waits for `bound`, if it may be able to return now. Presumed claims are left to `backlog`.
    fn next_to_return(&self, bound: &Bound) -> Option<(Slot, &Claim)> {
        let (_, unroutable_at, _, slot) = self.index.parking.waiting.get(bound)?.first().filter(|place| !place.0)?;
        let claim = self.state.packages.at(*slot).claim()?;
        (!self.must_wait(claim.awaited()?, 0) && *unroutable_at != Some(self.state.routing)).then_some((*slot, claim))
    }

    fn stays_parked(&self, slot: Slot, need: &Need) -> bool {
        self.must_wait(need, 0) || (need.bound.unit == Unit::Route && !self.has_result_destination(slot))
    }

    /// A package of a paused group cannot use its reservation, which would block the others.
    pub(crate) fn drop_paused_reservations(&mut self, queue: QueueNo) {
        let returned = self.index.parking.returned.range((queue, Arc::default())..(queue + 1, Arc::default()));
        let is_paused = |slot: &Slot| self.state.queues.at(queue).has_paused_group_of(self.state.packages.at(*slot));
        let paused: Vec<Slot> = returned.flat_map(|(_, slots)| slots).copied().filter(is_paused).collect();
        paused.into_iter().for_each(|slot| self.set_claim(slot, None));
    }

    /// The returned packages that no worker can receive. They lose their reservations, which would block the others.
    fn unserved_reservations(&self) -> impl Iterator<Item = Slot> {
        let unserved = self.index.parking.returned.iter().filter(|((queue, kind), _)| {
            let index = self.index.of_queue(*queue);
            let has_worker = index.sessions > 0 && (index.served_kinds.is_empty() || index.served_kinds.contains(kind));
            !has_worker || self.state.queues.at(*queue).is_paused()
        });
        unserved.flat_map(|(_, slots)| slots.iter().copied())
    }
}
