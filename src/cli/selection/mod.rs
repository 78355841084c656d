//! The commands that select packages with a filter: `list`, `count`, `retry`, `cancel`, `purge` and `failures`.
//!
//! Invariants: an action affects only the packages that it counted for the confirmation. A command uses an older RPC only
//! if that can express its whole filter, so it works with older servers and never acts on more.

pub mod cancel;
pub mod failures;
mod flags;
pub mod list;
pub mod purge;
pub mod retry;

use wharf_client::selection::{Action, Condition, PackageFilter, Report};
use wharf_client::{self as client, Client};

use self::flags::FilterFlags;
use crate::consent::{self, Consent};
use crate::exit::{Exit, Failure};
use crate::output::{self, Format};

fn usage(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, message)
}

fn of_queue(queue: &str) -> PackageFilter {
    PackageFilter { queue: queue.to_owned(), ..Default::default() }
}

/// Whether the filter does more than name the queues to search.
fn is_narrowed(filter: &PackageFilter) -> bool {
    let mut rest = PackageFilter { all_queues: false, max_revision: 0, ..filter.clone() };
    if rest.queue.is_empty() || rest.queue == rest.origin_queue {
        rest.origin_queue.clear();
    }
    rest != of_queue(&filter.queue)
}

/// Whether the cluster predates filters.
fn is_unsupported(error: &client::Error) -> bool {
    error.code() == tonic::Code::Unimplemented || error.reason() == "VERSION_TOO_LOW"
}

/// Selects the dead letters that the filter misses only because they have left its queue.
async fn dead_letters(client: &Client, filter: &PackageFilter) -> Option<PackageFilter> {
    let allows = |values: &[i32], dead: i32| values.is_empty() || values.contains(&dead);
    let wants_dead =
        allows(&filter.conditions, Condition::Dead.into()) && allows(&filter.states, client::State::Dead.into());
    if filter.queue.is_empty() || !filter.origin_queue.is_empty() || !wants_dead {
        return None;
    }
    let queue = client.get_queue(&filter.queue).await.ok()?.settings?.dead_letter_queue;
    let (origin_queue, conditions) = (filter.queue.clone(), vec![Condition::Dead.into()]);
    (!queue.is_empty()).then(|| PackageFilter { queue, origin_queue, conditions, states: Vec::new(), ..filter.clone() })
}

async fn note_dead_letters(client: &Client, filter: &PackageFilter) {
    if let Some(letters) = dead_letters(client, filter).await
        && let Ok(counted) = client.count_packages(&letters.clone().into()).await
        && counted.count > 0
    {
        let (count, queue, origin) = (consent::packages(counted.count), letters.queue, letters.origin_queue);
        output::note(format_args!(
            "not included: {count} in the dead-letter queue {queue}; use `--origin {origin} --dead` in place of `{origin}`"
        ));
    }
}

/// Counts the packages, asks for confirmation, changes exactly those, and prints their number.
async fn change(
    client: &Client,
    filter: &PackageFilter,
    action: Action,
    consent: Consent,
    format: Format,
) -> anyhow::Result<Exit> {
    let (verb, done) = match action {
        Action::Retry if filter.conditions().any(|condition| condition != Condition::Dead) => {
            return Err(usage("a retry applies only to dead packages")
                .next("wharf retry --now, to end a backoff")
                .into());
        }
        Action::Retry => ("retry", "retried"),
        Action::RunNow => ("end the wait of", "made ready"),
        Action::Cancel(_) => ("cancel", "cancelled"),
        _ => ("permanently delete", "purged"),
    };
    let place = match (filter.queue.as_str(), filter.origin_queue.as_str()) {
        ("", "") => "in all queues".to_owned(),
        ("", origin) => format!("from queue {origin}"),
        (queue, _) => format!("in queue {queue}"),
    };
    let counted = client.preview_change(&filter.clone().into(), &action).await?;
    if matches!(action, Action::Retry | Action::Purge) {
        note_dead_letters(client, filter).await;
    }
    if counted.count == 0 && !filter.ids.is_empty() && !consent.dry_run {
        return Err(Failure::new(
            Exit::NotFound,
            format!("none of these ids {place} is a matching package that can be {done}"),
        )
        .into());
    }
    let mut report = Report::default();
    if consent.dry_run {
        report.count = counted.count;
    } else if counted.count > 0 {
        consent.ask(&format!("{verb} {} {place}", consent::packages(counted.count)))?;
        report = client.change_packages(&counted.filter, &action).await?;
    }
    let (count, revision) = (report.count, counted.revision);
    let skipped = report.skipped.max(counted.count.saturating_sub(count));
    match format {
        Format::Table => output::line(count)?,
        _ => output::object(&serde_json::json!({"count": count, "skipped": skipped, "revision": revision}))?,
    }
    match consent.dry_run {
        true => {
            output::note(format_args!("packages would be {done}; to select only these, pass --max-revision {revision}"))
        }
        false => output::note(format_args!("packages {done}")),
    }
    if skipped > 0 {
        output::note(format_args!(
            "skipped {} that changed after the count or could not be {done}",
            consent::packages(skipped)
        ));
    }
    for (package, error) in report.reasons {
        output::note(format_args!("{}/{}: {error}", package.queue, package.id));
    }
    Ok(Exit::Ok)
}
