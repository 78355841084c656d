//! `wharf watch`: prints changes of package states as they happen.

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use wharf_client::{self as client, Client, State, Watch};

use crate::exit::{self, Exit, Failure};
use crate::input::args::{self, AnyState, Output};
use crate::output::{self, Format, rows};

/// Print package state changes until Ctrl-C. Resumes if a node fails.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf watch jobs
  wharf watch jobs --state dead --state expired -o jsonl | jq .package.id
  wharf watch --all --id-prefix invoice-
  wharf watch jobs --from 4711              replay from a revision that the node still has")]
pub struct WatchPackages {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue, required_unless_present = "all")]
    queue: Option<String>,
    /// Watch every queue.
    #[arg(long, conflicts_with = "queue")]
    all: bool,
    /// Only changes to this state. Can be repeated.
    #[arg(long = "state", value_enum, value_name = "STATE", value_delimiter = ',')]
    states: Vec<AnyState>,
    /// Only packages whose id has this prefix.
    #[arg(long, default_value = "", value_name = "PREFIX", hide_default_value = true)]
    id_prefix: String,
    /// Start at this revision instead of now.
    #[arg(long, default_value_t = 0, value_name = "REVISION", hide_default_value = true)]
    from: u64,
    /// Exit after this many events.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    output: Output,
}

impl WatchPackages {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        if let Some(queue) = &self.queue {
            // A watch on a misspelled queue would wait forever.
            client.get_queue(queue).await?;
        }
        let states: Vec<State> = self.states.iter().copied().map(AnyState::state).collect();
        let queue = self.queue.as_deref().unwrap_or_default();
        let mut watch =
            client.watch(queue).with_states(&states).with_id_prefix(&self.id_prefix).from_revision(self.from);
        if self.output.output == Format::Table {
            output::line(rows::Event::HEAD)?;
        }
        // Created outside the loop, so that a signal is not lost while an event is printed.
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut left = self.count;
        while left != Some(0) {
            let event = tokio::select! {
                event = watch.next() => event.map_err(|error| explain(error, &watch))?,
                _ = interrupt.recv() => {
                    output::note(format_args!("to resume, {}", resume_advice(watch.resume_revision())));
                    return Ok(Exit::Ok);
                }
            };
            let event = rows::Event::from(event);
            match self.output.output {
                Format::Table => output::line(event.line())?,
                Format::Json | Format::Jsonl => output::object(&event)?,
            }
            left = left.map(|left| left - 1);
        }
        Ok(Exit::Ok)
    }
}

/// The advice for resuming the watch at a revision.
fn resume_advice(revision: u64) -> String {
    format!("repeat the command with --from {revision}")
}

fn explain(error: client::Error, watch: &Watch) -> anyhow::Error {
    let oldest = error.metadata().get("oldest_revision").and_then(|oldest| oldest.parse().ok());
    let failure = Failure::new(exit::of_client(&error), error.to_string());
    failure.next(resume_advice(oldest.unwrap_or_else(|| watch.resume_revision()))).into()
}
