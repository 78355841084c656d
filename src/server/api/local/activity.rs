//! The last hour of throughput, backlog and failures, as this node has applied it.
//!
//! Invariants: at most `ACTIVITY_SAMPLES` samples are kept, each with at most `ACTIVITY_QUEUES` queues and the sum of all.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use wharf_base::proto::v1;
use wharf_base::types::{QueueName, Wall, limits};
use wharf_machine::view::QueueView;

use super::rates::{Counters, SAMPLE_EVERY};
use crate::api::convert::{self, Rate};

pub const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Activity {
    last: Mutex<Option<Reading>>,
    samples: Mutex<VecDeque<Arc<Sample>>>,
}

/// The counters at the start of the current interval.
struct Reading {
    at: Instant,
    counters: BTreeMap<QueueName, Counters>,
}

pub struct Sample {
    time: Wall,
    total: Point,
    /// In name order. Idle, empty queues are left out.
    queues: Vec<(QueueName, Point)>,
}

/// The rates of submits, completions and failures, and the numbers of scheduled, ready, leased and dead packages.
#[derive(Clone, Copy, Default, PartialEq)]
struct Point([f32; 3], [u32; 4]);

impl Point {
    fn of(view: &QueueView, rate: Rate) -> Self {
        let counts = [view.scheduled, view.ready, view.leased, view.dead];
        Self([rate.submit, rate.complete, rate.fail].map(|rate| rate as f32), counts.map(|count| count as u32))
    }

    fn plus(self, other: Self) -> Self {
        let rates = std::array::from_fn(|at| self.0[at] + other.0[at]);
        Self(rates, std::array::from_fn(|at| self.1[at].saturating_add(other.1[at])))
    }

    /// Packages that moved during the interval or are stored.
    fn weight(self) -> u64 {
        (self.0.iter().sum::<f32>() * INTERVAL.as_secs_f32()) as u64 + self.1.map(u64::from).iter().sum::<u64>()
    }
}

/// The queues to add up.
pub enum Scope<'a> {
    All,
    One(&'a str),
    Matching(&'a (dyn Fn(&str) -> bool + Sync)),
}

impl Sample {
    pub fn message(&self, scope: &Scope<'_>) -> v1::ActivitySample {
        let Point(rates, counts) = match scope {
            Scope::All => self.total,
            Scope::One(queue) => {
                let found = self.queues.binary_search_by(|(name, _)| name.as_str().cmp(queue));
                found.map_or(Point::default(), |at| self.queues[at].1)
            }
            Scope::Matching(matches) => {
                let queues = self.queues.iter().filter(|(name, _)| matches(name.as_str()));
                queues.fold(Point::default(), |sum, (_, point)| sum.plus(*point))
            }
        };
        let [submit_rate, complete_rate, fail_rate] = rates.map(|rate| (f64::from(rate) * 100.0).round() / 100.0);
        let [scheduled, ready, leased, dead] = counts.map(u64::from);
        let time = Some(convert::timestamp(self.time));
        v1::ActivitySample { time, submit_rate, complete_rate, fail_rate, scheduled, ready, leased, dead }
    }
}

impl Activity {
    /// Takes a sample if one is due. `views` are in name order. A node that is `behind` may be about to apply hours of
    /// changes at once, so it starts a new interval instead.
    pub fn sample(&self, views: &[QueueView], now: Instant, time: Wall, behind: bool) {
        let mut last = self.last.lock();
        if behind {
            *last = None;
            return;
        }
        if last.as_ref().is_some_and(|last| now < last.at + INTERVAL - SAMPLE_EVERY / 2) {
            return;
        }
        let counters = views.iter().map(|view| (view.name.clone(), Counters::of(view))).collect();
        let Some(before) = last.replace(Reading { at: now, counters }) else { return };
        let seconds = now - before.at;
        let points = views.iter().map(|view| {
            let counters = before.counters.get(&view.name).copied().unwrap_or_default();
            (view.name.clone(), Point::of(view, Counters::of(view).since(counters, seconds.as_secs_f64())))
        });
        let mut queues: Vec<_> = points.filter(|(_, point)| *point != Point::default()).collect();
        let total = queues.iter().fold(Point::default(), |sum, (_, point)| sum.plus(*point));
        if queues.len() > limits::ACTIVITY_QUEUES {
            queues.sort_by_key(|(_, point)| std::cmp::Reverse(point.weight()));
            queues.truncate(limits::ACTIVITY_QUEUES);
            queues.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
        }
        queues.shrink_to_fit();
        let mut samples = self.samples.lock();
        if samples.len() >= limits::ACTIVITY_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(Arc::new(Sample { time, total, queues }));
    }

    /// The samples taken after a time, oldest first.
    pub fn since(&self, time: Wall) -> Vec<Arc<Sample>> {
        self.samples.lock().iter().filter(|sample| sample.time > time).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::local::of_queue;

    fn take(activity: &Activity, start: Instant, step: u32, views: &[QueueView], behind: bool) {
        let time = Wall(1_000_000_000 + u64::from(step) * 10_000);
        activity.sample(views, start + INTERVAL * step, time, behind);
    }

    fn rates(activity: &Activity, scope: &Scope<'_>) -> Vec<f64> {
        activity.since(Wall(0)).iter().map(|sample| sample.message(scope).submit_rate).collect()
    }

    #[test]
    fn the_last_hour_is_kept() {
        let (activity, start) = (Activity::default(), Instant::now());
        for step in 0..limits::ACTIVITY_SAMPLES as u32 + 10 {
            let views = [of_queue("a", u64::from(step) * 10, 0), of_queue("b", u64::from(step) * 25, 0)];
            take(&activity, start, step, &views, false);
        }
        assert_eq!(rates(&activity, &Scope::All), [3.5; limits::ACTIVITY_SAMPLES]);
        assert_eq!(rates(&activity, &Scope::One("a"))[0], 1.0);
        assert_eq!(rates(&activity, &Scope::Matching(&|name| name != "a"))[0], 2.5);
    }

    #[test]
    fn the_sum_includes_the_queues_that_are_left_out() {
        let (activity, start) = (Activity::default(), Instant::now());
        let busy = (0..limits::ACTIVITY_QUEUES).map(|n| of_queue(&format!("q{n:04}"), 20, 0));
        take(&activity, start, 0, &[], false);
        take(&activity, start, 1, &[of_queue("a", 10, 0)].into_iter().chain(busy).collect::<Vec<_>>(), false);
        assert_eq!(rates(&activity, &Scope::All), [2001.0]);
        assert_eq!([rates(&activity, &Scope::One("a")), rates(&activity, &Scope::One("q0999"))], [[0.0], [2.0]]);
    }

    #[test]
    fn catching_up_is_not_activity() {
        let (activity, start) = (Activity::default(), Instant::now());
        for (step, submitted, behind) in [(0, 0, true), (1, 1_000_000, false), (2, 1_000_010, false)] {
            take(&activity, start, step, &[of_queue("a", submitted, 0)], behind);
        }
        assert_eq!(rates(&activity, &Scope::All), [1.0]);
    }
}
