//! Keeps a worker alive whose pings are held up by a slow link.
//!
//! A `Ping` cannot overtake a large result, and it is not read while HTTP/2 waits to write. In both cases the node that
//! has the worker's connection inserts pings of its own. The leader's replies tell the worker that the stream is alive.
//!
//! An empty request follows each inserted ping, so that the leader does not conclude that the worker only pings. It is a
//! `Done` during an upload, which announces results, and otherwise an `Extend`.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt};
use tokio::time::{Duration, Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;
use wharf_base::env::link::Link;
use wharf_base::proto::durations::std_duration;
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::{Done, Extend, Hello, Ping, WorkRequest};
use wharf_base::types::limits;

const EVERY: Duration = Duration::from_millis(limits::CLIENT_PING_EVERY_MS);

/// How long the worker may be silent.
pub fn max_silence(hello: &Hello) -> Duration {
    let [least, most] = [limits::WORKER_SILENCE_MS, limits::MAX_WORKER_SILENCE_MS].map(Duration::from_millis);
    std_duration(hello.max_silence).clamp(least, most)
}

/// A worker's requests, with the inserted pings.
pub struct Presence {
    requests: Incoming<WorkRequest>,
    /// `None` on a forwarded stream.
    link: Option<Link>,
    /// Set by the worker's first ping. Before that, one would switch on a check that it has not asked for.
    checks: Option<Interval>,
    partial_bytes: usize,
    after_ping: Option<Request>,
}

impl Presence {
    pub fn new(requests: Incoming<WorkRequest>, link: Option<Link>) -> Self {
        Self { requests, link, checks: None, partial_bytes: 0, after_ping: None }
    }

    fn note(&mut self, request: &WorkRequest) {
        match (&request.request, &self.link) {
            (Some(Request::Hello(hello)), Some(link)) => link.tolerate(max_silence(hello)),
            (Some(Request::Ping(_)), _) if self.checks.is_none() => {
                let checks = self.checks.insert(interval_at(Instant::now() + EVERY, EVERY));
                checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            }
            _ => {}
        }
    }
}

impl Stream for Presence {
    type Item = Result<WorkRequest, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let inserted = |request| Poll::Ready(Some(Ok(WorkRequest { received_fence: 0, request: Some(request) })));
        if let Some(request) = this.after_ping.take() {
            return inserted(request);
        }
        if let Poll::Ready(next) = this.requests.poll_next_unpin(cx) {
            if let Some(Ok(request)) = &next {
                this.note(request);
            }
            return Poll::Ready(next);
        }
        while this.checks.as_mut().is_some_and(|checks| checks.poll_tick(cx).is_ready()) {
            let partial = this.requests.partial_bytes();
            let uploads = std::mem::replace(&mut this.partial_bytes, partial) != partial && partial > 0;
            if uploads || this.link.as_ref().is_some_and(Link::is_congested) {
                this.after_ping =
                    Some(if uploads { Request::Done(Done::default()) } else { Request::Extend(Extend::default()) });
                return inserted(Request::Ping(Ping {}));
            }
        }
        Poll::Pending
    }
}
