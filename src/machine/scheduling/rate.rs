//! Rate limits: the generic cell rate algorithm (GCRA) on the logged ticks, which stand still while there is no leader.
//!
//! A token is taken in the step that grants the lease. A bucket is stored only until it is full again.

use std::sync::Arc;

use wharf_base::types::{Ticks, limits};

use crate::machine::Machine;
use crate::model::command::RateLimit;
use crate::model::queue::{Bucket, NANOS_PER_MS};
use crate::model::{QueueNo, Slot};

/// Without a burst, a start may be this early, to compensate for late timers. Part of the machine version.
const DEFAULT_TOLERANCE_MS: u128 = 25;

fn ticks_at(nanos: u128) -> Ticks {
    Ticks(u64::try_from(nanos.div_ceil(NANOS_PER_MS)).unwrap_or(u64::MAX))
}

impl Bucket {
    /// The bucket after a start at `now`.
    fn after_start(before: Option<&Self>, limit: RateLimit, now: Ticks) -> Self {
        let now = u128::from(now.0) * NANOS_PER_MS;
        let interval = (u128::from(limit.period_ms) * NANOS_PER_MS).div_ceil(limit.count.into());
        let tolerance =
            limit.burst.checked_sub(1).map_or(DEFAULT_TOLERANCE_MS * NANOS_PER_MS, |more| u128::from(more) * interval);
        let tat = before.map_or(now, |before| before.tat.max(now)) + interval;
        let empty = tat > now + tolerance;
        Self { tat, due: ticks_at(if empty { tat - tolerance } else { tat }), empty }
    }
}

impl Machine {
    /// Counts a new lease against the rate limits of its queue and its group.
    #[inline(never)]
    pub(crate) fn take_tokens(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let (number, group) = (package.queue, package.body.group().cloned());
        for key in [Arc::default()].into_iter().chain(group) {
            let limit = self.state.queues.at(number).settings.rate_limit_of(&key);
            if limit.count > 0 {
                let bucket =
                    Bucket::after_start(self.state.queues.at(number).buckets.get(&key), limit, self.state.ticks);
                self.set_bucket(number, key, Some(bucket));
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
