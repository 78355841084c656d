//! `wharf history`: lists finished packages from a node's history store.

use clap::Args;
use wharf_client::{Client, History, HistoryGap, HistoryQuery};

use crate::exit::Exit;
use crate::input::args::{self, Output, Target};
use crate::input::limit;
use crate::output::{self, Format, rows};
use crate::tools::packages;

/// Show finished packages from a node's history, newest first.
#[derive(Args, Debug)]
#[command(after_help = "\
A queue's `history` setting selects which packages are recorded. Each node keeps them for `history.keep`.
After a purge of over 10,000 packages that never ran, one record with the code PURGED stands for the rest.

Examples:
  wharf history jobs --since 1h
  wharf history jobs --id 0190a…                one package, with its attempts
  wharf history jobs --since 2030-01-31T08:00:00Z --limit 0 -o jsonl
  wharf history jobs --at 10.0.0.2:7411         the history of that node")]
pub struct ShowHistory {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Only the package with this id.
    #[arg(long, default_value = "", hide_default_value = true)]
    id: String,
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

impl ShowHistory {
    /// The node to read from: `--at` if it is given, and otherwise `--addr`.
    pub fn target(&self, target: &Target) -> Target {
        target.at(if self.at.is_some() { self.at.as_slice() } else { &target.addr })
    }

    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let client = self.target(target).builder().follow_leader(self.at.is_none()).build()?;
        let mut query = HistoryQuery {
            queue: self.queue.clone(),
            id: self.id.clone(),
            since: self.since,
            until: self.until,
            ..HistoryQuery::default()
        };
        let mut entries = Vec::new();
        let last = loop {
            let left = if self.limit == 0 { usize::MAX } else { self.limit - entries.len() };
            query.page_size = left.min(wharf_base::types::limits::HISTORY_PAGE) as u32;
            let page = client.list_history(query.clone()).await?;
            let more = !page.next_page_token.is_empty();
            query.page_token.clone_from(&page.next_page_token);
            entries.extend(page.entries.iter().cloned().map(rows::Ended::from));
            if !more || (self.limit > 0 && entries.len() >= self.limit) {
                break page;
            }
        };
        output::list(self.output.output, &entries)?;
        if self.output.output == Format::Table && !self.id.is_empty() {
            for entry in &entries {
                output::line("")?;
                output::list(Format::Table, &entry.attempts_made)?;
            }
        }
        let more = if last.next_page_token.is_empty() { "" } else { "; use --limit 0 to show all entries" };
        output::note(format_args!("history of node {}, up to revision {}{more}", last.node, last.covered_revision));
        last.gaps.iter().for_each(note_gap);
        if !self.id.is_empty()
            && let Ok(Some(job)) = packages::moved(&client, &self.queue, &self.id).await
        {
            output::note(format_args!(
                "the job is now stored as {}/{}; its attempts after a redrive are in `wharf history {}` under its copies' ids",
                job.current.queue, job.current.id, self.queue
            ));
        }
        if entries.is_empty() {
            self.explain_empty_result(&client).await;
        }
        Ok(Exit::Ok)
    }

    /// Explains an empty result: the queue may not record these packages, or may not exist.
    async fn explain_empty_result(&self, client: &Client) {
        let queue = &self.queue;
        match client.get_queue(queue).await {
            Ok(found) => match found.settings.unwrap_or_default().history() {
                History::All | History::Unspecified => {}
                History::Failures => output::note(format_args!(
                    "queue `{queue}` records only failures; to record all packages: wharf queue update {queue} --history all"
                )),
                History::None => output::note(format_args!(
                    "queue `{queue}` records no history; to enable it: wharf queue update {queue} --history all"
                )),
            },
            Err(error) if error.is_not_found() => output::note(format_args!("queue `{queue}` does not exist")),
            // The command itself has succeeded.
            Err(_) => {}
        }
        if !self.id.is_empty() {
            output::note("a package that never ran has no record of its own if it was part of a large purge");
        }
    }
}

fn note_gap(gap: &HistoryGap) {
    let time = gap.time.and_then(output::time).unwrap_or_default();
    let HistoryGap { from_revision, to_revision, .. } = gap;
    output::note(format_args!(
        "history is missing for revisions {from_revision} to {to_revision} (detected at {time})"
    ));
}
