//! Programs that run beside the cluster, as anybody starts them: a persister, which is killed again and again, and a monitor,
//! whose component fails again and again.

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
use crate::kept::Kept;
use crate::workload::{ROUTED, component};

/// After this a persister is killed.
const LIVES: Duration = Duration::from_secs(7);
/// So long it waits for a cluster that does not answer.
const PATIENCE: &str = "60s";
/// Small, so that there are several files.
const ROTATE_SIZE: &str = "8KiB";
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// See the module.
pub struct Programs {
    persister: Persister,
    persisting: JoinHandle<anyhow::Result<Process>>,
    stop: watch::Sender<bool>,
    monitor: Process,
}

impl Programs {
    /// What they write goes to `dir`.
    pub fn start(dir: &Path, addrs: &str, security: &Security, history: &Path) -> anyhow::Result<Self> {
        let program = std::env::current_exe()?;
        let manifest = dir.join("workers.toml");
        std::fs::write(&manifest, component::manifest(&program, history))?;
        let mut connection: Vec<OsString> = vec!["--addr".into(), addrs.into()];
        for (flag, file) in [("--ca", &security.ca), ("--token-file", &security.token_file)] {
            connection.extend(file.iter().flat_map(|file| [flag.into(), file.into()]));
        }
        let args = ["work".into(), "--manifest".into(), manifest.into()].into_iter().chain(connection.clone());
        let monitor = Process::spawn(&program, args, &dir.join("monitor.log"))?;
        let persister = Persister { program, connection, dir: dir.to_owned() };
        let (stop, stopped) = watch::channel(false);
        Ok(Self { persisting: tokio::spawn(persister.clone().run(stopped)), persister, stop, monitor })
    }

    /// Nothing is published any more: ends them once all is kept, and records what the files have.
    pub async fn finish(self, client: &Client, recorder: &Recorder, within: Duration) -> anyhow::Result<()> {
        let Self { persister, persisting, stop, mut monitor } = self;
        monitor.terminate()?;
        let status = monitor.ended(within).await.context("the monitor does not end: see monitor.log")?;
        anyhow::ensure!(status.success(), "the monitor did not end well ({status}): see monitor.log");
        // Nobody is there who would start it again.
        recorder.fault(component::NAME, Fault::Drained);
        // An error: it has ended, which is told next.
        let _ = stop.send(true);
        let mut process = persisting.await??;
        let deadline = Instant::now() + within;
        while !is_idle(client).await {
            anyhow::ensure!(Instant::now() < deadline, "not all is kept after {within:?}: see persister.log");
            if process.has_ended().is_some() {
                process = persister.start()?;
            }
            sleep(LOOK_EVERY).await;
        }
        // What is completed is on disk, however it ends. An error: it has.
        let _ = process.kill().await;
        let lines = Kept::read(&persister.files())?.lines();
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
    /// Kills it, and starts it again, until it is stopped: then the last one goes on.
    async fn run(self, mut stopped: watch::Receiver<bool>) -> anyhow::Result<Process> {
        loop {
            let process = self.start()?;
            if timeout(LIVES, stopped.changed()).await.is_ok() {
                return Ok(process);
            }
            // An error: it ended by itself.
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
