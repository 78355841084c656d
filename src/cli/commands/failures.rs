//! `wharf failures`: groups failed packages by error, and retries or purges a group.

use clap::{Args, Subcommand};
use serde::Serialize;
use wharf_client::selection::{Action, Condition, PackageFilter, SelectedFailures};
use wharf_client::{Client, Error, FailureGroup, FailureSelector};

use crate::exit::Exit;
use crate::input::args::Output;
use crate::input::consent::{self, Consent};
use crate::input::filter::FilterFlags;
use crate::output::{self, Format, Row};
use crate::tools::selection::{change, dead_letters, note_dead_letters, note_retrying, note_stranded, of_queue};

/// Group failed packages by error, and retry or purge a group.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf failures list
  wharf failures retry mail --pattern 'timed out after #'
  wharf failures purge --origin mail --pattern 'no such user #' --dry-run")]
pub struct FailuresCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    /// List the largest groups of dead and retrying packages, by default in all queues.
    List {
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: FilterFlags,
    },
    /// Requeue the dead packages and dead letters that match, by default all.
    Retry(Select),
    /// Remove the dead packages and dead letters that match, by default all.
    Purge(Select),
}

#[derive(Args, Debug)]
struct Select {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    filter: FilterFlags,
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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    origin_queues: Vec<String>,
    condition: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_attempt_time: Option<String>,
}

impl From<FailureGroup> for Group {
    fn from(group: FailureGroup) -> Self {
        let FailureGroup {
            queue,
            pattern,
            count,
            partial,
            first_time,
            last_time,
            ids,
            message,
            origin_queue,
            origin_queues,
        } = group;
        let [first_time, last_time] =
            [first_time, last_time].map(|time| time.and_then(output::time).unwrap_or_default());
        let (condition, next_attempt_time) = (Condition::Dead.as_str_name(), None);
        Self {
            queue,
            pattern,
            count,
            partial,
            first_time,
            last_time,
            ids,
            message,
            origin_queue,
            origin_queues,
            condition,
            next_attempt_time,
        }
    }
}

impl From<SelectedFailures> for Group {
    fn from(SelectedFailures { group, filter, next_attempt_time }: SelectedFailures) -> Self {
        let condition = filter.unwrap_or_default().conditions().next().unwrap_or(Condition::Dead).as_str_name();
        Self {
            condition,
            next_attempt_time: next_attempt_time.and_then(output::time),
            ..group.unwrap_or_default().into()
        }
    }
}

impl Row for Group {
    const HEAD: &'static [&'static str] = &["QUEUE", "COUNT", "STATUS", "ORIGIN", "PATTERN", "LAST", "EXAMPLE"];

    fn cells(&self) -> Vec<String> {
        let count = format!("{}{}", self.count, if self.partial { "+" } else { "" });
        let example = self.ids.first().cloned().unwrap_or_default();
        vec![
            self.queue.clone(),
            count,
            self.condition.into(),
            if self.origin_queues.is_empty() { self.origin_queue.clone() } else { self.origin_queues.join(" ") },
            self.pattern.clone(),
            self.last_time.clone(),
            example,
        ]
    }
}

impl FailuresCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let (select, purge) = match self.command {
            Commands::List { output, filter } => {
                return list(client, filter.or_all_queues().build()?, output.output).await;
            }
            Commands::Retry(select) => (select, false),
            Commands::Purge(select) => (select, true),
        };
        let mut filter = select.filter.build()?;
        if filter != (PackageFilter { error_pattern: filter.error_pattern.clone(), ..of_queue(&filter.queue) }) {
            if filter.conditions.is_empty() {
                filter.push_conditions(Condition::Dead);
            }
            let action = if purge { Action::Purge } else { Action::Retry };
            return change(client, &filter, action, select.consent, Format::Table).await;
        }
        note_dead_letters(client, &filter).await;
        if !purge {
            note_retrying(client, &filter).await;
        }
        let (verb, done) = if purge { ("purge", "purged") } else { ("retry", "retried") };
        let selector =
            FailureSelector { queue: filter.queue.clone(), pattern: filter.error_pattern.clone(), max_revision: 0 };
        let (mut count, selector) = client.count_failures(selector).await?;
        if count > 0 && purge {
            note_stranded(client, &filter).await;
        }
        if count > 0 && !select.consent.dry_run {
            select.consent.ask(&format!("{verb} {} of {}", consent::packages(count), selector.queue))?;
            let selected = count;
            count =
                if purge { client.purge_failures(selector).await? } else { client.retry_failures(selector).await? };
            if !purge && count < selected {
                output::note(format_args!(
                    "{} not counted: no longer dead, the id or unique key is in use, or retried by a call whose response was lost",
                    consent::packages(selected - count)
                ));
            }
        }
        output::line(count)?;
        output::note(format_args!("packages {}{done}", if select.consent.dry_run { "would be " } else { "" }));
        Ok(Exit::Ok)
    }
}

async fn list(client: &Client, filter: PackageFilter, format: Format) -> anyhow::Result<Exit> {
    let (groups, partial) = matching_groups(client, &filter, format).await?;
    output::list(format, &groups)?;
    if filter.queue.is_empty() {
        note_dead_letters(client, &filter).await;
    }
    if partial {
        output::note("there are more failed packages than one list covers");
    }
    if format == Format::Table && groups.iter().any(|group| group.next_attempt_time.is_some()) {
        output::note("to end the backoff of a RETRYING group: wharf retry QUEUE --now --pattern PATTERN");
    }
    if format == Format::Table && groups.iter().any(|group| group.condition == Condition::Stranded.as_str_name()) {
        output::note("a STRANDED group returns when you retry its dead dependencies");
    }
    if format == Format::Table && groups.iter().any(|group| !group.origin_queues.is_empty()) {
        output::note("to select one group of dead letters, pass both --origin and --pattern");
    }
    Ok(Exit::Ok)
}

/// The groups, and whether any packages were left out.
type Groups = (Vec<Group>, bool);

/// Includes the queue's dead letters and, in a table, stranded packages.
async fn matching_groups(client: &Client, filter: &PackageFilter, format: Format) -> Result<Groups, Error> {
    let mut shown = filter.clone();
    if format == Format::Table && shown.conditions.is_empty() {
        shown.conditions = [Condition::Dead, Condition::Retrying, Condition::Stranded].map(i32::from).into();
    }
    let mut found = client.group_failures(&shown.into()).await?;
    if let Some(letters) = dead_letters(client, filter).await {
        match client.group_failures(&letters.into()).await {
            Ok(more) => {
                found.groups.extend(more.groups);
                found.partial |= more.partial;
            }
            Err(error) => output::note(format_args!("the dead-letter queue is not included: {error}")),
        }
    }
    let mut groups: Vec<Group> = found.groups.into_iter().map(Group::from).collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.count));
    Ok((groups, found.partial))
}
