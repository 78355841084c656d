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
mod bench;
mod call;
mod cluster;
mod consent;
mod content;
mod demo;
mod dev;
pub mod exit;
mod explain;
mod health;
mod history;
mod list;
pub mod local;
mod manifest;
mod members;
mod output;
mod packages;
mod persist;
mod queues;
mod resource;
mod routes;
mod rows;
mod rule;
mod runtime;
mod serve;
mod settings;
mod submit;
mod subscribe;
mod topology;
mod watch;
mod work;

use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use wharf_base::types::limits;

use self::args::Target;
use self::exit::Exit;

/// Hands packages of work to workers, from a replicated cluster that loses nothing it confirmed.
#[derive(Parser, Debug)]
#[command(
    name = "wharf",
    version,
    propagate_version = true,
    max_term_width = 100,
    after_help = "\
Begin:
  wharf demo                       the main job, with a leader killed on the way
  wharf dev --nodes 3              a cluster on this machine, until Ctrl-C
  wharf queue create jobs          then, from another terminal:
  wharf submit jobs --payload hi   answers with the package's id
  wharf work --queue jobs --exec 'wc -c'

Exit codes: 0 ok, 1 failed, 2 usage, 3 not ready or check failed, 4 not found, 69 unreachable,
75 no leader or outcome unknown (try again), 77 denied, 78 bad configuration, 141 nobody reads
what it prints."
)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    target: Target,
    /// Ends this process when the process of that number, which started it, is gone.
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
    List(list::List),
    Wait(packages::Wait),
    Cancel(packages::Cancel),
    Retry(packages::Retry),
    Explain(explain::Explain),
    Purge(packages::Purge),
    History(history::HistoryVerb),
    Watch(watch::WatchVerb),
    Work(work::Work),
    #[command(hide = true)]
    Become(work::Become),
    #[command(hide = true)]
    Watchdog,
    Queue(queues::QueueVerb),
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
    Check(cluster::Check),
    Health(health::Health),
    Config(serve::ConfigVerb),
    /// Write a shell's completion script.
    #[command(after_help = "Example:\n  wharf completion bash > /etc/bash_completion.d/wharf")]
    Completion {
        shell: clap_complete::Shell,
    },
}

impl Verb {
    /// The cluster that it calls, if that should be there already.
    fn calls(&self, target: &Target) -> Option<Target> {
        match self {
            Verb::Serve(_) | Verb::Dev(_) | Verb::Demo(_) | Verb::Bench(_) | Verb::Config(_) => None,
            // A worker may be started before it.
            Verb::Work(_) | Verb::DemoWorker(_) | Verb::Watchdog => None,
            // An admin port is no client port.
            Verb::Health(_) | Verb::Completion { .. } => None,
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
fn refused(error: clap::Error) -> clap::Error {
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(verb)) if TESTKIT.contains(&verb.as_str()) => command().error(
            ErrorKind::InvalidSubcommand,
            format!("`wharf {verb}` needs another build: cargo build --release --features testkit (docs/TESTING.md)"),
        ),
        _ => error,
    }
}

/// What the arguments may be.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Does what the arguments say.
pub fn obey(matches: &ArgMatches) -> ExitCode {
    let told = Told {
        patient: matches.value_source("timeout") != Some(ValueSource::DefaultValue),
        addr: matches.value_source("addr"),
    };
    let cli = Cli::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    match run(cli, told) {
        Ok(exit) => exit.into(),
        Err(error) => {
            let exit = exit::of(&error);
            if exit != Exit::Unread {
                output::note(format_args!("wharf: {error:#}"));
                if let Some(next) = exit::next(&error) {
                    output::note(format_args!("try: {next}"));
                }
            }
            exit.into()
        }
    }
}

/// What was said, though it may be as the default is.
#[derive(Clone, Copy)]
struct Told {
    /// A `--timeout`: a cluster that is about to start is waited for.
    patient: bool,
    /// Where the cluster's address comes from.
    addr: Option<ValueSource>,
}

fn run(cli: Cli, told: Told) -> anyhow::Result<Exit> {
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
        if let Some(target) = cli.verb.calls(&cli.target).filter(|_| !told.patient) {
            let within = Duration::from_millis(limits::CLIENT_REFUSED_MS);
            target.client()?.check_reachable(within).await?;
        }
        dispatch(cli.verb, &cli.target, told).await
    });
    // A verb is over when its answer is there; a blocked read of standard input is not waited for.
    runtime.shutdown_background();
    exit
}

async fn dispatch(verb: Verb, target: &Target, told: Told) -> anyhow::Result<Exit> {
    let client = || target.client();
    match verb {
        Verb::Serve(verb) => verb.run().await,
        Verb::Dev(verb) => verb.run().await,
        Verb::Bench(verb) => verb.run(target, told.addr).await,
        Verb::Demo(verb) => verb.run().await,
        Verb::DemoWorker(verb) => verb.run(&client()?).await,
        Verb::Submit(verb) => verb.run(&client()?).await,
        Verb::Call(verb) => verb.run(&client()?).await,
        Verb::Get(verb) => verb.run(&client()?).await,
        Verb::List(verb) => verb.run(&client()?).await,
        Verb::Wait(verb) => verb.run(&client()?).await,
        Verb::Cancel(verb) => verb.run(&client()?).await,
        Verb::Retry(verb) => verb.run(&client()?).await,
        Verb::Explain(verb) => verb.run(&client()?).await,
        Verb::Purge(verb) => verb.run(&client()?).await,
        Verb::History(verb) => verb.run(&client()?, target).await,
        Verb::Watch(verb) => verb.run(&client()?).await,
        Verb::Work(verb) => verb.run(&client()?).await,
        Verb::Become(verb) => verb.run(),
        Verb::Watchdog => work::watchdog().await,
        Verb::Queue(verb) => verb.run(&client()?).await,
        Verb::Route(verb) => verb.run(&client()?).await,
        Verb::Publish(verb) => verb.run(&client()?).await,
        Verb::Subscribe(verb) => verb.run(&client()?).await,
        Verb::Attr(verb) => verb.run(&client()?).await,
        Verb::Apply(verb) => verb.run(&client()?).await,
        Verb::Export(verb) => verb.run(&client()?).await,
        Verb::Persist(verb) => verb.run(&client()?).await,
        Verb::Alert(verb) => verb.run(&client()?).await,
        Verb::Worker(verb) => verb.run(&client()?).await,
        Verb::Cluster(verb) => verb.run(&client()?, target).await,
        Verb::Check(verb) => verb.run(&client()?, target).await,
        Verb::Health(verb) => verb.run().await,
        Verb::Config(verb) => verb.run(),
        Verb::Completion { shell } => {
            let mut script: Vec<u8> = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "wharf", &mut script);
            output::raw(&script)?;
            Ok(Exit::Ok)
        }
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
        let words = ["wharf", "queue", "create", "jobs", "--history", "FAILURES"];
        assert!(super::Cli::try_parse_from(words).is_ok());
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
