//! `wharf backup restore --queue`.

use anyhow::Context;
use wharf_base::types::limits;
use wharf_client::Client;
use wharf_machine::Machine;
use wharf_server::api::to_restore;
use wharf_storage::payloads::PayloadFiles;

use crate::exit::{Exit, Failure};
use crate::output;

/// Packages and payload bytes per request. One package may be larger.
const BATCH: (usize, usize) = (limits::MAX_PACKAGES_A_SUBMIT / 2, 1 << 20);

pub async fn restore(
    client: &Client,
    (state, payloads): (&Machine, &PayloadFiles),
    from: &str,
    to: &str,
    dead: bool,
) -> anyhow::Result<Exit> {
    let missing =
        || Failure::new(Exit::NotFound, format!("the backup has no queue `{from}`")).next("wharf backup verify FILE");
    let (settings, packages) = to_restore(state, payloads, from, dead).ok_or_else(missing)?;
    match client.get_queue(to).await {
        Err(error) if error.is_not_found() => {
            client.create_queue(to, settings).await.with_context(|| format!("cannot create queue `{to}`"))?;
            output::note(format_args!("created queue {to} with the settings from the backup"));
        }
        found => drop(found?),
    }
    let (mut packages, bar) = (packages.peekable(), output::bar(None, "restoring"));
    let (mut restored, mut skipped, mut rejected, mut first_error) = (0, 0, 0, None);
    while packages.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = packages.next_if(|_| batch.len() < BATCH.0 && bytes < BATCH.1) {
            let mut next = next.context("cannot read a payload from the temporary directory")?;
            let package = next.package.get_or_insert_default();
            to.clone_into(&mut package.queue);
            package
                .after
                .iter_mut()
                .filter(|after| after.queue == from)
                .for_each(|after| to.clone_into(&mut after.queue));
            bytes += prost::Message::encoded_len(&next);
            batch.push(next);
        }
        bar.inc(batch.len() as u64);
        for result in
            client.restore_packages(batch).await.context("the restore is incomplete, and is safe to repeat")?
        {
            match result {
                Ok(true) => restored += 1,
                Ok(false) => skipped += 1,
                Err(error) => (rejected, _) = (rejected + 1, first_error.get_or_insert(error)),
            }
        }
    }
    bar.finish_and_clear();
    output::line(format_args!(
        "{restored} restored, {skipped} skipped (still there or completed), {rejected} rejected"
    ))?;
    first_error
        .map_or(Ok(Exit::Ok), |error| Err(anyhow::Error::new(error).context("some packages were rejected; the first")))
}
