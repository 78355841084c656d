//! Watching what happens to packages, over every break.

use tonic::transport::Channel;
use tonic::{Status, Streaming};
use wharf_base::proto::v1::watch_response::Update;
use wharf_base::proto::v1::{WatchRequest, WatchResponse};

use super::follow::{Feed, Follow};
use super::packages::packages;
use super::{Client, Error, Event, State};

/// The watch goes on at the revision after the last that it knows, on whichever node can be reached: each event comes once, in
/// order. Only if no node knows any more what happened since then does it end, with `REVISION_COMPACTED`. Nothing is asked
/// before the first [`Watch::next`].
#[must_use]
pub struct Watch(Follow<Packages>);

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
    /// Watches a queue's packages from now on; all queues if the name is empty.
    pub fn watch(&self, queue: &str) -> Watch {
        Watch(Follow::new(self, WatchRequest { queue: queue.to_owned(), ..WatchRequest::default() }))
    }
}

impl Watch {
    /// Only changes to one of these states; to any if there are none.
    pub fn with_states(mut self, states: &[State]) -> Self {
        self.0.request.states = states.iter().map(|state| *state as i32).collect();
        self
    }

    /// Only packages whose id begins so.
    pub fn with_id_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.0.request.id_prefix = prefix.into();
        self
    }

    /// From this revision on, it included; 0: from now on.
    pub fn from_revision(mut self, revision: u64) -> Self {
        self.0.request.start_revision = revision;
        self
    }

    /// Where to go on, in this process or a later one: the revision after the last that was told. 0: nothing
    /// was told yet.
    pub fn resume_revision(&self) -> u64 {
        self.0.request.start_revision
    }

    /// The next event. An error ends the watch; what is only a break is mended inside. May be dropped and
    /// called again: nothing is lost.
    pub async fn next(&mut self) -> Result<Event, Error> {
        self.0.next().await
    }
}
