//! `wharf retry`: requeues dead packages and dead letters, or ends a backoff.

use std::path::{Path, PathBuf};

use clap::Args;
use wharf_client::selection::{Action, Condition, Filter, PackageFilter};
use wharf_client::{self as client, Client, Package, State};

use crate::exit::{Exit, Failure, usage};
use crate::input::args::{self, Output};
use crate::input::consent::Consent;
use crate::input::filter::FilterFlags;
use crate::input::value;
use crate::output::{self, Format, rows};
use crate::tools::job_record::show_record;
use crate::tools::packages;
use crate::tools::selection::{change, current_copies, is_narrowed, of_queue, origin_of};

/// Make dead packages READY again and reset their attempts, or end a backoff with --now.
#[derive(Args, Debug)]
#[command(after_help = "\
A dead letter returns to its origin queue. With several ids or with filters, it asks for
confirmation unless you pass --yes, and prints the number of packages.

Examples:
  wharf retry jobs 0190a…
  wharf retry orders order-7 --from-step quote
  wharf retry orders order-7 --file corrected.json
  wharf retry --origin jobs --error 'HTTP 503' --failed-since 2h
  wharf retry jobs --now                       every package that is in a backoff
  wharf retry jobs --now --state scheduled     also the delayed and snoozed ones")]
pub struct Retry {
    /// Package ids.
    #[arg(index = 2, value_name = "ID", conflicts_with_all = ["id", "all"])]
    ids: Vec<String>,
    /// End the wait of SCHEDULED packages. Implies --retrying, unless you pass ids, --state or --suspended.
    #[arg(long, conflicts_with_all = ["if_revision", "dead"])]
    now: bool,
    /// Retry every dead package. Required without ids, filters or --now.
    #[arg(long)]
    all: bool,
    /// Forget this durable step and the later ones, so that they run again with new idempotency keys. Needs one ID.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["now", "all", "if_revision", "dry_run"], value_parser = args::key)]
    from_step: Option<String>,
    /// Replace the payload with this text. Needs one ID, and the permission read-payload.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["file", "now", "all", "from_step", "dry_run"])]
    payload: Option<String>,
    /// Replace the payload with the content of this file, or - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["now", "all", "from_step", "dry_run"])]
    file: Option<PathBuf>,
    /// Fail unless the package is at this revision.
    #[arg(long, value_name = "REVISION", conflicts_with = "dry_run")]
    if_revision: Option<u64>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterFlags,
}

impl Retry {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let mut filter = self.filter.build()?;
        if let [id] = self.ids.as_slice()
            && filter == of_queue(&filter.queue)
            && !self.consent.dry_run
        {
            if let Some(step) = &self.from_step {
                return from_step(client, &filter.queue, id, step, self.output.output).await;
            }
            let package = match read_correction(self.payload.as_deref(), self.file.as_deref())? {
                Some(payload) => {
                    // The package keeps its content type. If it cannot be read, the retry reports why.
                    let stored = client.get_package(&filter.queue, id).await.unwrap_or_default();
                    let payload = value::checked(payload, &stored.content_type);
                    let payload = payload.map_err(|why| usage(format!("the payload {why}")))?;
                    client.retry_job(&filter.queue, id, Some(payload.into()), self.if_revision).await?
                }
                None if self.now => run_now(client, &filter.queue, id).await?,
                None => retry(client, &filter.queue, id, self.if_revision).await?,
            };
            show_record(client, self.output.output, package, rows::Package::from).await?;
            return Ok(Exit::Ok);
        }
        if self.from_step.is_some() {
            return Err(usage("--from-step needs one ID and no filters").next("wharf retry --help").into());
        }
        if self.payload.is_some() || self.file.is_some() {
            return Err(usage("a new payload needs one ID and no filters").next("wharf retry --help").into());
        }
        filter.ids.extend(self.ids);
        if !self.now && !filter.ids.is_empty() && !filter.queue.is_empty() && filter.origin_queue.is_empty() {
            check_unambiguous(client, &filter).await?;
        }
        if self.now && filter.ids.is_empty() && filter.states.is_empty() && filter.conditions.is_empty() {
            filter.push_conditions(Condition::Retrying);
        }
        if !self.all && !is_narrowed(&filter) {
            return Err(usage("an ID, a filter, --now or --all is required").next("wharf retry --help").into());
        }
        if self.if_revision.is_some() {
            return Err(usage("--if-revision needs one ID and no filters; use --max-revision").into());
        }
        change(client, &filter, if self.now { Action::RunNow } else { Action::Retry }, self.consent, self.output.output)
            .await
    }
}

fn read_correction(text: Option<&str>, file: Option<&Path>) -> anyhow::Result<Option<Vec<u8>>> {
    if text.is_none() && file.is_none() {
        return Ok(None);
    }
    let payload = value::Source { argument: None, text, file }.read()?;
    // A pipeline that has failed must not erase the only copy of a payload.
    if payload.is_empty() && file.is_some() {
        return Err(usage("--file is empty; for an empty payload, pass --payload ''").into());
    }
    Ok(Some(payload))
}

async fn from_step(client: &Client, queue: &str, id: &str, step: &str, format: Format) -> anyhow::Result<Exit> {
    let forgotten = client.retry_from_step(queue, id, step).await?;
    match format {
        Format::Table => output::note(format_args!("{queue}/{id} runs again from step {step} ({forgotten} forgotten)")),
        _ => output::object(&serde_json::json!({"queue": queue, "id": id, "step": step, "forgotten": forgotten}))?,
    }
    Ok(Exit::Ok)
}

/// A dead letter that died again can run in either queue. `wharf retry QUEUE ID` keeps it there, but a filter sends it back.
async fn check_unambiguous(client: &Client, filter: &PackageFilter) -> anyhow::Result<()> {
    let mut search =
        client.search_packages(&Filter::from(filter.clone()).states([State::Dead]).conditions([Condition::Dead]));
    while let Some(page) = search.page().await? {
        if let Some(found) = page.into_iter().find(|found| !found.origin_queue.is_empty()) {
            let (Package { queue, id, .. }, origin) = (found.package.unwrap_or_default(), found.origin_queue);
            let here = output::package_command("retry", &queue, &id, &[]);
            let message = format!("{queue}/{id} is a dead letter from {origin} that has also died in {queue}");
            return Err(usage(message)
                .next(format!("add `--origin {origin}` to send it back, or run it in {queue} with: {here}"))
                .into());
        }
    }
    Ok(())
}

/// Returns whether the package was changed.
async fn change_one(client: &Client, filter: &Filter, action: Action) -> Result<bool, client::Error> {
    let mut report = client.change_packages(filter, &action).await?;
    report.reasons.pop().map_or(Ok(report.count > 0), |(_, error)| Err(error))
}

async fn run_now(client: &Client, queue: &str, id: &str) -> anyhow::Result<Package> {
    match packages::to_retry(client, queue, id).await?.filter(|job| packages::has_moved(job, queue, id)) {
        Some(job) if job.state == State::Dead || job.current.create_time.is_none() => {
            retry(client, queue, id, None).await
        }
        Some(job) => run_record_now(client, &job.current.queue, &job.current.id).await,
        None => run_record_now(client, queue, id).await,
    }
}

async fn run_record_now(client: &Client, queue: &str, id: &str) -> anyhow::Result<Package> {
    let is_changed = change_one(client, &Filter::queue(queue).ids([id]), Action::RunNow).await?;
    let package = client.get_package(queue, id).await?;
    match package.state() {
        _ if is_changed => Ok(package),
        State::Ready | State::Leased => {
            output::note(format_args!("{queue}/{id} is already {}", rows::state(package.state())));
            Ok(package)
        }
        State::Dead => retry(client, queue, id, Some(package.revision)).await,
        state => {
            let message = format!("{queue}/{id} is {}, and has no backoff or delay to end", rows::state(state));
            Err(Failure::new(Exit::Failed, message).next(output::package_command("explain", queue, id, &[])).into())
        }
    }
}

async fn retry(client: &Client, queue: &str, id: &str, if_revision: Option<u64>) -> anyhow::Result<Package> {
    let refusal = match client.retry_package(queue, id, if_revision).await {
        Err(error) if matches!(error.reason(), "NOT_DEAD" | "ALREADY_FINISHED" | "PACKAGE_NOT_FOUND") => error,
        result => return Ok(result?),
    };
    let named = match client.get_package(queue, id).await {
        Err(error) if error.is_not_found() => None,
        result => Some(result?),
    };
    if if_revision.is_some() && if_revision != named.as_ref().map(|package| package.revision) {
        return Err(refusal.into());
    }
    // A dead letter from version 0.1 is found only by its labels.
    let job = packages::to_retry(client, queue, id).await?;
    if let Some(job) = job.clone() {
        if job.stranded {
            let message = format!("{queue}/{id} returns when its dead dependency is retried (NOT_DEAD)");
            return Err(Failure::new(Exit::Failed, message)
                .next(output::package_command("explain", queue, id, &[]))
                .into());
        }
        if job.current.queue != queue || job.current.id != id {
            return retry_copy(client, queue, id, job).await;
        }
    }
    match dead_letter(client, queue, id, named.as_ref()).await? {
        Some(letter) if letter.queue != queue && origin_of(&letter) != queue => {
            let message = format!("{queue}/{id} was moved, and last died in {} (NOT_DEAD)", origin_of(&letter));
            Err(Failure::new(Exit::Failed, message)
                .next(output::package_command("explain", &letter.queue, &letter.id, &[]))
                .into())
        }
        Some(letter) => send_back(client, letter).await,
        None if named.as_ref().is_some_and(|package| package.state() == State::Scheduled) => {
            let next = output::package_command("retry", queue, id, &["--now"]);
            Err(Failure::new(Exit::Failed, refusal.to_string()).next(next).into())
        }
        None if named.as_ref().is_some_and(|package| !package.moved_to.is_empty()) => {
            let message = format!(
                "{queue}/{id} was moved, and its copy is no longer a dead letter, or you may not read it (NOT_DEAD)"
            );
            Err(Failure::new(Exit::Failed, message).next(format!("wharf list --origin {queue} --newest-first")).into())
        }
        // The refusal was about a removed record, not about its job.
        None => match job.filter(|job| {
            refusal.reason() != "NOT_DEAD"
                && (refusal.is_not_found() || matches!(job.state, State::Ready | State::Leased))
        }) {
            Some(job) => {
                let message = format!(
                    "{queue}/{id} is {}, and has no dead letter that you can read ({})",
                    rows::state(job.state),
                    refusal.reason()
                );
                Err(Failure::new(crate::exit::of_client(&refusal), message)
                    .next(output::package_command("explain", queue, id, &[]))
                    .into())
            }
            None => Err(refusal.into()),
        },
    }
}

/// Retries a job that has moved. Unlike `retry_job`, this also works during an upgrade.
async fn retry_copy(client: &Client, queue: &str, id: &str, job: client::Job) -> anyhow::Result<Package> {
    let client::Job { current, state, retriable, .. } = job;
    if !retriable {
        let why = if state == State::Dead {
            "no waiting dead letter is known to belong to it".to_owned()
        } else {
            format!("is {}", rows::state(state))
        };
        let next = output::package_command("explain", queue, id, &[]);
        return Err(Failure::new(Exit::Failed, format!("{queue}/{id} was moved, and {why} (NOT_DEAD)"))
            .next(next)
            .into());
    }
    match current.labels.contains_key("wharf.attempts") {
        // In a chain of dead-letter queues, `send_back` would go back only one step.
        true if origin_of(&current) != queue => Ok(client.retry_job(queue, id, None, Some(current.revision)).await?),
        true => send_back(client, current).await,
        false => Ok(client.retry_package(&current.queue, &current.id, Some(current.revision)).await?),
    }
}

/// The dead letter that the named package is, or was moved to.
async fn dead_letter(
    client: &Client,
    queue: &str,
    id: &str,
    named: Option<&Package>,
) -> Result<Option<Package>, client::Error> {
    if named.is_none_or(|package| package.revision == 0 || !package.moved_to.is_empty()) {
        return Ok(current_copies(client, queue, &[id.to_owned()], true).await?.remove(id));
    }
    let found = client.search_packages(&Filter::queue(queue).ids([id]).conditions([Condition::Dead])).page().await?;
    Ok(found.into_iter().flatten().filter(|found| !found.origin_queue.is_empty()).find_map(|found| found.package))
}

/// Returns the package in its origin queue, where it keeps the dead letter's id unless it has steps, a parent or dependents.
async fn send_back(client: &Client, letter: Package) -> anyhow::Result<Package> {
    let filter = Filter::queue(&letter.queue).ids([&letter.id]).max_revision(letter.revision);
    if !change_one(client, &filter, Action::Retry).await? {
        let message = format!("the dead letter {}/{} has changed meanwhile", letter.queue, letter.id);
        return Err(Failure::new(Exit::Failed, message)
            .next(output::package_command("get", &letter.queue, &letter.id, &[]))
            .into());
    }
    let queue = letter.labels.get("wharf.origin-queue").cloned().unwrap_or_default();
    let moved_to =
        client.get_package(&letter.queue, &letter.id).await.map(|record| record.moved_to).unwrap_or_default();
    let id = moved_to.strip_prefix(&format!("{queue}/")).unwrap_or(&letter.id).to_owned();
    output::note(format_args!("the dead letter {}/{} is now {queue}/{id}", letter.queue, letter.id));
    // The retry has succeeded, even if the caller cannot read that queue.
    let returned = client.get_package(&queue, &id).await;
    Ok(returned.unwrap_or_else(|_| Package { queue, id, state: State::Ready.into(), ..Default::default() }))
}
