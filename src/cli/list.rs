//! `wharf list`.

use clap::Args;
use wharf_base::types::limits;
use wharf_client::Client;

use super::args::{self, AnyState, Output};
use super::exit::Exit;
use super::output::Format;
use super::{output, rows};

/// List the packages of a queue in submission order, without payloads.
#[derive(Args, Debug)]
#[command(after_help = "\
The list is not a snapshot, but it shows no package twice and omits none that exists throughout.

Examples:
  wharf list jobs
  wharf list jobs --state dead
  wharf list jobs --state ready --state scheduled --kind mail --label user=42
  wharf list jobs --limit 0 -o jsonl | jq -r .id")]
pub struct List {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Only packages in this state. Can be repeated.
    #[arg(long = "state", value_enum, value_name = "STATE", value_delimiter = ',')]
    states: Vec<AnyState>,
    /// Only packages of this kind.
    #[arg(long, default_value = "", hide_default_value = true)]
    kind: String,
    /// Only packages with this label. Can be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Maximum number of packages, or 0 for all.
    #[arg(long, default_value_t = 100, value_name = "N")]
    limit: usize,
    /// Allow a read from a node that may lag behind the leader.
    #[arg(long)]
    stale_ok: bool,
    #[command(flatten)]
    output: Output,
}

impl List {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        // One more than is shown tells whether there are more.
        let page = limit.saturating_add(1).min(limits::MAX_LIST_PAGE) as u32;
        let mut listing =
            client.list_packages(&self.queue).states(self.states.into_iter().map(AnyState::state)).page_size(page);
        listing = listing.kind(self.kind);
        for (key, value) in self.labels {
            listing = listing.label(key, value);
        }
        if self.stale_ok {
            listing = listing.stale_ok();
        }
        let (mut shown, mut more) = (0, false);
        let mut held: Vec<rows::Package> = Vec::new();
        while let Some(packages) = listing.page().await? {
            let room = limit - shown;
            more = packages.len() > room;
            for package in packages.into_iter().take(room) {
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
        Ok(Exit::Ok)
    }
}
