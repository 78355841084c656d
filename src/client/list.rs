//! Paginated listing of packages.

use std::time::Duration;

use tokio::time::sleep;
use wharf_base::proto::v1::ListPackagesRequest;
use wharf_base::types::limits;

use super::call::Repeat;
use super::{Client, Error, Package, State};

/// A paginated list of one queue's packages, in submission order and without payloads. Created by
/// [`Client::list_packages`].
///
/// A package that exists and matches for the whole listing is returned exactly once. None is returned twice.
#[must_use]
pub struct Listing {
    client: Client,
    request: ListPackagesRequest,
    is_done: bool,
}

impl Client {
    /// Starts a listing of a queue's packages. No request is sent until [`Listing::page`] is called.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::State;
    ///
    /// let mut listing = client.list_packages("mail").states([State::Dead]).page_size(500);
    /// while let Some(page) = listing.page().await? {
    ///     for package in page {
    ///         println!("{}: {:?}", package.id, package.last_failure);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn list_packages(&self, queue: &str) -> Listing {
        let request = ListPackagesRequest { queue: queue.to_owned(), ..Default::default() };
        Listing { client: self.clone(), request, is_done: false }
    }
}

impl Listing {
    /// Lists only packages in these states. Default: all states.
    pub fn states(mut self, states: impl IntoIterator<Item = State>) -> Self {
        self.request.states.extend(states.into_iter().map(|state| state as i32));
        self
    }

    /// Lists only packages of this kind.
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.request.kind = kind.into();
        self
    }

    /// Requires this label. If called repeatedly, all of the labels are required.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.request.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the maximum number of packages in a page, from 1 to 1,000. Default: 100. A page of large packages holds
    /// fewer.
    pub fn page_size(mut self, packages: u32) -> Self {
        self.request.page_size = packages;
        self
    }

    /// Resumes from the [`token`](Self::token) of an earlier listing with the same queue and filters.
    pub fn from_token(mut self, token: impl Into<String>) -> Self {
        self.request.page_token = token.into();
        self
    }

    /// Allows any node to respond from its own state, which can lag behind the leader's.
    pub fn stale_ok(mut self) -> Self {
        self.request.stale_ok = true;
        self
    }

    /// Returns the token of the next page, or `None` after the last page. Another process can resume from it.
    pub fn token(&self) -> Option<&str> {
        (!self.is_done).then_some(self.request.page_token.as_str())
    }

    /// Returns the next page, or `None` after the last page. A page is never empty.
    pub async fn page(&mut self) -> Result<Option<Vec<Package>>, Error> {
        while !self.is_done {
            let page = self.client.call(Repeat::Read, self.request.clone()).await?;
            // An unchanged token means that the node has not caught up with the listing's position.
            let is_lagging = page.next_page_token == self.request.page_token;
            self.is_done = page.next_page_token.is_empty();
            self.request.page_token = page.next_page_token;
            if !page.packages.is_empty() {
                return Ok(Some(page.packages));
            }
            if is_lagging && !self.is_done {
                sleep(Duration::from_millis(limits::CLIENT_LIST_PAUSE_MS)).await;
            }
        }
        Ok(None)
    }
}
