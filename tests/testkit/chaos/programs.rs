//! Runs two `wharf` commands beside a chaos run's cluster: a persister that is killed repeatedly, and a supervisor whose
//! component keeps failing.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use wharf_cli::local::Process;
use wharf_client::{Client, Security};

use crate::history::{Event, Fault, Recorder};
use crate::persisted::Persisted;
use crate::workload::{ROUTED, component};

/// Each persister is killed after this time.
const KILL_AFTER: Duration = Duration::from_secs(7);
/// How long the persister waits for an unavailable cluster.
const PATIENCE: &str = "60s";
/// Small, so that there are several files.
const ROTATE_SIZE: &str = "8KiB";
const POLL_EVERY: Duration = Duration::from_millis(100);

/// The running persister and supervisor.
pub struct Programs {
    persister: Persister,
    persisting: JoinHandle<anyhow::Result<Process>>,
    stop: watch::Sender<bool>,
    supervisor: Process,
}

impl Programs {
    /// Their output goes to `dir`.
    pub fn start(dir: &Path, addrs: &str, security: &Security, history: &Path) -> anyhow::Result<Self> {
        let program = std::env::current_exe()?;
        let manifest = dir.join("workers.toml");
        std::fs::write(&manifest, component::manifest(&program, history))?;
        let mut connection: Vec<OsString> = vec!["--addr".into(), addrs.into()];
        for (flag, file) in [("--ca", &security.ca), ("--token-file", &security.token_file)] {
            connection.extend(file.iter().flat_map(|file| [flag.into(), file.into()]));
        }
        let args = ["work".into(), "--manifest".into(), manifest.into()].into_iter().chain(connection.clone());
        let supervisor = Process::spawn(&program, args, &dir.join("monitor.log"))?;
        let persister = Persister { program, connection, dir: dir.to_owned() };
        let (stop, stopped) = watch::channel(false);
        Ok(Self { persisting: tokio::spawn(persister.clone().run(stopped)), persister, stop, supervisor })
    }

    /// Call it after the last publish. Stops both once the queue is persisted, and records the persister's lines.
    pub async fn finish(self, client: &Client, recorder: &Recorder, within: Duration) -> anyhow::Result<()> {
        let Self { persister, persisting, stop, mut supervisor } = self;
        supervisor.terminate()?;
        let status = supervisor.ended(within).await.context("the supervisor does not exit: see monitor.log")?;
        anyhow::ensure!(status.success(), "the supervisor failed ({status}): see monitor.log");
        // Without the supervisor, no restart is expected.
        recorder.fault(component::NAME, Fault::Drained);
        // Fails only if the task has ended, which is reported below.
        let _ = stop.send(true);
        let mut process = persisting.await??;
        let deadline = Instant::now() + within;
        while !is_idle(client).await {
            anyhow::ensure!(Instant::now() < deadline, "not drained after {within:?}: see persister.log");
            if process.has_ended().is_some() {
                process = persister.start()?;
            }
            sleep(POLL_EVERY).await;
        }
        // Completed packages are on disk however the process ends. This fails only if it has already exited.
        let _ = process.kill().await;
        let lines = Persisted::read(&persister.files())?.lines();
        recorder.named("persister").record(Event::Kept { queue: ROUTED.to_owned(), lines });
        Ok(())
    }
}

async fn is_idle(client: &Client) -> bool {
    let stats = client.get_queue(ROUTED).await.ok().and_then(|queue| queue.stats);
    stats.is_some_and(|stats| stats.scheduled + stats.ready + stats.leased == 0)
}

#[derive(Clone)]
struct Persister {
    program: PathBuf,
    /// The flags that name the cluster and the credentials.
    connection: Vec<OsString>,
    dir: PathBuf,
}

impl Persister {
    /// Kills and restarts the persister until stopped. Returns the last process, which is still running.
    async fn run(self, mut stopped: watch::Receiver<bool>) -> anyhow::Result<Process> {
        loop {
            let process = self.start()?;
            if timeout(KILL_AFTER, stopped.changed()).await.is_ok() {
                return Ok(process);
            }
            // Fails only if it has already exited.
            let _ = process.kill().await;
        }
    }

    fn start(&self) -> anyhow::Result<Process> {
        let words = ["persist", "--queue", ROUTED, "--rotate-size", ROTATE_SIZE, "--timeout", PATIENCE];
        let words = words.map(OsString::from).into_iter();
        let args = words.chain(self.connection.clone()).chain(["--to".into(), self.files().into()]);
        Process::spawn(&self.program, args, &self.dir.join("persister.log"))
    }

    fn files(&self) -> PathBuf {
        self.dir.join("kept")
    }
}
