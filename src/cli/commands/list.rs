//! `wharf list` and `wharf count`: list or count the packages that match a filter.

use clap::Args;
use wharf_base::types::limits;
use wharf_client::selection::{PackageFilter, Search};
use wharf_client::{Client, Error, Listing, Package};

use crate::exit::Exit;
use crate::input::args::Output;
use crate::input::filter::FilterFlags;
use crate::input::limit;
use crate::output::{self, Format, rows};
use crate::tools::selection::{note_dead_letters, of_queue};

/// List packages in submission order, without payloads.
#[derive(Args, Debug)]
#[command(after_help = "\
The list is not a snapshot, but it shows no package twice and omits none that exists throughout.

Examples:
  wharf list jobs
  wharf list jobs --state dead
  wharf list jobs --state ready --state scheduled --kind mail --label user=42
  wharf list --all-queues --retrying --error 'HTTP 503' --newest-first
  wharf list jobs --limit 0 -o jsonl | jq -r .id")]
pub struct List {
    /// Show the latest submission first.
    #[arg(long)]
    newest_first: bool,
    /// Maximum number of packages. 0 or `none` means all.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = limit::count_or_zero::<usize>)]
    limit: usize,
    /// Allow a read from a node that may lag behind the leader.
    #[arg(long)]
    stale_ok: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterFlags,
}

/// Count the packages that match a filter.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf count jobs --retrying
  wharf count --origin jobs --dead --failed-since 1h -o json")]
pub struct Count {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterFlags,
}

impl Count {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let filter = self.filter.build()?;
        let counted = client.count_packages(&filter.clone().into()).await?;
        match self.output.output {
            Format::Table => output::line(counted.count)?,
            _ => output::object(&serde_json::json!({"count": counted.count, "revision": counted.revision}))?,
        }
        if !filter.conditions.is_empty() || !filter.origin_queue.is_empty() {
            note_dead_letters(client, &filter).await;
        }
        Ok(Exit::Ok)
    }
}

enum Pages {
    /// For the filters that every release supports.
    Listing(Box<Listing>),
    Search(Box<Search>),
}

impl Pages {
    fn new(client: &Client, filter: PackageFilter, size: u32, newest_first: bool, stale_ok: bool) -> Self {
        let PackageFilter { queue, states, kind, labels, .. } = filter.clone();
        if newest_first || filter != (PackageFilter { states, kind, labels, ..of_queue(&queue) }) {
            let search = client.search_packages(&filter.into()).page_size(size);
            let search = if newest_first { search.newest_first() } else { search };
            return Self::Search(Box::new(if stale_ok { search.stale_ok() } else { search }));
        }
        let listing = client.list_packages(&queue).states(filter.states()).kind(filter.kind).page_size(size);
        let listing = filter.labels.into_iter().fold(listing, |listing, (key, value)| listing.label(key, value));
        Self::Listing(Box::new(if stale_ok { listing.stale_ok() } else { listing }))
    }

    async fn page(&mut self) -> Result<Option<Vec<Package>>, Error> {
        match self {
            Self::Listing(listing) => listing.page().await,
            Self::Search(search) => {
                Ok(search.page().await?.map(|page| page.into_iter().filter_map(|found| found.package).collect()))
            }
        }
    }
}

impl List {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        // Fetch one extra package, to find out whether there are more.
        let page = limit.saturating_add(1).min(limits::MAX_LIST_PAGE) as u32;
        let filter = self.filter.build()?;
        let mut listing = Pages::new(client, filter.clone(), page, self.newest_first, self.stale_ok);
        let (mut shown, mut more) = (0, false);
        let mut held: Vec<rows::Package> = Vec::new();
        while let Some(packages) = listing.page().await? {
            let remaining = limit - shown;
            more = packages.len() > remaining;
            for package in packages.into_iter().take(remaining) {
                shown += 1;
                let row = rows::Package::from(package);
                match self.output.output {
                    Format::Jsonl => output::object(&row)?,
                    _ => held.push(row),
                }
            }
            if more {
                break;
            }
        }
        if self.output.output != Format::Jsonl {
            output::list(self.output.output, &held)?;
        }
        if more {
            output::note(format_args!("showing the first {limit} packages; use --limit 0 to show all"));
        }
        if !filter.conditions.is_empty() || !filter.origin_queue.is_empty() {
            note_dead_letters(client, &filter).await;
        }
        Ok(Exit::Ok)
    }
}
