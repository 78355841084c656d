//! Counts the selected packages, asks for confirmation, changes exactly those, and reports the outcome.

use std::collections::{BTreeMap, BTreeSet};

use wharf_client::selection::{Action, Condition, Counted, Filter, PackageFilter};
use wharf_client::{Client, Error, Package, PackageRef};

use super::letters::{
    current_copies, is_retried_in_bulk, note_dead_letters, note_moved, note_stranded, note_stranded_by_cancel,
    origin_of, search,
};
use crate::exit::{self, Exit, Failure, usage};
use crate::input::consent::{self, Consent};
use crate::output::{self, Format};

/// Ends the confirmation of a cancellation.
pub const ALSO_CANCELS: &str = " (this can also cancel dependents and awaited children, in any queue)";
/// Naming the ids that match nothing takes one request for each id.
const MAX_IDS_CHECKED: usize = 100;

pub async fn change(
    client: &Client,
    filter: &PackageFilter,
    action: Action,
    consent: Consent,
    format: Format,
) -> anyhow::Result<Exit> {
    let (verb, done, effects) = match action {
        Action::Retry
            if filter.conditions().any(|condition| {
                !matches!(condition, Condition::Dead | Condition::Stranded | Condition::FailedRollback)
            }) =>
        {
            return Err(usage("a retry applies only to dead packages")
                .next("wharf retry --now, to end a backoff")
                .into());
        }
        Action::Retry => ("retry", "retried", ""),
        Action::RunNow => ("end the wait of", "made ready", ""),
        Action::Wake => ("wake", "woken", ""),
        Action::Cancel(_) | Action::CancelByForce(_) => ("cancel", "cancelled", ALSO_CANCELS),
        Action::CancelGracefully(..) => ("gracefully cancel", "cancelled gracefully", ALSO_CANCELS),
        _ => ("permanently delete", "purged", ""),
    };
    let place = match (filter.queue.as_str(), filter.origin_queue.as_str()) {
        ("", "") => "in all queues".to_owned(),
        ("", origin) => format!("from queue {origin}"),
        (queue, _) => format!("in queue {queue}"),
    };
    let plan = Plan::new(client, filter, action).await?;
    let mut outcome = plan.preview();
    if !consent.dry_run && outcome.count + outcome.skipped == 0 && !filter.ids.is_empty() {
        let message = format!("none of these ids {place} is a matching package that can be {done}");
        return Err(Failure::new(Exit::NotFound, message).into());
    }
    let missing = plan.note_missing_ids(done).await?;
    match plan.action {
        Action::Purge | Action::PurgeByForce if outcome.count > 0 => note_stranded(client, filter).await,
        Action::Cancel(_) | Action::CancelByForce(_) if outcome.count > 0 => {
            note_stranded_by_cancel(client, filter.clone()).await
        }
        _ => {}
    }
    if matches!(plan.action, Action::Cancel(_) | Action::CancelGracefully(..)) {
        note_dead_with_undos(client, filter, &plan.action).await;
    }
    warn_of_undos(plan.parts.iter().map(|(_, counted)| counted.undos).sum(), &plan.action);
    if !consent.dry_run && outcome.count > 0 {
        consent.ask(&format!("{verb} {} {place}{effects}", consent::packages(outcome.count)))?;
        outcome = plan.apply().await.map_err(|error| match error.is_unknown() {
            true => Failure::new(exit::of_client(&error), error.to_string())
                .next(format!("to continue with the same packages, repeat the command with {}", bounds(&plan.filter)))
                .into(),
            false => anyhow::Error::from(error),
        })?;
    }
    outcome.print(&plan.filter, done, consent.dry_run, format)?;
    if consent.dry_run {
        Ok(Exit::Ok)
    } else if outcome.count + outcome.unmatched == 0 && outcome.skipped > 0 {
        let is_denied = outcome.reasons.iter().any(|(_, error)| exit::of_client(error) == Exit::Denied);
        Err(Failure::new(if is_denied { Exit::Denied } else { Exit::Failed }, format!("no package was {done}")).into())
    } else if missing > 0 {
        Err(Failure::new(Exit::NotFound, format!("{missing} of the ids matched no package that can be {done}")).into())
    } else {
        Ok(Exit::Ok)
    }
}

/// Reports the packages that a retry leaves out because they are not dead yet.
pub async fn note_retrying(client: &Client, filter: &PackageFilter) {
    let retrying = Filter::from(filter.clone()).conditions([Condition::Retrying]);
    if let Ok(Counted { count: count @ 1.., .. }) = client.count_packages(&retrying).await {
        output::note(format_args!("{} in a backoff: use `wharf retry --now` to end it", consent::packages(count)));
    }
}

/// Warns if an action would skip undos.
pub async fn note_skipped_undos(client: &Client, filter: &PackageFilter, action: &Action) {
    if skips_undos(action)
        && let Ok(counted) = client.preview_change(&filter.clone().into(), action).await
    {
        warn_of_undos(counted.undos, action);
    }
}

fn skips_undos(action: &Action) -> bool {
    matches!(action, Action::CancelByForce(_) | Action::PurgeByForce)
}

fn warn_of_undos(undos: u64, action: &Action) {
    if undos > 0 && skips_undos(action) {
        let count = if undos == 1 { "1 undo".to_owned() } else { format!("{undos} undos") };
        output::warning(&format!("this skips {count}; `wharf cancel` without --force runs them"));
    }
}

/// Reports the dead jobs that a cancellation leaves out because the filter does not name them.
async fn note_dead_with_undos(client: &Client, filter: &PackageFilter, action: &Action) {
    if filter.ids.is_empty() && filter.conditions.is_empty() {
        let origin = if filter.origin_queue.is_empty() { &filter.queue } else { &filter.origin_queue };
        let jobs = PackageFilter { queue: String::new(), origin_queue: origin.clone(), ..filter.clone() };
        let dead = Filter::from(jobs).conditions([Condition::Dead]);
        if let Ok(Counted { count: count @ 1.., .. }) = client.preview_change(&dead, action).await {
            let flags = if origin.is_empty() { "--dead".to_owned() } else { format!("--origin {origin} --dead") };
            output::note(format_args!(
                "not included: {count} dead with undos or children; to roll those back, use {flags}"
            ));
        } else if let Ok(Counted { count: count @ 1.., .. }) =
            client.preview_change(&Filter::from(filter.clone()).conditions([Condition::Dead]), action).await
        {
            output::note(format_args!(
                "not included: {count} dead letters with undos or children; use --dead or --force"
            ));
        }
    }
}

/// The times of a filter, by the names of their fields.
fn times(filter: &PackageFilter) -> impl Iterator<Item = (&'static str, String)> {
    let PackageFilter { since, until, failed_since, failed_until, .. } = *filter;
    let times = [("since", since), ("until", until), ("failed_since", failed_since), ("failed_until", failed_until)];
    times.into_iter().filter_map(|(name, time)| Some((name, time.and_then(output::time)?)))
}

/// The flags with which a later command selects no more than this filter did.
fn bounds(filter: &PackageFilter) -> String {
    let times = times(filter).map(|(name, time)| format!(" --{} {time}", name.replace('_', "-")));
    format!("--max-revision {}{}", filter.max_revision, times.collect::<String>())
}

/// What an action would change.
struct Plan<'a> {
    client: &'a Client,
    action: Action,
    /// The user's filter, with the revision of the count.
    filter: PackageFilter,
    /// The ids and the count of the packages themselves, and of the copies that stand in for `moved`.
    parts: Vec<(BTreeSet<String>, Counted)>,
    /// The named packages that have moved.
    moved: Vec<String>,
}

impl<'a> Plan<'a> {
    async fn new(client: &'a Client, filter: &PackageFilter, action: Action) -> anyhow::Result<Self> {
        let is_cancel = matches!(action, Action::Cancel(_) | Action::CancelGracefully(..) | Action::CancelByForce(_));
        let takes_dead = is_cancel || action == Action::Retry || is_purge(&action);
        let mut plan = Self { client, action, filter: filter.clone(), parts: Vec::new(), moved: Vec::new() };
        let mut own = filter.clone();
        if !filter.ids.is_empty() && !filter.queue.is_empty() && filter.origin_queue.is_empty() {
            let mut copies = current_copies(client, &filter.queue, &filter.ids, takes_dead).await?;
            if is_cancel {
                copies.extend(current_copies(client, &filter.queue, &filter.ids, false).await?);
            }
            if plan.action == Action::Retry {
                copies.retain(|id, copy| is_retried_in_bulk(&filter.queue, id, copy));
            }
            let mut by_origin = BTreeMap::<String, Vec<String>>::new();
            for copy in copies.values() {
                by_origin.entry(origin_of(copy).clone()).or_default().push(copy.id.clone());
            }
            for (origin, ids) in by_origin {
                let part = PackageFilter { queue: String::new(), origin_queue: origin.clone(), ids, ..filter.clone() };
                match plan.add(part).await {
                    Err(error) if origin != filter.queue && exit::of_client(&error) == Exit::Denied => {
                        output::note(format_args!("not included: the jobs that have moved to {origin}: {error}"));
                        copies.retain(|_, copy| *origin_of(copy) != origin);
                    }
                    result => result?,
                }
            }
            own.ids.retain(|id| !copies.contains_key(id) && !is_among(&copies, &filter.queue, id));
            plan.check_selects_only(&copies).await?;
            plan.moved = copies.into_keys().collect();
            // An empty list would select the whole queue.
            if own.ids.is_empty() {
                return Ok(plan);
            }
            if is_purge(&plan.action) {
                note_moved(client, &own).await?;
            }
        }
        plan.add(own.clone()).await?;
        if takes_dead && !(is_cancel && own.conditions.is_empty()) {
            note_dead_letters(client, &own).await;
        }
        if plan.action == Action::Retry {
            note_retrying(client, &own).await;
        }
        Ok(plan)
    }

    /// A submitter can give a job the id of another's copy, and a filter then matches both.
    async fn check_selects_only(&self, copies: &BTreeMap<String, Package>) -> anyhow::Result<()> {
        let is_other = |found: &Package| found.moved_to.is_empty() && !is_among(copies, &found.queue, &found.id);
        for (_, counted) in self.parts.iter().filter(|(_, counted)| counted.count > 0) {
            for Package { queue, id, .. } in search(self.client, &counted.filter, is_other).await? {
                if self.client.preview_change(&Filter::queue(&queue).ids([&id]), &self.action).await?.count > 0 {
                    let message = format!("the id of a job's copy also selects {queue}/{id}, which is another job");
                    let next = "find the copy with `wharf explain`, and name it by its own queue and id";
                    return Err(Failure::new(Exit::Failed, message).next(next).into());
                }
            }
        }
        Ok(())
    }

    async fn add(&mut self, part: PackageFilter) -> Result<(), Error> {
        let ids = part.ids.iter().cloned().collect();
        let part = PackageFilter { max_revision: self.filter.max_revision, ..part };
        let counted = self.client.preview_change(&part.into(), &self.action).await?;
        self.filter.max_revision = counted.revision;
        self.parts.push((ids, counted));
        Ok(())
    }

    fn preview(&self) -> Outcome {
        let mut outcome = Outcome::default();
        for (_, counted) in &self.parts {
            outcome.add(counted.count + counted.skipped, counted.count, counted.skipped, &counted.reasons);
        }
        outcome
    }

    /// Returns the number of ids that select nothing.
    async fn note_missing_ids(&self, done: &str) -> Result<u64, Error> {
        let mut total = 0;
        for (ids, counted) in &self.parts {
            let missing = (ids.len() as u64).saturating_sub(counted.count + counted.skipped);
            total += missing;
            for id in ids.iter().take(if missing > 0 { MAX_IDS_CHECKED } else { 0 }) {
                let one = self.client.preview_change(&counted.filter.clone().ids([id]), &self.action).await?;
                if one.count + one.skipped == 0 {
                    output::note(format_args!("{id}: not a matching package that can be {done}"));
                }
            }
        }
        Ok(total)
    }

    async fn apply(&self) -> Result<Outcome, Error> {
        let mut outcome = Outcome::default();
        for (_, counted) in &self.parts {
            let report = self.client.change_packages(&counted.filter, &self.action).await?;
            outcome.add(counted.count + counted.skipped, report.count, report.skipped, &report.reasons);
        }
        if is_purge(&self.action) && !self.moved.is_empty() {
            // The server keeps each record whose dead letter remains.
            self.client.change_packages(&Filter::from(self.filter.clone()).ids(&self.moved), &self.action).await?;
        }
        Ok(outcome)
    }
}

fn is_purge(action: &Action) -> bool {
    matches!(action, Action::Purge | Action::PurgeByForce)
}

fn is_among(copies: &BTreeMap<String, Package>, queue: &str, id: &str) -> bool {
    copies.values().any(|copy| copy.queue == queue && copy.id == id)
}

#[derive(Default)]
struct Outcome {
    count: u64,
    skipped: u64,
    /// Counted, but reported neither as changed nor as skipped.
    unmatched: u64,
    reasons: Vec<(PackageRef, Error)>,
}

impl Outcome {
    fn add(&mut self, expected: u64, count: u64, skipped: u64, reasons: &[(PackageRef, Error)]) {
        self.count += count;
        self.skipped += skipped;
        self.unmatched += expected.saturating_sub(count + skipped);
        self.reasons.extend_from_slice(reasons);
    }

    fn print(&self, filter: &PackageFilter, done: &str, dry_run: bool, format: Format) -> std::io::Result<()> {
        let (&Self { count, skipped, unmatched, .. }, revision) = (self, filter.max_revision);
        let mut json =
            serde_json::json!({"count": count, "skipped": skipped, "unmatched": unmatched, "revision": revision});
        for (name, time) in times(filter) {
            json[name] = time.into();
        }
        match format {
            Format::Table => output::line(count)?,
            _ => output::object(&json)?,
        }
        match dry_run {
            true => {
                output::note(format_args!("packages would be {done}; to select only these, pass {}", bounds(filter)))
            }
            false => output::note(format_args!("packages {done}")),
        }
        if unmatched > 0 {
            output::note(format_args!(
                "{} no longer matched: changed meanwhile, or {done} by a call whose response was lost",
                consent::packages(unmatched)
            ));
        }
        if skipped > 0 {
            let verb = if dry_run { "would skip" } else { "skipped" };
            output::note(format_args!(
                "{verb} {} that changed after the count or cannot be {done}",
                consent::packages(skipped)
            ));
        }
        for (package, error) in &self.reasons {
            output::note(format_args!("{}/{}: {error}", package.queue, package.id));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_of_a_lost_response_do_not_count_as_skipped() {
        let mut outcome = Outcome::default();
        outcome.add(30, 24, 1, &[]);
        assert_eq!((outcome.count, outcome.skipped, outcome.unmatched), (24, 1, 5));
    }
}
