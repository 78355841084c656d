//! Rate limits: the generic cell rate algorithm (GCRA) on the logged ticks, which stand still while there is no leader.
//!
//! A token is taken in the step that grants the lease, and refunded if a batch worker releases that lease unstarted.
//! A bucket is stored only until it is full again.

use std::sync::Arc;

use wharf_base::types::{Ticks, limits};

use crate::machine::Machine;
use crate::model::command::RateLimit;
use crate::model::package::LeaseStart;
use crate::model::queue::{Bucket, NANOS_PER_MS};
use crate::model::{QueueNo, Slot};

/// Without a burst, a start may be this early, to compensate for late timers. Part of the machine version.
const DEFAULT_TOLERANCE_MS: u128 = 25;

fn ticks_at(nanos: u128) -> Ticks {
    Ticks(u64::try_from(nanos.div_ceil(NANOS_PER_MS)).unwrap_or(u64::MAX))
}

fn nanos(ticks: Ticks) -> u128 {
    u128::from(ticks.0) * NANOS_PER_MS
}

fn interval(limit: RateLimit) -> u128 {
    (u128::from(limit.period_ms) * NANOS_PER_MS).div_ceil(limit.count.into())
}

impl Bucket {
    /// None if it is full by `now`.
    fn new(tat: u128, limit: RateLimit, now: u128) -> Option<Self> {
        let tolerance = match limit.burst {
            0 => DEFAULT_TOLERANCE_MS * NANOS_PER_MS,
            burst => u128::from(burst - 1) * interval(limit),
        };
        let empty = tat > now + tolerance;
        (tat > now).then(|| Self { tat, due: ticks_at(if empty { tat - tolerance } else { tat }), empty })
    }
}

impl Machine {
    /// Counts a new lease against the rate limits of its queue and its group.
    #[inline(never)]
    pub(crate) fn take_tokens(&mut self, slot: Slot) {
        self.move_arrival_times(slot, |tat, interval| tat + interval);
        let package = self.state.packages.at_mut(slot);
        // Sessions run batches only from machine version 7.
        if self.state.sessions.at(package.session).runs_batches && !package.is_running() {
            package.extra().leased = Some(LeaseStart::new(self.state.ticks));
        }
    }

    /// Refunds the tokens of a lease that its worker releases, if no batch has started it. The time that has elapsed is
    /// not refunded, because another lease may have used it.
    pub(crate) fn refund_tokens(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let (number, session) = (package.queue, self.state.sessions.at(package.session));
        let is_unstarted = session.runs_batches && package.fence > session.received;
        let has_same_limits = self.state.queues.at(number).revision.0 < package.fence.0;
        if is_unstarted
            && has_same_limits
            && let Some(taken) = package.extra.as_ref().and_then(|extra| extra.leased)
        {
            let elapsed = nanos(self.state.ticks).saturating_sub(nanos(taken.ticks()));
            self.move_arrival_times(slot, |tat, interval| tat.saturating_sub(interval.saturating_sub(elapsed)));
            self.index.candidates.insert(number);
        }
    }

    /// Changes the buckets of a package's queue and group. `moved` takes the arrival time and the limit's interval.
    fn move_arrival_times(&mut self, slot: Slot, moved: impl Fn(u128, u128) -> u128) {
        let (package, now) = (self.state.packages.at(slot), nanos(self.state.ticks));
        let (number, group) = (package.queue, package.body.group().cloned());
        for key in [Arc::default()].into_iter().chain(group) {
            let queue = self.state.queues.at(number);
            let limit = queue.settings.rate_limit_of(&key);
            if limit.count > 0 {
                let tat = queue.buckets.get(&key).map_or(now, |bucket| bucket.tat.max(now));
                self.set_bucket(number, key, Bucket::new(moved(tat, interval(limit)), limit, now));
            }
        }
        self.index.arm_queue(&self.state, number);
    }

    pub(crate) fn buckets_due(&mut self, number: QueueNo) {
        self.index.of_queue_mut(number).bucket_timer = None;
        while self.pending.work < limits::MAX_CHANGES_PER_COMMAND
            && let Some((_, key)) =
                self.index.of_queue(number).buckets.first().filter(|(due, _)| *due <= self.state.ticks)
        {
            let tat = self.state.queues.at(number).buckets[key].tat;
            let refilling =
                Some(Bucket { tat, due: ticks_at(tat), empty: false }).filter(|bucket| bucket.due > self.state.ticks);
            self.set_bucket(number, key.clone(), refilling);
            self.pending.work += 1;
        }
        self.index.candidates.insert(number);
        self.index.arm_queue(&self.state, number);
    }

    pub(super) fn set_bucket(&mut self, number: QueueNo, key: Arc<str>, bucket: Option<Bucket>) {
        let (buckets, queue_index) = (&mut self.state.queues.at_mut(number).buckets, self.index.of_queue_mut(number));
        let before = match bucket {
            Some(bucket) => buckets.insert(key.clone(), bucket),
            None => buckets.remove(&key),
        };
        if let Some(before) = before {
            queue_index.buckets.remove(&(before.due, key.clone()));
        }
        queue_index.buckets.extend(bucket.map(|bucket| (bucket.due, key.clone())));
        if key.is_empty() {
            queue_index.throttled = bucket.is_some_and(|bucket| bucket.empty);
        } else {
            self.index.mark_group_dirty(number, &key);
        }
    }
}
