//! Deletes the packages that match a filter. This is both `wharf purge` and `wharf queue purge`.

use clap::Args;
use wharf_client::selection::{Action, PackageFilter};
use wharf_client::{Client, State};

use super::{await_sweep, change, is_narrowed, note_dead_letters, note_stranded, of_queue};
use crate::exit::{Exit, usage};
use crate::input::args::{self, Output};
use crate::input::consent::{self, Consent};
use crate::input::filter::FilterFlags;
use crate::output::{self, Format};

/// Delete the packages that match a filter. Leased packages stay, and so do jobs with pending undos.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf purge jobs --state dead --dry-run      count them only
  wharf purge jobs --id 0190a…
  wharf purge --origin jobs --dead --error KeyError
  wharf purge jobs --all --yes")]
pub struct Purge {
    /// Purge every state except leased. Required without filters.
    #[arg(long, conflicts_with = "states")]
    all: bool,
    /// Also purge the jobs that have pending undos, or whose children do, and end those children at once.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterFlags,
}

impl Purge {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let (filter, consent, format) = (self.filter.build()?, self.consent, self.output.output);
        if !self.all && !is_narrowed(&filter) {
            return Err(usage("a filter such as --state or --id, or --all, is required")
                .next("wharf purge --help")
                .into());
        }
        if filter.states().any(|state| state == State::Leased) {
            return Err(usage("--state leased cannot be purged; cancel those packages instead").into());
        }
        let can_sweep = format == Format::Table
            && !self.force
            && filter == PackageFilter { states: filter.states.clone(), ..of_queue(&filter.queue) };
        let takes_waiting =
            filter.states.is_empty() || filter.states().any(|state| matches!(state, State::Scheduled | State::Ready));
        // No count is shown, and a sweep stops the delivery of all its packages at once.
        if can_sweep && takes_waiting && consent.yes && !consent.dry_run {
            return sweep(client, &filter).await;
        }
        let action = if self.force { Action::PurgeByForce } else { Action::Purge };
        change(client, &filter, action, consent, format).await
    }
}

/// Purges by state. The cluster continues even if this process ends.
async fn sweep(client: &Client, filter: &PackageFilter) -> anyhow::Result<Exit> {
    let (queue, states) = (&filter.queue, filter.states().collect::<Vec<_>>());
    let mut count = client.purge_packages(queue, &states, true).await?;
    if count > 0 {
        note_stranded(client, filter).await;
        count =
            await_sweep("purge", queue, args::for_sweep(client, count).purge_packages(queue, &states, false)).await?;
    }
    output::line(count)?;
    output::note("packages purged");
    note_spared(client, filter).await;
    note_dead_letters(client, filter).await;
    Ok(Exit::Ok)
}

/// Reports the matching jobs that stay because of pending undos.
async fn note_spared(client: &Client, filter: &PackageFilter) {
    if let Ok(counted) = client.preview_change(&filter.clone().into(), &Action::PurgeByForce).await
        && counted.with_undos > 0
    {
        output::note(format_args!(
            "spared {} with pending undos: cancel them to run the undos, or pass --force",
            consent::packages(counted.with_undos)
        ));
    }
}
