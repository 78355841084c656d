//! What the leader does for alerts beside the state: calls webhooks, and reports the nodes' alarms.
//!
//! Invariants: a firing is a package in the queue `wharf/alerts` before anybody calls anything, and it is completed only
//! after its webhook answered 2xx; so it is delivered at least once, whoever dies. There is one session for the whole
//! cluster, which the next leader takes up with all that the last one had under way. At most `NOTIFY_IN_FLIGHT` calls are under way,
//! each bounded in time and in bytes; redirects are not followed. No log tells a webhook's path or query. Without
//! alerts that call webhooks or mind alarms nothing is proposed and nobody is dialled. By https:// nothing is told to a
//! host before its certificate is found good.
//!
//! Absent on purpose: when an alert fires, and when a call is tried again (the machine: a queue's leases, attempts and
//! backoff), and certificates of its own.

mod alarms;
mod post;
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

use crate::dispatch::{Message, Stream, Taken};
use crate::raft::handle::{Lane, ProposeError};
use crate::{dispatch, raft};

const LOOK: Duration = Duration::from_millis(limits::NOTIFY_LOOK_MS);

/// What a node counts since it started. Cheap to clone.
#[derive(Clone, Default)]
pub struct Counts(Arc<Counters>);

#[derive(Default)]
struct Counters {
    delivered: AtomicU64,
    failed: AtomicU64,
}

impl Counts {
    /// Webhooks that answered 2xx.
    pub fn delivered(&self) -> u64 {
        self.0.delivered.load(Ordering::Relaxed)
    }

    /// Calls of webhooks that did not.
    pub fn failed(&self) -> u64 {
        self.0.failed.load(Ordering::Relaxed)
    }
}

/// See the module. Run it for as long as the node lives.
pub struct Notifier {
    raft: raft::Handle,
    dispatch: dispatch::Handle,
    env: Env,
    counts: Counts,
    trust: tls::Trust,
    allow: Vec<ipnet::IpNet>,
    /// Alerts whose webhook did not answer well the last time, and the session if it was refused: told once.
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

    /// Calls and reports while this node leads, until `stop`.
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
            if self.wanted() {
                self.serve().await;
            }
            sleep(LOOK).await;
        }
    }

    fn wanted(&self) -> bool {
        self.raft.view(|machine| machine.calls_webhooks())
    }

    /// Works the queue of webhooks until this node leads no more, or nothing is to be called.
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
            // Whoever leads next opens it.
            Err(_) => return,
        }
        let mut under_way = BTreeSet::new();
        let (mut calls, mut words) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut look = interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(fence) = calls.next() => drop(under_way.remove(&fence)),
                Some(()) = words.next() => {}
                taken = stream.outbox.taken() => match taken {
                    Taken::Message(Message::Deliver(deliveries)) => {
                        for delivery in self.raft.load_deliveries(deliveries).await {
                            let fence = delivery.fence.0;
                            stream.received(fence);
                            if under_way.insert(fence) {
                                calls.push(self.call(&stream, delivery));
                            }
                        }
                    }
                    // A lease ran out: nothing more comes until the session is heard from.
                    Taken::Message(Message::Revoke { .. }) => {
                        words.push(self.settle(Op::Heard(Heard { speaker: Some(stream.speaker()) })));
                    }
                    Taken::Message(_) | Taken::Settled(_) => {}
                    // The next leader, or the next round, takes the session up, and calls again what is not settled.
                    Taken::End(_) => {
                        while calls.next().await.is_some() {}
                        return;
                    }
                },
                _ = look.tick() => {
                    if under_way.is_empty() && !self.wanted() {
                        let epoch = stream.epoch().map_or(0, |epoch| epoch.0);
                        let close = CloseSession { session: NOTIFIER.to_owned(), epoch };
                        self.propose(Op::CloseSession(close)).await;
                        return;
                    }
                }
            }
        }
    }

    /// Calls the webhook of one firing and settles it; gives its fence.
    async fn call(&self, stream: &Stream, delivery: Delivery) -> u64 {
        let body = &delivery.body;
        let alert = body.labels().iter().find(|(key, _)| **key == *ALERT).map_or("", |(_, alert)| alert);
        let (queue, id, fence) = (body.queue().to_string(), body.id().to_string(), delivery.fence.0);
        let speaker = || Some(stream.speaker());
        let answer = self.post(alert, &id, &delivery).await;
        let op = match &answer {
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
        self.tell(alert, answer);
        self.settle(op).await;
        fence
    }

    /// Only the first failure of a row, and the end of the row.
    fn tell(&self, alert: &str, answer: Result<u16, post::Failure>) {
        let mut failing = self.failing.lock();
        match answer {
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
        // As the alert is now: one that was made anew with another URL gets what waited for it.
        let view = self.raft.view(|machine| machine.alert_named(alert));
        let alert = view.map(|view| view.alert).unwrap_or_default();
        let hook = Webhook::parse(&alert.webhook).map_err(|_| post::Failure::NoWebhook)?;
        // An alert that is deleted and made anew counts from 1 again.
        let id = format!("{id}@{}", delivery.body.create().0);
        let firing = post::Firing {
            id: &id,
            attempt: delivery.attempt,
            payload: delivery.body.share_payload(),
            headers: alert.webhook_headers,
            secret: &alert.webhook_secret,
            targets: targets::Targets { allow: &self.allow, deny_link_local: self.raft.access().borrow().is_enabled() },
        };
        post::post(&self.env, &self.trust, &hook, firing).await
    }

    /// Says it until it is known, for as long as the lease may last.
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

    /// What becomes of it the state tells.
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
