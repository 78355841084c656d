//! The sequence of faults in `wharf demo`, and the worker processes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::time::sleep;

use super::QUEUE;
use super::ledger::{Fate, Ledger};
use crate::output::ProgressLog;
use crate::tools::local::{Cluster, Process};

/// When each fault happens, as a fraction of the packages confirmed.
const KILL_WORKER_AT: f64 = 0.15;
const FREEZE_WORKER_AT: f64 = 0.35;
const KILL_LEADER_AT: f64 = 0.70;
/// Twice the lease, but shorter than the timeout for a silent worker, so that its stream is intact when it resumes.
const FROZEN_FOR: Duration = Duration::from_secs(4);
/// How often, and at what interval, the demo tries to freeze a worker while it runs a handler.
const FREEZE_TRIES: usize = 500;
const FREEZE_AGAIN: Duration = Duration::from_millis(20);
const LEADER_DOWN_FOR: Duration = Duration::from_secs(2);
const LEADER_WITHIN: Duration = Duration::from_secs(10);

/// Injects the faults in order while packages are submitted.
pub struct Scenario<'a> {
    pub cluster: &'a mut Cluster,
    pub workers: &'a mut Workers,
    pub progress: watch::Receiver<u64>,
    pub packages: u64,
    pub log: &'a ProgressLog,
}

impl Scenario<'_> {
    pub async fn run(&mut self) -> anyhow::Result<()> {
        self.confirmed(KILL_WORKER_AT).await;
        let victim = self.workers.kill(0).await?;
        self.log.note(format_args!("worker {victim}: kill -9; starting a replacement"));
        self.workers.start_one(self.cluster)?;

        self.confirmed(FREEZE_WORKER_AT).await;
        let frozen = self.workers.worker(1)?;
        frozen.freeze_while_running().await?;
        self.log.note(format_args!(
            "worker {}: paused for {} s, longer than its lease",
            frozen.name,
            FROZEN_FOR.as_secs()
        ));
        sleep(FROZEN_FOR).await;
        frozen.process()?.thaw()?;
        self.log.note(format_args!("worker {}: resumed; its late completions will be rejected", frozen.name));

        self.confirmed(KILL_LEADER_AT).await;
        let leader = self.cluster.leader(LEADER_WITHIN).await?;
        self.cluster.kill(leader).await?;
        self.log.note(format_args!("node {leader}, the leader: kill -9"));
        let next = self.cluster.leader(LEADER_WITHIN).await?;
        self.log.note(format_args!("node {next} is the new leader"));
        sleep(LEADER_DOWN_FOR).await;
        self.cluster.restart(leader)?;
        self.log.note(format_args!("node {leader} restarted"));
        self.cluster.ready(LEADER_WITHIN).await
    }

    /// Waits until this fraction of the packages is confirmed, or the submitting task has ended.
    async fn confirmed(&mut self, share: f64) {
        let count = (self.packages as f64 * share) as u64;
        // If the submitting task has failed, it reports its own error.
        let _ = self.progress.wait_for(|confirmed| *confirmed >= count).await;
    }
}

/// The worker processes.
pub struct Workers {
    workers: Vec<Worker>,
}

pub struct Worker {
    pub name: String,
    file: PathBuf,
    log: PathBuf,
    process: Option<Process>,
    fate: Fate,
}

impl Workers {
    pub fn start(cluster: &Cluster, count: u32) -> anyhow::Result<Self> {
        let mut workers = Self { workers: Vec::new() };
        (0..count).try_for_each(|_| workers.start_one(cluster))?;
        Ok(workers)
    }

    pub fn start_one(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let name = format!("w{}", self.workers.len() + 1);
        let file = cluster.dir().join(format!("{name}.jsonl"));
        let log = cluster.dir().join(format!("{name}.log"));
        let addrs = cluster.addrs();
        let file_arg = file.display().to_string();
        let args = ["demo-worker", "--addr", &addrs, "--queue", QUEUE, "--name", &name, "--file", &file_arg];
        let process = Process::spawn(cluster.program(), args, &log)?;
        self.workers.push(Worker { name, file, log, process: Some(process), fate: Fate::Survived });
        Ok(())
    }

    pub fn worker(&self, at: usize) -> anyhow::Result<&Worker> {
        self.workers.get(at).with_context(|| format!("there is no worker {at}"))
    }

    /// Sends SIGKILL to a worker, and returns its name.
    pub async fn kill(&mut self, at: usize) -> anyhow::Result<String> {
        let worker = self.workers.get_mut(at).context("there is no such worker")?;
        let process = worker.process.take().context("the worker is not running")?;
        process.kill().await?;
        worker.fate = Fate::Killed;
        Ok(worker.name.clone())
    }

    /// Waits for the surviving workers to exit, which they do once the queue is sealed and empty.
    pub async fn wait_for_exit(&mut self, within: Duration) -> anyhow::Result<()> {
        for worker in &mut self.workers {
            let Some(mut process) = worker.process.take() else { continue };
            let status = process.ended(within).await;
            let status =
                status.with_context(|| format!("worker {} did not exit after the queue ended", worker.name))?;
            anyhow::ensure!(
                status.success(),
                "worker {} ended with {status}; see {}",
                worker.name,
                worker.log.display()
            );
        }
        Ok(())
    }

    /// Reads the files of all workers.
    pub fn ledger(&self) -> anyhow::Result<Ledger> {
        let mut ledger = Ledger::default();
        self.workers.iter().try_for_each(|worker| ledger.read(&worker.file, worker.fate))?;
        Ok(ledger)
    }
}

impl Worker {
    /// Sends SIGSTOP while a handler is running. If none is, resumes the worker and tries again.
    async fn freeze_while_running(&self) -> anyhow::Result<()> {
        for _ in 0..FREEZE_TRIES {
            self.process()?.freeze()?;
            let mut ledger = Ledger::default();
            // Its last line may be incomplete, like that of a killed worker.
            ledger.read(&self.file, Fate::Killed)?;
            if ledger.packages.values().flat_map(BTreeMap::values).any(|lease| lease.is_running()) {
                return Ok(());
            }
            self.process()?.thaw()?;
            sleep(FREEZE_AGAIN).await;
        }
        anyhow::bail!("worker {} never started a package", self.name)
    }

    pub fn process(&self) -> anyhow::Result<&Process> {
        self.process.as_ref().with_context(|| format!("worker {} is not running", self.name))
    }
}
