//! `wharf work`: a worker that passes each package to a shell command or a URL, or a supervisor for a manifest.

mod children;
mod endpoint;
mod environment;
mod log_sink;
mod manifest;
mod program;
mod reports;
mod restarts;
mod service;
mod shell;
mod supervisor;
pub mod watchdog;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;
use wharf_client::Client;
use wharf_client::worker::{Event, Kind, Lease, Probes, Summary};

use self::endpoint::Endpoint;
use self::log_sink::LogSink;
use self::manifest::Manifest;
use self::program::Program;
use self::supervisor::Supervisor;
use crate::exit::{Exit, Failure};
use crate::input::args;
use crate::output;
use crate::tools::worker::{drain_signal, report_event, report_retry};

/// The exit statuses of a shell for a program that is not executable, and for one that is not found.
const NOT_RUN: [i32; 2] = [126, 127];
/// The failure code for a result above the limit of its queue, or of any queue.
const RESULT_TOO_LARGE: &str = "RESULT_TOO_LARGE";
/// A drain timeout of decades, so that running commands always finish.
const FOREVER: Duration = Duration::from_secs(1 << 30);

/// Run a command or call a URL for each package of a queue, or supervise the programs in a manifest.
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
  WHARF_LABELS                                        all labels, as a JSON object; unset above 127 KiB
  WHARF_LABEL_USER_ID                                 the label user-id, and so on
  TRACEPARENT, TRACESTATE                             the package's W3C trace context, if any
  WHARF_CHILDREN                                      a file for child packages
  WHARF_PROGRESS, WHARF_SNOOZE                        files for a progress report and a snooze
  WHARF_PAUSE_GROUP                                   like WHARF_SNOOZE, but pauses the whole group

The command does not inherit the worker's credentials (WHARF_TOKEN, WHARF_TOKEN_FILE, WHARF_CERT,
WHARF_KEY). If it calls Wharf itself, set them in the command, or in a manifest's `env`. A manifest's
`command` programs are clients, so they do inherit them. A `wharf login` is never passed on, but any
`wharf` command of the same user finds it.

Child packages are submitted atomically with the completion. Write one JSON object per line:
  echo '{\"queue\": \"pages\", \"payload\": \"one\"}' >> \"$WHARF_CHILDREN\"
The keys match the flags of `wharf submit`: queue, id, kind, payload or payload_base64, content_type,
labels, priority, delay, not_before, ttl, max_attempts, reply_to, forward_to, group, unique_key,
unique_per_kind, debounce, debounce_max_wait, batch, after. With `detached`, a child does not join its
parent's batch.

To report progress, or to run again later without counting an attempt:
  echo '40% resizing' > \"$WHARF_PROGRESS\"
  echo 5m > \"$WHARF_SNOOZE\"; exit 0

The lease is extended while the command runs, and the command is killed if the lease is lost. The
worker exits with 0 when all its queues are sealed and empty. SIGTERM or Ctrl-C finishes the running
packages and releases the rest; a second signal exits immediately.

With --url, the payload is the body of a POST request, signed in the Standard Webhooks format. A 2xx
response completes the package, with its body as the result. Status 429, or 503 with Retry-After,
snoozes it without counting an attempt. So does an outage: 502, 503 or an --outage-status. Any other
status, a timeout or a dropped connection fails the attempt.
If the body of a 2xx response is too large or incomplete, the package becomes DEAD without a retry.

A manifest lists components in TOML:

  [[worker]]
  name = \"fetcher\"                     # the worker's name and its `component` label
  queue = \"fetch\"                      # or queues = [..]; optionally kinds = [..]
  exec = \"python3 fetcher.py\"          # runs for each package, like --exec
  concurrency = 4                      # also: max_in_flight, run_timeout, no_retry_exit_codes
  [[worker]]
  name = \"web\"
  queue = \"mail\"
  url = \"http://localhost:8000/jobs\"   # in place of exec; also: no_retry_statuses, outage_statuses
  secret_file = \"signing.secret\"       # also: url_ca, and the tables headers and header_files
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
  wharf work mail --url http://localhost:8000/jobs --secret-file signing.secret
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
    #[arg(long, value_name = "CMD", required_unless_present_any = ["manifest", "url"], value_parser = args::program)]
    exec: Option<String>,
    /// Number of commands or requests to run in parallel.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    concurrency: u32,
    /// Maximum number of packages to hold, running or prefetched [default: automatic]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_in_flight: Option<u32>,
    /// End the command or request and fail the attempt after this long [default: none; 10m with --url]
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
    /// Serve /readyz and /livez over HTTP on this address.
    #[arg(long, value_name = "HOST:PORT")]
    probes: Option<String>,
    /// Log each package to standard error.
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    endpoint: endpoint::Flags,
}

impl Work {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if std::process::id() == 1 {
            std::process::exit(watchdog::run_as_init().await?);
        }
        watchdog::start_watchdog()?;
        tokio::spawn(report_if_unreachable(client.clone()));
        let probes = match &self.probes {
            Some(addr) => Some(Probes::serve(addr).await.with_context(|| format!("cannot listen on --probes {addr}"))?),
            None => None,
        };
        if let Some(file) = &self.manifest {
            let supervisor =
                Supervisor { manifest: Manifest::read(file)?, logs: self.logs, probes, verbose: self.verbose };
            return supervisor.run(client, self.grace.unwrap_or(supervisor::GRACE)).await;
        }
        let settings = self.endpoint.settings(self.run_timeout).map_err(|why| Failure::new(Exit::Usage, why))?;
        let handler = match settings {
            Some(settings) => Handler::Endpoint(Arc::new(Endpoint::open(settings, Path::new(""), String::new())?)),
            None => Handler::Program(Arc::new(Program {
                command: self.exec.unwrap_or_default(),
                run_timeout: self.run_timeout,
                no_retry_exit_codes: self.no_retry_exit_codes,
                dir: None,
                env: Vec::new(),
                log_sink: LogSink::Inherit,
            })),
        };
        let worker = Worker {
            queues: [self.positional_queues, self.queues].concat(),
            kinds: self.kinds,
            concurrency: self.concurrency,
            max_in_flight: self.max_in_flight,
            name: self.name,
            component: None,
            drain_timeout: FOREVER,
            probes,
            verbose: self.verbose,
            handler,
        };
        let (summary, snoozed) = worker.run(client, drain_signal()?).await?;
        output::note(summary_line(&summary, snoozed));
        Ok(Exit::Ok)
    }
}

/// A worker can start before its cluster. This reports that it is waiting.
async fn report_if_unreachable(client: Client) {
    if let Err(error) = client.check_reachable(Duration::from_millis(limits::CLIENT_REFUSED_MS)).await {
        output::note(format_args!("{error}; retrying"));
    }
}

/// What processes a worker's packages.
#[derive(Clone)]
enum Handler {
    Program(Arc<Program>),
    Endpoint(Arc<Endpoint>),
}

impl Handler {
    /// Runs for as long as the worker does.
    async fn monitor(&self) -> Infallible {
        match self {
            Self::Program(_) => std::future::pending().await,
            Self::Endpoint(endpoint) => endpoint.monitor().await,
        }
    }

    /// Logs a completion that the cluster rejected, and returns the failure that replaces it.
    fn rejected(&self, prefix: &str, lease: &Lease, error: &wharf_client::Error) -> wharf_client::Failure {
        let failure = match (wharf_client::Failure::of_rejected_completion(error), self) {
            (failure, _) if failure.code() == RESULT_TOO_LARGE => failure,
            (failure, Self::Program(_)) => failure.with_code("COMPLETION_REJECTED"),
            (failure, Self::Endpoint(_)) => {
                endpoint::unusable_result(failure.message()).with_code("COMPLETION_REJECTED")
            }
        };
        output::note(format_args!("{prefix}{lease}: {}", failure.message()));
        failure
    }
}

/// The runtime that `--exec` and `--url` share.
#[derive(Clone)]
struct Worker {
    queues: Vec<String>,
    kinds: Vec<String>,
    concurrency: u32,
    max_in_flight: Option<u32>,
    name: String,
    /// The manifest component that it belongs to.
    component: Option<String>,
    drain_timeout: Duration,
    probes: Option<Probes>,
    verbose: bool,
    handler: Handler,
}

impl Worker {
    /// Runs until the queues are sealed and empty, a drain has finished, or the command turns out not to exist. Also
    /// returns how many of the releases were snoozes.
    async fn run(
        &self,
        client: &Client,
        drain: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<(Summary, u64)> {
        let cannot_run = |why: &str| Failure::new(Exit::Usage, format!("cannot run the worker's command: {why}"));
        if let Handler::Program(program) = &self.handler
            && let Some(why) = program.missing().await
        {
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
        if let Handler::Endpoint(endpoint) = &self.handler {
            worker = worker.credit_limit(endpoint.credit_limit());
        }
        if let Some(probes) = &self.probes {
            worker = worker.probes(probes);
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
        let (name, handler) = (before.clone(), self.handler.clone());
        worker = worker.on_completion_rejected(move |lease, error| handler.rejected(&name, lease, error));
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
            event => report_event(&before, event, verbose),
        });
        let (handler, shared) = (self.handler.clone(), stop.clone());
        let summary = worker.run(move |delivery| {
            let (handler, stop, snoozes) = (handler.clone(), shared.clone(), requested.clone());
            async move {
                let fence = delivery.fence;
                let result = match handler {
                    Handler::Program(program) => program.run(delivery, &stop).await,
                    Handler::Endpoint(endpoint) => endpoint.run(delivery).await,
                };
                if result.as_ref().is_err_and(wharf_client::Failure::is_suspension) {
                    snoozes.lock().requested.insert(fence);
                }
                result
            }
        });
        let summary = tokio::select! {
            summary = summary => summary?,
            never = self.handler.monitor() => match never {},
        };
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

impl Stop {
    /// Drains the worker, which then exits with this error. Returns the outcome for the package that could not run.
    fn give_up(&self, why: &str) -> wharf_client::Failure {
        self.cannot_run.get_or_init(|| why.to_owned());
        self.draining.cancel();
        wharf_client::Failure::release()
    }
}

fn abandoned(summary: &Summary, handler: &Handler) -> String {
    let what = if matches!(handler, Handler::Program(_)) { "commands" } else { "requests" };
    format!("{} {what} did not finish in time", summary.abandoned)
}

fn summary_line(summary: &Summary, snoozed: u64) -> String {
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
