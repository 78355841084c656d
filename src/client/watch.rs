//! Resumable watches of package state changes.

use tonic::{Status, Streaming};
use wharf_base::proto::v1::watch_response::Update;
use wharf_base::proto::v1::{WatchRequest, WatchResponse};

use super::follow::{Feed, Resumable};
use super::packages::packages;
use super::security::Channel;
use super::{Client, Error, Event, State};

/// A stream of package state changes, created by [`Client::watch`]. It connects on the first call to [`Watch::next`].
///
/// After a disconnect it resumes on any reachable node, so each event arrives exactly once and in order. It fails with
/// `REVISION_COMPACTED` if no node still has the changes that it missed.
#[must_use]
pub struct Watch(Resumable<Packages>);

struct Packages;

impl Feed for Packages {
    type Request = WatchRequest;
    type Response = WatchResponse;
    type Item = Event;

    async fn open(channel: Channel, request: WatchRequest) -> Result<Streaming<WatchResponse>, Status> {
        Ok(packages(channel).watch(request).await?.into_inner())
    }

    fn revision(response: &WatchResponse) -> u64 {
        response.revision
    }

    fn item(response: WatchResponse, _first: bool) -> Option<Event> {
        match response.update {
            Some(Update::Event(event)) => Some(event),
            _ => None,
        }
    }

    fn start(request: &mut WatchRequest) -> Option<&mut u64> {
        Some(&mut request.start_revision)
    }
}

impl Client {
    /// Watches the packages of `queue`, or of all queues if `queue` is empty.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = client.watch("mail").with_states(&[wharf_client::State::Dead]);
    /// loop {
    ///     let event = watch.next().await?;
    ///     println!("{} died at revision {}", event.package.unwrap_or_default().id, event.revision);
    /// }
    /// # }
    /// ```
    pub fn watch(&self, queue: &str) -> Watch {
        Watch(Resumable::new(self, WatchRequest { queue: queue.to_owned(), ..WatchRequest::default() }))
    }
}

impl Watch {
    /// Receives only transitions into one of these states. Default: all states.
    pub fn with_states(mut self, states: &[State]) -> Self {
        self.0.request.states = states.iter().map(|state| *state as i32).collect();
        self
    }

    /// Receives only changes to packages whose ids start with `prefix`.
    pub fn with_id_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.0.request.id_prefix = prefix.into();
        self
    }

    /// Starts at this revision, inclusive. The default, 0, starts with the next change.
    pub fn from_revision(mut self, revision: u64) -> Self {
        self.0.request.start_revision = revision;
        self
    }

    /// Returns the revision to pass to [`from_revision`](Self::from_revision) to resume this watch, also in another
    /// process. It is 0 until the server first responds, unless a start was set.
    pub fn resume_revision(&self) -> u64 {
        self.0.request.start_revision
    }

    /// Waits for the next event, reconnecting as necessary. An error ends the watch. This method is cancel safe.
    pub async fn next(&mut self) -> Result<Event, Error> {
        self.0.next().await
    }
}
