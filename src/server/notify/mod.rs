//! The leader's side effects for alerts: calling webhooks, and reporting node alarms.
//!
//! The state machine decides when an alert fires, and puts each webhook call in the queue `wharf/alerts` as a package. The
//! [`Notifier`] is an in-process worker for that queue, so retries follow from the queue's leases, attempts and backoff.
//!
//! Invariants:
//! - A package is completed only after a 2xx response, so each firing is delivered at least once.
//! - The cluster has one notifier session. A new leader resumes it, with the calls that were in flight.
//! - At most `NOTIFY_IN_FLIGHT` calls run at once, each limited in time and size. Redirects are not followed.
//! - A webhook's path and query are never logged. Over HTTPS, nothing is sent before the server's certificate is verified.
//! - Unless an alert has a webhook or watches alarms, nothing is proposed and no connection is made.

mod alarms;
mod fetch;
pub mod http;
mod post;
mod socket;
mod targets;
mod tls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use wharf_base::env::Env;
use wharf_base::types::{Webhook, limits};
use wharf_machine::Reject;
use wharf_machine::alerts::{ALERT, NOTIFIER, WEBHOOKS};
use wharf_machine::command::{CloseSession, Command, Complete, Completion, Fail, Failed, Heard, Op, OpenSession};
use wharf_machine::effect::Delivery;

pub(crate) use self::fetch::{fetch, get};
pub use self::tls::{Error as TlsError, Trust};
use crate::dispatch::{Message, Stream, Taken};
use crate::raft::handle::{Lane, ProposeError};
use crate::{dispatch, raft};

const CHECK_INTERVAL: Duration = Duration::from_millis(limits::NOTIFY_POLL_MS);

/// Webhook counters since the node started. Cheap to clone.
#[derive(Clone, Default)]
pub struct Counts(Arc<Counters>);

#[derive(Default)]
struct Counters {
    delivered: AtomicU64,
    failed: AtomicU64,
}

impl Counts {
    /// Calls that returned 2xx.
    pub fn delivered(&self) -> u64 {
        self.0.delivered.load(Ordering::Relaxed)
    }

    pub fn failed(&self) -> u64 {
        self.0.failed.load(Ordering::Relaxed)
    }
}

/// The task that calls webhooks and reports alarms. A node runs exactly one.
pub struct Notifier {
    raft: raft::Handle,
    dispatch: dispatch::Handle,
    env: Env,
    counts: Counts,
    trust: tls::Trust,
    allow: Vec<ipnet::IpNet>,
    /// The alerts whose last call failed, and the session if it was rejected. Used to log each failure only once.
    failing: Mutex<BTreeSet<String>>,
}

impl Notifier {
    pub fn new(raft: raft::Handle, dispatch: dispatch::Handle, env: Env, counts: Counts) -> Self {
        Self { raft, dispatch, env, counts, trust: tls::Trust::default(), allow: Vec::new(), failing: Mutex::default() }
    }

    /// Restricts webhooks to these networks, unless there are none.
    pub fn allowing(self, allow: Vec<ipnet::IpNet>) -> Self {
        Self { allow, ..self }
    }

    /// Runs until `stop`. It is idle while this node is not the leader.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.call_webhooks() => {}
            () = alarms::report(&self.raft) => {}
        }
    }

    async fn call_webhooks(&self) {
        let mut standing = self.raft.standing();
        loop {
            if standing.wait_for(|standing| standing.leading.is_some()).await.is_err() {
                return;
            }
            if self.has_webhooks() {
                self.serve().await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn has_webhooks(&self) -> bool {
        self.raft.view(|machine| machine.calls_webhooks())
    }

    /// Works the webhook queue until this node loses leadership or no webhooks are left.
    async fn serve(&self) {
        let Ok(attachment) = self.dispatch.attach(NOTIFIER) else { return };
        let stream = attachment.stream().clone();
        let hello = OpenSession {
            session: NOTIFIER.to_owned(),
            worker: NOTIFIER.to_owned(),
            queues: vec![WEBHOOKS.to_owned()],
            max_in_flight: limits::NOTIFY_IN_FLIGHT,
            attach: stream.attach,
            ..OpenSession::default()
        };
        match self.try_propose(Op::OpenSession(hello)).await {
            Ok(Ok(())) => drop(self.failing.lock().remove(NOTIFIER)),
            Ok(Err(reject)) => {
                if self.failing.lock().insert(NOTIFIER.to_owned()) {
                    tracing::warn!(?reject, "cannot deliver webhooks: the notifier's session was rejected");
                }
                return;
            }
            // The next attempt, or the next leader, opens it.
            Err(_) => return,
        }
        let mut in_flight = BTreeSet::new();
        let (mut calls, mut heartbeats) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut timer = interval(CHECK_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(fence) = calls.next() => drop(in_flight.remove(&fence)),
                Some(()) = heartbeats.next() => {}
                taken = stream.outbox.taken() => match taken {
                    Taken::Message(Message::Deliver(deliveries)) => {
                        for delivery in self.raft.load_deliveries(deliveries).await {
                            let fence = delivery.fence.0;
                            stream.received(fence);
                            if in_flight.insert(fence) {
                                calls.push(self.call(&stream, delivery));
                            }
                        }
                    }
                    // A lease expired, so the session gets no deliveries until it reports activity.
                    Taken::Message(Message::Revoke { .. }) => {
                        heartbeats.push(self.settle(Op::Heard(Heard { speaker: Some(stream.speaker()) })));
                    }
                    Taken::Message(_) | Taken::Settled(_) => {}
                    // The calls that were not settled are repeated when the session is resumed.
                    Taken::End(_) => {
                        while calls.next().await.is_some() {}
                        return;
                    }
                },
                _ = timer.tick() => {
                    if in_flight.is_empty() && !self.has_webhooks() {
                        let epoch = stream.epoch().map_or(0, |epoch| epoch.0);
                        let close = CloseSession { session: NOTIFIER.to_owned(), epoch };
                        self.propose(Op::CloseSession(close)).await;
                        return;
                    }
                }
            }
        }
    }

    /// Calls the webhook for one firing, and settles its package. Returns the fence.
    async fn call(&self, stream: &Stream, delivery: Delivery) -> u64 {
        let body = &delivery.body;
        let alert = body.profile().label(ALERT).unwrap_or_default();
        let (queue, id, fence) = (body.queue().to_string(), body.id().to_string(), delivery.fence.0);
        let speaker = || Some(stream.speaker());
        let response = self.post(alert, &id, &delivery).await;
        let op = match &response {
            Ok(code) => {
                self.counts.0.delivered.fetch_add(1, Ordering::Relaxed);
                let result = format!("HTTP {code}").into();
                let completion = Completion { queue, id, fence, result, ..Completion::default() };
                Op::Complete(Complete { speaker: speaker(), completions: vec![completion] })
            }
            Err(failure) => {
                self.counts.0.failed.fetch_add(1, Ordering::Relaxed);
                let retry_delay_ms = match failure {
                    post::Failure::Refused { retry_after_ms, .. } => *retry_after_ms,
                    _ => None,
                };
                let failed =
                    Failed { queue, id, fence, message: failure.to_string(), retry_delay_ms, ..Failed::default() };
                Op::Fail(Fail { speaker: speaker(), failed: vec![failed] })
            }
        };
        self.log_result(alert, response);
        self.settle(op).await;
        fence
    }

    /// Above debug level, it logs only an alert's first failure and its recovery.
    fn log_result(&self, alert: &str, response: Result<u16, post::Failure>) {
        let mut failing = self.failing.lock();
        match response {
            Ok(code) => {
                tracing::debug!(alert, code, "webhook delivered");
                if failing.remove(alert) {
                    tracing::info!(alert, "webhook recovered");
                }
            }
            Err(error) if failing.len() < limits::MAX_ALERTS && failing.insert(alert.to_owned()) => {
                tracing::warn!(alert, %error, "webhook delivery failed; retrying with backoff");
            }
            Err(error) => tracing::debug!(alert, %error, "webhook failed"),
        }
    }

    async fn post(&self, alert: &str, id: &str, delivery: &Delivery) -> Result<u16, post::Failure> {
        // Use the alert's current settings, so that pending firings follow a changed URL.
        let view = self.raft.view(|machine| machine.alert_named(alert));
        let alert = view.map(|view| view.alert).unwrap_or_default();
        let hook = Webhook::parse(&alert.webhook).map_err(|_| post::Failure::NoWebhook)?;
        // A recreated alert numbers its firings from 1 again, so add the creation time.
        let id = format!("{id}@{}", delivery.body.create().0);
        let firing = post::Firing {
            id: &id,
            attempt: delivery.attempt,
            payload: delivery.body.share_payload(),
            headers: alert.webhook_headers,
            secret: &alert.webhook_secret,
            targets: targets::Targets { allow: self.allow.clone(), deny_link_local: true },
        };
        post::post(&self.env, &self.trust, &hook, firing).await
    }

    /// Retries a proposal until it gets a result, for at most the length of a lease.
    async fn settle(&self, op: Op) {
        let until = Instant::now() + Duration::from_millis(limits::WEBHOOK_LEASE_MS);
        while Instant::now() < until {
            match self.try_propose(op.clone()).await {
                Ok(_) | Err(ProposeError::ShuttingDown) => return,
                Err(ProposeError::NotLeader { .. }) if self.raft.standing().borrow().leading.is_none() => return,
                Err(_) => sleep(Duration::from_millis(limits::NOTIFY_RESEND_MS)).await,
            }
        }
    }

    /// Proposes once. A failure shows in the state, and the caller tries again.
    async fn propose(&self, op: Op) {
        if let Ok(Err(reject)) = self.try_propose(op).await {
            tracing::debug!(?reject, "notifier command rejected");
        }
    }

    async fn try_propose(&self, op: Op) -> Result<Result<(), Reject>, ProposeError> {
        let deadline = Duration::from_millis(limits::PROPOSAL_DEADLINE_MS);
        let outcome = self.raft.propose(Lane::Settle, Command { op: Some(op) }, deadline).await?;
        Ok(outcome.result.map(drop))
    }
}
