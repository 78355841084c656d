//! The entry point: parses the arguments, starts a runtime, runs the command and reports its error.

mod dispatch;
mod help;
mod port;
#[cfg(test)]
mod reference;
mod runtime;

use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use wharf_base::input;
use wharf_base::types::limits;

use self::dispatch::{Command, Explicit, dispatch};
use crate::exit::{self, Exit, Failure};
use crate::input::args::Target;
use crate::input::security;
use crate::output::{self, fields};
use crate::tools::local;
use crate::tools::login::Session;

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
    command: Command,
    #[command(flatten)]
    target: Target,
    /// Exit when the parent process with this id exits.
    #[arg(long, global = true, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

/// The subcommands that only a build with the `testkit` feature has.
const TESTKIT_COMMANDS: [&str; 3] = ["sim", "chaos", "prove"];

/// Parses the arguments of the process and runs the command.
pub fn main() -> ExitCode {
    run(&help::grouped(command()).try_get_matches().unwrap_or_else(|error| explain_parse_error(error).exit()))
}

/// Escapes user input in a parse error, and explains the test kit's subcommands instead of treating them as typos.
fn explain_parse_error(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            let text = input::escape(&input::shorten(text, 200)).into_owned();
            error.insert(kind, ContextValue::String(text));
        }
    }
    help::suggest(&mut error);
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(name)) if TESTKIT_COMMANDS.contains(&name.as_str()) => command().error(
            ErrorKind::InvalidSubcommand,
            format!("`wharf {name}` requires the test kit: cargo build --release --features testkit (docs/development/testing.md)"),
        ),
        _ => error,
    }
}

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets what `--version` prints. The binary supplies the commit, so that a new commit does not rebuild this crate.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// The definition of all subcommands and flags.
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

/// Runs the parsed command, prints its error if there is one, and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    let explicit = Explicit {
        has_timeout: matches.value_source("timeout") != Some(ValueSource::DefaultValue),
        addr: matches.value_source("addr"),
        client_flag: security::Flags::IDS
            .into_iter()
            .find(|id| matches.value_source(id) == Some(ValueSource::CommandLine)),
    };
    let cli = Cli::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let has_long_errors = cli.command.has_long_errors();
    match execute(cli, explicit) {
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

fn execute(mut cli: Cli, explicit: Explicit) -> anyhow::Result<Exit> {
    cli.target = cli.target.at(&cli.target.addr);
    if let (Some(id), Command::Serve(_) | Command::Config(_) | Command::Dev(_)) = (explicit.client_flag, &cli.command) {
        // Ignoring the flag would leave the node in plaintext while the user believes it to be secured.
        let failure = Failure::new(Exit::Usage, format!("--{} applies only to clients", id.replace('_', "-")));
        return Err(failure.next("wharf serve --tls-dir DIR --admin-token-file FILE, or wharf dev --secure").into());
    }
    if cli.target.addr.is_empty() {
        return Err(Failure::new(Exit::Usage, "--addr or WHARF_ADDR lists no address; expected HOST:PORT").into());
    }
    if let Some(parent) = cli.die_with {
        local::die_with(parent)?;
    }
    let runtime = match cli.command {
        Command::Serve(_) | Command::Bench(_) => runtime::for_load()?,
        _ => runtime::multi_threaded()?,
    };
    let exit = runtime.block_on(async move {
        let cluster = cli.command.required_cluster(&cli.target);
        if let Some(target) = cluster.as_ref().filter(|_| !explicit.has_timeout) {
            let within = Duration::from_millis(limits::CLIENT_REFUSED_MS);
            target.client()?.check_reachable(within).await?;
        }
        let cluster = cluster.or_else(|| matches!(cli.command, Command::Work(_)).then(|| cli.target.clone()));
        let running = run_signed_in(cli, cluster.clone(), explicit);
        let Some(cluster) = cluster else { return running.await };
        let result = tokio::select! {
            result = running => result,
            wrong_port = port::watch(&cluster) => Err(wrong_port.into()),
        };
        match result {
            Err(error) if port::is_suspect(&error) => Err(port::check(&cluster).await.map_or(error, Into::into)),
            result => result,
        }
    });
    // Do not wait for a thread that is blocked reading standard input.
    runtime.shutdown_background();
    exit
}

/// Runs the command, with the stored login for `cluster` if there is one.
async fn run_signed_in(mut cli: Cli, cluster: Option<Target>, explicit: Explicit) -> anyhow::Result<Exit> {
    let cluster = match cli.command {
        Command::Login(_) => None,
        // Without --addr, it starts a cluster of its own.
        Command::Bench(_) if explicit.addr == Some(ValueSource::CommandLine) => Some(cli.target.clone()),
        _ => cluster,
    };
    if let Some(cluster) = cluster
        && let Some(session) = Session::resume(&cluster, matches!(cli.command, Command::Work(_))).await?
    {
        session.apply_to(&mut cli.target);
        return session.during(dispatch(cli.command, &cli.target, explicit)).await;
    }
    dispatch(cli.command, &cli.target, explicit).await
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use crate::output::fields;

    #[test]
    fn arguments_are_consistent() {
        super::Cli::command().debug_assert();
    }

    #[test]
    fn the_required_cluster_is_the_one_that_the_command_calls() {
        let required = |words: &[&str]| {
            let words = [&["wharf"][..], words, &["--addr", "a:1,b:2"]].concat();
            let cli = super::Cli::try_parse_from(words).unwrap();
            cli.command.required_cluster(&cli.target).map(|target| target.addr)
        };
        assert_eq!(required(&["queue", "list"]), Some(vec!["a:1".into(), "b:2".into()]));
        assert_eq!(required(&["history", "jobs", "--at", "c:3"]), Some(vec!["c:3".into()]));
        assert_eq!(required(&["health", "--wait", "60s"]), None);
    }

    #[test]
    fn the_issuer_and_the_cluster_have_separate_cas() {
        let set = "auth provider set corp --issuer i --audience a --map v=p --ca issuer.crt";
        for line in [format!("wharf --ca cluster.crt {set}"), format!("wharf {set} --cluster-ca cluster.crt")] {
            let root = super::command().try_get_matches_from(line.split(' ')).unwrap();
            let inner = set.split(' ').take(3).fold(&root, |outer, name| outer.subcommand_matches(name).unwrap());
            assert_eq!(root.get_one::<std::path::PathBuf>("ca"), Some(&"cluster.crt".into()));
            assert_eq!(inner.get_one::<std::path::PathBuf>("issuer_ca"), Some(&"issuer.crt".into()));
        }
    }

    #[test]
    fn enum_values_ignore_case() {
        for line in [
            "queue create jobs --history FAILURES -o JSON",
            "alert create a --on Worker_Lost --to b",
            "completion BASH",
        ] {
            super::command().try_get_matches_from(["wharf"].into_iter().chain(line.split(' '))).expect(line);
        }
    }

    #[test]
    fn testkit_subcommands_are_not_reported_as_typos() {
        let message = |name: &str| {
            let words = ["wharf", name, "--seed", "7"];
            super::explain_parse_error(super::command().try_get_matches_from(words).unwrap_err()).to_string()
        };
        for name in super::TESTKIT_COMMANDS {
            assert!(message(name).contains("--features testkit"), "{}", message(name));
        }
        assert!(message("chaso").contains("unrecognized subcommand"), "{}", message("chaso"));
    }

    #[test]
    fn fields_become_flags_and_keys() {
        for (subcommand, field, expected_flag, expected_key) in [
            ("submit", "packages[3].delay", "--delay", "delay"),
            ("submit", "packages[0].labels[\"a.b\"]", "--label", "labels"),
            ("submit", "packages[0].payload", "payload", "payload"),
            ("queue create", "queue.settings.backoff.multiplier", "--backoff-multiplier", "backoff_multiplier"),
            ("queue create", "settings.allowed_kinds", "--allow-kind", "allowed_kinds"),
            ("route create", "route.glob", "--glob", "glob"),
            ("route create", "topology.routes[0].queue", "--queue", "queue"),
            ("alert create", "topology.alerts[0].queue", "--to", "to"),
            ("alert create", "alert.queue_age.queue", "--of", "of"),
            ("alert create", "alert.node_alarm.names[1]", "--alarm", "alarms"),
        ] {
            let root = super::command();
            let command = subcommand.split(' ').fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            assert_eq!((fields::flag(command, field), fields::key(field)), (expected_flag.into(), expected_key.into()));
        }
    }
}
