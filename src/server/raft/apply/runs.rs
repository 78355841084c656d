//! Counts the runs of handlers by queue, kind and outcome, with a histogram of the durations that workers report.
//!
//! Only the leader that logged an outcome counts it. The sum over all nodes is therefore the cluster's, and a node that replays
//! its log counts nothing twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wharf_base::types::{Cause, State, limits};
use wharf_machine::details::Run;
use wharf_machine::{Change, ChangeList};

/// Upper bounds of [`Series::durations`]; the last bucket has none.
pub(crate) const MICROS_BUCKETS: [u64; 13] = [
    5_000,
    25_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    15_000_000,
    60_000_000,
    300_000_000,
    900_000_000,
    3_600_000_000,
];
/// The name of the series that further queues or kinds share. No queue can have it.
pub(crate) const OTHER: &str = "(other)";

#[derive(Clone, Copy)]
enum Outcome {
    Completed,
    Failed,
    TimedOut,
    WorkerLost,
    Suspended,
}

/// The labels of [`Series::outcomes`].
pub(crate) const OUTCOMES: [&str; 5] = ["completed", "failed", "timed_out", "worker_lost", "suspended"];

impl Outcome {
    /// None if the handler may not have run, as when a prefetched package is released.
    fn of(change: &Change<'_>, is_reported: bool) -> Option<Self> {
        match change.lease_end {
            None => (is_reported || change.to == State::Completed).then_some(Self::Completed),
            Some(end) if !end.charged => is_reported.then_some(Self::Suspended),
            Some(end) if end.cause == Cause::TimedOut => Some(Self::TimedOut),
            Some(end) if end.cause == Cause::WorkerLost => Some(Self::WorkerLost),
            Some(_) => Some(Self::Failed),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Series {
    pub outcomes: [u64; OUTCOMES.len()],
    pub durations: [u64; MICROS_BUCKETS.len() + 1],
    pub micros: u64,
}

/// By queue and kind.
pub(crate) type Table = BTreeMap<Arc<str>, BTreeMap<Arc<str>, Series>>;

#[derive(Default)]
pub(crate) struct RunCounts(Mutex<Table>);

impl RunCounts {
    pub fn count(&self, changes: &ChangeList, runs: &[Run]) {
        let mut ended = changes.iter().filter(|change| change.from == Some(State::Leased)).peekable();
        let (mut runs, mut table) = (runs.iter().peekable(), self.0.lock());
        while let Some((queue, kind)) = ended.peek().map(|change| (change.queue(), change.profile.kind())) {
            // Neighbours usually share a series, which is then looked up only once.
            let series = series(&mut table, queue.as_str(), kind);
            while let Some(change) = ended.next_if(|next| next.queue() == queue && next.profile.kind() == kind) {
                let run = runs.next_if(|run| run.revision == change.revision);
                if let Some(outcome) = Outcome::of(&change, run.is_some()) {
                    series.outcomes[outcome as usize] += 1;
                }
                if let Some(Run { micros: micros @ 1.., .. }) = run {
                    series.durations[MICROS_BUCKETS.partition_point(|bound| bound < micros)] += 1;
                    series.micros = series.micros.saturating_add(*micros);
                }
            }
        }
    }

    /// Returns a copy, after it has removed the queues that no longer exist.
    pub fn sample(&self, exists: impl Fn(&str) -> bool) -> Table {
        let mut table = self.0.lock();
        table.retain(|queue, _| &**queue == OTHER || exists(queue));
        table.clone()
    }
}

fn series<'a>(table: &'a mut Table, queue: &str, kind: &str) -> &'a mut Series {
    let (mut queue, mut kind) = (queue, kind);
    if !table.get(queue).is_some_and(|kinds| kinds.contains_key(kind)) {
        let of_queue = table.get(queue).map_or(0, BTreeMap::len);
        let is_full = table.values().map(BTreeMap::len).sum::<usize>() >= limits::MAX_KINDS_IN_METRICS;
        if is_full || of_queue >= limits::MAX_KINDS_IN_METRICS_PER_QUEUE {
            (queue, kind) = (if of_queue == 0 { OTHER } else { queue }, OTHER);
        }
        table.entry(queue.into()).or_default().entry(kind.into()).or_default();
    }
    table.get_mut(queue).and_then(|kinds| kinds.get_mut(kind)).expect("it exists or was just added")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_kinds_and_queues_share_a_series_until_queues_are_deleted() {
        let counts = RunCounts::default();
        let add = |queue: &str, kind: &str| series(&mut counts.0.lock(), queue, kind).outcomes[0] += 1;
        for kind in 0..limits::MAX_KINDS_IN_METRICS_PER_QUEUE + 3 {
            add("jobs", &kind.to_string());
        }
        for queue in 0..limits::MAX_KINDS_IN_METRICS {
            add(&queue.to_string(), "");
        }
        let table = counts.sample(|_| true);
        assert_eq!(table["jobs"].len(), limits::MAX_KINDS_IN_METRICS_PER_QUEUE + 1);
        assert_eq!(table["jobs"][OTHER].outcomes[0], 3);
        assert_eq!(table[OTHER][OTHER].outcomes[0] as usize, table["jobs"].len());
        assert_eq!(table.values().map(BTreeMap::len).sum::<usize>(), limits::MAX_KINDS_IN_METRICS + 1);

        counts.sample(|queue| queue == "jobs");
        add("new", "mail");
        assert_eq!(counts.sample(|_| true)["new"]["mail"].outcomes[0], 1);
    }
}
