//! The command line: `serve`, the programs around it, and the operator's verbs.
//!
//! Invariants: verbs talk to a cluster only through [`wharf_client`]; `health` asks one node's admin port. Data goes to standard
//! output, everything else to standard error. Exit codes are those of [`exit::Exit`], mapped from
//! errors in that one place. An error names the next command to run.

mod alerts;
/// The allocator of the binary.
pub mod allocator;
mod args;
mod attributes;
mod auth;
mod backup;
mod batches;
mod bench;
mod bootstrap;
mod call;
mod cluster;
mod consent;
mod content;
mod demo;
mod dev;
mod doctor;
pub mod exit;
mod explain;
mod fields;
mod health;
mod history;
pub mod local;
mod manifest;
mod members;
mod output;
mod owners;
mod packages;
mod persist;
mod port;
mod queues;
mod quotas;
mod rate;
#[cfg(test)]
mod reference;
mod resource;
mod routes;
mod rows;
mod rule;
mod runtime;
mod schedules;
mod security;
mod selection;
mod serve;
mod settings;
mod steps;
mod submit;
mod subscribe;
pub mod tls;
mod token;
mod topology;
mod watch;
mod work;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use wharf_base::input;
use wharf_base::types::limits;

use self::args::Target;
use self::exit::{Exit, Failure};

/// A job queue replicated with Raft. Wharf calls a job a "package".
#[derive(Parser, Debug)]
#[command(
    name = "wharf",
    version,
    propagate_version = true,
    max_term_width = 100,
    after_help = "\
Getting started:
  wharf demo                       process packages while a worker and the leader are killed
  wharf dev                        run a local cluster; then, in another terminal:
  wharf queue create jobs
  wharf submit jobs hello
  wharf work jobs --exec 'wc -c'

Exit codes: 0 success, 1 failure, 2 usage error, 3 not ready or check failed, 4 not found,
69 unreachable, 75 temporary failure or unknown outcome, 77 permission denied,
78 invalid configuration, 141 standard output closed."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    target: Target,
    /// Exit when the parent process with this id exits.
    #[arg(long, global = true, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

#[derive(Subcommand, Debug)]
enum Verb {
    Demo(demo::Demo),
    #[command(hide = true)]
    DemoWorker(demo::DemoWorker),
    Serve(serve::Serve),
    Dev(dev::Dev),
    Bench(bench::Bench),
    Submit(submit::Submit),
    Call(call::Call),
    Get(packages::Get),
    List(selection::list::List),
    Count(selection::list::Count),
    Wait(packages::Wait),
    Cancel(selection::cancel::Cancel),
    Retry(selection::retry::Retry),
    Explain(explain::Explain),
    Steps(steps::Steps),
    Signal(steps::Signal),
    Purge(selection::purge::Purge),
    Failures(selection::failures::FailuresVerb),
    History(history::HistoryVerb),
    Watch(watch::WatchVerb),
    Work(work::Work),
    #[command(hide = true)]
    Become(work::Become),
    #[command(hide = true)]
    Watchdog,
    Queue(queues::QueueVerb),
    Schedule(schedules::ScheduleVerb),
    Batch(batches::BatchVerb),
    Route(routes::RouteVerb),
    Publish(routes::Publish),
    Subscribe(subscribe::Subscribe),
    Attr(attributes::AttrVerb),
    Apply(topology::Apply),
    Export(topology::Export),
    Persist(persist::Persist),
    Alert(alerts::AlertVerb),
    Worker(cluster::WorkerVerb),
    Cluster(cluster::ClusterVerb),
    Tls(tls::TlsVerb),
    Auth(auth::AuthVerb),
    Token(token::TokenVerb),
    Quota(quotas::QuotaCommand),
    Backup(backup::BackupVerb),
    Verify(backup::verify::Verify),
    Check(cluster::Check),
    Doctor(doctor::Doctor),
    Health(health::Health),
    Config(serve::ConfigVerb),
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  wharf completion bash > /etc/bash_completion.d/wharf")]
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a directory.
    #[command(after_help = "Example:\n  wharf man /usr/local/share/man/man1")]
    Man {
        /// Directory for the pages. It is created if it is missing.
        dir: PathBuf,
    },
}

impl Verb {
    /// Whether its errors can span lines: a list of configuration problems, or the end of a node's log.
    fn has_long_errors(&self) -> bool {
        matches!(self, Verb::Serve(_) | Verb::Config(_) | Verb::Dev(_) | Verb::Demo(_) | Verb::Bench(_))
    }

    /// The cluster that it calls, if that should be there already.
    fn calls(&self, target: &Target) -> Option<Target> {
        match self {
            Verb::Serve(_) | Verb::Dev(_) | Verb::Demo(_) | Verb::Bench(_) | Verb::Config(_) => None,
            // A worker may be started before it.
            Verb::Work(_) | Verb::DemoWorker(_) | Verb::Watchdog => None,
            // An admin port is no client port.
            Verb::Health(_) | Verb::Completion { .. } | Verb::Man { .. } => None,
            Verb::Tls(_) | Verb::Verify(_) => None,
            Verb::Token(verb) if !verb.needs_cluster() => None,
            Verb::Backup(verb) if !verb.needs_cluster() => None,
            Verb::Cluster(verb) if verb.is_offline() => None,
            Verb::History(verb) => Some(verb.target(target)),
            _ => Some(target.clone()),
        }
    }
}

/// Verbs that a build with the feature `testkit` has besides.
const TESTKIT: [&str; 3] = ["sim", "chaos", "prove"];

/// Reads the arguments, runs the verb, tells what went wrong.
pub fn main() -> ExitCode {
    obey(&command().try_get_matches().unwrap_or_else(|error| refused(error).exit()))
}

/// What is wrong with the arguments. A verb that only another build has is told from a typing error.
fn refused(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            let text = input::escape(&input::shorten(text, 200)).into_owned();
            error.insert(kind, ContextValue::String(text));
        }
    }
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(verb)) if TESTKIT.contains(&verb.as_str()) => command().error(
            ErrorKind::InvalidSubcommand,
            format!("`wharf {verb}` requires the test kit: cargo build --release --features testkit (docs/TESTING.md)"),
        ),
        _ => error,
    }
}

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets what `--version` prints. The binary supplies the commit, so that a new commit does not rebuild this crate.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// What the arguments may be.
pub fn command() -> clap::Command {
    lenient(Cli::command().version(*VERSION.get().unwrap_or(&env!("CARGO_PKG_VERSION"))))
}

/// Makes enum values ignore case, and treats an empty environment variable as unset.
fn lenient(command: clap::Command) -> clap::Command {
    let is_empty = |name| std::env::var(name).is_ok_and(|value| value.trim().is_empty());
    let command = command.mut_args(|arg| {
        let is_enum = arg.get_action().takes_values() && !arg.get_possible_values().is_empty();
        let arg = arg.ignore_case(is_enum);
        if arg.get_env().map(ToOwned::to_owned).is_some_and(is_empty) { arg.env(None) } else { arg }
    });
    command.mut_subcommands(lenient)
}

/// Does what the arguments say.
pub fn obey(matches: &ArgMatches) -> ExitCode {
    let told = Told {
        patient: matches.value_source("timeout") != Some(ValueSource::DefaultValue),
        addr: matches.value_source("addr"),
        client_flag: security::Flags::IDS
            .into_iter()
            .find(|id| matches.value_source(id) == Some(ValueSource::CommandLine)),
    };
    let cli = Cli::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let has_long_errors = cli.verb.has_long_errors();
    match run(cli, told) {
        Ok(exit) => exit.into(),
        Err(error) => {
            let exit = exit::of(&error);
            if exit != Exit::Unread {
                let message = format!("wharf: {}", describe(&error, matches));
                if has_long_errors {
                    output::note_lines(message)
                } else {
                    output::note(message)
                }
                if let Some(next) = exit::next(&error) {
                    output::note(format_args!("try: {next}"));
                }
            }
            exit.into()
        }
    }
}

/// An error and its causes, with invalid fields named after the flags of the subcommand that ran.
fn describe(error: &anyhow::Error, mut matches: &ArgMatches) -> String {
    let root = command();
    let mut command = &root;
    while let Some((name, inner)) = matches.subcommand() {
        (command, matches) = (command.find_subcommand(name).unwrap_or(command), inner);
    }
    let causes = error.chain().map(|cause| match cause.downcast_ref() {
        Some(error) => fields::describe(error, |field| fields::flag(command, field)),
        None => cause.to_string(),
    });
    causes.collect::<Vec<_>>().join(": ")
}

/// What was said, though it may be as the default is.
#[derive(Clone, Copy)]
struct Told {
    /// A `--timeout`: a cluster that is about to start is waited for.
    patient: bool,
    /// Where the cluster's address comes from.
    addr: Option<ValueSource>,
    /// A TLS or token flag on the command line.
    client_flag: Option<&'static str>,
}

fn run(mut cli: Cli, told: Told) -> anyhow::Result<Exit> {
    cli.target = cli.target.at(&cli.target.addr);
    if let (Some(id), Verb::Serve(_) | Verb::Config(_) | Verb::Dev(_)) = (told.client_flag, &cli.verb) {
        // Ignoring it would leave a node in plaintext that seems to be secured.
        let failure = Failure::new(Exit::Usage, format!("--{} applies only to clients", id.replace('_', "-")));
        return Err(failure.next("wharf serve --tls-dir DIR --admin-token-file FILE, or wharf dev --secure").into());
    }
    if cli.target.addr.is_empty() {
        return Err(Failure::new(Exit::Usage, "--addr or WHARF_ADDR lists no address; expected HOST:PORT").into());
    }
    if let Some(parent) = cli.die_with {
        local::die_with(parent)?;
    }
    if let Verb::Become(verb) = cli.verb {
        verb.run();
    }
    let runtime = match cli.verb {
        Verb::Serve(_) | Verb::Bench(_) => runtime::for_load()?,
        _ => runtime::ordinary()?,
    };
    let exit = runtime.block_on(async move {
        let called = cli.verb.calls(&cli.target);
        if let Some(target) = called.as_ref().filter(|_| !told.patient) {
            let within = Duration::from_millis(limits::CLIENT_REFUSED_MS);
            target.client()?.check_reachable(within).await?;
        }
        let called = called.or_else(|| matches!(cli.verb, Verb::Work(_)).then(|| cli.target.clone()));
        let running = dispatch(cli.verb, &cli.target, told);
        let Some(called) = called else { return running.await };
        let result = tokio::select! {
            result = running => result,
            wrong_port = port::watch(&called) => Err(wrong_port.into()),
        };
        match result {
            Err(error) if port::is_suspect(&error) => Err(port::check(&called).await.map_or(error, Into::into)),
            result => result,
        }
    });
    // A verb is over when its answer is there; a blocked read of standard input is not waited for.
    runtime.shutdown_background();
    exit
}

async fn dispatch(verb: Verb, target: &Target, told: Told) -> anyhow::Result<Exit> {
    let client = || target.client();
    match verb {
        Verb::Serve(verb) => verb.run().await,
        Verb::Dev(verb) if verb.injects_faults() && told.addr == Some(ValueSource::CommandLine) => {
            Err(Failure::new(Exit::Usage, "`wharf dev` injects faults only into its own nodes; remove --addr").into())
        }
        Verb::Dev(verb) => verb.run().await,
        Verb::Bench(verb) => verb.run(target, told.addr).await,
        Verb::Demo(verb) => verb.run().await,
        Verb::DemoWorker(verb) => verb.run(&client()?).await,
        Verb::Submit(verb) => verb.run(&client()?).await,
        Verb::Call(verb) => verb.run(&client()?).await,
        Verb::Get(verb) => verb.run(&client()?).await,
        Verb::List(verb) => verb.run(&client()?).await,
        Verb::Count(verb) => verb.run(&client()?).await,
        Verb::Steps(verb) => verb.run(&client()?).await,
        Verb::Signal(verb) => verb.run(&client()?).await,
        Verb::Wait(verb) => verb.run(&client()?).await,
        Verb::Cancel(verb) => verb.run(&client()?).await,
        Verb::Retry(verb) => verb.run(&client()?).await,
        Verb::Explain(verb) => verb.run(&client()?).await,
        Verb::Purge(verb) => verb.run(&client()?).await,
        Verb::Failures(verb) => verb.run(&client()?).await,
        Verb::History(verb) => verb.run(target).await,
        Verb::Watch(verb) => verb.run(&client()?).await,
        Verb::Work(verb) => verb.run(&client()?).await,
        Verb::Become(verb) => verb.run(),
        Verb::Watchdog => work::watchdog().await,
        Verb::Queue(verb) => verb.run(&client()?).await,
        Verb::Schedule(verb) => verb.run(&client()?).await,
        Verb::Batch(verb) => verb.run(&client()?).await,
        Verb::Quota(verb) => verb.run(&client()?).await,
        Verb::Route(verb) => verb.run(&client()?).await,
        Verb::Publish(verb) => verb.run(&client()?).await,
        Verb::Subscribe(verb) => verb.run(&client()?).await,
        Verb::Attr(verb) => verb.run(&client()?).await,
        Verb::Apply(verb) => verb.run(&client()?).await,
        Verb::Export(verb) => verb.run(&client()?).await,
        Verb::Persist(verb) => verb.run(&client()?).await,
        Verb::Alert(verb) => verb.run(&client()?).await,
        Verb::Worker(verb) => verb.run(&client()?).await,
        Verb::Cluster(verb) => verb.run(target).await,
        Verb::Backup(verb) => verb.run(target).await,
        Verb::Verify(verb) => verb.run(),
        Verb::Check(verb) => verb.run(&client()?, target).await,
        Verb::Doctor(verb) => verb.run(&client()?, target).await,
        Verb::Tls(verb) => verb.run(),
        Verb::Auth(verb) => verb.run(&client()?).await,
        Verb::Token(verb) => verb.run(client).await,
        Verb::Health(verb) => verb.run(target.security.security()).await,
        Verb::Config(verb) => verb.run(),
        Verb::Completion { shell } => {
            let mut script: Vec<u8> = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "wharf", &mut script);
            output::raw(&script)?;
            Ok(Exit::Ok)
        }
        Verb::Man { dir } => std::fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir))
            .map(|()| Exit::Ok)
            .with_context(|| format!("cannot write to {}", dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    #[test]
    fn arguments_are_consistent() {
        super::Cli::command().debug_assert();
    }

    #[test]
    fn who_is_asked_is_who_must_be_there() {
        let asked = |words: &[&str]| {
            let words = [&["wharf"][..], words, &["--addr", "a:1,b:2"]].concat();
            let cli = super::Cli::try_parse_from(words).unwrap();
            cli.verb.calls(&cli.target).map(|target| target.addr)
        };
        assert_eq!(asked(&["queue", "list"]), Some(vec!["a:1".into(), "b:2".into()]));
        assert_eq!(asked(&["history", "jobs", "--at", "c:3"]), Some(vec!["c:3".into()]));
        assert_eq!(asked(&["health", "--wait", "60s"]), None);
    }

    #[test]
    fn what_is_printed_may_be_typed() {
        for line in [
            "queue create jobs --history FAILURES -o JSON",
            "alert create a --on Worker_Lost --to b",
            "completion BASH",
        ] {
            super::command().try_get_matches_from(["wharf"].into_iter().chain(line.split(' '))).expect(line);
        }
    }

    #[test]
    fn a_verb_of_another_build_is_no_typing_error() {
        let told = |verb: &str| {
            let words = ["wharf", verb, "--seed", "7"];
            super::refused(super::command().try_get_matches_from(words).unwrap_err()).to_string()
        };
        for verb in super::TESTKIT {
            assert!(told(verb).contains("--features testkit"), "{}", told(verb));
        }
        assert!(told("chaso").contains("unrecognized subcommand"), "{}", told("chaso"));
    }
}
