//! The `sim`, `chaos` and `prove` subcommands, which only builds with the test kit have.

mod chaos;
mod prove;
mod sim;

use std::process::ExitCode;
use std::time::Duration;

use clap::{FromArgMatches, Subcommand};
use wharf_cli::exit::Exit;
use wharf_cli::{self as cli};

use super::report::{Report, Verdict};
use super::workload::component::run_if_component;
use super::workload::run_if_worker_process;

#[derive(Subcommand, Debug)]
enum TestCommand {
    Sim(sim::Sim),
    Chaos(chaos::Chaos),
    Prove(prove::Prove),
}

/// Runs the `wharf` command line with these subcommands added.
pub fn main() -> ExitCode {
    if let Some(exit) = run_if_worker_process().or_else(run_if_component) {
        return exit;
    }
    let matches = TestCommand::augment_subcommands(cli::command()).get_matches();
    let done = match TestCommand::from_arg_matches(&matches) {
        Ok(TestCommand::Sim(sim)) => sim.run(),
        Ok(TestCommand::Chaos(chaos)) => chaos.run(),
        Ok(TestCommand::Prove(prove)) => prove.run(),
        Err(_) => return cli::run(&matches),
    };
    match done {
        Ok(exit) => exit.into(),
        Err(error) => {
            eprintln!("wharf: {error:#}");
            Exit::Failed.into()
        }
    }
}

fn exit(report: &Report) -> Exit {
    match report.verdict {
        Verdict::Pass => Exit::Ok,
        Verdict::Fail => Exit::Failed,
        Verdict::Inconclusive => Exit::NotReady,
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let span: jiff::SignedDuration = text.parse().map_err(|error| format!("{error}"))?;
    Duration::try_from(span).map_err(|error| error.to_string())
}
