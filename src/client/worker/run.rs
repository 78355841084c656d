//! The worker's loop.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::work_response::Response;
use wharf_base::proto::v1::{self, Drain, Hello, Ping, SetCredit, SuspendPackageRequest, Wait, Welcome};
use wharf_base::types::limits;

use super::builder::{Options, Worker};
use super::context::{Context, Executions};
use super::delivery::{Ask, Completion, Delivery, Failure};
use super::event::{Event, Kind, Name, Summary};
use super::handler::{panicked, work_on};
use super::ledger::{Change, Ledger, Wish, held};
use super::link::{Greeting, Link, News, Up};
use super::prefetch::Prefetch;
use super::progress::Reporter;
use super::spread::Spread;
use super::steps;
use super::subscription::Subscription;
use crate::backoff::Backoff;
use crate::doubt::LOOK_AGAIN;
use crate::error::reason;
use crate::{Client, Error};

/// What works a package.
pub(super) enum Handle {
    /// Each in a task of its own.
    Spawned(Box<dyn Fn(Delivery) -> BoxFuture<'static, Result<Completion, Failure>> + Send + Sync>),
    /// In the worker's loop.
    Inline(Box<dyn FnMut(Delivery) -> Result<Completion, Failure> + Send>),
}

/// The fence, the result and the time that the handler took.
type Finished = (u64, Result<Completion, Failure>, Duration);

/// The fence, and the response to its suspension.
type Suspended = (u64, Result<(), Error>);

/// See the module.
pub(super) struct Runner {
    client: Client,
    options: Options,
    handle: Handle,
    ledger: Ledger,
    /// None: the credit is fixed.
    prefetch: Option<Prefetch>,
    /// The cluster has not been sent the current credit.
    credit_changed: bool,
    tasks: JoinSet<Finished>,
    /// What the running handlers see as their cancellation, by fence.
    signals: BTreeMap<u64, CancellationToken>,
    link: Link,
    backoff: Backoff,
    spread: Spread,
    asks: mpsc::Receiver<Ask>,
    context: Arc<Context>,
    executions: Arc<Executions>,
    /// Leases whose suspension has no response yet. The ledger still extends them.
    suspending: BTreeMap<u64, Name>,
    suspensions: JoinSet<Suspended>,
    subscription: Subscription,
    drain: BoxFuture<'static, ()>,
    leaving: Option<Leaving>,
    next_ping: Instant,
    /// Give up if not attached by then. None: attached.
    give_up_at: Option<Instant>,
    /// When it was attached last.
    attached_at: Option<Instant>,
    /// When the cluster last responded.
    contact: Instant,
    /// The stream had no room for the next message.
    blocked: bool,
    /// Nothing more will come: return.
    over: bool,
    summary: Summary,
}

/// The worker takes nothing new.
struct Leaving {
    /// Handlers that still run then are dropped.
    handlers_until: Instant,
    /// Nothing is held any more: wait so long for the end of the stream.
    goodbye_until: Option<Instant>,
    /// The cluster was told on this stream.
    told: bool,
}

enum Step {
    News(News),
    Finished(Result<Finished, JoinError>),
    Suspended(Suspended),
    QueueBack(String),
    Ask(Ask),
    Drain,
    /// A timer, or there is room in the stream again.
    Wake,
}

impl Runner {
    pub fn new(worker: Worker, handle: Handle) -> Self {
        let Worker { client, options, drain } = worker;
        let now = Instant::now();
        let backoff = Backoff::new(client.nodes.env().random.clone());
        let capacity = options.concurrency.min(limits::MAX_IN_FLIGHT_CEILING) as usize;
        let ledger = Ledger::new(options.concurrency as usize);
        let prefetch = options.max_in_flight.is_none().then(|| Prefetch::new(options.concurrency, options.credit()));
        let (ask, asks) = mpsc::channel(capacity.max(1));
        let (executions, subscription) = (Arc::default(), Subscription::new(&options));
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
            asks,
            context: Arc::new(Context::new(client.clone(), ask, &executions)),
            executions,
            suspending: BTreeMap::new(),
            suspensions: JoinSet::new(),
            subscription,
            drain,
            leaving: None,
            next_ping: now,
            give_up_at: Some(now + options.attach_timeout),
            attached_at: None,
            contact: now,
            blocked: false,
            over: false,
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
                Step::News(news) => self.news(news, now)?,
                Step::Finished(finished) => self.finished(finished),
                Step::Suspended(suspended) => self.suspended(suspended),
                Step::QueueBack(queue) => {
                    tracing::debug!(queue, "an ended queue is back; reconnecting");
                    self.give_up_at.get_or_insert(now + Duration::from_millis(limits::CLIENT_REATTACH_MS));
                    self.attach_after(self.spread.pause());
                }
                Step::Ask(ask) => self.asked(ask),
                Step::Drain => self.leave(now),
                Step::Wake => {}
            }
            self.options.completed.store(self.summary.completed, Relaxed);
            // Whatever else is ready goes into the same messages: handlers that are about to end
            // get their turn first.
            if !self.tasks.is_empty() {
                tokio::task::yield_now().await;
            }
            while let Some(finished) = self.tasks.try_join_next() {
                self.finished(finished);
            }
            while !self.suspensions.is_empty()
                && let Some(Ok(suspended)) = self.suspensions.try_join_next()
            {
                self.suspended(suspended);
            }
            while let Ok(ask) = self.asks.try_recv() {
                self.asked(ask);
            }
            self.ledger.tick(now);
            self.contact = self.link.up().map_or(self.contact, |up| up.heard);
            match now.saturating_duration_since(self.contact) {
                silence if silence < self.spread.start_within() => self.start_handlers(now),
                silence if silence >= self.spread.cancel_after() && self.link.up().is_none() => {
                    self.signals.values().for_each(CancellationToken::cancel);
                }
                _ => {}
            }
            self.watch_silence(now);
            self.end_or_go_on(now);
            if self.over {
                self.tasks.abort_all();
                return Ok(self.summary);
            }
            self.flush(now);
        }
    }

    async fn step(&mut self) -> Step {
        let wake = self.wake_at();
        let requests = self.link.up().filter(|_| self.blocked).map(|up| up.requests.clone());
        let room = async {
            match &requests {
                // A closed stream is told by its other half.
                Some(requests) => drop(requests.reserve().await),
                None => futures::future::pending().await,
            }
        };
        let is_polling = self.leaving.is_none() && self.subscription.is_polling();
        tokio::select! {
            // In this order, so that a simulation repeats. Nobody starves: each turn of the loop
            // takes what is ready of the rest, and looks at the clock.
            biased;
            () = &mut self.drain, if self.leaving.is_none() => Step::Drain,
            Some(queue) = self.subscription.next_back(), if is_polling => Step::QueueBack(queue),
            news = self.link.next() => Step::News(news),
            Some(finished) = self.tasks.join_next() => Step::Finished(finished),
            Some(Ok(ended)) = self.suspensions.join_next(), if !self.suspensions.is_empty() => Step::Suspended(ended),
            Some(ask) = self.asks.recv() => Step::Ask(ask),
            () = room => Step::Wake,
            () = sleep_until(wake) => Step::Wake,
        }
    }

    /// When something is due by itself.
    fn wake_at(&self) -> Instant {
        let mut wake = self.next_ping;
        let mut sooner = |at: Option<Instant>| wake = at.map_or(wake, |at| wake.min(at));
        sooner(self.ledger.next_due());
        sooner(self.link.up().and_then(|up| up.probe_at));
        sooner(self.link.up().map(|up| up.doubted_at().max(Instant::now() + LOOK_AGAIN)));
        sooner(self.leaving.as_ref().map(|leaving| leaving.goodbye_until.unwrap_or(leaving.handlers_until)));
        wake
    }

    fn news(&mut self, news: News, now: Instant) -> Result<(), Error> {
        match news {
            News::Attached(Ok(attached)) => self.attached(attached.0, attached.1, now),
            News::Attached(Err(error)) => return self.attach_failed(error, now),
            News::Response(response) => self.response(*response, now),
            News::Ended => self.closed(now),
            News::Broken(error) => {
                if let Some(up) = self.link.up() {
                    self.client.complain(&up.node, &error);
                }
                if is_for_good(&error) {
                    self.ledger.cancel_all();
                    return Err(error);
                }
                self.detach(error, now);
            }
        }
        Ok(())
    }

    /// The session was closed: it was drained, by this worker or by an operator. What has no outcome
    /// yet is settled under a new one, which gets nothing.
    fn closed(&mut self, now: Instant) {
        self.leave(now);
        for fence in self.suspending.keys() {
            self.ledger.remove(*fence, "the session was closed");
        }
        if self.holds_nothing() {
            self.over = true;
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
        self.attached_at = Some(now);
        self.give_up_at = None;
        self.blocked = false;
        self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
        if let Some(leaving) = &mut self.leaving {
            leaving.told = false;
        }
        for change in self.ledger.reattached(welcome.verdicts, now) {
            self.changed(change);
        }
    }

    fn attach_failed(&mut self, error: Error, now: Instant) -> Result<(), Error> {
        if self.goes_on_without(&error) {
            self.attach_after(Duration::ZERO);
            return Ok(());
        }
        // Later, it may be a certificate that is being replaced.
        let is_misconfigured = self.attached_at.is_none() && error.reason() == reason::TLS_FAILED;
        if is_for_good(&error) || is_misconfigured || self.give_up_at.is_some_and(|at| at <= now) {
            self.ledger.cancel_all();
            return Err(error);
        }
        tracing::debug!(error = %error, "worker cannot connect; retrying");
        let pause = self.backoff.pause(error.retry_after()).max(self.spread.pause() / 3);
        self.attach_after(pause);
        Ok(())
    }

    /// A queue was deleted while the worker was away: it has ended, and the others are still worked on. False: that is
    /// not what the error says, or no other is left.
    fn goes_on_without(&mut self, error: &Error) -> bool {
        let deleted = self.attached_at.is_some() && error.reason() == reason::QUEUE_NOT_FOUND;
        let Some(queue) = error.metadata().get("queue").filter(|_| deleted) else { return false };
        if !self.subscription.omit(queue) {
            return false;
        }
        self.queue_ended(queue.clone());
        true
    }

    /// The stream is of no use any more: get another one. At once, unless this one did not last.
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
            // A second welcome means nothing.
            Response::Welcome(_) => {}
            Response::Pong(pong) => self.fleet_has(pong.workers),
            Response::Deliver(deliver) => {
                for delivery in deliver.deliveries {
                    self.delivered(delivery);
                }
            }
            Response::Settled(settled) => {
                for outcome in settled.outcomes {
                    if let Some(change) = self.ledger.outcome(outcome, now) {
                        self.changed(change);
                    }
                }
                self.warn_of_refusal();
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
                    self.client.nodes.elsewhere(&up.node);
                }
                self.client.nodes.led_by(&goaway.leader);
                self.detach(Error::unreachable(format_args!("sent away: {}", goaway.reason)), now);
            }
        }
    }

    fn warn_of_refusal(&mut self) {
        let Some((lease, error)) = self.ledger.take_warning() else { return };
        let lease = lease.told();
        match &self.options.on_completion_retry {
            Some(observer) => observer(&lease, &error),
            None => tracing::warn!(package = %lease, %error, "the completion was refused; retrying"),
        }
    }

    fn fleet_has(&mut self, workers: u32) {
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
        // Whatever had ended was unsealed.
        if self.subscription.any_ended() {
            self.subscription.reopen(&lease.queue.text());
        }
        if let Some(observer) = &self.options.on_event {
            observer(&Event::Delivered { lease: lease.told(), attempt });
        }
        if self.leaving.is_some() {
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
                self.event(|| Event::Settled { lease: lease.told(), kind, result });
            }
            // The suspension itself may have ended the lease.
            Change::Lost { lease, .. } if self.suspending.contains_key(&lease.fence) => {}
            Change::Lost { lease, why } => {
                self.summary.lost += 1;
                let lease = lease.told();
                tracing::debug!(package = %lease, why, "lease lost");
                self.event(|| Event::Lost { lease, why });
            }
        }
    }

    fn finished(&mut self, finished: Result<Finished, JoinError>) {
        match finished {
            // The result of a lost lease goes nowhere.
            Ok((fence, result, took)) => {
                self.conclude(fence, result);
                // A draining worker takes no more packages, so its credit is irrelevant.
                if let Some(prefetch) = self.prefetch.as_mut().filter(|_| self.leaving.is_none()) {
                    self.credit_changed |= prefetch.finished(took, Instant::now());
                    self.ledger.recall(prefetch.surplus(self.ledger.waiting()));
                }
            }
            // Handlers catch their panics, and only the end of the worker aborts them.
            Err(error) => tracing::error!(error = %error, "a handler's task failed"),
        }
    }

    /// Settles or suspends the lease of a handler that has returned.
    fn conclude(&mut self, fence: u64, mut result: Result<Completion, Failure>) {
        let is_cancelled = self.signals.remove(&fence).is_some_and(|signal| signal.is_cancelled());
        let (mut waits, mut reporter) = (Vec::new(), None);
        let mut executions = self.executions.lock();
        if let Some(execution) = executions.remove(&fence) {
            (result, waits) = execution.journal.lock().finish(result);
            reporter = execution.reporter.lock().take();
        }
        // A delivery that outlives its handler can register late.
        if executions.len() > self.signals.len() {
            executions.retain(|fence, _| self.signals.contains_key(fence));
        }
        drop(executions);
        match result {
            Err(failure) if failure.is_suspension() => self.suspend(fence, failure.snooze_delay(), waits, reporter),
            // The lease may have outlived an outage. A failure that the cancellation caused must not cost an attempt.
            Err(_) if is_cancelled => _ = self.ledger.finish(fence, Err(Failure::release())),
            result => _ = self.ledger.finish(fence, result),
        }
    }

    fn suspend(&mut self, fence: u64, snooze: Option<Duration>, waits: Vec<Wait>, reporter: Option<Reporter>) {
        let Some(lease) = self.ledger.name(fence) else { return };
        let request = SuspendPackageRequest { held: Some(held(lease)), waits, snooze: snooze.map(duration) };
        self.suspending.insert(fence, lease.clone());
        let client = self.client.clone();
        self.suspensions.spawn(async move {
            if let Some(reporter) = reporter {
                reporter.flush().await;
            }
            (fence, steps::suspend(&client, request).await)
        });
    }

    fn suspended(&mut self, (fence, result): Suspended) {
        let Some(lease) = self.suspending.remove(&fence) else { return };
        if let Err(error) = &result
            && !steps::is_lease_lost(error)
            && self.ledger.finish(fence, Err(steps::refusal("cannot suspend the package", error)))
        {
            return;
        }
        self.ledger.remove(fence, "the package was suspended");
        self.changed(Change::Settled { lease, kind: Kind::Release, result });
    }

    fn asked(&mut self, ask: Ask) {
        let wish = Wish { by: ask.by, checkpoint: ask.checkpoint, reply: Some(ask.reply) };
        self.ledger.wish(ask.fence, wish);
    }

    fn start_handlers(&mut self, now: Instant) {
        let handle = match &mut self.handle {
            Handle::Inline(handle) => {
                let observer = self.options.on_event.as_deref();
                let mut snoozes = Vec::new();
                while self.ledger.work_next(|lease, delivery| {
                    observer.inspect(|observe| observe(&Event::Started { lease: lease.told() }));
                    let delivery = Delivery::new(delivery, OnceLock::new(), None);
                    let result = std::panic::catch_unwind(AssertUnwindSafe(|| handle(delivery)))
                        .unwrap_or_else(|panic| Err(panicked(&*panic)));
                    if let Err(failure) = &result
                        && failure.is_suspension()
                    {
                        snoozes.push((lease.fence, failure.snooze_delay()));
                    }
                    result
                }) {}
                for (fence, delay) in snoozes {
                    self.suspend(fence, delay, Vec::new(), None);
                }
                return;
            }
            Handle::Spawned(handle) => handle,
        };
        while self.tasks.len() < self.options.concurrency as usize {
            let Some((lease, delivery, cancelled)) = self.ledger.start(now, self.options.extend) else { return };
            if let Some(observer) = &self.options.on_event {
                observer(&Event::Started { lease: lease.told() });
            }
            let fence = delivery.fence;
            let signal = cancelled.child_token();
            self.signals.insert(fence, signal.clone());
            let work = handle(Delivery::new(delivery, signal.into(), Some(self.context.clone())));
            let grace = self.options.cancel_grace;
            self.tasks.spawn(async move { (fence, work_on(work, cancelled, grace).await, now.elapsed()) });
        }
    }

    /// Starts to leave: nothing new, and what was not started goes back.
    fn leave(&mut self, now: Instant) {
        if self.leaving.is_none() {
            let handlers_until = now + self.options.drain_timeout;
            self.leaving = Some(Leaving { handlers_until, goodbye_until: None, told: false });
            self.ledger.recall(usize::MAX);
        }
    }

    fn watch_silence(&mut self, now: Instant) {
        let Link::Up(up) = &mut self.link else { return };
        up.note_progress();
        let silent = now.saturating_duration_since(up.heard);
        if silent >= self.client.nodes.keepalive.timeout + up.patience {
            self.client.nodes.lost(&up.node);
            self.detach(Error::unreachable("the node stopped responding"), now);
        } else if now >= up.doubted_at() && self.client.doubt(&up.node) {
            self.client.nodes.lost(&up.node);
            self.detach(Error::unreachable("the node stopped responding, and another node is the leader"), now);
        }
    }

    /// Notices the end of all queues, and the end of leaving.
    fn end_or_go_on(&mut self, now: Instant) {
        let holds_nothing = self.holds_nothing();
        if self.subscription.all_ended() && holds_nothing && self.leaving.is_none() {
            self.summary.end_of_work = true;
            self.leave(now);
        }
        let Some(leaving) = &mut self.leaving else { return };
        if holds_nothing {
            let goodbye = now + Duration::from_millis(limits::CLIENT_GOODBYE_MS);
            let until = *leaving.goodbye_until.get_or_insert(goodbye);
            // Without a stream there is nobody to say goodbye to: the session ends by itself.
            self.over |= until <= now || self.link.up().is_none();
        } else {
            leaving.goodbye_until = None;
            if leaving.handlers_until <= now {
                self.ledger.cancel_all();
                self.summary.abandoned = self.tasks.len() as u64;
                self.over = true;
            }
        }
    }

    fn holds_nothing(&self) -> bool {
        self.ledger.is_empty() && self.tasks.is_empty() && self.suspensions.is_empty()
    }

    /// Sends all that is to be sent, as far as there is room.
    fn flush(&mut self, now: Instant) {
        // A pause while nothing is attached: the attempt itself is watched by its own timeout.
        if self.next_ping <= now && self.link.up().is_none() {
            self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
        }
        let Link::Up(up) = &mut self.link else { return };
        if up.probe_at.take_if(|at| *at <= now).is_some() {
            // Where there is no room, enough waits for an answer.
            let _ = up.requests.try_send(self.ledger.message(Request::Ping(Ping {})));
        }
        self.blocked = false;
        let credit = credit(&self.options, self.prefetch.as_ref());
        loop {
            let tell = self.leaving.as_ref().is_some_and(|leaving| !leaving.told);
            if !tell && !self.credit_changed && self.next_ping > now && !self.ledger.has_messages() {
                return;
            }
            let Ok(room) = up.requests.try_reserve() else {
                self.blocked = true;
                // What waits serves as a ping.
                self.next_ping = now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS);
                return;
            };
            let message = if std::mem::take(&mut self.credit_changed) {
                // Before the completions, which would be replaced up to the old credit.
                self.ledger.message(Request::SetCredit(SetCredit { max_in_flight: credit }))
            } else if let Some(message) = self.ledger.next_message(credit, self.options.batch) {
                message
            } else if tell {
                // After the releases, so that they count as released and not as drained.
                self.leaving.iter_mut().for_each(|leaving| leaving.told = true);
                self.ledger.message(Request::Drain(Drain {}))
            } else if self.next_ping > now {
                return;
            } else if let Some(request) = self.ledger.credit_for_free_hands(credit) {
                self.ledger.message(request)
            } else {
                self.next_ping =
                    now + Duration::from_millis(limits::CLIENT_PING_EVERY_MS) + up.node.ping_delay + up.patience / 12;
                self.ledger.message(Request::Ping(Ping {}))
            };
            room.send(message);
        }
    }

    /// Tells what happened, if anybody listens.
    fn event(&self, event: impl FnOnce() -> Event) {
        if let Some(observer) = &self.options.on_event {
            observer(&event());
        }
    }
}

/// Trying again would bring the same.
fn is_for_good(error: &Error) -> bool {
    match error.code() {
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented => true,
        Code::NotFound => error.reason() == reason::QUEUE_NOT_FOUND,
        _ => false,
    }
}

fn credit(options: &Options, prefetch: Option<&Prefetch>) -> u32 {
    prefetch.map_or_else(|| options.credit(), Prefetch::credit)
}

fn greeting(options: &Options, subscription: &Subscription, prefetch: Option<&Prefetch>, ledger: &Ledger) -> Greeting {
    let hello = Hello {
        worker: options.name.clone(),
        session: options.session.clone(),
        labels: options.labels.clone(),
        max_in_flight: credit(options, prefetch),
        max_in_flight_bytes: options.max_in_flight_bytes,
        concurrency: options.concurrency,
        held: ledger.held(),
        max_silence: options.max_silence.map(duration),
        ..subscription.hello()
    };
    Greeting { hello, received_fence: ledger.received_fence(), batch: options.batch }
}
