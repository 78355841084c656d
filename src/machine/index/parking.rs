//! The parked packages, and the space that is reserved for those that have returned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wharf_base::types::State as Phase;

use crate::index::mark;
use crate::model::claim::{Bound, Claim, Level, Need};
use crate::model::package::Package;
use crate::model::{QueueNo, Slot};

/// Amounts by bound, whatever its level.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Amounts(BTreeMap<Bound, u64>);

impl Amounts {
    pub fn get(&self, bound: &Bound) -> u64 {
        self.0.get(&Bound { level: Level::Ceiling, ..bound.clone() }).copied().unwrap_or(0)
    }

    /// Adds or subtracts the needs.
    pub fn count(&mut self, needs: &[Need], present: bool) {
        for Need { bound, amount } in needs {
            let key = Bound { level: Level::Ceiling, ..bound.clone() };
            let before = self.0.remove(&key).unwrap_or(0);
            let after = if present { before.saturating_add(*amount) } else { before.saturating_sub(*amount) };
            self.0.extend((after > 0).then_some((key, after)));
        }
    }
}

/// A parked package's place in line: its claim's `is_presumed` and `unroutable_at`, its sequence number and its slot.
type Place = (bool, Option<u64>, u64, Slot);
/// The same without `unroutable_at`.
type PlaceInKind = (bool, u64, Slot);

/// None of its sets is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Parking {
    /// The parked packages by what they wait for. They are in submit order, but a result without a destination moves to the end, and presumed
    /// claims come last.
    pub waiting: BTreeMap<Bound, BTreeSet<Place>>,
    /// Those whose claim has a destination, by queue and kind. The presumed ones come last, and each part is in submit order.
    pub by_kind: BTreeMap<(QueueNo, Arc<str>), BTreeSet<PlaceInKind>>,
    /// The READY packages that have a reservation, by queue and kind.
    pub returned: BTreeMap<(QueueNo, Arc<str>), BTreeSet<Slot>>,
    pub reserved: Amounts,
}

impl Parking {
    /// Adds or removes a package's claim, if it has one.
    #[inline(always)]
    pub fn count(&mut self, slot: Slot, package: &Package, present: bool) {
        if let Some(claim) = package.claim() {
            self.count_claim(slot, package, claim, present);
        }
    }

    #[cold]
    fn count_claim(&mut self, slot: Slot, package: &Package, claim: &Claim, present: bool) {
        if let Some(need) = claim.awaited() {
            if claim.destination.is_some() {
                let kind = (package.queue, package.body.kind().clone());
                mark_in(&mut self.by_kind, kind, (claim.is_presumed, package.seq, slot), present);
            }
            return mark_in(
                &mut self.waiting,
                need.bound.clone(),
                (claim.is_presumed, claim.unroutable_at, package.seq, slot),
                present,
            );
        }
        self.reserved.count(&claim.needs, present);
        if package.phase == Phase::Ready {
            mark_in(&mut self.returned, (package.queue, package.body.kind().clone()), slot, present);
        }
    }
}

pub(super) fn mark_in<K: Ord, V: Ord>(sets: &mut BTreeMap<K, BTreeSet<V>>, key: K, value: V, present: bool) {
    let mut set = sets.remove(&key).unwrap_or_default();
    mark(&mut set, value, present);
    sets.extend((!set.is_empty()).then_some((key, set)));
}
