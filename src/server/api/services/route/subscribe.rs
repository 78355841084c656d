//! `Subscribe`: streams published packages to a listener, from the entries that the receiving node has applied.
//!
//! After its first heartbeat, a listener receives every matching publication once and in order, or its stream ends with
//! the reason. Nothing is kept for disconnected listeners. Publishing costs nothing here while there are no listeners.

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
use crate::api::local::listeners::{Backlog, Listener};
use crate::api::request::{BoxStream, Call, Core};
use crate::api::services::warnings;
use crate::raft::handle::ProposeError;
use crate::raft::ring::Entry;

const HEARTBEAT_EVERY: Duration = Duration::from_millis(limits::WATCH_BOOKMARK_MS);

/// Starts a subscription on this node.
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
    problems.items("kinds", request.kinds.len(), limits::MAX_KINDS_PER_ROUTE, false);
    for (index, kind) in request.kinds.iter().take(limits::MAX_KINDS_PER_ROUTE).enumerate() {
        problems.word(At::Top, &format!("kinds[{index}]"), kind);
    }
    problems.labels(At::Top, &request.labels);
    problems.check()?;
    let Some(pattern) = pattern else { return Err(Refusal::Internal("a missing pattern passed validation")) };
    let (sender, receiver) = mpsc::channel(limits::SUBSCRIPTION_QUEUE);
    let backlog = Arc::new(Backlog::default());
    let listener = Listener { kinds: request.kinds, labels: request.labels, sender, backlog: backlog.clone() };
    let warnings = Vec::from_iter(warnings::of_pattern(&pattern));
    let name = core.listeners.add(&core.raft, pattern, listener)?;
    let registration = Registration { core: core.clone(), name };
    let subscription =
        Subscription { registration, receiver, backlog, warnings, next_heartbeat: Instant::now(), ended: false };
    Ok(Box::pin(stream::unfold(subscription, Subscription::next)))
}

/// Removes the listener when it is dropped.
struct Registration {
    core: Arc<Core>,
    name: QueueName,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.core.listeners.remove(&self.core.raft, &self.name);
    }
}

struct Subscription {
    registration: Registration,
    receiver: mpsc::Receiver<Arc<Publication>>,
    backlog: Arc<Backlog>,
    /// For the first heartbeat.
    warnings: Vec<String>,
    next_heartbeat: Instant,
    ended: bool,
}

impl Subscription {
    async fn next(mut self) -> Option<(Result<v1::SubscribeResponse, Status>, Self)> {
        if self.ended {
            return None;
        }
        let core = self.registration.core.clone();
        // The first heartbeat precedes all publications.
        let due = self.next_heartbeat <= Instant::now();
        let next = tokio::select! {
            biased;
            why = core.stream_shutdown() => Err(why.into()),
            () = sleep_until(self.next_heartbeat), if !due => self.heartbeat(),
            () = std::future::ready(()), if due => self.heartbeat(),
            next = self.receiver.recv() => match next {
                Some(publication) => {
                    self.backlog.bytes.fetch_sub(publication.bytes(), Ordering::Relaxed);
                    Ok(to_response(&publication))
                }
                None => Err(self.backlog.final_error.lock().take().unwrap_or(Refusal::Lagging)),
            },
        };
        self.ended = next.is_err();
        Some((next.map_err(Into::into), self))
    }

    /// Reports this node's revision. Fails if there is no leader, so that the client moves to another node.
    fn heartbeat(&mut self) -> Result<v1::SubscribeResponse, Refusal> {
        self.next_heartbeat = Instant::now() + HEARTBEAT_EVERY;
        let core = &self.registration.core;
        if core.raft.standing().borrow().leader.is_none() {
            return Err(ProposeError::NotLeader { leader: None }.into());
        }
        let revision = core.raft.view(|machine| machine.revision()).0;
        Ok(v1::SubscribeResponse { revision, warnings: std::mem::take(&mut self.warnings), ..Default::default() })
    }
}

fn to_response(publication: &Publication) -> v1::SubscribeResponse {
    let Publication { revision, subject, package, time } = publication;
    let message = v1::Package {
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
    v1::SubscribeResponse {
        revision: revision.0,
        subject: subject.clone(),
        package: Some(message),
        warnings: Vec::new(),
    }
}
