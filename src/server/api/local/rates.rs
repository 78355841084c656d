//! Packages per second for each queue, from the change in its lifetime counters over the last few seconds.
//!
//! At most `MAX_RATED_QUEUES` queues are tracked. The rates of further queues are zero.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use wharf_base::types::{Cause, QueueName, limits};
use wharf_machine::view::QueueView;

use crate::api::convert::Rate;

/// A rate covers the last `SAMPLES` intervals of this length.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const SAMPLES: usize = 6;

#[derive(Default)]
pub struct Rates {
    queues: Mutex<BTreeMap<QueueName, VecDeque<Sample>>>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    counters: Counters,
}

/// A queue's lifetime counts of submitted packages, completed packages and failed leases.
#[derive(Clone, Copy, Default)]
pub struct Counters([u64; 3]);

impl Counters {
    pub fn of(view: &QueueView) -> Self {
        let failed = [Cause::Failed, Cause::TimedOut, Cause::WorkerLost].map(|cause| view.lease_ends[cause as usize]);
        Self([view.submitted, view.completed, failed.iter().sum()])
    }

    pub fn since(self, before: Self, seconds: f64) -> Rate {
        let [submit, complete, fail] =
            std::array::from_fn(|at| self.0[at].saturating_sub(before.0[at]) as f64 / seconds);
        Rate { submit, complete, fail }
    }
}

impl Rates {
    /// Samples the counters of all queues, about once per [`SAMPLE_EVERY`]. Deleted queues are dropped.
    pub fn sample(&self, views: &[QueueView], now: Instant) {
        let mut queues = self.queues.lock();
        let mut before = std::mem::take(&mut *queues);
        let sampled = views.iter().take(limits::MAX_RATED_QUEUES).map(|view| {
            let mut samples = before.remove(&view.name).unwrap_or_default();
            if samples.len() >= SAMPLES {
                samples.pop_front();
            }
            samples.push_back(Sample { at: now, counters: Counters::of(view) });
            (view.name.clone(), samples)
        });
        *queues = sampled.collect();
    }

    /// The rates of a queue, up to now.
    pub fn of(&self, view: &QueueView, now: Instant) -> Rate {
        let queues = self.queues.lock();
        let Some(first) = queues.get(&view.name).and_then(|samples| samples.front()) else { return Rate::default() };
        let seconds = now.saturating_duration_since(first.at).as_secs_f64();
        // So soon after the first sample a rate would be noise.
        if seconds < SAMPLE_EVERY.as_secs_f64() / 2.0 {
            return Rate::default();
        }
        Counters::of(view).since(first.counters, seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::local::of_queue;

    fn view(submitted: u64, completed: u64) -> QueueView {
        of_queue("q", submitted, completed)
    }

    #[tokio::test(start_paused = true)]
    async fn rates_are_over_the_last_seconds() {
        let rates = Rates::default();
        let mut total = 0;
        for second in 0..20 {
            total += if second < 10 { 1000 } else { 10 };
            rates.sample(&[view(total, total / 2)], Instant::now());
            tokio::time::advance(SAMPLE_EVERY).await;
        }
        let Rate { submit: submitted, complete: completed, .. } =
            rates.of(&view(total + 10, total / 2 + 5), Instant::now());
        assert!((submitted - 10.0).abs() < 0.5, "{submitted}");
        assert!((completed - 5.0).abs() < 0.5, "{completed}");
        rates.sample(&[], Instant::now());
        assert_eq!(rates.of(&view(5000, 0), Instant::now()), Rate::default());
    }

    #[test]
    fn only_a_shrinking_backlog_has_a_time_to_drain() {
        let time = |submit, complete, ready| Rate { submit, complete, fail: 0.0 }.time_to_drain(ready);
        assert_eq!(time(10.0, 30.0, 100), Some(Duration::from_secs(5)));
        assert_eq!(time(30.0, 10.0, 0), Some(Duration::ZERO));
        assert_eq!([time(30.0, 10.0, 1), time(10.0, 10.0, 1)], [None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_tracked_queues_is_limited() {
        const MOST: usize = limits::MAX_RATED_QUEUES;
        let rates = Rates::default();
        let views = |total| (0..=MOST).map(|n| of_queue(&format!("q{n}"), total, total)).collect::<Vec<_>>();
        rates.sample(&views(0), Instant::now());
        tokio::time::advance(SAMPLE_EVERY).await;
        let now = views(100);
        assert_eq!(rates.queues.lock().len(), MOST);
        assert_eq!(rates.of(&now[MOST - 1], Instant::now()), Rate { submit: 100.0, complete: 100.0, fail: 0.0 });
        assert_eq!(rates.of(&now[MOST], Instant::now()), Rate::default());
    }
}
