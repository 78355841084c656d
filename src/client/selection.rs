//! Lists, counts and changes the packages that match a [`Filter`].
//!
//! # Examples
//!
//! ```no_run
//! use wharf_client::selection::{Action, Condition, Filter};
//!
//! # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
//! let filter = Filter::all_queues().conditions([Condition::Dead]).error_contains("HTTP 503");
//! let mut search = client.search_packages(&filter).newest_first();
//! while let Some(page) = search.page().await? {
//!     page.iter().for_each(|found| println!("{}", found.error));
//! }
//! let counted = client.count_packages(&filter).await?;
//! let report = client.change_packages(&counted.filter, &Action::Retry).await?;
//! println!("retried {} of {}", report.count, counted.count);
//! # Ok(()) }
//! ```

use std::time::Duration;
use wharf_base::proto::durations::duration;

use wharf_base::proto::Unary;
pub use wharf_base::proto::v1::package_filter::Condition;
use wharf_base::proto::v1::{
    ChangePackagesRequest, CountPackagesRequest, GroupFailuresRequest, SearchPackagesRequest, SkippedPackage,
    change_packages_request,
};
pub use wharf_base::proto::v1::{
    FoundPackage, GroupFailuresResponse as FailureGroups, PackageFilter, SelectedFailures,
};
use wharf_base::types::limits;

use super::call::Repeat;
pub use super::filter::Filter;
use super::{Client, Error, PackageRef};

const MAX_REASONS: usize = 10;

/// What to do with the selected packages. An action ignores those to which it does not apply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Makes DEAD packages READY, and returns dead letters to their origin queues.
    Retry,
    /// Ends the backoff, delay or snooze of SCHEDULED packages.
    RunNow,
    /// Cancels packages as [`Client::cancel_package`] does, with this reason. It takes dead jobs that can be rolled back only if the
    /// filter names their ids or their condition.
    Cancel(String),
    /// Removes packages that are not LEASED. It skips the jobs that have pending undos, or whose descendants do.
    Purge,
    /// Delivers suspended packages again, so that new code can change what they wait for.
    Wake,
    /// Like `Cancel`, as [`Client::cancel_gracefully`] does, with this reason and deadline.
    CancelGracefully(String, Option<Duration>),
    /// Cancels unfinished packages as [`Client::cancel_by_force`] does, with this reason.
    CancelByForce(String),
    /// Like `Purge`, but skips no job, and ends the children by force.
    PurgeByForce,
}

impl Action {
    fn request(&self, filter: &Filter) -> Result<ChangePackagesRequest, Error> {
        use change_packages_request::Action as Wire;
        let (action, reason) = match self {
            Self::Retry => (Wire::Retry, ""),
            Self::Wake => (Wire::Wake, ""),
            Self::RunNow => (Wire::RunNow, ""),
            Self::Cancel(reason) | Self::CancelByForce(reason) => (Wire::Cancel, reason.as_str()),
            Self::CancelGracefully(reason, _) => (Wire::CancelGracefully, reason.as_str()),
            Self::Purge | Self::PurgeByForce => (Wire::Purge, ""),
        };
        let deadline = if let Self::CancelGracefully(_, deadline) = self { deadline.map(duration) } else { None };
        let filter = Some(filter.message()?);
        Ok(ChangePackagesRequest {
            filter,
            action: action.into(),
            reason: reason.to_owned(),
            deadline,
            force: matches!(self, Self::CancelByForce(_) | Self::PurgeByForce),
            ..Default::default()
        })
    }
}

/// The result of a count.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Counted {
    /// Number of packages.
    pub count: u64,
    /// Selects only the packages that were counted.
    pub filter: Filter,
    /// The `max_revision` of `filter`.
    pub revision: u64,
    /// In a preview, the number of further matches that the action would skip.
    pub skipped: u64,
    /// Up to 10 of those, each with the reason.
    pub reasons: Vec<(PackageRef, Error)>,
    /// In a preview, how many of `count` have pending undos, or have an unfinished or dead descendant with some.
    pub with_undos: u64,
    /// In a preview, the number of those undos. An action by force skips them.
    pub undos: u64,
}

impl Counted {
    fn new(count: u64, filter: &Filter, revision: u64) -> Self {
        let revision = filter.pinned_at().map_or(revision, |pinned| pinned.min(revision));
        Self {
            count,
            filter: filter.clone().max_revision(revision),
            revision,
            skipped: 0,
            reasons: Vec::new(),
            with_undos: 0,
            undos: 0,
        }
    }
}

fn reason(SkippedPackage { queue, id, error }: SkippedPackage) -> (PackageRef, Error) {
    (PackageRef { queue, id }, Error::from_rpc(&error.unwrap_or_default()))
}

/// The result of an action.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// Number of packages that were changed. It can be too low if a response was lost.
    pub count: u64,
    /// Number of matching packages that could not be changed.
    pub skipped: u64,
    /// The first 10 skipped packages, each with the reason.
    pub reasons: Vec<(PackageRef, Error)>,
}

/// A paginated search, created by [`Client::search_packages`].
#[must_use]
pub struct Search {
    client: Client,
    filter: Filter,
    request: SearchPackagesRequest,
    is_done: bool,
}

impl Client {
    /// Starts a search, in submission order. No request is sent until [`Search::page`] is called.
    pub fn search_packages(&self, filter: &Filter) -> Search {
        Search { client: self.clone(), filter: filter.clone(), request: Default::default(), is_done: false }
    }

    /// Counts the matching packages.
    pub async fn count_packages(&self, filter: &Filter) -> Result<Counted, Error> {
        let response =
            self.scan(Repeat::Read, CountPackagesRequest { filter: Some(filter.message()?), stale_ok: false }).await?;
        Ok(Counted::new(response.count, filter, response.revision))
    }

    /// Groups the matching dead and retrying packages by queue, origin queue and error pattern.
    pub async fn group_failures(&self, filter: &Filter) -> Result<FailureGroups, Error> {
        self.scan(Repeat::Read, GroupFailuresRequest { filter: Some(filter.message()?) }).await
    }

    /// Counts the matching packages to which an action applies, and changes nothing.
    pub async fn preview_change(&self, filter: &Filter, action: &Action) -> Result<Counted, Error> {
        let response =
            self.scan(Repeat::Read, ChangePackagesRequest { validate_only: true, ..action.request(filter)? }).await?;
        let reasons = response.skipped_packages.into_iter().map(reason).collect();
        Ok(Counted {
            skipped: response.skipped,
            reasons,
            with_undos: response.with_undos,
            undos: response.undos,
            ..Counted::new(response.count, filter, response.revision)
        })
    }

    /// Applies an action to the packages that match now, or that matched at the filter's `max_revision`.
    ///
    /// It works in steps, each with the client's timeout. If it fails after a change, [`Error::is_unknown`] is true.
    pub async fn change_packages(&self, filter: &Filter, action: &Action) -> Result<Report, Error> {
        // The revision makes a repeated request harmless.
        let mut request = match filter.pinned_at() {
            Some(_) => action.request(filter)?,
            None => action.request(&self.preview_change(filter, action).await?.filter)?,
        };
        let mut report = Report::default();
        loop {
            let page =
                self.scan(Repeat::Safe, request.clone()).await.map_err(|error| error.or_unknown(report.count > 0))?;
            report.count += page.count;
            report.skipped += page.skipped;
            report.reasons.extend(page.skipped_packages.into_iter().map(reason));
            report.reasons.truncate(MAX_REASONS);
            if page.next_page_token.is_empty() {
                return Ok(report);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// A scan can take seconds, so one attempt may use the whole timeout.
    async fn scan<Q: Unary>(&self, repeat: Repeat, request: Q) -> Result<Q::Response, Error> {
        self.call_within(repeat, self.timeout, self.timeout, request).await
    }
}

impl Search {
    /// Returns the latest submission first.
    pub fn newest_first(mut self) -> Self {
        self.request.newest_first = true;
        self
    }

    /// Includes up to this many bytes of each payload, at most 1,024. Requires the permission `read-payload`.
    pub fn preview_bytes(mut self, bytes: u32) -> Self {
        self.request.preview_bytes = bytes;
        self
    }

    /// Sets the maximum number of packages in a page, from 1 to 1,000. Default: 100.
    pub fn page_size(mut self, packages: u32) -> Self {
        self.request.page_size = packages;
        self
    }

    /// Allows any node to respond from its own state, which can lag behind the leader's.
    pub fn stale_ok(mut self) -> Self {
        self.request.stale_ok = true;
        self
    }

    /// Returns the next page, or `None` after the last page. A page is never empty.
    pub async fn page(&mut self) -> Result<Option<Vec<FoundPackage>>, Error> {
        self.request.filter = Some(self.filter.message()?);
        while !self.is_done {
            let page = self.client.scan(Repeat::Read, self.request.clone()).await?;
            self.is_done = page.next_page_token.is_empty();
            let is_lagging = !self.is_done && page.next_page_token == self.request.page_token;
            self.request.page_token = page.next_page_token;
            if !page.packages.is_empty() {
                return Ok(Some(page.packages));
            }
            if is_lagging {
                tokio::time::sleep(Duration::from_millis(limits::CLIENT_LIST_PAUSE_MS)).await;
            }
        }
        Ok(None)
    }
}
