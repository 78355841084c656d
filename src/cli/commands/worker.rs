//! `wharf worker`: lists worker sessions and supervised components, and drains a session.

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_client::Client;

use crate::exit::Exit;
use crate::input::args::{self, Output};
use crate::output::{self, Format, rows};
use crate::tools::components;

/// List and drain workers.
#[derive(Args, Debug)]
pub struct WorkerCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    /// List worker sessions and the components of `wharf work --manifest`.
    #[command(after_help = "\
JSON output is one list: sessions first (with the key `session`), then components (with `component`,
`state`, `restarts` and `told`, the time of the last update).

Examples:
  wharf worker list
  wharf worker list --queue jobs -o json | jq '.[] | select(.status == \"DETACHED\")'
  wharf worker list -o jsonl | jq 'select(.component and .state != \"running\")'")]
    List {
        /// Only workers of this queue.
        #[arg(long, default_value = "", hide_default_value = true, value_parser = optional_queue)]
        queue: String,
        #[command(flatten)]
        output: Output,
    },
    /// Ask a worker to finish its packages and exit.
    #[command(after_help = "\
Example:
  wharf worker drain \"$(wharf worker list -o jsonl | jq -r 'select(.worker == \"host-7\").session')\"")]
    Drain {
        /// Session id, from `wharf worker list`.
        session: String,
        #[command(flatten)]
        output: Output,
    },
}

impl WorkerCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match self.command {
            Commands::List { queue, output } => {
                let workers = client.list_workers(&queue).await?;
                let workers: Vec<rows::Worker> = workers.into_iter().map(Into::into).collect();
                let components = if queue.is_empty() { components::list(client).await? } else { Vec::new() };
                list(output.output, &workers, &components)?;
            }
            Commands::Drain { session, output } => {
                let worker = client.drain_worker(&session).await?;
                output::one(output.output, &rows::Worker::from(worker))?;
            }
        }
        Ok(Exit::Ok)
    }
}

/// An entry of the JSON list.
#[derive(Serialize)]
#[serde(untagged)]
enum Listed<'a> {
    Session(&'a rows::Worker),
    Component(&'a components::Component),
}

/// Prints two tables, or one JSON list.
fn list(format: Format, workers: &[rows::Worker], components: &[components::Component]) -> std::io::Result<()> {
    if format != Format::Table {
        let sessions = workers.iter().map(Listed::Session);
        let all: Vec<Listed<'_>> = sessions.chain(components.iter().map(Listed::Component)).collect();
        return output::values(format, &all);
    }
    output::list(format, workers)?;
    if !components.is_empty() {
        output::line("")?;
        output::list(format, components)?;
    }
    Ok(())
}

/// Parses a queue name that may be empty.
fn optional_queue(text: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { args::queue(text) }
}
