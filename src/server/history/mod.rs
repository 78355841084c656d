//! This node's history of finished packages and their attempts, for operators to query.
//!
//! `recorder` reads the changes that the node applies, and turns those that a queue's `history` setting selects into rows.
//! `details` adds payloads, logs and durations. `runner` writes the rows to the store (`wharf_storage::history`) and serves queries,
//! on its own thread, and shrinks the store when `space` says that the disk is low. History is local:
//! nodes do not reconcile theirs, and a node has none for the entries that it received in a snapshot.
//!
//! Invariants: `apply` never waits for history, and no decision depends on it. If recording falls behind, the missed revisions
//! are counted and stored as a gap. No failure here stops the node: a corrupt store is set aside and replaced by an empty one.

mod damaged;
mod details;
mod erasure;
mod lease_starts;
mod purges;
mod recorder;
mod runner;
mod space;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub(crate) use erasure::remove_unused;
use runner::{Job, Runner};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use wharf_base::env::Env;
use wharf_base::types::{NodeId, limits};
pub use wharf_storage::history::{Attempt, Cursor, Failure, Filter, Finished, Gap, Page, Query, Retention};
use wharf_storage::history::{Error, History};

pub(crate) use self::recorder::options;
use crate::raft;

/// The store's name in the data directory.
pub(crate) const DIR: &str = "history";
/// How often the store is adapted to the free disk space.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub enum Location {
    /// In this directory, served by a dedicated thread.
    Disk(PathBuf),
    /// In memory, served by a task. Simulations use this because they are single-threaded.
    Memory,
}

/// A handle to a node's history. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    node: NodeId,
    /// `None` if history is disabled.
    jobs: Option<mpsc::Sender<Job>>,
    checkpoints: Option<mpsc::Sender<recorder::Checkpoint>>,
    stats: Arc<Stats>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("history is disabled on this node")]
    Disabled,
    #[error("history is temporarily unavailable")]
    Unavailable,
}

/// Whether the current thread belongs to history, so that the panic hook should not abort. sled's threads only do its I/O.
pub fn is_history_thread() -> bool {
    std::thread::current().name().is_some_and(|name| name == runner::THREAD || name.starts_with("sled"))
}

#[derive(Debug, Default)]
pub struct Stats {
    enabled: AtomicBool,
    ready: AtomicBool,
    rows: AtomicU64,
    bytes: AtomicU64,
    max_bytes: AtomicU64,
    disk_bytes: AtomicU64,
    covered: AtomicU64,
    dropped: AtomicU64,
    dropped_details: AtomicU64,
    set_aside: AtomicU64,
}

/// A copy of [`Stats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub enabled: bool,
    /// Whether the store is open.
    pub ready: bool,
    pub rows: u64,
    pub bytes: u64,
    /// `history.max_size`, or less while the disk is low.
    pub max_bytes: u64,
    pub disk_bytes: u64,
    /// The last revision that has been recorded.
    pub covered: u64,
    /// Revisions that are missing because recording fell behind or the store was corrupt.
    pub dropped: u64,
    /// Payloads and logs that are missing because recording fell behind.
    pub dropped_details: u64,
    /// The number of corrupt stores that were set aside.
    pub set_aside: u64,
}

/// The bounded channel to the runner. Senders wait while it is full.
fn job_channel() -> (mpsc::Sender<Job>, mpsc::Receiver<Job>) {
    mpsc::channel(limits::HISTORY_JOBS)
}

/// Has the runner check the free disk space against the node's reserve.
async fn check(raft: raft::Handle, jobs: mpsc::Sender<Job>) {
    let job = || Job::Check { reserve: raft.disk_reserve() };
    while !raft.payloads().files().is_closed() && jobs.send(job()).await.is_ok() {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

impl Handle {
    pub fn disabled(node: NodeId) -> Self {
        Self { node, jobs: None, checkpoints: None, stats: Arc::default() }
    }

    /// Starts recording the node's changes. On `stop`, it writes and flushes what it has read.
    pub fn start(raft: &raft::Handle, location: Location, keep: Retention, env: &Env, stop: CancellationToken) -> Self {
        let stats = Arc::new(Stats::default());
        stats.enabled.store(true, Ordering::Relaxed);
        let (jobs, receiver) = job_channel();
        if matches!(location, Location::Disk(_)) {
            tokio::spawn(stop.clone().run_until_cancelled_owned(check(raft.clone(), jobs.clone())));
        }
        Runner::new(location, keep, env.clone(), stats.clone()).start(receiver);
        let details = details::Source::new(raft, stats.clone());
        let (checkpoints, requests) = mpsc::channel(1);
        tokio::spawn(recorder::run(raft.changes().clone(), details, jobs.clone(), requests, stop));
        Self { node: raft.node(), jobs: Some(jobs), checkpoints: Some(checkpoints), stats }
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns one page of results, or fails after `within`.
    pub async fn list(&self, query: Query, within: Duration) -> Result<Page, Refused> {
        self.read(move |history| history.list(&query), within).await
    }

    /// The recorded leases of the package that was created at this revision.
    pub async fn attempts(
        &self,
        queue: String,
        id: String,
        create_revision: u64,
        within: Duration,
    ) -> Result<Vec<Attempt>, Refused> {
        self.read(move |history| history.attempts_of(&queue, &id, create_revision), within).await
    }

    /// Runs a query on the store's thread, or fails after `within`. Nothing is recorded meanwhile, so it must be short.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&History) -> Result<T, Error> + Send + 'static,
        within: Duration,
    ) -> Result<T, Refused> {
        let request = self.run(|history| query(history));
        tokio::time::timeout(within, request).await.unwrap_or(Err(Refused::Unavailable))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut History) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Refused> {
        let jobs = self.jobs.as_ref().ok_or(Refused::Disabled)?;
        let (reply, response) = oneshot::channel();
        jobs.send(Job::run(work, reply)).await.map_err(|_| Refused::Unavailable)?;
        response.await.map_err(|_| Refused::Unavailable)
    }

    /// Flushes the store, and returns the last revision that it covers.
    pub async fn flushed(&self) -> Result<u64, Refused> {
        let jobs = self.jobs.as_ref().ok_or(Refused::Disabled)?;
        let (reply, response) = oneshot::channel();
        jobs.send(Job::Flush { reply: Some(reply) }).await.map_err(|_| Refused::Unavailable)?;
        response.await.map_err(|_| Refused::Unavailable)
    }

    pub fn snapshot(&self) -> Snapshot {
        let stats = &self.stats;
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        Snapshot {
            enabled: stats.enabled.load(Ordering::Relaxed),
            ready: stats.ready.load(Ordering::Relaxed),
            rows: load(&stats.rows),
            bytes: load(&stats.bytes),
            max_bytes: load(&stats.max_bytes),
            disk_bytes: load(&stats.disk_bytes),
            covered: load(&stats.covered),
            dropped: load(&stats.dropped),
            dropped_details: load(&stats.dropped_details),
            set_aside: load(&stats.set_aside),
        }
    }
}
