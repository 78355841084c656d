//! `Watch`: streams package events from the changes that the receiving node has applied. It is never forwarded.
//!
//! A watcher receives every matching event from its start revision on, once and in order, or its stream ends with the
//! reason and the revision at which to resume. Bookmarks never decrease, and no event at or below a bookmark follows
//! it. Each watcher reads the node's ring buffer at its own pace, so a slow one delays no other; it is disconnected
//! before the ring overtakes it. An idle watcher costs only an occasional bookmark.

use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Duration, Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wharf_base::proto::v1;
use wharf_base::types::permission::Action;
use wharf_base::types::{QueueName, Revision, State, limits};
use wharf_machine::Change;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{BoxStream, Call, Core, rules};
use crate::auth::Grant;
use crate::raft::changes::{Compacted, Reader};
use crate::raft::handle::ProposeError;

const STALL: Duration = Duration::from_millis(limits::WATCH_STALL_MS);
const BOOKMARK_EVERY: Duration = Duration::from_millis(limits::WATCH_BOOKMARK_MS);

struct Filter {
    /// `None` matches all queues.
    queue: Option<QueueName>,
    /// State numbers. An empty list matches all.
    states: Vec<i32>,
    id_prefix: String,
}

impl Filter {
    fn of(request: v1::WatchRequest) -> Result<Self, Refusal> {
        let mut problems = Problems::default();
        let queue = match request.queue.as_str() {
            "" => None,
            text => QueueName::parse(text).inspect_err(|error| problems.bad(At::Top, "queue", error)).ok(),
        };
        for (index, number) in request.states.iter().enumerate() {
            if u32::try_from(*number).ok().and_then(State::from_number).is_none() {
                problems.bad(At::Top, format_args!("states[{index}]"), "is not a valid package state");
            }
        }
        problems.items("states", request.states.len(), State::ALL.len(), false);
        problems.at_most(At::Top, "id_prefix", request.id_prefix.len(), limits::MAX_ID_BYTES);
        problems.check()?;
        Ok(Self { queue, states: request.states, id_prefix: request.id_prefix })
    }

    fn matches(&self, change: &Change<'_>) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue == change.queue())
            && (self.states.is_empty() || self.states.contains(&(change.to as i32)))
            && change.id.text().starts_with(&self.id_prefix)
    }
}

/// Starts a watch on this node.
pub fn serve(
    core: &Arc<Core>,
    call: &Call,
    request: v1::WatchRequest,
) -> Result<BoxStream<v1::WatchResponse>, Refusal> {
    let start = Revision(request.start_revision);
    let filter = Filter::of(request)?;
    let changes = core.raft.changes();
    let reader = changes.read(filter.queue.clone(), start).map_err(|full| Refusal::TooManyWatchers(full.limit))?;
    reader.check()?;
    let (events, outbound) = mpsc::channel(limits::WATCH_QUEUE);
    let byte_budget = Arc::new(Semaphore::new(limits::WATCH_QUEUE_BYTES));
    let final_error = Arc::new(Mutex::new(None));
    let sent_revision = reader.next().0 - 1;
    let watcher = Watcher {
        core: core.clone(),
        grant: call.caller.grant.clone(),
        filter,
        reader,
        events,
        byte_budget,
        sent_revision,
    };
    tokio::spawn(watcher.run(final_error.clone()));
    // The final error follows all queued events.
    let end = futures::stream::once(async move { final_error.lock().take().map(Err) });
    let stream = ReceiverStream::new(outbound)
        .map(|(response, _permit)| Ok(response))
        .chain(end.filter_map(futures::future::ready));
    Ok(Box::pin(stream))
}

impl From<Compacted> for Refusal {
    fn from(compacted: Compacted) -> Self {
        Self::RevisionCompacted { oldest: compacted.oldest }
    }
}

/// Why a watch ends.
enum End {
    /// The client has disconnected.
    Disconnected,
    Refused(Refusal),
}

impl<R: Into<Refusal>> From<R> for End {
    fn from(refusal: R) -> Self {
        Self::Refused(refusal.into())
    }
}

struct Watcher {
    core: Arc<Core>,
    grant: Arc<Grant>,
    filter: Filter,
    reader: Reader,
    /// Each event holds its permits from `byte_budget`.
    events: mpsc::Sender<(v1::WatchResponse, OwnedSemaphorePermit)>,
    /// Limits the bytes of queued events.
    byte_budget: Arc<Semaphore>,
    /// The revision up to which all events have been sent.
    sent_revision: u64,
}

impl Watcher {
    /// Sets `final_error` before the event channel closes.
    async fn run(mut self, final_error: Arc<Mutex<Option<Status>>>) {
        let Err(end) = self.follow().await;
        if let End::Refused(refusal) = end {
            *final_error.lock() = Some(refusal.into());
        }
    }

    /// Sends events and bookmarks until the watch ends.
    async fn follow(&mut self) -> Result<std::convert::Infallible, End> {
        self.bookmark(self.sent_revision).await?;
        let mut bookmark_at = Instant::now() + BOOKMARK_EVERY;
        loop {
            let taken = self.reader.take()?;
            for change in taken.iter() {
                if !self.filter.matches(&change) || !self.grant.allows(Action::Read, change.queue().as_str()) {
                    continue;
                }
                self.send(event(&change, &self.grant), change.bytes()).await?;
                self.sent_revision = change.revision.0;
            }
            if taken.upto().0 >= self.sent_revision.saturating_add(limits::WATCH_BOOKMARK_AFTER) {
                self.bookmark(taken.upto().0).await?;
            }
            if !taken.is_empty() {
                continue;
            }
            tokio::select! {
                () = self.events.closed() => return Err(End::Disconnected),
                why = self.core.stream_shutdown() => return Err(why.into()),
                () = self.reader.changed() => {}
                () = sleep_until(bookmark_at) => {
                    self.reader.skip_quiet();
                    self.bookmark(self.reader.next().0 - 1).await?;
                    bookmark_at = Instant::now() + BOOKMARK_EVERY;
                }
            }
        }
    }

    async fn bookmark(&mut self, revision: u64) -> Result<(), End> {
        self.sent_revision = revision;
        let bookmark = v1::watch_response::Update::Bookmark(v1::Bookmark { revision });
        self.send(v1::WatchResponse { update: Some(bookmark), revision }, 0).await
    }

    async fn send(&self, response: v1::WatchResponse, bytes: usize) -> Result<(), End> {
        // A single event may exceed the budget.
        let bytes = bytes.min(limits::WATCH_QUEUE_BYTES) as u32;
        loop {
            // A disconnect frees the byte permits too, and `reserve` then fails.
            let permit =
                async { (self.byte_budget.clone().acquire_many_owned(bytes).await, self.events.reserve().await) };
            let permit = tokio::select! {
                () = self.core.stopping.cancelled() => return Err(ProposeError::ShuttingDown.into()),
                permit = timeout(STALL, permit) => permit,
            };
            match permit {
                Ok((Ok(permit), Ok(slot))) => {
                    slot.send((response, permit));
                    return Ok(());
                }
                Ok(_) => return Err(End::Disconnected),
                Err(_) if self.reader.is_far_behind(Revision(self.sent_revision)) => {
                    return Err(Refusal::WatcherTooSlow { resume: Revision(self.sent_revision + 1) }.into());
                }
                Err(_) => {}
            }
        }
    }
}

fn event(change: &Change<'_>, grant: &Grant) -> v1::WatchResponse {
    let revision = change.revision.0;
    let mut event = v1::Event {
        revision,
        package: Some(convert::package(&change.package(), false)),
        from: change.from.map_or(0, |from| from as i32),
        cause: change.lease_end.map_or(0, |end| end.cause as i32),
    };
    rules::payloads(&mut event.package, grant);
    v1::WatchResponse { update: Some(v1::watch_response::Update::Event(event)), revision }
}
