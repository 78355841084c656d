//! Runs all operations on the history store, on a dedicated thread, and recovers from the store's failures.
//!
//! sled panics on some kinds of corruption, sometimes only when a page is read. Such a panic is caught: the directory is renamed,
//! a new store is created, and a warning and a metric report it. If the process dies twice while opening the directory, the third
//! start renames it too, so corruption that cannot be caught does not cause a crash loop.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Duration, Instant};
use wharf_base::env::Env;
use wharf_base::types::{Wall, limits};
use wharf_storage::history::{Error, Gap, History, Query, Retention, Row};

use super::{Location, Stats};

const RETRY_DELAY: Duration = Duration::from_millis(limits::HISTORY_RETRY_MS);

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
    Read(Read),
}

type Read = Box<dyn FnOnce(&History) -> Result<(), Error> + Send>;

impl Job {
    /// If the query fails, `reply` is dropped.
    pub fn read<T: Send + 'static>(
        query: impl FnOnce(&History) -> Result<T, Error> + Send + 'static,
        reply: oneshot::Sender<T>,
    ) -> Self {
        Self::Read(Box::new(move |history| query(history).map(|found| drop(reply.send(found)))))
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
}

impl Runner {
    pub fn new(location: Location, keep: Retention, env: Env, stats: Arc<Stats>) -> Self {
        Self { location, keep, env, stats, history: None, retry_at: Instant::now(), received: 0 }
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
                    while let Some(job) = jobs.blocking_recv() {
                        self.work(job);
                    }
                    self.guarded("close", |history| history.flush());
                };
                // Without the thread, nothing is recorded and queries fail.
                if let Err(error) = std::thread::Builder::new().name(THREAD.to_owned()).spawn(work) {
                    tracing::error!(%error, "cannot start the history thread; history will not be recorded");
                }
            }
        }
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
                self.guarded("flush", |history| history.flush());
                self.trim();
                self.update_stats();
                if let Some(reply) = reply {
                    let _ = reply.send(self.history.as_ref().map_or(0, History::covered));
                }
            }
            Job::Read(query) => drop(self.guarded("read", |history| query(history))),
        }
    }

    fn write(&mut self, rows: &[Row], covered: u64) {
        self.fill_gap();
        self.guarded("write", |history| history.write(rows, covered));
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

    fn trim(&mut self) {
        let now = self.env.clock.wall();
        while self.guarded("trim", |history| history.trim(now)) == Some(true) {}
    }

    fn update_stats(&self) {
        let Some(history) = &self.history else { return };
        let sums = history.sums();
        self.stats.rows.store(sums.rows, Ordering::Relaxed);
        self.stats.bytes.store(sums.bytes, Ordering::Relaxed);
        self.stats.disk_bytes.store(history.disk_bytes(), Ordering::Relaxed);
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
            (Error::Damaged(why), Location::Disk(dir)) => self.set_aside(&dir, &why),
            (error, _) => {
                tracing::warn!(%error, what, "history store failed; it will be reopened later");
                self.retry_at = Instant::now() + RETRY_DELAY;
            }
        }
    }

    /// Opens the store if it is closed and the retry delay has passed.
    fn open(&mut self) {
        if self.history.is_some() || Instant::now() < self.retry_at {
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
        if let Err(Error::Damaged(why)) = &opened {
            self.set_aside(dir, why);
            return catch_panic(|| History::open(dir, keep));
        }
        opened
    }

    /// Renames a corrupt directory, so that a new store can be created at once, and deletes older corrupt ones.
    fn set_aside(&mut self, dir: &Path, why: &str) {
        self.stats.set_aside.fetch_add(1, Ordering::Relaxed);
        let aside = damaged_path(dir, self.env.clock.wall());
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
        if let Err(error) = remove_old_damaged(dir) {
            tracing::warn!(%error, "cannot remove an old corrupt history store");
        }
    }
}

/// Treats a panic of the store as corruption.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    let done = catch_unwind(AssertUnwindSafe(work));
    done.unwrap_or_else(|_| Err(Error::Damaged("the store panicked".to_owned())))
}

/// Closing flushes sled, which can panic too. This must not run while another panic unwinds, which would abort the process.
fn close(history: History) {
    let _ = catch_panic(|| {
        drop(history);
        Ok(())
    });
}

/// Returns a path such as `history.damaged-20300131T080000.123Z`.
fn damaged_path(dir: &Path, now: Wall) -> PathBuf {
    let now = jiff::Timestamp::from_millisecond(now.0 as i64).unwrap_or_default();
    let mut name = dir.as_os_str().to_owned();
    name.push(format!("{DAMAGED}{}", now.strftime("%Y%m%dT%H%M%S%.3fZ")));
    name.into()
}

const DAMAGED: &str = ".damaged-";

/// Deletes all but the newest corrupt directories.
fn remove_old_damaged(dir: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else { return Ok(()) };
    let prefix = format!("{}{DAMAGED}", name.to_string_lossy());
    let mut damaged: Vec<_> = fs::read_dir(parent)?
        .filter_map(|entry| Some(entry.ok()?.file_name()))
        .filter(|name| name.to_string_lossy().starts_with(&prefix))
        .collect();
    // The names sort by time.
    damaged.sort();
    let excess = damaged.len().saturating_sub(limits::HISTORY_DAMAGED_KEPT);
    damaged.into_iter().take(excess).try_for_each(|name| fs::remove_dir_all(parent.join(name)))
}

/// A file that counts the attempts to open the store which did not return.
struct OpenAttempts(PathBuf);

impl OpenAttempts {
    fn of(dir: &Path) -> Self {
        let mut name = dir.as_os_str().to_owned();
        name.push(".opening");
        Self(name.into())
    }

    fn count(&self) -> u64 {
        fs::read_to_string(&self.0).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    }

    fn begin(&self) -> io::Result<()> {
        fs::write(&self.0, (self.count() + 1).to_string())
    }

    fn end(&self) {
        // A leftover file can at worst make a later start set an intact history aside.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
#[path = "runner_tests.rs"]
mod tests;
