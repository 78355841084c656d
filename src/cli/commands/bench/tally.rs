//! Records the confirmations, deliveries and completions that a benchmark's producers and consumers observe.
//!
//! Each producer and consumer has its own [`Recorder`], which avoids contention on locks and cache lines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use wharf_client::Error;

use super::plan::Stamp;

/// The histograms cover one microsecond to ten minutes, with three significant digits.
const LONGEST_US: u64 = 600_000_000;
const DIGITS: u8 = 3;

/// In a package's cell, the lowest bit is set once it is confirmed, and the other bits count its deliveries.
const CONFIRMED: u8 = 1;
const DELIVERY: u8 = 2;

/// The counts and latencies of one run.
pub struct Tally {
    created: Instant,
    /// When the clock started, in microseconds after `created`.
    started_us: AtomicU64,
    cells: Box<[AtomicU8]>,
    /// Whether the times of all confirms and deliveries are kept.
    keep_times: bool,
    confirms: Mutex<Vec<Arc<Recorder>>>,
    deliveries: Mutex<Vec<Arc<Recorder>>>,
    refused: Mutex<Option<Error>>,
    failed: AtomicBool,
    failure: Notify,
    /// Resent packages by reason: their number, and the last error.
    retries: Mutex<BTreeMap<String, (u64, Error)>>,
}

/// The observations of one producer or consumer.
pub struct Recorder(Mutex<Seen>);

struct Seen {
    latency_us: Histogram<u64>,
    at_us: Vec<u64>,
    /// Confirmed, or delivered for the first time.
    packages: u64,
    last_us: u64,
    /// When the current batch of deliveries or confirmations arrived. All packages of a batch share this time.
    arrived_us: Option<u64>,
    /// Completions that were accepted.
    settled: u64,
    last_settle_us: u64,
}

/// The observations of all producers, or of all consumers.
pub struct Merged {
    pub latency_us: Histogram<u64>,
    /// The arrival times, sorted. Empty unless `keep_times` is set.
    pub at_us: Vec<u64>,
}

impl Tally {
    /// For packages numbered from 0 to `count`. The clock starts now.
    pub fn new(count: u64, keep_times: bool) -> Self {
        Self {
            created: Instant::now(),
            started_us: AtomicU64::new(0),
            cells: (0..count).map(|_| AtomicU8::new(0)).collect(),
            keep_times,
            confirms: Mutex::default(),
            deliveries: Mutex::default(),
            refused: Mutex::default(),
            failed: AtomicBool::new(false),
            failure: Notify::new(),
            retries: Mutex::default(),
        }
    }

    /// Restarts the clock, before the first package.
    pub fn start(&self) {
        self.started_us.store(self.created.elapsed().as_micros() as u64, Relaxed);
    }

    pub fn now_us(&self) -> u64 {
        (self.created.elapsed().as_micros() as u64).saturating_sub(self.started_us.load(Relaxed))
    }

    pub fn instant(&self, us: u64) -> Instant {
        self.created + Duration::from_micros(self.started_us.load(Relaxed) + us)
    }

    pub fn producer(&self) -> Arc<Recorder> {
        self.recorder(&self.confirms)
    }

    pub fn consumer(&self) -> Arc<Recorder> {
        self.recorder(&self.deliveries)
    }

    fn recorder(&self, recorders: &Mutex<Vec<Arc<Recorder>>>) -> Arc<Recorder> {
        let (latency_us, at_us) = (histogram(), Vec::new());
        let seen = Seen { latency_us, at_us, packages: 0, last_us: 0, arrived_us: None, settled: 0, last_settle_us: 0 };
        let recorder = Arc::new(Recorder(Mutex::new(seen)));
        recorders.lock().push(recorder.clone());
        recorder
    }

    /// Records that a batch of confirmations arrived. [`Self::answered`] follows for each of them.
    pub fn batch_arrived(&self, recorder: &Recorder) {
        recorder.0.lock().arrived_us = Some(self.now_us());
    }

    /// Records the response to a request that created `copies` packages, numbered from `stamp.number`.
    pub fn answered<T>(&self, recorder: &Recorder, stamp: Stamp, copies: u64, answer: Result<T, Error>) {
        if let Err(error) = answer {
            return self.fail(error);
        }
        let mut seen = recorder.0.lock();
        let now_us = seen.arrived_us.unwrap_or_else(|| self.now_us());
        seen.note(now_us, stamp.due_us, copies, self.keep_times);
        drop(seen);
        for cell in (stamp.number..stamp.number + copies).filter_map(|number| self.cell(number)) {
            cell.fetch_or(CONFIRMED, Relaxed);
        }
    }

    /// A package arrived at a consumer.
    pub fn delivered(&self, recorder: &Recorder, stamp: Stamp) {
        let cell = self.cell(stamp.number);
        let is_first = cell.is_some_and(|cell| cell.load(Relaxed) < DELIVERY);
        let mut seen = recorder.0.lock();
        let now_us = *seen.arrived_us.get_or_insert_with(|| self.now_us());
        seen.note(now_us, stamp.due_us, u64::from(is_first), self.keep_times);
        drop(seen);
        // The count saturates. Large counts do not need to be exact.
        if let Some(cell) = cell.filter(|cell| cell.load(Relaxed) <= u8::MAX - DELIVERY) {
            cell.fetch_add(DELIVERY, Relaxed);
        }
    }

    /// Records that a consumer has become idle, with its total of accepted completions.
    pub fn idle(&self, recorder: &Recorder, settled: u64) {
        let mut seen = recorder.0.lock();
        seen.arrived_us = None;
        if seen.settled != settled {
            (seen.settled, seen.last_settle_us) = (settled, self.now_us());
        }
    }

    /// Records packages that are resent after a temporary rejection or a broken stream.
    pub fn retried(&self, packages: usize, error: &Error) {
        let reason = if error.reason().is_empty() { format!("{:?}", error.code()) } else { error.reason().to_owned() };
        let mut retries = self.retries.lock();
        let entry = retries.entry(reason).or_insert_with(|| (0, error.clone()));
        *entry = (entry.0 + packages as u64, error.clone());
    }

    /// Records a permanent rejection. Only the first error is kept.
    pub fn fail(&self, error: Error) {
        self.refused.lock().get_or_insert(error);
        self.failed.store(true, Relaxed);
        self.failure.notify_waiters();
    }

    /// Whether producers should stop.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    /// Waits for the first permanent rejection.
    pub async fn failure(&self) -> Error {
        loop {
            let notified = self.failure.notified();
            if let Some(error) = self.refused.lock().clone() {
                return error;
            }
            notified.await;
        }
    }

    pub fn confirmed_count(&self) -> u64 {
        each(&self.confirms, |seen| seen.packages).iter().sum()
    }

    pub fn settled_count(&self) -> u64 {
        each(&self.deliveries, |seen| seen.settled).iter().sum()
    }

    /// The number of distinct packages that were delivered.
    pub fn delivered_count(&self) -> u64 {
        each(&self.deliveries, |seen| seen.packages).iter().sum()
    }

    pub fn last_confirm_us(&self) -> u64 {
        each(&self.confirms, |seen| seen.last_us).into_iter().max().unwrap_or(0)
    }

    pub fn last_settle_us(&self) -> u64 {
        each(&self.deliveries, |seen| seen.last_settle_us).into_iter().max().unwrap_or(0)
    }

    /// Resent packages: the reason, their number and the last error.
    pub fn retries(&self) -> Vec<(String, u64, Error)> {
        let retries = self.retries.lock();
        retries.iter().map(|(reason, (packages, error))| (reason.clone(), *packages, error.clone())).collect()
    }

    /// Packages that were confirmed and never delivered.
    pub fn lost(&self) -> u64 {
        self.cells.iter().filter(|cell| cell.load(Relaxed) == CONFIRMED).count() as u64
    }

    /// Deliveries of packages that had been delivered before.
    pub fn duplicates(&self) -> u64 {
        self.cells.iter().map(|cell| u64::from(cell.load(Relaxed) / DELIVERY).saturating_sub(1)).sum()
    }

    pub fn confirms(&self) -> Merged {
        merge(&self.confirms.lock())
    }

    pub fn deliveries(&self) -> Merged {
        merge(&self.deliveries.lock())
    }

    fn cell(&self, number: u64) -> Option<&AtomicU8> {
        self.cells.get(usize::try_from(number).ok()?)
    }
}

impl Seen {
    fn note(&mut self, now_us: u64, due_us: u64, packages: u64, keep_time: bool) {
        self.packages += packages;
        self.last_us = now_us;
        // Values beyond the histogram's range are clamped, not dropped.
        self.latency_us.saturating_record(now_us.saturating_sub(due_us).max(1));
        if keep_time {
            self.at_us.push(now_us);
        }
    }
}

/// Reads a number from each recorder.
fn each(recorders: &Mutex<Vec<Arc<Recorder>>>, number: impl Fn(&Seen) -> u64) -> Vec<u64> {
    recorders.lock().iter().map(|recorder| number(&recorder.0.lock())).collect()
}

fn merge(recorders: &[Arc<Recorder>]) -> Merged {
    let mut merged = Merged { latency_us: histogram(), at_us: Vec::new() };
    for recorder in recorders {
        let seen = recorder.0.lock();
        merged.latency_us.add(&seen.latency_us).expect("all histograms have the same bounds");
        merged.at_us.extend_from_slice(&seen.at_us);
    }
    merged.at_us.sort_unstable();
    merged
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LONGEST_US, DIGITS).expect("the bounds are valid")
}

/// The longest interval between two of these sorted times, or from the last one to `end_us`.
pub fn longest_gap_us(at_us: &[u64], end_us: Option<u64>) -> u64 {
    let between = at_us.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
    let last = at_us.last().copied().unwrap_or(0);
    between.max(end_us.map_or(0, |end| end.saturating_sub(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(number: u64) -> Stamp {
        Stamp { number, due_us: 0 }
    }

    fn confirm(tally: &Tally, recorder: &Recorder, number: u64) {
        tally.answered(recorder, stamp(number), 1, Ok(()));
    }

    #[test]
    fn the_longest_gap_is_found_at_any_position() {
        assert_eq!(longest_gap_us(&[], None), 0);
        assert_eq!(longest_gap_us(&[5], None), 0);
        assert_eq!(longest_gap_us(&[0, 10, 12, 50, 51], None), 38);
        assert_eq!(longest_gap_us(&[0, 40, 41], None), 40);
        assert_eq!(longest_gap_us(&[0, 10, 11], Some(100)), 89, "the gap at the end counts");
        assert_eq!(longest_gap_us(&[], Some(100)), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn latency_counts_from_when_a_package_was_due() {
        let tally = Tally::new(2, true);
        let (one, other) = (tally.producer(), tally.producer());
        tokio::time::advance(Duration::from_millis(40)).await;
        tally.answered(&one, Stamp { number: 0, due_us: 10_000 }, 1, Ok(()));
        tokio::time::advance(Duration::from_millis(60)).await;
        tally.answered(&other, Stamp { number: 1, due_us: 99_000 }, 1, Ok(()));
        let merged = tally.confirms();
        assert_eq!(merged.at_us, [40_000, 100_000]);
        assert!(merged.latency_us.max().abs_diff(30_000) <= 30, "{}", merged.latency_us.max());
        assert!(merged.latency_us.min().abs_diff(1_000) <= 1, "{}", merged.latency_us.min());
        assert_eq!(tally.last_confirm_us(), 100_000);
    }

    #[test]
    fn lost_and_duplicate_packages_are_counted() {
        let tally = Tally::new(4, false);
        let (producer, consumer) = (tally.producer(), tally.consumer());
        (0..3).for_each(|number| confirm(&tally, &producer, number));
        assert_eq!((tally.lost(), tally.duplicates()), (3, 0));
        for number in [0, 1, 1, 1, 3] {
            tally.delivered(&consumer, stamp(number));
        }
        // Package 2 is lost. Package 3 was never confirmed, so it cannot count as lost.
        assert_eq!((tally.lost(), tally.duplicates(), tally.delivered_count()), (1, 2, 3));
        (0..1000).for_each(|_| tally.delivered(&consumer, stamp(0)));
        assert_eq!((tally.lost(), tally.delivered_count()), (1, 3), "the count saturates");
        tally.delivered(&consumer, stamp(99));
    }

    #[tokio::test(start_paused = true)]
    async fn deliveries_of_one_batch_share_an_arrival_time() {
        let tally = Tally::new(3, true);
        let recorder = tally.consumer();
        for (number, settled) in [(0, 0), (1, 2), (2, 2)] {
            tally.delivered(&recorder, stamp(number));
            tokio::time::advance(Duration::from_millis(10)).await;
            tally.delivered(&recorder, stamp(number));
            tally.idle(&recorder, settled);
        }
        assert_eq!(tally.deliveries().at_us, [0, 0, 10_000, 10_000, 20_000, 20_000]);
        assert_eq!((tally.settled_count(), tally.last_settle_us()), (2, 20_000));
    }

    #[tokio::test(start_paused = true)]
    async fn confirmations_of_one_batch_share_an_arrival_time() {
        let tally = Tally::new(4, true);
        let recorder = tally.producer();
        for number in 0..4 {
            if number % 2 == 0 {
                tally.batch_arrived(&recorder);
            }
            tokio::time::advance(Duration::from_millis(10)).await;
            confirm(&tally, &recorder, number);
        }
        assert_eq!(tally.confirms().at_us, [0, 0, 20_000, 20_000]);
    }

    #[test]
    fn each_fanout_copy_is_tracked() {
        let tally = Tally::new(6, false);
        let (producer, consumer) = (tally.producer(), tally.consumer());
        tally.answered(&producer, stamp(3), 3, Ok(()));
        [3, 5].into_iter().for_each(|number| tally.delivered(&consumer, stamp(number)));
        assert_eq!((tally.confirmed_count(), tally.delivered_count(), tally.lost()), (3, 2, 1));
    }

    #[tokio::test]
    async fn a_permanent_rejection_fails_the_run_and_a_retry_is_counted() {
        let tally = Tally::new(1, false);
        let recorder = tally.producer();
        let error = wharf_client::Client::new("nowhere:port").err().expect("no address");
        tally.retried(3, &error);
        tally.retried(4, &error);
        let retries = tally.retries();
        assert_eq!((retries.len(), retries[0].1), (1, 7));
        assert!(!tally.has_failed());
        tally.answered(&recorder, stamp(0), 1, Err::<(), _>(error));
        assert!(tally.has_failed() && tally.confirmed_count() == 0);
        assert!(tally.failure().await.message().contains("nowhere"));
    }
}
