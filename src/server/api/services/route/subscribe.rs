//! `Subscribe`: what is published, told to whoever listens, by whichever node is asked, from what it applied itself.
//!
//! Invariants: a listener hears everything that is published under its pattern after the revision at which it was told that it
//! listens, once, in order, or its stream ends with the reason. Nothing is kept for those who are away. A slow one slows nobody:
//! what waits for it is bounded, and then it is cut off. Publishing costs nothing here while nobody listens.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::stream;
use tokio::sync::mpsc;
use tokio::time::{Duration, Instant, sleep_until};
use tonic::Status;
use wharf_base::proto::internal::route::Pattern as Stored;
use wharf_base::proto::v1;
use wharf_base::proto::v1::subscribe_request::Pattern;
use wharf_base::types::{QueueName, limits};
use wharf_machine::Publication;
use wharf_machine::pattern;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::local::listeners::{Listener, Waiting};
use crate::api::request::{BoxStream, Call, Core};
use crate::api::services::warnings;
use crate::raft::apply::ring::Entry;
use crate::raft::handle::ProposeError;

const HEARTBEAT_EVERY: Duration = Duration::from_millis(limits::WATCH_BOOKMARK_MS);

/// Serves a subscription, wherever it is asked for.
pub fn serve(
    core: &Arc<Core>,
    _: &Call,
    request: v1::SubscribeRequest,
) -> Result<BoxStream<v1::SubscribeResponse>, Refusal> {
    let pattern = request.pattern.map(|pattern| match pattern {
        Pattern::Exact(text) => Stored::Exact(text),
        Pattern::Glob(text) => Stored::Glob(text),
        Pattern::Regex(text) => Stored::Regex(text),
    });
    let mut problems = Problems::default();
    if let Err((field, problem)) = pattern::check(pattern.as_ref()) {
        problems.bad(At::Top, field, problem);
    }
    if let Some(Stored::Glob(glob)) = &pattern {
        problems.glob(At::Top, glob);
    }
    problems.items("kinds", request.kinds.len(), limits::MAX_KINDS_A_ROUTE, false);
    for (index, kind) in request.kinds.iter().take(limits::MAX_KINDS_A_ROUTE).enumerate() {
        problems.word(At::Top, &format!("kinds[{index}]"), kind);
    }
    problems.labels(At::Top, &request.labels);
    problems.check()?;
    let Some(pattern) = pattern else { return Err(Refusal::Internal("a missing pattern passed validation")) };
    let (sender, heard) = mpsc::channel(limits::SUBSCRIPTION_QUEUE);
    let waiting = Arc::new(Waiting::default());
    let listener = Listener { kinds: request.kinds, labels: request.labels, heard: sender, waiting: waiting.clone() };
    let warnings = Vec::from_iter(warnings::of_pattern(&pattern));
    let name = core.listeners.add(&core.raft, pattern, listener)?;
    let place = Place { core: core.clone(), name };
    let subscription = Subscription { place, heard, waiting, warnings, next_heartbeat: Instant::now(), over: false };
    Ok(Box::pin(stream::unfold(subscription, Subscription::next)))
}

/// Among the listeners, for as long as it lives.
struct Place {
    core: Arc<Core>,
    name: QueueName,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.core.listeners.remove(&self.core.raft, &self.name);
    }
}

struct Subscription {
    place: Place,
    heard: mpsc::Receiver<Arc<Publication>>,
    waiting: Arc<Waiting>,
    /// For the first heartbeat.
    warnings: Vec<String>,
    next_heartbeat: Instant,
    over: bool,
}

impl Subscription {
    async fn next(mut self) -> Option<(Result<v1::SubscribeResponse, Status>, Self)> {
        if self.over {
            return None;
        }
        let core = self.place.core.clone();
        // The first comes before all else.
        let due = self.next_heartbeat <= Instant::now();
        let next = tokio::select! {
            biased;
            why = core.parting() => Err(why.into()),
            () = sleep_until(self.next_heartbeat), if !due => self.heartbeat(),
            () = std::future::ready(()), if due => self.heartbeat(),
            heard = self.heard.recv() => match heard {
                Some(publication) => {
                    self.waiting.bytes.fetch_sub(publication.bytes(), Ordering::Relaxed);
                    Ok(told(&publication))
                }
                None => Err(self.waiting.last_word.lock().take().unwrap_or(Refusal::Lagging)),
            },
        };
        self.over = next.is_err();
        Some((next.map_err(Into::into), self))
    }

    /// How far this node is; unless it has lost the others, when its listeners are better off elsewhere.
    fn heartbeat(&mut self) -> Result<v1::SubscribeResponse, Refusal> {
        self.next_heartbeat = Instant::now() + HEARTBEAT_EVERY;
        let core = &self.place.core;
        if core.raft.standing().borrow().leader.is_none() {
            return Err(ProposeError::NotLeader { leader: None }.into());
        }
        let revision = core.raft.view(|machine| machine.revision()).0;
        Ok(v1::SubscribeResponse { revision, warnings: std::mem::take(&mut self.warnings), ..Default::default() })
    }
}

fn told(publication: &Publication) -> v1::SubscribeResponse {
    let Publication { revision, subject, package, time } = publication;
    let told = v1::Package {
        id: package.id.clone(),
        kind: package.kind.clone(),
        payload: package.payload.clone(),
        content_type: package.content_type.clone(),
        labels: package.labels.clone(),
        priority: package.priority.unwrap_or_default(),
        reply_to: package.reply_to.clone(),
        forward_to: package.forward_to.clone(),
        create_time: Some(convert::timestamp(*time)),
        ..v1::Package::default()
    };
    v1::SubscribeResponse { revision: revision.0, subject: subject.clone(), package: Some(told), warnings: Vec::new() }
}
