//! `wharf work`: a worker that runs a program for each package, or several components by a manifest.

mod board;
mod children;
mod long;
mod manifest;
mod monitor;
mod outlet;
mod program;
mod restarts;
mod tree;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;
use wharf_client::worker::{Event, Summary};
use wharf_client::{Client, Error};

pub use self::board::{Component, components};
use self::manifest::Manifest;
use self::monitor::Monitor;
use self::outlet::Outlet;
use self::program::Program;
pub use self::tree::watchdog;
use super::exit::Exit;
use super::{args, output};

/// What a shell answers for a program that cannot be run, and for one that is not there.
const NOT_RUN: [i32; 2] = [126, 127];
/// What runs is finished, however long it takes: some decades.
const NO_END: Duration = Duration::from_secs(1 << 30);

/// Run a program for each package of a queue, or all components of a manifest.
#[derive(Args, Debug)]
#[command(after_help = "\
The payload comes on the program's standard input; its standard output is the result. Exit 0
completes the package, any other fails it, with the end of standard error as the message. In its
environment: WHARF_QUEUE, WHARF_ID, WHARF_FENCE, WHARF_ATTEMPT.

WHARF_CHILDREN names a file. Packages that the program writes there, one a line as JSON, are submitted
in the step that completes its own, or not at all:
  echo '{\"queue\": \"pages\", \"payload\": \"one\"}' >> \"$WHARF_CHILDREN\"
Fields: queue, id, kind, payload or payload_base64, content_type, labels, priority, delay, not_before,
ttl, max_attempts, reply_to, forward_to, as the flags of wharf submit.

The lease is extended while the program runs. If it is lost all the same, the program is killed.
Ends with 0 once all queues are sealed and empty. SIGTERM and Ctrl-C drain: what runs is finished,
the rest is given back; a second one ends at once.

A manifest names several components, each a few lines of TOML:

  [[worker]]
  name = \"fetcher\"                     # the worker's name, and its label component=
  queue = \"fetch\"                      # or queues = [..]; kinds = [..]
  exec = \"python3 fetcher.py\"          # for each package, as --exec
  concurrency = 4                      # also: max_in_flight, run_timeout, instances, env
  [[worker]]
  name = \"proxy\"
  command = [\"python3\", \"proxy.py\"]  # a program of its own, that runs for long
  env = { KEY = \"value\" }              # besides WHARF_ADDR and WHARF_WORKER
  restart = \"on-failure\"               # or always, never; also: max_restarts, instances

Programs run in the manifest's directory and end with this one. A command that fails is started
again after 500ms, twice that the next time, up to 30s. It ends once all components have ended: with
0 if all did well.

Examples:
  wharf work --queue jobs --exec 'wc -c'
  wharf work --queue jobs --exec ./resize.sh --concurrency 8
  wharf work --queue mail --kind welcome --exec 'sendmail -t' --run-timeout 30s
  wharf work --manifest workers.toml --logs ./logs")]
pub struct Work {
    /// May be given several times.
    #[arg(long = "queue", required_unless_present = "manifest", value_name = "QUEUE", value_parser = args::queue)]
    queues: Vec<String>,
    /// Only packages of this kind; may be given several times.
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    /// A command line for sh.
    #[arg(long, value_name = "CMD", required_unless_present = "manifest", value_parser = args::program)]
    exec: Option<String>,
    /// Programs that run at once.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    concurrency: u32,
    /// Packages held at once, running or waiting here [default: twice the concurrency]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_in_flight: Option<u32>,
    /// Kill the program after this; the package fails.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    run_timeout: Option<Duration>,
    /// This worker's name, for people [default: its session]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Run the components that this file names, and watch over them.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["queues", "kinds", "exec", "concurrency", "max_in_flight", "run_timeout", "name"])]
    manifest: Option<PathBuf>,
    /// What each component writes goes to a file of its name there, instead of here behind its name.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["queues", "exec"])]
    logs: Option<PathBuf>,
    /// What has not ended so long after SIGTERM is killed [default: 30s]
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["queues", "exec"], value_parser = args::duration)]
    grace: Option<Duration>,
    /// Tell about each package on standard error.
    #[arg(short, long)]
    verbose: bool,
}

impl Work {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if std::process::id() == 1 {
            std::process::exit(tree::run_as_init().await?);
        }
        tree::start_watchdog()?;
        tokio::spawn(tell_if_alone(client.clone()));
        if let Some(file) = &self.manifest {
            let monitor = Monitor { manifest: Manifest::read(file)?, logs: self.logs, verbose: self.verbose };
            return monitor.run(client, self.grace.unwrap_or(monitor::GRACE)).await;
        }
        let program = Program {
            command: self.exec.unwrap_or_default(),
            run_timeout: self.run_timeout,
            dir: None,
            env: Vec::new(),
            outlet: Outlet::Ours,
        };
        let serving = Serving {
            queues: self.queues,
            kinds: self.kinds,
            concurrency: self.concurrency,
            max_in_flight: self.max_in_flight,
            name: self.name,
            component: None,
            drain_timeout: NO_END,
            verbose: self.verbose,
            program: Arc::new(program),
        };
        let summary = serving.run(client, drain_signal()?).await?;
        output::note(ending(&summary));
        Ok(Exit::Ok)
    }
}

/// A worker may be started before its cluster, and then says for whom it waits.
async fn tell_if_alone(client: Client) {
    if let Err(error) = client.check_reachable(Duration::from_millis(limits::CLIENT_REFUSED_MS)).await {
        output::note(format_args!("{error}; trying again"));
    }
}

/// A worker whose handler is a program.
#[derive(Clone)]
struct Serving {
    queues: Vec<String>,
    kinds: Vec<String>,
    concurrency: u32,
    max_in_flight: Option<u32>,
    name: String,
    /// Of which component of a manifest it is.
    component: Option<String>,
    drain_timeout: Duration,
    verbose: bool,
    program: Arc<Program>,
}

impl Serving {
    /// Until the end of work, or until `drain` is done and what runs has ended.
    async fn run(&self, client: &Client, drain: impl Future<Output = ()> + Send + 'static) -> Result<Summary, Error> {
        let max_in_flight = self.max_in_flight.unwrap_or(self.concurrency.saturating_mul(2));
        let draining = CancellationToken::new();
        let started = draining.clone();
        let drain = async move {
            drain.await;
            started.cancel();
        };
        let mut worker = client
            .worker(self.queues.clone())
            .name(&self.name)
            .concurrency(self.concurrency)
            .max_in_flight(max_in_flight.max(self.concurrency))
            .drain_timeout(self.drain_timeout)
            .drain_on(drain);
        for kind in &self.kinds {
            worker = worker.kind(kind);
        }
        let mut before = String::new();
        if let Some(component) = &self.component {
            worker = worker.label("component", component);
            before = format!("{}: ", self.name);
        }
        let verbose = self.verbose;
        worker = worker.on_event(move |event| tell(&before, event, verbose));
        let program = self.program.clone();
        worker
            .run(move |delivery| {
                let (program, draining) = (program.clone(), draining.clone());
                async move { program.run(delivery, &draining).await }
            })
            .await
    }
}

/// Ends with whoever started it, and becomes another program.
#[derive(Args, Debug)]
pub struct Become {
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

impl Become {
    pub fn run(self) -> ! {
        let error = std::process::Command::new(&self.words[0]).args(&self.words[1..]).exec();
        output::note(format_args!("cannot run {}: {error}", self.words[0].display()));
        let [not_run, not_there] = NOT_RUN;
        std::process::exit(if error.kind() == std::io::ErrorKind::NotFound { not_there } else { not_run });
    }
}

/// A command that ends with this process, however that ends.
fn bound(words: &[OsString]) -> Command {
    // This very program, though its file may have been replaced.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("wharf").args(["become", "--die-with", &std::process::id().to_string(), "--"]).args(words);
    command
}

fn abandoned(summary: &Summary) -> String {
    format!("{} programs did not end in time", summary.abandoned)
}

fn ending(summary: &Summary) -> String {
    let why = if summary.end_of_work { "end of work" } else { "drained" };
    format!(
        "{why}: {} completed, {} failed, {} given back, {} lost",
        summary.completed,
        summary.failed,
        summary.released,
        summary.lost + summary.refused
    )
}

/// Tells what is worth to be known of a worker, behind its name.
pub fn tell(name: &str, event: &Event, verbose: bool) {
    let note = |text: std::fmt::Arguments<'_>| output::note(format_args!("{name}{text}"));
    match event {
        Event::Attached { node, reattached: true, .. } => note(format_args!("attached again, to {node}")),
        Event::Detached { error } => note(format_args!("the connection broke, trying again: {error}")),
        Event::Lost { lease, why } => note(format_args!("{lease} was lost: {why}")),
        Event::Settled { lease, result: Err(error), .. } => note(format_args!("{lease} was refused: {error}")),
        Event::Settled { lease, kind, result: Ok(()) } if verbose => note(format_args!("{lease}: {kind:?}")),
        Event::Started { lease } if verbose => note(format_args!("{lease}: started")),
        _ => {}
    }
}

/// Done at the first SIGTERM or SIGINT; a second one ends the process.
pub fn drain_signal() -> anyhow::Result<impl Future<Output = ()> + Send + 'static> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
        output::note("draining: finishing what runs; again to end at once");
        tokio::spawn(async move {
            tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
            std::process::exit(Exit::Failed as i32);
        });
    })
}
