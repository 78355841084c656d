//! Limits unanswered results to what the link carries within the horizon, a sixth of the shortest lease.
//!
//! An extension cannot overtake them, so the others wait in the ledger, where their leases can still be extended. A
//! result stays admitted until its outcome arrives, even if that takes another stream.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

/// Settlements up to this size bypass the window. An extension would cost almost as much, and credit bounds their sum.
pub(super) const SMALL_BYTES: usize = 256;
/// The window grows only if this covers two round trips.
const MIN_HORIZON: Duration = Duration::from_secs(1);
/// Pings and unary calls wait behind the results too.
const MAX_HORIZON: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Window {
    shortest_lease: Option<Duration>,
    /// Fences and sizes in arrival order, so that results that are refused and resent cannot starve the others.
    waiting: VecDeque<(u64, usize)>,
    /// Sizes by fence.
    admitted: BTreeMap<u64, usize>,
    admitted_bytes: usize,
    /// Bytes per second in the previous measurement.
    rate: f64,
    /// Bytes answered in this one.
    carried: usize,
    /// Its length until `since`, without the time in which the window was empty.
    busy: Duration,
    since: Option<Instant>,
}

impl Window {
    pub fn cover(&mut self, lease: Duration) {
        self.shortest_lease = Some(self.shortest_lease.map_or(lease, |shortest| shortest.min(lease)));
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.admitted.is_empty() && self.admitted_bytes == 0
    }

    /// Whether results wait, or the slowest link would need more than a second for the admitted ones.
    pub fn has_backlog(&self) -> bool {
        !self.waiting.is_empty() || self.admitted_bytes as u64 > limits::CLIENT_MIN_BYTES_PER_SECOND
    }

    pub fn is_waiting(&self, fence: u64) -> bool {
        self.waiting.iter().any(|(waiting, _)| *waiting == fence)
    }

    /// The fence and size of the next result to admit.
    pub fn first_waiting(&self) -> Option<(u64, usize)> {
        self.waiting.front().copied()
    }

    /// Returns whether a result may be sent. Otherwise it waits. An empty window has space for any size.
    pub fn admit(&mut self, fence: u64, size: usize, now: Instant) -> bool {
        if self.admitted.contains_key(&fence) {
            return true;
        }
        let fits = self.limit() >= self.admitted_bytes + size || self.admitted.is_empty();
        if !fits || self.first_waiting().is_some_and(|(first, _)| first != fence) {
            if !self.is_waiting(fence) {
                self.waiting.push_back((fence, size));
            }
            return false;
        }
        if self.admitted.is_empty() {
            self.since = Some(now);
        }
        self.waiting.pop_front();
        self.admitted.insert(fence, size);
        self.admitted_bytes += size;
        true
    }

    pub fn forget(&mut self, fence: u64) {
        self.waiting.retain(|(waiting, _)| *waiting != fence);
    }

    /// Records a settlement's outcome. A Welcome can report one for a result that waits to be resent.
    pub fn answered(&mut self, fence: u64, now: Instant) {
        self.forget(fence);
        let Some(size) = self.admitted.remove(&fence) else { return };
        self.admitted_bytes -= size;
        self.carried += size;
        self.busy += now.saturating_duration_since(self.since.replace(now).unwrap_or(now));
    }

    /// Also ends a measurement that spans the horizon. `answered` does not, so that outcomes of one response stay together.
    fn limit(&mut self) -> usize {
        let horizon = (self.shortest_lease.unwrap_or_default() / 6).clamp(MIN_HORIZON, MAX_HORIZON);
        if self.busy > horizon {
            self.rate = self.carried as f64 / self.busy.as_secs_f64();
            (self.carried, self.busy) = (0, Duration::ZERO);
        }
        let rate = self.rate.max(limits::CLIENT_MIN_BYTES_PER_SECOND as f64);
        self.carried.max((rate * horizon.as_secs_f64()) as usize)
    }
}
