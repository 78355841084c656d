//! `wharf history`: lists and searches the packages in a node's history, and prints their recorded payloads.

use std::collections::BTreeMap;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use wharf_base::proto::v1::new_package::Expiry;
use wharf_client::{Client, HistoryMatches, HistorySearch, JobHistoryQuery, NewPackage};

use crate::exit::{Exit, Failure};
use crate::input::args::{self, AnyState, Output, Target};
use crate::input::limit;
use crate::output::{self, Format, rows};
use crate::tools::{history, packages};

/// Show finished packages from a node's history, newest first, or search it and the stored packages.
#[derive(Args, Debug)]
#[command(after_help = "\
A queue's `history` setting selects which packages are recorded. With `history_details`, all are, with their
payloads and logs. Each node keeps them for `history.keep`.
After a purge of over 10,000 packages that never ran, one record with the code PURGED stands for the rest.

Examples:
  wharf history jobs --since 1h
  wharf history mail --contains 4142 --since 3d
  wharf history --all-queues --field customer=4142
  wharf history jobs --id 0190a…                one package, with its attempts
  wharf history mail --id welcome-7 --payload >job.json
  wharf history jobs --since 2030-01-31T08:00:00Z --limit 0 -o jsonl
  wharf history jobs --at 10.0.0.2:7411         the history of that node")]
pub struct ShowHistory {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue, required_unless_present = "all_queues")]
    queue: Option<String>,
    /// Search every queue that you may read, in the order of their names.
    #[arg(long, conflicts_with_all = ["queue", "payload"])]
    all_queues: bool,
    /// Only the package with this id.
    #[arg(long, default_value = "", hide_default_value = true)]
    id: String,
    /// Only packages whose payload contains this text. Needs `read-payload`.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    contains: Option<String>,
    /// Only packages whose JSON payload has this value in a field with this name or dotted path, at any depth. Can be repeated,
    /// and all must match. Needs `read-payload`.
    #[arg(long = "field", value_name = "NAME=VALUE", value_parser = args::label)]
    fields: Vec<(String, String)>,
    /// Only packages of this kind.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    kind: Option<String>,
    /// Only packages with this label. Can be repeated, and all must match.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Only packages in this state. Can be repeated.
    #[arg(long = "state", value_enum, value_name = "STATE", value_delimiter = ',')]
    states: Vec<AnyState>,
    /// Print only the recorded payload of --id. If several jobs had that id, it is that of the last one submitted up to --until.
    #[arg(long, requires = "id", conflicts_with_all = ["contains", "fields", "kind", "labels", "states", "since", "limit"])]
    payload: bool,
    /// Only packages that finished since this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = args::time_or_ago)]
    since: Option<prost_types::Timestamp>,
    /// Only packages that finished before this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = args::time_or_ago)]
    until: Option<prost_types::Timestamp>,
    /// Maximum number of packages. 0 or `none` means all.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = limit::count_or_zero::<usize>)]
    limit: usize,
    /// Read the history of the node at this client address.
    #[arg(long, value_name = "HOST:PORT", value_parser = args::url)]
    at: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// All values of a repeated flag must match, which two values for one name cannot.
fn distinct(flag: &str, pairs: &[(String, String)]) -> Result<BTreeMap<String, String>, Failure> {
    let map: BTreeMap<_, _> = pairs.iter().cloned().collect();
    match pairs.iter().find(|(name, value)| map[name] != *value) {
        Some((name, _)) => Err(Failure::new(Exit::Usage, format!("{flag} has two different values for `{name}`"))),
        None => Ok(map),
    }
}

impl ShowHistory {
    pub fn target(&self, target: &Target) -> Target {
        history::target(&self.at, target)
    }

    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let client = history::client(&self.at, target)?;
        if self.payload {
            return self.print_payload(&client).await;
        }
        let mut search = HistorySearch {
            queue: self.queue().to_owned(),
            all_queues: self.all_queues,
            fields: distinct("--field", &self.fields)?,
            id: self.id.clone(),
            since: self.since,
            until: self.until,
            contains: self.contains.clone().unwrap_or_default(),
            kind: self.kind.clone().unwrap_or_default(),
            labels: distinct("--label", &self.labels)?,
            states: self.states.iter().map(|state| state.state().into()).collect(),
            ..HistorySearch::default()
        };
        let mut found = HistoryMatches::default();
        loop {
            let left = if self.limit == 0 { usize::MAX } else { self.limit - found.entries.len() };
            search.page_size = left.min(wharf_base::types::limits::HISTORY_PAGE) as u32;
            let mut page = client.search_history(search.clone()).await?;
            search.page_token.clone_from(&page.next_page_token);
            found.entries.append(&mut page.entries);
            found = HistoryMatches {
                entries: found.entries,
                examined: found.examined + page.examined,
                without_payload: found.without_payload + page.without_payload,
                oldest_time: page.oldest_time.or(found.oldest_time),
                ..page
            };
            if search.page_token.is_empty() || (self.limit > 0 && found.entries.len() >= self.limit) {
                break;
            }
        }
        let entries: Vec<_> = found.entries.iter().cloned().map(rows::Ended::from).collect();
        match self.all_queues {
            true => output::list(self.output.output, &entries.iter().map(rows::EndedInQueue).collect::<Vec<_>>())?,
            false => output::list(self.output.output, &entries)?,
        }
        if self.output.output == Format::Table && !self.id.is_empty() {
            for entry in &entries {
                output::line("")?;
                output::list(Format::Table, &entry.attempts_made)?;
            }
        }
        self.note_coverage(&found);
        let Some(queue) = &self.queue else { return Ok(Exit::Ok) };
        if !self.id.is_empty()
            && let Ok(Some(job)) = packages::moved(&client, queue, &self.id).await
        {
            output::note(format_args!(
                "the job is now stored as {}/{}; its attempts after a redrive are in `wharf history {}` under its copies' ids",
                job.current.queue, job.current.id, queue
            ));
        }
        if entries.is_empty() || found.without_payload > 0 {
            history::note_settings(&client, queue, self.reads_payloads()).await;
        }
        if entries.is_empty() && !self.id.is_empty() {
            output::note("a package that never ran has no record of its own if it was part of a large purge");
        }
        Ok(Exit::Ok)
    }

    /// Empty with `--all-queues`.
    fn queue(&self) -> &str {
        self.queue.as_deref().unwrap_or_default()
    }

    fn reads_payloads(&self) -> bool {
        self.contains.is_some() || !self.fields.is_empty()
    }

    fn is_search(&self) -> bool {
        self.all_queues
            || self.reads_payloads()
            || self.kind.is_some()
            || !self.labels.is_empty()
            || !self.states.is_empty()
    }

    fn note_coverage(&self, found: &HistoryMatches) {
        let more = if found.next_page_token.is_empty() { "" } else { "; use --limit 0 to show all entries" };
        output::note(format_args!("history of node {}, up to revision {}{more}", found.node, found.covered_revision));
        if self.is_search() {
            // Each queue's history has its own beginning.
            let oldest = found.oldest_time.filter(|_| !self.all_queues).and_then(output::time);
            let oldest = oldest.map(|time| format!(", back to {time}"));
            output::note(format_args!("packages searched: {}{}", found.examined, oldest.unwrap_or_default()));
        }
        if found.left_out_queues {
            let needs = if self.reads_payloads() { "`read` or `read-payload`" } else { "`read`" };
            output::note(format_args!("some queues were left out, because you lack {needs} on them"));
        }
        if found.without_payload > 0 {
            output::note(format_args!(
                "packages whose payload is missing and was not searched: {} (not recorded, too large or in a gap)",
                found.without_payload
            ));
        }
        if found.entries.is_empty() && found.examined == 0 {
            output::note("a node deletes its oldest records after `history.keep`, or sooner at `history.max_size`");
        }
        let seconds = |time: Option<prost_types::Timestamp>| time.map(|time| time.seconds);
        found.gaps.iter().filter(|gap| seconds(gap.time) >= seconds(self.since)).for_each(history::note_gap);
    }

    async fn print_payload(&self, client: &Client) -> anyhow::Result<Exit> {
        let (queue, id) = (self.queue(), &self.id);
        let query = JobHistoryQuery { queue: queue.to_owned(), id: id.clone(), create_time: self.until };
        let found = client.get_job_history(query).await?;
        let missing = match found.jobs.first() {
            None => format!("the history of node {} has no job {queue}/{id}", found.node),
            Some(job) => match history::reason(job.payload_omission()) {
                Some(reason) => format!("the payload of {queue}/{id} is {reason}"),
                None => {
                    if found.jobs.len() > 1 || found.has_earlier_jobs {
                        let time = history::submitted(job);
                        output::note(format_args!("this job was submitted at {time}; --until selects an earlier one"));
                    }
                    let package = job.package.clone().unwrap_or_default();
                    let again = job.resubmission.clone().unwrap_or_default();
                    let command = submit_command(&again.package.unwrap_or_default());
                    output::note(format_args!("to submit it again from a file: {command}"));
                    again.differences.iter().for_each(|difference| output::note(format_args!("{difference}")));
                    output::raw(&package.payload)?;
                    return Ok(Exit::Ok);
                }
            },
        };
        history::note_settings(client, queue, true).await;
        Err(Failure::new(Exit::NotFound, missing).into())
    }
}

/// A payload alone is not the whole job.
fn submit_command(package: &NewPackage) -> String {
    let number = |number: Option<u32>| number.map(|number| number.to_string()).unwrap_or_default();
    let ttl = match package.expiry {
        Some(Expiry::Ttl(ttl)) => output::duration_text(ttl.try_into().unwrap_or_default()),
        _ => String::new(),
    };
    let options = [
        ("--kind", package.kind.clone()),
        ("--content-type", package.content_type.clone()),
        ("--priority", number(package.priority)),
        ("--max-attempts", number(package.max_attempts)),
        ("--ttl", ttl),
        ("--reply-to", package.reply_to.clone()),
        ("--forward-to", package.forward_to.clone()),
        ("--group", package.group_key.clone()),
        ("--unique-key", package.unique_key.clone()),
    ];
    let labels = package.labels.iter().map(|(key, value)| ("--label", format!("{key}={value}")));
    let options = options.into_iter().filter(|(_, value)| !value.is_empty()).chain(labels);
    let options: String = options.map(|(flag, value)| format!(" {flag} {}", output::quoted(&value))).collect();
    let per_kind = if package.unique_per_kind { " --unique-per-kind" } else { "" };
    format!("wharf submit {}{options}{per_kind} --file FILE", output::quoted(&package.queue))
}
