//! `wharf failures …`.

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_client::{Client, FailureGroup, FailureSelector};

use super::args::{self, Output};
use super::consent::{self, Consent};
use super::exit::Exit;
use super::output::{self, Row};

/// Group dead packages by error, and retry or purge a group.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf failures list
  wharf failures retry mail --pattern 'timed out after #'
  wharf failures purge mail --pattern 'no such user #' --dry-run")]
pub struct FailuresVerb {
    #[command(subcommand)]
    verb: Verbs,
}

#[derive(Subcommand, Debug)]
enum Verbs {
    /// List the largest groups of dead packages and dead letters.
    List {
        /// Queue name [default: all queues]
        #[arg(value_parser = args::queue)]
        queue: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Requeue the dead packages that have an error pattern.
    Retry(Select),
    /// Remove the dead packages that have an error pattern.
    Purge(Select),
}

#[derive(Args, Debug)]
struct Select {
    /// Queue that stores the packages.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Error pattern, exactly as `wharf failures list` shows it [default: all dead packages]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pattern: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Serialize)]
struct Group {
    queue: String,
    pattern: String,
    count: u64,
    partial: bool,
    first_time: String,
    last_time: String,
    ids: Vec<String>,
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    origin_queue: String,
}

impl From<FailureGroup> for Group {
    fn from(group: FailureGroup) -> Self {
        let FailureGroup { queue, pattern, count, partial, first_time, last_time, ids, message, origin_queue } = group;
        let [first_time, last_time] =
            [first_time, last_time].map(|time| time.and_then(output::time).unwrap_or_default());
        Self { queue, pattern, count, partial, first_time, last_time, ids, message, origin_queue }
    }
}

impl Row for Group {
    const HEAD: &'static [&'static str] = &["QUEUE", "COUNT", "PATTERN", "LAST", "EXAMPLE"];

    fn cells(&self) -> Vec<String> {
        let count = format!("{}{}", self.count, if self.partial { "+" } else { "" });
        let example = self.ids.first().cloned().unwrap_or_default();
        vec![self.queue.clone(), count, self.pattern.clone(), self.last_time.clone(), example]
    }
}

impl FailuresVerb {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let (select, purge) = match self.verb {
            Verbs::List { queue, output } => {
                let failures = client.list_failures(&queue.unwrap_or_default()).await?;
                output::list(output.output, &failures.groups.into_iter().map(Group::from).collect::<Vec<_>>())?;
                if failures.partial {
                    output::note("there are more dead packages than one list covers");
                }
                return Ok(Exit::Ok);
            }
            Verbs::Retry(select) => (select, false),
            Verbs::Purge(select) => (select, true),
        };
        let (verb, done) = if purge { ("purge", "purged") } else { ("retry", "retried") };
        let selector = FailureSelector { queue: select.queue, pattern: select.pattern, max_revision: 0 };
        let (mut count, selector) = client.count_failures(selector).await?;
        if count > 0 && !select.consent.dry_run {
            select.consent.ask(&format!("{verb} {} of {}", consent::packages(count), selector.queue))?;
            let selected = count;
            count =
                if purge { client.purge_failures(selector).await? } else { client.retry_failures(selector).await? };
            if !purge && count < selected {
                let skipped = consent::packages(selected - count);
                output::note(format_args!("skipped {skipped}: no longer dead, or the id or unique key is in use"));
            }
        }
        output::line(count)?;
        output::note(format_args!("packages {}{done}", if select.consent.dry_run { "would be " } else { "" }));
        Ok(Exit::Ok)
    }
}
