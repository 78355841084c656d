//! Finds the dead letters and redriven copies of a queue's packages.

use std::collections::{BTreeMap, BTreeSet};

use wharf_client::selection::{Condition, Filter, PackageFilter};
use wharf_client::{Client, Error, Package, State};

use crate::input::consent;
use crate::output;
use crate::tools::packages;

fn can_match_dead(filter: &PackageFilter) -> bool {
    let allows = |values: &[i32], dead: i32| values.is_empty() || values.contains(&dead);
    [Condition::Dead, Condition::FailedRollback].into_iter().any(|dead| allows(&filter.conditions, dead.into()))
        && allows(&filter.states, State::Dead.into())
}

/// Warns that removing dead jobs also affects their dependents, which can be in any queue.
pub async fn note_stranded(client: &Client, filter: &PackageFilter) {
    let dead = PackageFilter { conditions: vec![Condition::Dead.into()], ..filter.clone() };
    if (filter.conditions.is_empty() || filter.conditions.contains(&Condition::Dead.into()))
        && client.count_packages(&dead.into()).await.is_ok_and(|counted| counted.count > 0)
        && let Ok(queues) = client.list_queues("").await
        && let count @ 1.. =
            queues.iter().filter_map(|queue| queue.stats.as_ref()).map(|stats| stats.stranded).sum::<u64>()
    {
        output::note(format_args!(
            "{} stranded in all queues: any that depend on these dead jobs lose their payloads; see `wharf list \
             --all-queues --stranded`",
            consent::packages(count)
        ));
    }
}

/// As [`note_stranded`]. Of the dead jobs, a cancellation takes only the dead letters that wait in the named queue.
pub async fn note_stranded_by_cancel(client: &Client, mut filter: PackageFilter) {
    let waiting = [State::Scheduled, State::Ready].map(i32::from).into_iter();
    filter.states = waiting.filter(|state| filter.states.is_empty() || filter.states.contains(state)).collect();
    if !filter.queue.is_empty() && !filter.states.is_empty() {
        note_stranded(client, &filter).await;
    }
}

/// The dead-letter queue of `origin`, if the filter can match dead packages.
async fn dead_letter_queue(client: &Client, origin: &str, filter: &PackageFilter) -> Option<String> {
    if origin.is_empty() || !can_match_dead(filter) {
        return None;
    }
    Some(client.get_queue(origin).await.ok()?.settings?.dead_letter_queue).filter(|queue| !queue.is_empty())
}

/// Selects the dead letters that the filter misses only because they have left its queue.
pub async fn dead_letters(client: &Client, filter: &PackageFilter) -> Option<PackageFilter> {
    if !filter.origin_queue.is_empty() {
        return None;
    }
    let queue = dead_letter_queue(client, &filter.queue, filter).await?;
    let only_rollbacks = filter.conditions().eq([Condition::FailedRollback]);
    let condition = if only_rollbacks { Condition::FailedRollback } else { Condition::Dead };
    let (origin_queue, conditions) = (filter.queue.clone(), vec![condition.into()]);
    Some(PackageFilter { queue, origin_queue, conditions, states: Vec::new(), ..filter.clone() })
}

/// Reports dead letters that the filter leaves out, or that the caller may not read.
pub async fn note_dead_letters(client: &Client, filter: &PackageFilter) {
    let note_denial = |queue: &str, error: Error| {
        if error.code() == tonic::Code::PermissionDenied {
            output::note(format_args!("not included: the dead-letter queue {queue}, which needs `read:{queue}`"));
        }
    };
    if let Some(letters) = dead_letters(client, filter).await {
        let (queue, origin) = (&letters.queue, &letters.origin_queue);
        match client.count_packages(&letters.clone().into()).await.map(|counted| counted.count) {
            Ok(0) => {}
            Ok(count) => output::note(format_args!(
                "not included: {} in the dead-letter queue {queue}; use `--origin {origin} --dead` in place of `{origin}`",
                consent::packages(count)
            )),
            Err(error) => note_denial(queue, error),
        }
    } else if filter.queue.is_empty()
        && let Some(queue) = dead_letter_queue(client, &filter.origin_queue, filter).await
        && let Err(error) = client.search_packages(&Filter::queue(&queue)).page_size(1).page().await
    {
        note_denial(&queue, error);
    }
}

/// Reports the selected records whose jobs continued as copies that the selection leaves out.
pub async fn note_moved(client: &Client, filter: &PackageFilter) -> Result<(), Error> {
    for Package { id, moved_to, .. } in
        search(client, &filter.clone().into(), |record| !record.moved_to.is_empty()).await?
    {
        output::note(format_args!("{id} was moved to {moved_to}; its id selects only the record that it left"));
    }
    Ok(())
}

/// The current records of the jobs among these that have moved, by the given id: those that are `dead`, or the others.
pub async fn current_copies(
    client: &Client,
    queue: &str,
    ids: &[String],
    dead: bool,
) -> Result<BTreeMap<String, Package>, Error> {
    let (mut search, mut copied) = (client.search_packages(&Filter::all_queues().ids(ids)), BTreeSet::new());
    while let Some(page) = search.page().await? {
        copied.extend(
            page.into_iter().filter_map(|found| found.original).filter(|job| job.queue == queue).map(|job| job.id),
        );
    }
    let (copied, others): (Vec<_>, Vec<_>) = ids.iter().cloned().partition(|id| copied.contains(id));
    let mut copies = if dead && !others.is_empty() { follow(client, queue, &others).await? } else { BTreeMap::new() };
    for id in copied {
        let job = if dead {
            let job = packages::to_retry(client, queue, &id).await?;
            job.filter(|job| job.retriable && packages::has_moved(job, queue, &id))
        } else {
            let job = packages::moved(client, queue, &id).await?;
            job.filter(|job| job.state != State::Dead && job.current.create_time.is_some())
        };
        copies.extend(job.map(|job| (id, Package { payload: Default::default(), ..job.current })));
    }
    Ok(copies)
}

/// The queue under which a filter finds a copy.
pub fn origin_of(copy: &Package) -> &String {
    copy.labels.get("wharf.origin-queue").filter(|_| copy.labels.contains_key("wharf.attempts")).unwrap_or(&copy.queue)
}

/// Reports a dead letter that a filter would send to another queue than the one in which the user named its job.
pub fn is_retried_in_bulk(queue: &str, id: &str, copy: &Package) -> bool {
    let origin = origin_of(copy);
    let is_included = origin == queue || *origin == copy.queue;
    if !is_included {
        let alone = output::package_command("retry", queue, id, &[]);
        output::note(format_args!("not included: {id}, which last died in {origin}; retry it alone with: {alone}"));
    }
    is_included
}

/// Each death appends `#FENCE` to the id.
fn is_copy_of(id: &str, original: &str) -> bool {
    id.strip_prefix(original).is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
}

/// The dead letters to which these packages were moved, by the given id. It goes by their labels, for servers and
/// letters that predate job identities.
async fn follow(client: &Client, queue: &str, ids: &[String]) -> Result<BTreeMap<String, Package>, Error> {
    let of_origin = || Filter::all_queues().origin_queue(queue).conditions([Condition::Dead]);
    let letters = search(client, &of_origin().ids(ids), |letter| letter.queue != queue).await?;
    // Each id needs a search of its own, because it can look like that of another job's copy.
    let letters_of = async |id: &str| search(client, &of_origin().ids([id]), |letter| letter.queue != queue).await;
    let mut followed = BTreeMap::new();
    for record in search(client, &Filter::queue(queue).ids(ids), |record| !record.moved_to.is_empty()).await? {
        let descends = |letter: &&Package| is_copy_of(&format!("{}/{}", letter.queue, letter.id), &record.moved_to);
        let letter = match last_copy(client, record.clone()).await? {
            Some(copy) => Some(copy).filter(is_waiting_letter),
            None if !letters.iter().any(|letter| descends(&letter)) => None,
            None => letters_of(&record.id).await?.iter().find(descends).cloned(),
        };
        followed.extend(letter.map(|letter| (record.id, letter)));
    }
    for id in ids {
        let may_have_had_id =
            |letter: &Package| is_copy_of(&letter.id, id) || letter.labels.get("wharf.origin-id") == Some(id);
        if followed.contains_key(id) || !letters.iter().any(may_have_had_id) {
            continue;
        }
        // An earlier package with the same id may have left a dead letter too.
        let is_own = match client.get_package(queue, id).await {
            Err(error) if error.is_not_found() => true,
            Err(error) => return Err(error),
            // Of a removed package, only the state is known.
            Ok(named) => named.revision == 0 && named.state() == State::Dead,
        };
        if is_own {
            followed.extend(letters_of(id).await?.into_iter().find(may_have_had_id).map(|newest| (id.clone(), newest)));
        }
    }
    Ok(followed)
}

fn is_waiting_letter(copy: &Package) -> bool {
    *origin_of(copy) != copy.queue && matches!(copy.state(), State::Ready | State::Scheduled | State::Dead)
}

/// Follows `moved_to`, the only link that version 0.1 left. None: a record on the way is gone or unreadable.
async fn last_copy(client: &Client, mut record: Package) -> Result<Option<Package>, Error> {
    let mut visited = BTreeSet::new();
    while !record.moved_to.is_empty() {
        match next_copy(client, &record).await? {
            Some(copy) if visited.insert(record.moved_to.clone()) => record = copy,
            _ => return Ok(None),
        }
    }
    Ok(Some(record))
}

async fn next_copy(client: &Client, record: &Package) -> Result<Option<Package>, Error> {
    use tonic::Code::{InvalidArgument, NotFound, PermissionDenied};

    let moved_to = &record.moved_to;
    // A package that was created after the move has only reused the id.
    let is_copy = |copy: &Package| {
        copy.create_time
            .zip(record.finish_time)
            .is_some_and(|(created, moved)| (created.seconds, created.nanos) <= (moved.seconds, moved.nanos))
    };
    // A queue's name can contain a slash.
    for (at, _) in moved_to.match_indices('/').take(2) {
        match search(client, &Filter::queue(&moved_to[..at]).ids([&moved_to[at + 1..]]), is_copy).await {
            Ok(mut found) if !found.is_empty() => return Ok(found.pop()),
            Err(error) if !matches!(error.code(), InvalidArgument | NotFound | PermissionDenied) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// The matches that are wanted, newest first.
pub async fn search(
    client: &Client,
    filter: &Filter,
    is_wanted: impl Fn(&Package) -> bool,
) -> Result<Vec<Package>, Error> {
    let (mut search, mut packages) = (client.search_packages(filter).newest_first(), Vec::new());
    while let Some(page) = search.page().await? {
        packages.extend(page.into_iter().filter_map(|found| found.package).filter(&is_wanted));
    }
    Ok(packages)
}
