//! `wharf work`: a worker that runs a shell command for each package, or a supervisor for the components in a manifest.

mod board;
mod children;
mod environment;
mod long;
mod manifest;
mod monitor;
mod outlet;
mod program;
mod reports;
mod restarts;
mod tree;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;
use wharf_client::Client;
use wharf_client::worker::{Event, Kind, Lease, Summary};

pub use self::board::{Component, components};
use self::manifest::Manifest;
use self::monitor::Monitor;
use self::outlet::Outlet;
use self::program::Program;
pub use self::tree::watchdog;
use super::exit::{Exit, Failure};
use super::{args, output};

/// The exit statuses of a shell for a program that is not executable, and for one that is not found.
const NOT_RUN: [i32; 2] = [126, 127];
/// A drain timeout of decades, so that running commands always finish.
const NO_END: Duration = Duration::from_secs(1 << 30);

/// Run a command for each package of a queue, or supervise the programs in a manifest.
#[derive(Args, Debug)]
#[command(after_help = "\
The command reads the payload from standard input, and its standard output is the result. Exit status
0 completes the package. Any other status fails the attempt, with the end of standard error as the
failure message. If the command does not exist, the worker stops without failing any package.

Environment of the command:
  WHARF_QUEUE, WHARF_ID, WHARF_FENCE, WHARF_ATTEMPT   the package and its lease
  WHARF_REDELIVERIES                                  the number of earlier leases
  WHARF_KIND, WHARF_SUBJECT, WHARF_CONTENT_TYPE       empty if the package has none
  WHARF_GROUP, WHARF_BATCH                            likewise
  WHARF_INPUTS                                        a file with its dependencies' results, if any
  WHARF_LABELS                                        all labels, as a JSON object
  WHARF_LABEL_USER_ID                                 the label user-id, and so on
  TRACEPARENT, TRACESTATE                             the package's W3C trace context, if any
  WHARF_CHILDREN                                      a file for child packages
  WHARF_PROGRESS, WHARF_SNOOZE                        files for a progress report and a snooze

The command does not inherit the worker's credentials (WHARF_TOKEN, WHARF_TOKEN_FILE, WHARF_CERT,
WHARF_KEY). If it calls Wharf itself, set them in the command, or in a manifest's `env`. A manifest's
`command` programs are clients, so they do inherit them.

Child packages are submitted atomically with the completion. Write one JSON object per line:
  echo '{\"queue\": \"pages\", \"payload\": \"one\"}' >> \"$WHARF_CHILDREN\"
The keys match the flags of `wharf submit`: queue, id, kind, payload or payload_base64, content_type,
labels, priority, delay, not_before, ttl, max_attempts, reply_to, forward_to, group, unique_key,
debounce, debounce_max_wait, batch, after. With `detached`, a child does not join its parent's batch.

To report progress, or to run again later without counting an attempt:
  echo '40% resizing' > \"$WHARF_PROGRESS\"
  echo 5m > \"$WHARF_SNOOZE\"; exit 0

The lease is extended while the command runs, and the command is killed if the lease is lost. The
worker exits with 0 when all its queues are sealed and empty. SIGTERM or Ctrl-C finishes the running
packages and releases the rest; a second signal exits immediately.

A manifest lists components in TOML:

  [[worker]]
  name = \"fetcher\"                     # the worker's name and its `component` label
  queue = \"fetch\"                      # or queues = [..]; optionally kinds = [..]
  exec = \"python3 fetcher.py\"          # runs for each package, like --exec
  concurrency = 4                      # also: max_in_flight, run_timeout, no_retry_exit_codes
  [[worker]]
  name = \"proxy\"
  command = [\"python3\", \"proxy.py\"]    # a long-running program
  env = { KEY = \"value\" }              # in addition to WHARF_ADDR and WHARF_WORKER
  restart = \"on-failure\"               # or always, never; also: max_restarts, instances

Programs run in the manifest's directory and stop with the supervisor. A failed `command` restarts
after 500ms, doubling up to 30s. The supervisor exits when all components have ended, with 1 if it
gave up on or killed any.

Examples:
  wharf work jobs --exec 'wc -c'
  wharf work jobs --exec ./resize.sh --concurrency 8 --no-retry-exit-code 65
  wharf work --queue mail --kind welcome --exec 'sendmail -t' --run-timeout 30s
  wharf work --manifest workers.toml --logs ./logs")]
pub struct Work {
    /// Queues to consume.
    #[arg(value_name = "QUEUE", required_unless_present_any = ["queues", "manifest"], value_parser = args::queue)]
    #[arg(conflicts_with_all = ["manifest", "logs", "grace"])]
    positional_queues: Vec<String>,
    /// Queue to consume. The same as a QUEUE argument. Can be repeated.
    #[arg(long = "queue", value_name = "QUEUE", value_parser = args::queue)]
    queues: Vec<String>,
    /// Only packages of this kind. Can be repeated.
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    /// Shell command to run for each package.
    #[arg(long, value_name = "CMD", required_unless_present = "manifest", value_parser = args::program)]
    exec: Option<String>,
    /// Number of commands to run in parallel.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    concurrency: u32,
    /// Maximum number of packages to hold, running or prefetched [default: automatic]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_in_flight: Option<u32>,
    /// Kill the command and fail the attempt after this long.
    #[arg(long, value_name = "DURATION", value_parser = args::duration)]
    run_timeout: Option<Duration>,
    /// If the command exits with this status, do not retry: the package becomes DEAD at once. Can be repeated.
    #[arg(long = "no-retry-exit-code", value_name = "CODE", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..))]
    no_retry_exit_codes: Vec<u8>,
    /// Worker name for `wharf worker list` [default: the session id]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Start and supervise the components listed in this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["queues", "kinds", "exec", "concurrency", "max_in_flight", "run_timeout", "no_retry_exit_codes", "name"])]
    manifest: Option<PathBuf>,
    /// With --manifest: append each component's output to DIR/NAME.log.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["queues", "exec"])]
    logs: Option<PathBuf>,
    /// With --manifest: kill components that are still running this long after SIGTERM [default: 30s]
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["queues", "exec"], value_parser = args::duration)]
    grace: Option<Duration>,
    /// Log each package to standard error.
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
            no_retry_exit_codes: self.no_retry_exit_codes,
            dir: None,
            env: Vec::new(),
            outlet: Outlet::Ours,
        };
        let serving = Serving {
            queues: [self.positional_queues, self.queues].concat(),
            kinds: self.kinds,
            concurrency: self.concurrency,
            max_in_flight: self.max_in_flight,
            name: self.name,
            component: None,
            drain_timeout: NO_END,
            verbose: self.verbose,
            program: Arc::new(program),
        };
        let (summary, snoozed) = serving.run(client, drain_signal()?).await?;
        output::note(ending(&summary, snoozed));
        Ok(Exit::Ok)
    }
}

/// A worker can start before its cluster. This reports that it is waiting.
async fn tell_if_alone(client: Client) {
    if let Err(error) = client.check_reachable(Duration::from_millis(limits::CLIENT_REFUSED_MS)).await {
        output::note(format_args!("{error}; retrying"));
    }
}

/// A worker whose handler is a shell command.
#[derive(Clone)]
struct Serving {
    queues: Vec<String>,
    kinds: Vec<String>,
    concurrency: u32,
    max_in_flight: Option<u32>,
    name: String,
    /// The manifest component that it belongs to.
    component: Option<String>,
    drain_timeout: Duration,
    verbose: bool,
    program: Arc<Program>,
}

impl Serving {
    /// Runs until the queues are sealed and empty, a drain has finished, or the command turns out not to exist. Also
    /// returns how many of the releases were snoozes.
    async fn run(
        &self,
        client: &Client,
        drain: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<(Summary, u64)> {
        let cannot_run = |why: &str| Failure::new(Exit::Usage, format!("cannot run the worker's command: {why}"));
        if let Some(why) = self.program.missing().await {
            return Err(cannot_run(&why).into());
        }
        let stop = Arc::new(Stop::default());
        let started = stop.draining.clone();
        let drain = async move {
            started.run_until_cancelled(drain).await;
            started.cancel();
        };
        let mut worker = client
            .worker(self.queues.clone())
            .name(&self.name)
            .concurrency(self.concurrency)
            .drain_timeout(self.drain_timeout)
            .drain_on(drain);
        if let Some(max_in_flight) = self.max_in_flight {
            worker = worker.max_in_flight(max_in_flight.max(self.concurrency));
        }
        for kind in &self.kinds {
            worker = worker.kind(kind);
        }
        let mut before = String::new();
        if let Some(component) = &self.component {
            worker = worker.label("component", component);
            before = format!("{}: ", self.name);
        }
        let name = before.clone();
        worker = worker.on_completion_retry(move |lease, error| report_retry(&name, lease, error));
        let (verbose, queues) = (self.verbose, self.queues.join(", "));
        let snoozes = Arc::new(Mutex::new(Snoozes::default()));
        let (requested, settled) = (snoozes.clone(), snoozes.clone());
        worker = worker.on_event(move |event| match event {
            Event::Settled { lease, .. } | Event::Lost { lease, .. } if settled.lock().end(lease, event) => {
                if verbose {
                    output::note(format_args!("{before}{lease}: snoozed"));
                }
            }
            Event::Attached { node, reattached: false, .. } => {
                output::note(format_args!("{before}connected to {node}; waiting for packages from {queues}"));
            }
            event => tell(&before, event, verbose),
        });
        let (program, shared) = (self.program.clone(), stop.clone());
        let summary = worker.run(move |delivery| {
            let (program, stop, snoozes) = (program.clone(), shared.clone(), requested.clone());
            async move {
                let fence = delivery.fence;
                let result = program.run(delivery, &stop).await;
                if result.as_ref().is_err_and(wharf_client::Failure::is_suspension) {
                    snoozes.lock().requested.insert(fence);
                }
                result
            }
        });
        let summary = summary.await?;
        let snoozed = snoozes.lock().accepted;
        stop.cannot_run.get().map_or(Ok((summary, snoozed)), |why| Err(cannot_run(why).into()))
    }
}

/// Counts snoozes, which the SDK reports as releases.
#[derive(Default)]
struct Snoozes {
    /// The fences of those that have no outcome yet.
    requested: BTreeSet<u64>,
    accepted: u64,
}

impl Snoozes {
    /// Returns whether the event that ended this lease was a snooze.
    fn end(&mut self, lease: &Lease, event: &Event) -> bool {
        let is_snooze = self.requested.remove(&lease.fence)
            && matches!(event, Event::Settled { kind: Kind::Release, result: Ok(()), .. });
        self.accepted += u64::from(is_snooze);
        is_snooze
    }
}

/// Why a worker is stopping.
#[derive(Default)]
struct Stop {
    draining: CancellationToken,
    /// The shell's error, if the command does not exist or is not executable.
    cannot_run: OnceLock<String>,
}

/// Execute another program in place of this process. With --die-with, that program exits with its parent.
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

/// A command that is killed when this process exits, for any reason.
fn bound(words: &[OsString]) -> Command {
    let mut command = Command::new(tree::own_path());
    command.arg0("wharf").args(["become", "--die-with", &std::process::id().to_string(), "--"]).args(words);
    command
}

fn abandoned(summary: &Summary) -> String {
    format!("{} commands did not finish in time", summary.abandoned)
}

fn ending(summary: &Summary, snoozed: u64) -> String {
    let why = if summary.end_of_work { "end of work" } else { "drained" };
    format!(
        "{why}: {} completed, {} failed, {} released, {} lost{}",
        summary.completed,
        summary.failed,
        summary.released.saturating_sub(snoozed),
        summary.lost + summary.refused,
        if snoozed > 0 { format!(", {snoozed} snoozed") } else { String::new() }
    )
}

/// Prints the noteworthy events of a worker, prefixed with its name.
pub fn tell(name: &str, event: &Event, verbose: bool) {
    let note = |text: std::fmt::Arguments<'_>| output::note(format_args!("{name}{text}"));
    match event {
        Event::Attached { node, reattached: true, .. } => note(format_args!("reconnected to {node}")),
        Event::Detached { error } => note(format_args!("connection lost; retrying: {error}")),
        Event::Lost { lease, why } => note(format_args!("lost the lease {lease}: {why}")),
        Event::Settled { lease, result: Err(error), .. } => {
            note(format_args!("the cluster rejected the outcome of {lease}: {error}"))
        }
        Event::Settled { lease, kind, result: Ok(()) } if verbose => {
            let outcome = match kind {
                Kind::Done => "completed",
                Kind::Fail => "failed",
                Kind::Release => "released",
            };
            note(format_args!("{lease}: {outcome}"));
        }
        Event::Started { lease } if verbose => note(format_args!("{lease}: started")),
        _ => {}
    }
}

/// Logs a refused completion, prefixed with the worker's name.
pub fn report_retry(name: &str, lease: &Lease, error: &wharf_client::Error) {
    output::note(format_args!("{name}the completion of {lease} was refused; retrying: {error}"));
}

/// Completes at the first SIGTERM or SIGINT. A second signal exits the process.
pub fn drain_signal() -> anyhow::Result<impl Future<Output = ()> + Send + 'static> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
        output::note("draining: finishing the packages in progress; press Ctrl-C again to exit immediately");
        tokio::spawn(async move {
            tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} }
            std::process::exit(Exit::Failed as i32);
        });
    })
}
