//! Runs all operations on the history store, on a dedicated thread, and recovers from the store's failures.
//!
//! sled panics on some kinds of corruption, sometimes only when a page is read. Such a panic is caught: the directory is renamed,
//! a new store is created, and a warning and a metric report it. If the process dies twice while opening the directory, the third
//! start renames it too, so corruption that cannot be caught does not cause a crash loop. A lack of disk space or memory only closes
//! the store for a while.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant};
use wharf_base::env::Env;
use wharf_base::types::limits;
use wharf_storage::disk::{Disk, RealDisk};
use wharf_storage::history::{Error, Gap, History, Query, Retention, Row, directory};

use super::damaged::{self, OpenAttempts};
use super::space::{MIN_FREE_BYTES, Space};
use super::{Location, Stats};

const RETRY_DELAY: Duration = Duration::from_millis(limits::HISTORY_RETRY_MS);
/// So many queries wait for the end of a conversion. Further ones fail as unavailable.
const MAX_DELAYED: usize = 64;

/// The thread's name, by which the panic hook recognizes it.
pub const THREAD: &str = "wharf-history";

pub enum Job {
    /// Returns the revision at which recording resumes: the one after the last covered.
    Begin {
        reply: oneshot::Sender<u64>,
    },
    Write {
        rows: Vec<Row>,
        covered: u64,
    },
    Gap {
        from: u64,
        to: u64,
    },
    Flush {
        reply: Option<oneshot::Sender<u64>>,
    },
    /// Adapts the store to the free disk space.
    Check {
        /// The free space below which submits are refused.
        reserve: u64,
    },
    Run(Work),
}

type Work = Box<dyn FnOnce(&mut History) -> Result<(), Error> + Send>;

impl Job {
    /// If the work fails, `reply` is dropped.
    pub fn run<T: Send + 'static>(
        work: impl FnOnce(&mut History) -> Result<T, Error> + Send + 'static,
        reply: oneshot::Sender<T>,
    ) -> Self {
        Self::Run(Box::new(move |history| work(history).map(|found| drop(reply.send(found)))))
    }
}

/// Owns the history store.
pub struct Runner {
    location: Location,
    keep: Retention,
    env: Env,
    stats: Arc<Stats>,
    history: Option<History>,
    retry_at: Instant,
    /// The last revision that the recorder has sent. Anything up to it that the store lacks is a gap.
    received: u64,
    /// The queries that arrived during a conversion, when they would have missed old rows.
    delayed: Vec<Work>,
}

impl Runner {
    pub fn new(location: Location, keep: Retention, env: Env, stats: Arc<Stats>) -> Self {
        Self { location, keep, env, stats, history: None, retry_at: Instant::now(), received: 0, delayed: Vec::new() }
    }

    /// Processes jobs until all senders are dropped.
    pub fn start(mut self, mut jobs: mpsc::Receiver<Job>) {
        match self.location {
            Location::Memory => drop(tokio::spawn(async move {
                while let Some(job) = jobs.recv().await {
                    self.work(job);
                }
            })),
            Location::Disk(_) => {
                let work = move || {
                    self.serve(jobs);
                    self.guarded("close", |history| history.flush());
                };
                // Without the thread, nothing is recorded and queries fail.
                if let Err(error) = std::thread::Builder::new().name(THREAD.to_owned()).spawn(work) {
                    tracing::error!(%error, "cannot start the history thread; history will not be recorded");
                }
            }
        }
    }

    /// Jobs take turns with the steps of the store's own long tasks.
    fn serve(&mut self, mut jobs: mpsc::Receiver<Job>) {
        loop {
            let now = self.env.clock.wall();
            let has_more = self.guarded("maintain", |history| history.maintain(now));
            if !self.delayed.is_empty() && !self.is_converting() {
                std::mem::take(&mut self.delayed).into_iter().for_each(|work| self.work(Job::Run(work)));
                continue;
            }
            let job = match has_more {
                Some(true) => jobs.try_recv(),
                _ => jobs.blocking_recv().ok_or(TryRecvError::Disconnected),
            };
            match job {
                Ok(job) => self.work(job),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return,
            }
        }
    }

    fn is_converting(&self) -> bool {
        self.history.as_ref().is_some_and(History::is_converting)
    }

    fn work(&mut self, job: Job) {
        self.open();
        match job {
            Job::Begin { reply } => {
                let covered = self.history.as_ref().map_or(0, History::covered);
                self.received = covered;
                // The receiver may have been dropped, here and below.
                let _ = reply.send(covered + 1);
            }
            Job::Write { rows, covered } => self.write(&rows, covered),
            Job::Gap { from, to } => {
                // The revisions before the gap produced no rows, so mark them as covered.
                self.write(&[], from - 1);
                self.received = to;
                self.fill_gap();
            }
            Job::Flush { reply } => {
                let now = self.env.clock.wall();
                self.guarded("flush", |history| history.enforce_limits(now).and_then(|()| history.flush()));
                self.update_stats();
                if let Some(reply) = reply {
                    let _ = reply.send(self.history.as_ref().map_or(0, History::covered));
                }
            }
            Job::Check { reserve } => self.check_space(reserve),
            Job::Run(work) if self.is_converting() => {
                if self.delayed.len() < MAX_DELAYED {
                    self.delayed.push(work);
                }
            }
            Job::Run(work) => drop(self.guarded("read", |history| history.commit().and_then(|()| work(history)))),
        }
    }

    fn write(&mut self, rows: &[Row], covered: u64) {
        self.fill_gap();
        let now = self.env.clock.wall();
        self.guarded("write", |history| history.record(rows, covered, now));
        self.received = covered;
    }

    /// Records a gap for the revisions that the store lacks, because it fell behind, failed or was replaced. While the store
    /// cannot be written, the pending gap grows.
    fn fill_gap(&mut self) {
        let Some(history) = &self.history else { return };
        let (from, to) = (history.covered() + 1, self.received);
        if from > to {
            return;
        }
        let time_ms = self.env.clock.wall().0;
        if self.guarded("write", |history| history.write_gap(Gap { from, to, time_ms })).is_some() {
            tracing::warn!(from, to, "history has a gap: changes in this revision range were not recorded");
            self.stats.dropped.fetch_add(to - from + 1, Ordering::Relaxed);
        }
    }

    /// None: the store is in memory, or the space is unknown.
    fn free_bytes(&self) -> Option<u64> {
        let Location::Disk(dir) = &self.location else { return None };
        Some(RealDisk.space(dir.parent()?).ok()?.free_bytes)
    }

    fn is_disk_full(&self) -> bool {
        self.free_bytes().is_some_and(|free| free < MIN_FREE_BYTES)
    }

    /// Shrinks the history while its disk is low, and lets it grow again afterwards.
    fn check_space(&mut self, reserve: u64) {
        let (Some(free), Location::Disk(dir)) = (self.free_bytes(), self.location.clone()) else { return };
        if let Some(history) = self.history.take_if(|_| free < MIN_FREE_BYTES) {
            tracing::warn!("the disk is full; history is closed until there is space");
            self.stats.ready.store(false, Ordering::Relaxed);
            close(history);
        }
        let used = self.history.as_ref().map_or_else(|| directory::disk_bytes(&dir), History::disk_bytes);
        let (space, now, max_bytes) = (Space { free, used, reserve }, self.env.clock.wall(), self.keep.bytes);
        if space.is_needed() {
            let shrink =
                || if free < MIN_FREE_BYTES { directory::free_space(&dir, 4 * MIN_FREE_BYTES) } else { Ok(()) };
            if let Err(error) = damaged::remove(&dir, 0).and_then(|()| shrink()) {
                tracing::debug!(%error, "cannot free the history's disk space");
            }
        }
        self.guarded("trim", |history| {
            if space.is_needed() && history.legacy_bytes().is_some_and(|bytes| bytes > MIN_FREE_BYTES) {
                tracing::warn!("the disk is low; deleting the history that has not been converted");
                history.discard_legacy(now)?;
            }
            let (recorded, before) = (history.sums().bytes, history.max_bytes());
            history.set_max_bytes(space.max_bytes(recorded).min(max_bytes));
            if history.max_bytes() < before.min(recorded) { history.enforce_limits(now) } else { Ok(()) }
        });
        self.update_stats();
    }

    fn update_stats(&self) {
        let Some(history) = &self.history else { return };
        let sums = history.sums();
        self.stats.rows.store(sums.rows, Ordering::Relaxed);
        self.stats.bytes.store(sums.bytes, Ordering::Relaxed);
        self.stats.disk_bytes.store(history.disk_bytes(), Ordering::Relaxed);
        self.stats.max_bytes.store(history.max_bytes(), Ordering::Relaxed);
        self.stats.covered.store(history.covered(), Ordering::Relaxed);
    }

    /// Runs an operation on the store, and handles its errors and panics. Returns `None` if it failed.
    fn guarded<T>(&mut self, what: &str, work: impl FnOnce(&mut History) -> Result<T, Error>) -> Option<T> {
        let mut history = self.history.take()?;
        match catch_panic(|| work(&mut history)) {
            Ok(done) => {
                self.history = Some(history);
                Some(done)
            }
            Err(error) => {
                close(history);
                self.failed(what, error);
                None
            }
        }
    }

    fn failed(&mut self, what: &str, error: Error) {
        self.stats.ready.store(false, Ordering::Relaxed);
        match (error, self.location.clone()) {
            // sled panics on some failed writes. The store is reopened as soon as there is space.
            (error, _) if self.is_disk_full() => tracing::warn!(%error, what, "history store failed on a full disk"),
            (Error::Damaged(why), Location::Disk(dir)) => self.set_aside(&dir, &why),
            (error, _) => {
                tracing::warn!(%error, what, "history store failed; it will be reopened later");
                self.retry_at = Instant::now() + RETRY_DELAY;
            }
        }
    }

    /// Opens the store if it is closed, the retry delay has passed, and the disk has space.
    fn open(&mut self) {
        if self.history.is_some() || Instant::now() < self.retry_at || self.is_disk_full() {
            return;
        }
        let opened = match self.location.clone() {
            Location::Memory => Ok(History::in_memory(self.keep)),
            Location::Disk(dir) => self.open_dir(&dir),
        };
        match opened {
            Ok(history) => {
                self.history = Some(history);
                self.stats.ready.store(true, Ordering::Relaxed);
                self.update_stats();
            }
            Err(error) => self.failed("open", error),
        }
    }

    fn open_dir(&mut self, dir: &Path) -> Result<History, Error> {
        let attempts = OpenAttempts::of(dir);
        if attempts.count() >= limits::HISTORY_OPEN_TRIES && dir.exists() {
            self.set_aside(dir, "the process repeatedly exited while opening the history store");
        }
        attempts.begin()?;
        let keep = self.keep;
        // A small read finds some corruption early.
        let opened = catch_panic(|| History::open(dir, keep)).and_then(|history| {
            let probe = Query { queue: "default".to_owned(), page_size: 1, ..Query::default() };
            match catch_panic(|| history.list(&probe)) {
                Ok(_) => Ok(history),
                Err(error) => {
                    close(history);
                    Err(error)
                }
            }
        });
        attempts.end();
        if let Err(Error::Damaged(why)) = &opened
            && !self.is_disk_full()
        {
            self.set_aside(dir, why);
            return catch_panic(|| History::open(dir, keep));
        }
        opened
    }

    /// Renames a corrupt directory, so that a new store can be created at once, and deletes older corrupt ones.
    fn set_aside(&mut self, dir: &Path, why: &str) {
        self.stats.set_aside.fetch_add(1, Ordering::Relaxed);
        let aside = damaged::path(dir, self.env.clock.wall());
        self.retry_at = Instant::now();
        match fs::rename(dir, &aside) {
            Ok(()) => {
                tracing::warn!(why, aside = %aside.display(), "history store is corrupt; moved it aside and started a new one")
            }
            Err(error) => {
                tracing::warn!(why, %error, dir = %dir.display(), "history store is corrupt and cannot be moved aside");
                self.retry_at += RETRY_DELAY;
            }
        }
        if let Err(error) = damaged::remove(dir, limits::HISTORY_DAMAGED_KEPT) {
            tracing::warn!(%error, "cannot remove an old corrupt history store");
        }
    }
}

/// Treats a panic of the store as corruption, unless it reports a failed allocation.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        Err(match message.filter(|message| message.contains("failed to allocate")) {
            Some(message) => io::Error::new(io::ErrorKind::OutOfMemory, message).into(),
            None => Error::Damaged("the store panicked".to_owned()),
        })
    })
}

/// Closing flushes sled, which can panic too. This must not run while another panic unwinds, which would abort the process.
fn close(history: History) {
    let _ = catch_panic(|| {
        drop(history);
        Ok(())
    });
}

#[cfg(test)]
#[path = "runner_tests.rs"]
mod tests;
