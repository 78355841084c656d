//! The worker's event loop, which owns the stream, starts handlers, sends the ledger's messages, reconnects and drains.

mod batches;

mod drain;

mod hung;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::work_response::Response;
use wharf_base::proto::v1::{self, Drain, Hello, Ping, Welcome};
use wharf_base::types::limits;

use self::drain::Draining;
use self::hung::Hung;
use super::batch::{BatchResult, Batcher, Member};
use super::builder::{Options, Worker};
use super::context::Context;
use super::delivery::{Completion, Delivery, ExtendRequest, Failure};
use super::event::{Event, Kind, Name, Summary};
use super::handler::{panicked, run_handler};
use super::ledger::{Change, Ledger, Renewal, held};
use super::link::{Greeting, Link, LinkEvent, Up};
use super::pauses::Pauses;
use super::prefetch::Prefetch;
use super::progress::Reporter;
use super::spread::Spread;
use super::steps::{self, Driver, Ended, Pause};
use super::subscription::Subscription;
use crate::backoff::Backoff;
use crate::call::Repeat;
use crate::error::reason;
use crate::probe::PROBE_INTERVAL;
use crate::{Client, Error};

const START_WITHIN: Duration = Duration::from_millis(limits::CLIENT_START_WITHIN_MS);

/// The user's handler.
pub(super) enum Handle {
    /// Runs in a separate task for each package.
    Spawned(Box<dyn Fn(Delivery) -> BoxFuture<'static, Result<Completion, Failure>> + Send + Sync>),
    /// Runs in the worker's loop.
    Inline(Box<dyn FnMut(Delivery) -> Result<Completion, Failure> + Send>),
    /// Runs in a separate task for each batch.
    Batched(Batcher),
}

enum Finished {
    /// The fence, the result and the report of the run.
    Package(u64, Ended, v1::RunReport),
    Batch(Vec<Member>, BatchResult, v1::RunReport),
}

/// The fence, and the response to a unary call for its lease.
type Called<T = ()> = (u64, Result<T, Error>);

pub(super) struct Runner {
    client: Client,
    options: Options,
    handle: Handle,
    ledger: Ledger,
    /// `None` if the credit is fixed.
    prefetch: Option<Prefetch>,
    /// The cluster has not been sent the current credit.
    credit_changed: bool,
    tasks: JoinSet<Finished>,
    /// The cancellation tokens of the running handlers, by fence.
    signals: BTreeMap<u64, CancellationToken>,
    link: Link,
    backoff: Backoff,
    spread: Spread,
    extend_requests: mpsc::Receiver<ExtendRequest>,
    context: Arc<Context>,
    /// Leases whose suspension has no response yet. The ledger still extends them.
    suspending: BTreeMap<u64, Name>,
    suspensions: JoinSet<Called<u64>>,
    pauses: Pauses,
    uploads: JoinSet<Called>,
    subscription: Subscription,
    drain: BoxFuture<'static, ()>,
    draining: Option<Draining>,
    next_ping: Instant,
    /// When a backlog of results may be announced again.
    next_announcement: Instant,
    /// When the partial batch stops waiting.
    batch_due: Option<Instant>,
    /// Cancelled batches occupy every slot.
    is_blocked_by_batches: bool,
    hung: Hung,
    /// When to stop trying to attach. `None` while attached.
    give_up_at: Option<Instant>,
    /// When the worker last attached.
    attached_at: Option<Instant>,
    /// An event has reported a temporary refusal since then.
    has_reported_refusal: bool,
    /// When the cluster last responded.
    contact: Instant,
    /// The stream's send queue was full.
    blocked: bool,
    /// The loop should return.
    is_done: bool,
    summary: Summary,
}

enum Step {
    LinkEvent(LinkEvent),
    Finished(Result<Finished, JoinError>),
    Suspended(Called<u64>),
    Uploaded(Called),
    QueueBack(String),
    CreditLimit(u32),
    ExtendRequest(ExtendRequest),
    Drain,
    /// A timer fired, or the send queue has capacity again.
    Wake,
}

impl Runner {
    pub fn new(worker: Worker, handle: Handle) -> Self {
        let Worker { client, options, drain } = worker;
        let now = Instant::now();
        let backoff = Backoff::new(client.nodes.env().random.clone());
        let capacity = options.concurrency.min(limits::MAX_IN_FLIGHT_CEILING) as usize;
        let mut ledger = Ledger::new(options.concurrency as usize, options.on_completion_rejected.clone());
        if options.runs_batches {
            ledger.report_starts();
        }
        let prefetch = options.max_in_flight.is_none().then(|| Prefetch::new(options.concurrency));
        let (extend_request, extend_requests) = mpsc::channel(capacity.max(1));
        let subscription = Subscription::new(&options);
        let greeting = greeting(&options, &subscription, prefetch.as_ref(), &ledger);
        Self {
            prefetch,
            credit_changed: false,
            link: Link::attach(&client, Duration::ZERO, Duration::ZERO, greeting),
            handle,
            ledger,
            tasks: JoinSet::new(),
            signals: BTreeMap::new(),
            backoff,
            spread: Spread::new(client.nodes.env().random.clone()),
            extend_requests,
            context: Arc::new(Context::new(client.clone(), extend_request)),
            suspending: BTreeMap::new(),
            suspensions: JoinSet::new(),
            pauses: Pauses::default(),
            uploads: JoinSet::new(),
            subscription,
            drain,
            draining: None,
            next_ping: now,
            next_announcement: now,
            batch_due: None,
            is_blocked_by_batches: false,
            hung: Hung::default(),
            give_up_at: Some(now + options.attach_timeout),
            attached_at: None,
            has_reported_refusal: false,
            contact: now,
            blocked: false,
            is_done: false,
            summary: Summary::default(),
            client,
            options,
        }
    }

    pub async fn run(mut self) -> Result<Summary, Error> {
        loop {
            let step = self.step().await;
            let now = Instant::now();
            match step {
                Step::LinkEvent(link_event) => self.link_event(link_event, now)?,
                Step::Finished(finished) => self.finished(finished, now),
                Step::Suspended(suspended) => self.suspended(suspended),
                Step::Uploaded((fence, result)) => {
                    let result = result.map_err(|error| match self.client.is_temporary_refusal(&error) {
                        true => Error::unreachable(error),
                        false => error,
                    });
                    if let Some(change) = self.ledger.uploaded(fence, result, now) {
                        self.changed(change);
                    }
                }
                Step::QueueBack(queue) => {
                    tracing::debug!(queue, "an ended queue is back; reconnecting");
                    self.give_up_at.get_or_insert(now + Duration::from_millis(limits::CLIENT_REATTACH_MS));
                    self.attach_after(self.spread.pause());
                }
                Step::ExtendRequest(extend_request) => self.on_extend_request(extend_request),
                Step::CreditLimit(limit) => {
                    self.credit_changed = true;
                    self.ledger.recall(self.ledger.waiting().saturating_sub(limit as usize));
                }
                Step::Drain => self.start_draining(now),
                Step::Wake => {}
            }
            // After a pause of this process, a revocation may be waiting behind the response that was just read.
            if now.saturating_duration_since(self.contact) >= START_WITHIN {
                while !self.is_done
                    && self.link.up().is_some()
                    && let Some(link_event) = self.link.next().now_or_never()
                {
                    self.link_event(link_event, now)?;
                }
            }
            self.options.completed.store(self.summary.completed, Relaxed);
            // Let handlers that are about to finish run first, so that their results share a message.
            if !self.tasks.is_empty() {
                tokio::task::yield_now().await;
            }
            while let Some(finished) = self.tasks.try_join_next() {
                self.finished(finished, now);
            }
            while !self.suspensions.is_empty()
                && let Some(Ok(suspended)) = self.suspensions.try_join_next()
            {
                self.suspended(suspended);
            }
            while let Ok(extend_request) = self.extend_requests.try_recv() {
                self.on_extend_request(extend_request);
            }
            self.ledger.tick(now);
            self.fill_batches(now);
            self.contact = self.link.up().map_or(self.contact, |up| up.last_response);
            match now.saturating_duration_since(self.contact) {
                silence if silence < START_WITHIN && self.link.up().is_some() => self.start_handlers(now),
                silence if silence >= self.spread.cancel_after() && self.link.up().is_none() => {
                    self.signals.values().for_each(CancellationToken::cancel);
                }
                _ => {}
            }
            self.time_batches(now);
            self.watch_silence(now);
            self.check_finished(now);
            self.watch_hung_handlers(now);
            self.report_health();
            if self.is_done {
                self.tasks.abort_all();
                return Ok(self.summary);
            }
            self.flush(now);
        }
    }

    async fn step(&mut self) -> Step {
        let wake = self.wake_at();
        let requests = self.link.up().filter(|_| self.blocked).map(|up| up.requests.clone());
        let permit = async {
            match &requests {
                // A closed stream is reported by its receiving half.
                Some(requests) => drop(requests.reserve().await),
                None => futures::future::pending().await,
            }
        };
        let is_polling = self.draining.is_none() && self.subscription.is_polling();
        let flushed = async {
            match &mut self.handle {
                Handle::Batched(batcher) => batcher.flush_when_futile(&self.client, &self.options.queues).await,
                _ => futures::future::pending().await,
            }
        };
        tokio::select! {
            // A fixed polling order keeps simulations deterministic. No branch starves, because each iteration of the
            // loop also drains the other sources and checks the timers.
            biased;
            () = &mut self.drain, if self.draining.is_none() => Step::Drain,
            Some(queue) = self.subscription.next_back(), if is_polling => Step::QueueBack(queue),
            Some(limit) = self.options.credit_limit.changed(), if self.draining.is_none() => Step::CreditLimit(limit),
            link_event = self.link.next() => Step::LinkEvent(link_event),
            Some(finished) = self.tasks.join_next() => Step::Finished(finished),
            Some(Ok(ended)) = self.suspensions.join_next(), if !self.suspensions.is_empty() => Step::Suspended(ended),
            Some(Ok(ended)) = self.uploads.join_next(), if !self.uploads.is_empty() => Step::Uploaded(ended),
            Some(extend_request) = self.extend_requests.recv() => Step::ExtendRequest(extend_request),
            () = permit => Step::Wake,
            () = flushed => Step::Wake,
            () = sleep_until(wake) => Step::Wake,
        }
    }

    /// When the next timer is due.
    fn wake_at(&self) -> Instant {
        let mut wake = self.next_ping;
        let mut sooner = |at: Option<Instant>| wake = at.map_or(wake, |at| wake.min(at));
        sooner(self.ledger.next_due());
        sooner(self.batch_due);
        sooner(self.link.up().and_then(|up| up.probe_at));
        sooner(self.link.up().map(|up| up.suspect_at().max(Instant::now() + PROBE_INTERVAL)));
        sooner(self.draining.as_ref().map(|draining| draining.close_by.unwrap_or(draining.handlers_until)));
        wake
    }

    fn link_event(&mut self, link_event: LinkEvent, now: Instant) -> Result<(), Error> {
        match link_event {
            LinkEvent::Attached(Ok(attached)) => self.attached(attached.0, attached.1, now),
            LinkEvent::Attached(Err(error)) => return self.attach_failed(error, now),
            LinkEvent::Response(response) => self.response(*response, now),
            LinkEvent::Ended => self.closed(now),
            LinkEvent::Broken(error) => {
                if let Some(up) = self.link.up() {
                    self.client.report_error(&up.node, &error);
                }
                if self.is_fatal(&error) {
                    self.ledger.cancel_all();
                    return Err(error);
                }
                self.detach(error, now);
            }
        }
        Ok(())
    }

    /// Handles a session that this worker or an operator drained. Unacknowledged settlements are resent in a new
    /// session, which takes no deliveries.
    fn closed(&mut self, now: Instant) {
        self.start_draining(now);
        for fence in self.suspending.keys() {
            self.ledger.remove(*fence, "the session was closed");
        }
        if self.holds_nothing() {
            self.is_done = true;
        } else if self.ledger.is_empty() && self.tasks.is_empty() {
            // Only responses to suspensions are outstanding, and they need no session.
            self.link = Link::Down(Box::pin(futures::future::pending()));
        } else {
            self.detach(Error::unreachable("the session was closed"), now);
        }
    }

    fn attached(&mut self, mut up: Box<Up>, welcome: Welcome, now: Instant) {
        let reattached = self.attached_at.is_some();
        self.summary.reattached += u64::from(reattached);
        self.event(|| Event::Attached {
            session: welcome.session.as_str().into(),
            epoch: welcome.epoch,
            term: welcome.term,
            node: up.addr(),
            reattached,
        });
        tracing::debug!(node = %up.addr(), epoch = welcome.epoch, term = welcome.term, reattached, "worker attached");
        self.spread.session_grace = welcome.session_grace.and_then(|grace| grace.try_into().ok()).unwrap_or_default();
        up.patience = self.spread.window();
        self.link = Link::Up(up);
        // `Hello` cannot ask for a credit of 0.
        self.credit_changed |= self.options.credit_limit.get() == 0;
        self.attached_at = Some(now);
        self.has_reported_refusal = false;
        self.client.nodes.was_accepted.store(true, std::sync::atomic::Ordering::Relaxed);
        self.give_up_at = None;
        self.credit_changed |= self.usable_credit().is_some();
        self.blocked = false;
        self.next_announcement = now;
        self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
        if let Some(draining) = &mut self.draining {
            draining.drain_sent = false;
        }
        for change in self.ledger.reattached(welcome.verdicts, now) {
            self.changed(change);
        }
        while let Some(completion) = self.ledger.take_upload() {
            let (client, fence) = (self.client.clone(), completion.fence);
            let request = v1::CompletePackageRequest { completion: Some(completion) };
            self.uploads.spawn(async move { (fence, client.call(Repeat::Safe, request).await.map(drop)) });
        }
    }

    fn attach_failed(&mut self, error: Error, now: Instant) -> Result<(), Error> {
        if self.drop_deleted_queue(&error) {
            self.attach_after(Duration::ZERO);
            return Ok(());
        }
        if self.is_fatal(&error) || self.give_up_at.is_some_and(|at| at <= now) {
            self.ledger.cancel_all();
            return Err(error);
        }
        tracing::debug!(error = %error, "worker cannot connect; retrying");
        let pause = self.backoff.pause(error.retry_after()).max(self.spread.pause() / 3);
        self.attach_after(pause);
        // An operator may have to act on such a refusal, and the stream has usually ended with another error.
        if self.client.is_temporary_refusal(&error) && !std::mem::replace(&mut self.has_reported_refusal, true) {
            self.event(|| Event::Detached { error });
        }
        Ok(())
    }

    /// Whether reconnecting would fail in the same way.
    fn is_fatal(&self, error: &Error) -> bool {
        let had_session = self.attached_at.is_some();
        match error.code() {
            _ if had_session && self.client.is_temporary_refusal(error) => false,
            Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented => true,
            Code::NotFound => error.reason() == reason::QUEUE_NOT_FOUND,
            // Later, it may be a certificate that is being replaced.
            _ => !had_session && error.reason() == reason::TLS_FAILED,
        }
    }

    /// Drops a queue that was deleted while the worker was disconnected. Returns false if the error is about something
    /// else, or if no other queue remains.
    fn drop_deleted_queue(&mut self, error: &Error) -> bool {
        let deleted = self.attached_at.is_some() && error.reason() == reason::QUEUE_NOT_FOUND;
        let Some(queue) = error.metadata().get("queue").filter(|_| deleted) else { return false };
        if !self.subscription.omit(queue) {
            return false;
        }
        self.queue_ended(queue.clone());
        true
    }

    /// Replaces the stream. It reconnects at once, unless this stream was short-lived.
    fn detach(&mut self, error: Error, now: Instant) {
        tracing::debug!(error = %error, "worker detached");
        self.event(|| Event::Detached { error });
        self.give_up_at = Some(now + Duration::from_millis(limits::CLIENT_REATTACH_MS));
        let lasted = self.attached_at.map(|at| now.saturating_duration_since(at)).unwrap_or_default();
        let pause = if lasted >= Duration::from_millis(limits::CLIENT_PING_EVERY_MS) {
            self.backoff = Backoff::new(self.client.nodes.env().random.clone());
            Duration::ZERO
        } else {
            self.backoff.pause(None)
        };
        self.attach_after(pause.max(self.spread.pause()));
    }

    fn attach_after(&mut self, pause: Duration) {
        let greeting = greeting(&self.options, &self.subscription, self.prefetch.as_ref(), &self.ledger);
        self.blocked = false;
        self.link = Link::attach(&self.client, pause, self.spread.window(), greeting);
    }

    fn response(&mut self, response: Response, now: Instant) {
        match response {
            // A repeated Welcome is ignored.
            Response::Welcome(_) => {}
            // This SDK declares no application.
            Response::Notices(_) => {}
            Response::Pong(pong) => self.set_fleet_size(pong.workers),
            Response::Deliver(deliver) => {
                let may_be_paused = self.pauses.advance(self.ledger.oldest_fence());
                for delivery in deliver.deliveries {
                    self.delivered(delivery);
                }
                if may_be_paused {
                    self.release_paused();
                }
            }
            Response::Settled(settled) => {
                for outcome in settled.outcomes {
                    if let Some(prefetch) = &mut self.prefetch {
                        prefetch.settled(outcome.fence, now);
                    }
                    if let Some(change) = self.ledger.outcome(outcome, now) {
                        self.changed(change);
                    }
                }
                self.warn_of_refusal();
            }
            Response::Recall(recall) if recall.count == 0 => {
                if let Handle::Batched(batcher) = &mut self.handle {
                    batcher.flush(now);
                }
            }
            Response::Recall(recall) => self.ledger.recall(recall.count as usize),
            Response::Revoke(revoke) => {
                for lease in revoke.held {
                    if let Some(change) = self.ledger.revoke(lease.fence, &revoke.reason) {
                        self.changed(change);
                    }
                }
            }
            Response::EndOfWork(end) => self.queue_ended(end.queue),
            Response::Goaway(goaway) => {
                if let Some(up) = self.link.up() {
                    self.client.nodes.leave(&up.node);
                }
                self.client.nodes.set_leader(&goaway.leader);
                self.detach(
                    Error::unreachable(format_args!("the node asked the worker to reconnect: {}", goaway.reason)),
                    now,
                );
            }
        }
    }

    fn warn_of_refusal(&mut self) {
        let Some((lease, error)) = self.ledger.take_warning() else { return };
        let lease = lease.to_lease();
        match &self.options.on_completion_retry {
            Some(observer) => observer(&lease, &error),
            None => tracing::warn!(package = %lease, %error, "the completion was refused; retrying"),
        }
    }

    fn set_fleet_size(&mut self, workers: u32) {
        // After a failover, the fleet looks small until it has reconnected.
        self.spread.workers = workers.max(self.spread.workers - self.spread.workers / 16);
        *self.client.nodes.fleet_window.lock() = self.spread.window();
        if let Link::Up(up) = &mut self.link {
            up.patience = self.spread.window();
            if !up.patience.is_zero() {
                self.client.nodes.close_others(&up.node);
            }
        }
    }

    fn delivered(&mut self, delivery: v1::Delivery) {
        let attempt = delivery.attempt;
        let Some(lease) = self.ledger.deliver(delivery) else { return };
        self.summary.delivered += 1;
        // A delivery from an ended queue means that it was unsealed.
        if self.subscription.any_ended() {
            self.subscription.reopen(&lease.queue.text());
        }
        if let Some(observer) = &self.options.on_event {
            observer(&Event::Delivered { lease: lease.to_lease(), attempt });
        }
        if self.draining.is_some() {
            self.ledger.recall(usize::MAX);
        }
    }

    fn queue_ended(&mut self, queue: String) {
        self.subscription.end(&self.client, &queue);
        self.event(|| Event::EndOfWork { queue });
    }

    fn changed(&mut self, change: Change) {
        match change {
            Change::Settled { lease, kind, result } => {
                let counter = match (&result, kind) {
                    (Err(_), _) => &mut self.summary.refused,
                    (Ok(()), Kind::Done) => &mut self.summary.completed,
                    (Ok(()), Kind::Fail) => &mut self.summary.failed,
                    (Ok(()), Kind::Release) => &mut self.summary.released,
                };
                *counter += 1;
                self.event(|| Event::Settled { lease: lease.to_lease(), kind, result });
            }
            // The suspension itself may have ended the lease.
            Change::Lost { lease, .. } if self.suspending.contains_key(&lease.fence) => {}
            Change::Lost { lease, why } => {
                self.summary.lost += 1;
                let lease = lease.to_lease();
                tracing::debug!(package = %lease, why, "lease lost");
                self.event(|| Event::Lost { lease, why });
            }
        }
    }

    fn finished(&mut self, finished: Result<Finished, JoinError>, now: Instant) {
        match finished {
            // The ledger discards the result of a lost lease.
            Ok(Finished::Package(fence, ended, report)) => {
                let took = Duration::from_micros(report.duration_micros);
                self.conclude(fence, ended, report, now);
                // A draining worker takes no more packages, so its credit is irrelevant.
                if let Some(prefetch) = self.prefetch.as_mut().filter(|_| self.draining.is_none()) {
                    self.credit_changed |= prefetch.finished(fence, took, Instant::now());
                    self.ledger.recall(prefetch.surplus(self.ledger.waiting()));
                }
            }
            Ok(Finished::Batch(members, result, report)) => self.conclude_batch(members, result, &report, now),
            // Handlers catch their panics, and only the end of the worker aborts them.
            Err(error) => tracing::error!(error = %error, "a handler's task failed"),
        }
    }

    /// Settles or suspends the lease of a handler that has returned.
    fn conclude(&mut self, fence: u64, Ended { result, pause, reporter }: Ended, report: v1::RunReport, now: Instant) {
        if let Some(kept) = self.ledger.report_mut(fence) {
            *kept = Some(report);
        }
        let is_cancelled = self.signals.remove(&fence).is_some_and(|signal| signal.is_cancelled());
        // A handler may give up only because its token was cancelled, which must not start a rollback.
        if let Some(pause) = pause.filter(|pause| !(is_cancelled && matches!(pause, Pause::RollBack(_)))) {
            return self.suspend(fence, pause, reporter);
        }
        match result {
            // The lease may have outlived an outage. A failure that the cancellation caused must not cost an attempt.
            Err(_) if is_cancelled => _ = self.ledger.finish(fence, Err(Failure::release()), now),
            result => _ = self.ledger.finish(fence, result, now),
        }
    }

    fn suspend(&mut self, fence: u64, pause: Pause, reporter: Option<Reporter>) {
        let Some(lease) = self.ledger.name(fence) else { return };
        let held = held(lease);
        if let Pause::Group(_) = pause
            && let Some(scope) = self.ledger.scope(fence)
        {
            self.pauses.request(fence, scope);
        }
        self.suspending.insert(fence, lease.clone());
        let (client, report) = (self.client.clone(), self.ledger.report_mut(fence).and_then(|report| report.clone()));
        self.suspensions.spawn(async move {
            if let Some(reporter) = reporter {
                reporter.flush().await;
            }
            (fence, steps::suspend(&client, held, pause, report).await)
        });
    }

    fn suspended(&mut self, (fence, result): Called<u64>) {
        if self.pauses.answered(fence, *result.as_ref().unwrap_or(&0)) {
            self.release_paused();
        }
        let Some(lease) = self.suspending.remove(&fence) else { return };
        if let Err(error) = &result
            && !steps::is_lease_lost(error)
            && self.ledger.finish(fence, Err(steps::refusal("cannot suspend the package", error)), Instant::now())
        {
            return;
        }
        self.ledger.remove(fence, "the package was suspended");
        self.changed(Change::Settled { lease, kind: Kind::Release, result: result.map(drop) });
    }

    fn release_paused(&mut self) {
        self.ledger.release_if(|delivery| self.pauses.covers(delivery));
        if let Handle::Batched(batcher) = &mut self.handle {
            for fence in batcher.remove(|member| self.pauses.covers(&member.delivery)) {
                self.ledger.finish(fence, Err(Failure::release()), Instant::now());
            }
        }
    }

    fn on_extend_request(&mut self, extend_request: ExtendRequest) {
        let renewal =
            Renewal { by: extend_request.by, checkpoint: extend_request.checkpoint, reply: Some(extend_request.reply) };
        self.ledger.queue_renewal(extend_request.fence, renewal);
    }

    fn start_handlers(&mut self, now: Instant) {
        if self.pauses.is_pending() {
            return;
        }
        let handle = match &mut self.handle {
            Handle::Batched(_) => return self.start_batches(now),
            Handle::Inline(handle) => {
                let observer = self.options.on_event.as_deref();
                let mut suspensions = Vec::new();
                while !matches!(suspensions.last(), Some((_, Pause::Group(_))))
                    && self.ledger.work_next(|lease, delivery, report| {
                        observer.inspect(|observe| observe(&Event::Started { lease: lease.to_lease() }));
                        let delivery = Delivery::new(delivery, OnceLock::new(), None, None);
                        let (log, began) = (delivery.log(), Instant::now());
                        let result = std::panic::catch_unwind(AssertUnwindSafe(|| handle(delivery)))
                            .unwrap_or_else(|panic| Err(panicked(&*panic)));
                        *report = Some(log.report(began.elapsed()));
                        suspensions.extend(Pause::of(&result).map(|pause| (lease.fence, pause)));
                        result
                    })
                {}
                for (fence, pause) in suspensions {
                    self.suspend(fence, pause, None);
                }
                return;
            }
            Handle::Spawned(handle) => handle,
        };
        while self.tasks.len() < self.options.concurrency as usize {
            let Some((lease, delivery, cancelled)) = self.ledger.start(now, self.options.extend) else { return };
            if let Some(observer) = &self.options.on_event {
                observer(&Event::Started { lease: lease.to_lease() });
            }
            let fence = delivery.fence;
            let signal = cancelled.child_token();
            self.signals.insert(fence, signal.clone());
            let (driver, context) = (Driver::new(&self.context), self.context.clone());
            let delivery = Delivery::new(delivery, signal.into(), Some(context), Some(driver.shared()));
            let (log, work) = (delivery.log(), handle(delivery));
            let grace = self.options.cancel_grace;
            self.tasks.spawn(async move {
                let began = Instant::now();
                let result = run_handler(driver.run(work), cancelled.cancelled(), grace).await;
                Finished::Package(fence, driver.finish(result), log.report(began.elapsed()))
            });
        }
    }

    fn watch_silence(&mut self, now: Instant) {
        let Link::Up(up) = &mut self.link else { return };
        up.note_progress();
        let silent = now.saturating_duration_since(up.last_response);
        if silent >= self.client.nodes.keepalive.timeout + up.patience {
            // A follower is silent while its leader is.
            self.client.nodes.pass_over(&up.node);
            self.detach(Error::unreachable("the node stopped responding"), now);
        } else if now >= up.suspect_at() && self.client.probe_leader(&up.node) {
            self.client.nodes.drop_connection(&up.node);
            self.detach(Error::unreachable("the node stopped responding, and another node is the leader"), now);
        } else if self.draining.is_none() && self.client.nodes.other_leads(&up.node) {
            self.detach(Error::unreachable("moving to the leader"), now);
        }
    }

    fn holds_nothing(&self) -> bool {
        self.ledger.is_empty() && self.tasks.is_empty() && self.suspensions.is_empty()
    }

    /// Sends pending messages until the send queue is full.
    fn flush(&mut self, now: Instant) {
        // There are no pings while disconnected. The attempt to attach has its own timeout.
        if self.next_ping <= now && self.link.up().is_none() {
            self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
        }
        let usable_credit = self.usable_credit().unwrap_or(u32::MAX);
        let Link::Up(up) = &mut self.link else { return };
        if up.probe_at.take_if(|at| *at <= now).is_some() {
            // If the queue is full, enough requests already await a response.
            let _ = up.requests.try_send(self.ledger.message(Request::Ping(Ping {})));
        }
        self.blocked = false;
        // The ledger counts packages, but a partial batch occupies a whole slot.
        let has_free_slot = !matches!(&self.handle, Handle::Batched(batcher) if self.tasks.len() >= batcher.slots);
        let credit = credit(&self.options, self.prefetch.as_ref()).min(usable_credit);
        loop {
            let must_send_drain = self.draining.as_ref().is_some_and(|draining| !draining.drain_sent);
            if !must_send_drain && !self.credit_changed && self.next_ping > now && !self.ledger.has_messages() {
                return;
            }
            let Ok(permit) = up.requests.try_reserve() else {
                self.blocked = true;
                // The queued messages serve as a ping.
                self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
                return;
            };
            let message = if std::mem::take(&mut self.credit_changed) {
                // Before the completions, which would be replaced up to the old credit.
                self.ledger.message(self.ledger.set_credit(credit))
            } else if self.next_announcement <= now && self.ledger.has_backlog() {
                // Ahead of the results, so that the cluster does not reclaim their leases as unstarted.
                self.next_announcement = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
                self.ledger.message(Request::Done(v1::Done::default()))
            } else if let Some(message) = self.ledger.next_message(credit, self.options.batch, now) {
                message
            } else if must_send_drain {
                // After the releases, so that they count as released and not as drained.
                self.draining.iter_mut().for_each(|draining| draining.drain_sent = true);
                self.ledger.message(Request::Drain(Drain {}))
            } else if self.next_ping > now {
                return;
            } else if has_free_slot && let Some(request) = self.ledger.credit_for_idle_slots(credit) {
                self.ledger.message(request)
            } else {
                self.next_ping =
                    now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS) + up.node.ping_delay + up.patience / 12;
                self.ledger.message(Request::Ping(Ping {}))
            };
            permit.send(message);
        }
    }

    /// Builds and reports an event if there is an observer.
    fn event(&self, event: impl FnOnce() -> Event) {
        if let Some(observer) = &self.options.on_event {
            observer(&event());
        }
    }
}

fn credit(options: &Options, prefetch: Option<&Prefetch>) -> u32 {
    prefetch.map_or_else(|| options.credit(), Prefetch::credit).min(options.credit_limit.get())
}

fn greeting(options: &Options, subscription: &Subscription, prefetch: Option<&Prefetch>, ledger: &Ledger) -> Greeting {
    let hello = Hello {
        worker: options.name.clone(),
        session: options.session.clone(),
        labels: options.labels.clone(),
        max_in_flight: credit(options, prefetch).max(1),
        max_in_flight_bytes: options.max_in_flight_bytes.unwrap_or(limits::DEFAULT_MAX_IN_FLIGHT_BYTES),
        concurrency: options.concurrency,
        runs_batches: options.runs_batches,
        rolls_back: options.rolls_back,
        held: ledger.held(),
        max_silence: options.max_silence.map(duration),
        ..subscription.hello()
    };
    Greeting { hello, received_fence: ledger.received_fence(), batch: options.batch }
}
