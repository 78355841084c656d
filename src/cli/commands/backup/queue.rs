//! `wharf backup restore --queue`: submits the packages of one queue in a backup to a running cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use wharf_base::proto::v1::RestoredPackage;
use wharf_base::types::limits;
use wharf_client::{Client, Error};
use wharf_machine::Machine;
use wharf_server::api::{restored_package, to_restore};
use wharf_storage::payloads::PayloadFiles;

use crate::exit::{Exit, Failure};
use crate::input::consent;
use crate::output;

/// Packages and payload bytes per request. One package may be larger.
const BATCH: (usize, usize) = (limits::MAX_PACKAGES_PER_SUBMIT / 2, 1 << 20);
/// How many ids are shown for each reason to skip a package.
const EXAMPLES: usize = 3;

pub async fn restore(
    client: &Client,
    (cluster_id, state, payloads): (&str, &Machine, &PayloadFiles),
    from: &str,
    to: &str,
    dead: bool,
) -> anyhow::Result<Exit> {
    let missing =
        || Failure::new(Exit::NotFound, format!("the backup has no queue `{from}`")).next("wharf backup verify FILE");
    let (settings, _) = to_restore(state, payloads, from, dead).ok_or_else(missing)?;
    match client.get_queue(to).await {
        Err(error) if error.is_not_found() => {
            let legacy_defaults = state.queue(from).is_ok_and(|queue| !queue.settings.has_safe_defaults());
            let created = client.create_queue_with_defaults(to, settings, legacy_defaults).await;
            created.with_context(|| format!("cannot create queue `{to}`"))?;
            output::note(format_args!("created queue {to} with the settings from the backup"));
            restore_pauses(client, state, from, to).await?;
        }
        found => drop(found?),
    }

    // Positions, batches and dependents in other queues mean something only where the packages came from.
    let status = client.status().await?;
    let is_undo = from == to && status.cluster_id == cluster_id;
    let packages = state.plan_restore(from, dead).map_err(|_| missing())?;
    let (mut report, mut reader, bar) = (Report::default(), payloads.reader(), output::bar(None, "restoring"));
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for mut found in packages.filter(|found| is_undo || !found.details.conditional) {
        bar.inc(1);
        if found.is_superseded {
            report.skip("an unfinished or newer package in the backup has the unique key".to_owned(), found.package.id);
            continue;
        }
        if !is_undo {
            found.redirect(to);
        }
        let mut after = found.package.flow.iter().flat_map(|flow| &flow.after);
        found.details.conditional &=
            !after.any(|after| report.restored.contains(&(after.queue.clone(), after.id.clone())));
        let package =
            restored_package(found, &mut reader).context("cannot read a payload from the temporary directory")?;
        bytes += prost::Message::encoded_len(&package);
        batch.push(package);
        if batch.len() >= BATCH.0 || bytes >= BATCH.1 {
            report.send(client, to, std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
    }
    report.send(client, to, batch).await?;
    bar.finish_and_clear();
    if let letters @ 1.. = state.dead_letters_of(from)
        && dead
    {
        output::note(format_args!(
            "not included: {} in dead-letter queues; restore those with --queue",
            consent::packages(letters)
        ));
    }
    report.print()
}

/// Pauses the groups before their packages arrive, for the time that each had left.
async fn restore_pauses(client: &Client, state: &Machine, from: &str, to: &str) -> anyhow::Result<()> {
    if state.queue(from).is_ok_and(|queue| queue.paused) || state.pauses(from).resume.is_some() {
        output::note(format_args!("queue {from} was paused in the backup, but {to} is not; see `wharf queue pause`"));
    }
    let (groups, _) = state.groups(from, "", true, usize::MAX).unwrap_or_default();
    for group in groups {
        let left = group.resume.map(|end| Duration::from_millis(end.0.saturating_sub(state.wall().0).max(1)));
        client.pause_group(to, &group.key, left).await.with_context(|| {
            format!("cannot pause group {:?}; repeat the command to restore without the remaining pauses", group.key)
        })?;
    }
    Ok(())
}

#[derive(Default)]
struct Report {
    /// Queues and ids.
    restored: BTreeSet<(String, String)>,
    /// How many of them are dependents in other queues.
    elsewhere: usize,
    /// By reason: how many, and the first ids.
    skipped: BTreeMap<String, (usize, Vec<String>)>,
    rejected: usize,
    first_error: Option<Error>,
    /// The queues and keys of groups with a package that did not fit. Their later packages must not overtake it.
    stopped_groups: BTreeSet<(String, String)>,
}

impl Report {
    async fn send(&mut self, client: &Client, own_queue: &str, mut batch: Vec<RestoredPackage>) -> anyhow::Result<()> {
        let names = |restored: &RestoredPackage| {
            let names =
                restored.package.as_ref().map(|new| ((new.queue.clone(), new.group_key.clone()), new.id.clone()));
            names.unwrap_or_default()
        };
        self.rejected += batch.extract_if(.., |restored| self.stopped_groups.contains(&names(restored).0)).count();
        if batch.is_empty() {
            return Ok(());
        }
        let sent: Vec<_> = batch.iter().map(names).collect();
        let results = client
            .restore_packages_with_reasons(batch)
            .await
            .context("the restore is incomplete, and is safe to repeat")?;
        for (((queue, group), id), result) in sent.into_iter().zip(results) {
            match result {
                Ok(None) => {
                    self.elsewhere += usize::from(queue != own_queue);
                    self.restored.insert((queue, id));
                }
                Ok(Some(reason)) => self.skip(reason, if queue == own_queue { id } else { format!("{queue}={id}") }),
                Err(error) if queue != own_queue && error.is_not_found() => {
                    self.skip("in another queue, and that or a dependency is gone".to_owned(), format!("{queue}={id}"))
                }
                Err(error) => {
                    if error.retry_after().is_some() && !group.is_empty() {
                        self.stopped_groups.insert((queue, group));
                    }
                    self.rejected += 1;
                    self.first_error.get_or_insert(error);
                }
            }
        }
        Ok(())
    }

    fn skip(&mut self, reason: String, id: String) {
        let (count, examples) = self.skipped.entry(reason).or_default();
        *count += 1;
        examples.extend((*count <= EXAMPLES).then_some(id));
    }

    fn print(self) -> anyhow::Result<Exit> {
        let skipped: usize = self.skipped.values().map(|(count, _)| count).sum();
        output::line(format_args!("{} restored, {skipped} skipped, {} rejected", self.restored.len(), self.rejected))?;
        if self.elsewhere > 0 {
            output::line(format_args!("  {} restored as dependents in other queues", self.elsewhere))?;
        }
        for (reason, (count, examples)) in self.skipped {
            let more = if count > EXAMPLES { ", ..." } else { "" };
            output::line(format_args!("  {count} skipped ({reason}): {}{more}", examples.join(", ")))?;
        }
        self.first_error.map_or(Ok(Exit::Ok), |error| {
            Err(anyhow::Error::new(error).context("some packages were rejected; the first"))
        })
    }
}
