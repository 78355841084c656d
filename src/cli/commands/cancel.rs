//! `wharf cancel`: cancels unfinished packages, by id or by filter.

use std::time::Duration;

use clap::Args;
use wharf_client::selection::{Action, Filter, PackageFilter};
use wharf_client::{Client, Error, Package, State};

use crate::exit::{self, Exit, Failure, usage};
use crate::input::args::{self, Output};
use crate::input::consent::{self, Consent};
use crate::input::filter::FilterFlags;
use crate::output::{self, rows};
use crate::tools::packages;
use crate::tools::selection::{
    ALSO_CANCELS, change, is_narrowed, note_skipped_undos, note_stranded_by_cancel, of_queue,
};

/// Cancel jobs and their children. A job that has undos is rolled back, even if it is dead.
#[derive(Args, Debug)]
#[command(after_help = "\
It does not wait for a rollback or a clean-up. A job without undos or children ends at once, and the
worker that is running it is asked to stop.

With several ids or with filters, it asks for confirmation unless you pass --yes. With filters, it
prints the number of packages, and takes dead jobs only with --dead.

Examples:
  wharf cancel jobs 0190a… --reason 'ordered twice'
  wharf cancel jobs 0190a… 0190b… --dry-run
  wharf cancel orders order-7 --graceful --deadline 5m
  wharf cancel orders --label event=concert
  wharf cancel --origin orders --dead
  wharf cancel jobs --kind mail --since 10m")]
pub struct Cancel {
    /// Package ids.
    #[arg(index = 2, value_name = "ID", conflicts_with_all = ["id", "all"])]
    ids: Vec<String>,
    /// Cancel every unfinished package. Required without ids or filters.
    #[arg(long)]
    all: bool,
    /// Reason to record with the package.
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Let handlers without undos clean up too, and let running children finish.
    #[arg(long, conflicts_with = "if_revision")]
    graceful: bool,
    /// End the jobs and their children at once, without running their undos.
    #[arg(long, conflicts_with = "graceful")]
    force: bool,
    /// With --graceful: cancel by force after this long, unless a rollback has started [default: 10m]
    #[arg(long, requires = "graceful", value_name = "DURATION", value_parser = args::duration)]
    deadline: Option<Duration>,
    /// Fail unless the package is at this revision.
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterFlags,
}

impl Cancel {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let Self { ids, all, reason, graceful, force, deadline, if_revision, consent, output, filter } = self;
        let mut filter = filter.build()?;
        let action = match (graceful, force) {
            (true, _) => Action::CancelGracefully(reason.clone(), deadline),
            (_, true) => Action::CancelByForce(reason.clone()),
            _ => Action::Cancel(reason.clone()),
        };
        if !ids.is_empty() && filter == of_queue(&filter.queue) {
            return ById { queue: filter.queue, ids, reason, action, if_revision, consent, output }.run(client).await;
        }
        filter.ids.extend(ids);
        if !all && !is_narrowed(&filter) {
            return Err(usage("an ID, a filter or --all is required").next("wharf cancel --help").into());
        }
        if if_revision.is_some() {
            return Err(usage("--if-revision needs an ID and no filters; use --max-revision").into());
        }
        change(client, &filter, action, consent, output.output).await
    }
}

/// Cancels named packages, and prints each.
struct ById {
    queue: String,
    ids: Vec<String>,
    reason: String,
    action: Action,
    if_revision: Option<u64>,
    consent: Consent,
    output: Output,
}

impl ById {
    async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let filter = PackageFilter { ids: self.ids.clone(), ..of_queue(&self.queue) };
        note_skipped_undos(client, &filter, &self.action).await;
        if self.consent.dry_run || self.ids.len() > 1 {
            note_stranded_by_cancel(client, filter).await;
        }
        if self.consent.dry_run {
            return self.show(client).await;
        }
        let [id] = self.ids.as_slice() else { return self.many(client).await };
        let package = self.cancel(client, id).await?;
        if package.state() == State::Cancelled && package.labels.contains_key("wharf.attempts") {
            output::note(
                "this was a dead letter: any stranded packages that depend on its job have lost their payloads",
            );
        }
        output::one(self.output.output, &rows::Package::by_id(package))?;
        Ok(Exit::Ok)
    }

    /// Cancels the job's current record. A dead job with nothing to clean up has finished, so its dead letter stays.
    async fn cancel(&self, client: &Client, id: &str) -> Result<Package, Error> {
        let result = self.cancel_record(client, &self.queue, id).await;
        let may_have_moved = match &result {
            Ok(package) => !package.moved_to.is_empty(),
            Err(error) => matches!(error.reason(), "ALREADY_FINISHED" | "PACKAGE_NOT_FOUND" | "REVISION_MISMATCH"),
        };
        if may_have_moved
            && let Some(job) = packages::moved(client, &self.queue, id).await?
            && job.current.create_time.is_some()
            && !packages::has_unknown_outcome(&job.current)
        {
            let Package { queue, id, .. } = &job.current;
            // The server applies a revision to the named record, but `wharf get` shows that of the current one.
            if result.is_err() && self.if_revision.is_some() && job.state != State::Dead {
                return self.cancel_record(client, queue, id).await;
            }
            output::note(format_args!("the job is {}, and is stored as {queue}/{id}", rows::state(job.state)));
        }
        result
    }

    async fn cancel_record(&self, client: &Client, queue: &str, id: &str) -> Result<Package, Error> {
        let package = match self.action {
            Action::CancelGracefully(_, deadline) => {
                client.cancel_gracefully(queue, id, &self.reason, deadline).await?
            }
            Action::CancelByForce(_) => client.cancel_by_force(queue, id, &self.reason, self.if_revision).await?,
            _ => client.cancel_package(queue, id, &self.reason, self.if_revision).await?,
        };
        let is_dead = package.state() == State::Dead || package.labels.contains_key("wharf.attempts");
        match package.state() {
            State::Cancelled => {}
            _ if is_dead => {
                output::note(format_args!("{queue}/{id} will be rolled back once it can return to its queue"))
            }
            _ => output::note(format_args!("{queue}/{id} will be cancelled once its handler has cleaned up")),
        }
        Ok(package)
    }

    /// For `--dry-run`: prints the packages that would be cancelled.
    async fn show(&self, client: &Client) -> anyhow::Result<Exit> {
        let mut found = Vec::new();
        for id in &self.ids {
            let job = client.get_job(&self.queue, id).await?;
            let package = match packages::has_moved(&job, &self.queue, id) {
                true => Package { state: job.state.into(), ..job.current },
                false => job.current,
            };
            match package.state() {
                State::Scheduled | State::Ready | State::Leased => found.push(rows::Package::by_id(package)),
                State::Dead if self.rolls_back_dead(client, &package).await => {
                    found.push(rows::Package::by_id(package))
                }
                _ if packages::has_unknown_outcome(&package) => packages::note_unknown_outcome(&package),
                state => output::note(format_args!("{id} is already {}", rows::state(state))),
            }
        }
        output::list(self.output.output, &found)?;
        output::note(format_args!("{} would be cancelled", consent::packages(found.len() as u64)));
        Ok(Exit::Ok)
    }

    async fn rolls_back_dead(&self, client: &Client, record: &Package) -> bool {
        let filter = Filter::queue(&record.queue).ids([&record.id]);
        client.preview_change(&filter, &self.action).await.is_ok_and(|counted| counted.count > 0)
    }

    /// Cancels several packages. A failure for one does not stop the others.
    async fn many(&self, client: &Client) -> anyhow::Result<Exit> {
        self.consent.ask(&format!(
            "cancel {} in queue {}{ALSO_CANCELS}",
            consent::packages(self.ids.len() as u64),
            self.queue
        ))?;
        let mut cancelled = Vec::new();
        let mut refused = None;
        for id in &self.ids {
            match self.cancel(client, id).await {
                Ok(package) => cancelled.push(rows::Package::by_id(package)),
                Err(error) => {
                    output::note(format_args!("{id}: {error}"));
                    refused.get_or_insert(error);
                }
            }
        }
        output::list(self.output.output, &cancelled)?;
        let Some(first) = refused else { return Ok(Exit::Ok) };
        let message = format!("{} of {} packages were not cancelled", self.ids.len() - cancelled.len(), self.ids.len());
        Err(Failure::new(exit::of_client(&first), message).next(format!("wharf list {}", self.queue)).into())
    }
}
