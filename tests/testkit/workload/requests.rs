//! Request-reply calls under load. Some are served, and others go to a queue without workers and are dropped or time out. Their
//! replies go to a private queue, which is later abandoned and must then expire.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use wharf_client::{Client, Completion, Error, NewPackage, QueueSettings};

use super::read_all;
use super::worker::DOOMED;
use crate::history::{Answer, Event, Key, Recorder};

/// A queue without workers.
pub const UNSERVED: &str = "unheard";
/// The timeout for calls that must succeed eventually.
const PATIENCE: Duration = Duration::from_secs(600);
/// The timeout for calls to [`UNSERVED`].
const CALL_WITHIN: Duration = Duration::from_secs(1);
const CALL_EVERY: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A private queue's idle time, and how long it is used before the next is created.
const IDLE: Duration = Duration::from_secs(2);
const USED_FOR: Duration = Duration::from_secs(3);
/// Short, because a leased package keeps the queue from expiring.
const LEASE: Duration = Duration::from_secs(1);
const REPLIES_PER_LEASE: u32 = 8;
const LEASE_WAIT: Duration = Duration::from_millis(500);

/// Makes calls to `queue` and [`UNSERVED`] until `until`. Returns the latest revision of their packages, once all have finished
/// and every private queue has expired.
pub async fn request(client: Client, recorder: Recorder, queue: &'static str, until: Instant) -> Result<u64, Error> {
    let mut accepted = Vec::new();
    for round in 1_u64.. {
        if Instant::now() >= until {
            break;
        }
        let settings = QueueSettings {
            expire_after_idle: IDLE.try_into().ok(),
            lease: LEASE.try_into().ok(),
            ..Default::default()
        };
        let asked_us = recorder.now_us();
        let Ok(created) = client.create_private_queue(settings).await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let inbox = Inbox { client: client.clone(), recorder: recorder.clone(), queue: created.name };
        inbox.used(asked_us, true);
        let caller = Caller {
            client: client.with_timeout(PATIENCE),
            recorder: recorder.named(&format!("{}-{round}", recorder.who())),
            queue,
            reply_to: inbox.queue.clone(),
        };
        let calls = tokio::spawn(caller.call_until(until.min(Instant::now() + USED_FOR)));
        inbox.listen(&calls).await;
        accepted.extend(calls.await.expect("the caller does not panic"));
    }
    read_all(&client, &recorder, accepted, true).await
}

/// Makes calls one at a time.
struct Caller {
    /// Has a long timeout, so that it always cancels abandoned calls.
    client: Client,
    recorder: Recorder,
    queue: &'static str,
    reply_to: String,
}

impl Caller {
    /// Returns the packages that were accepted, all of which have finished.
    async fn call_until(self, end: Instant) -> Vec<Key> {
        let (mut accepted, mut number) = (Vec::new(), 0_u64);
        while Instant::now() < end {
            number += 1;
            let (queue, kind) = match number % 4 {
                1 => (self.queue, ""),
                2 => (self.queue, DOOMED),
                _ => (UNSERVED, ""),
            };
            let key = Key::new(queue, format!("{}-{number:06}", self.recorder.who()));
            let reply_to = self.reply_to.clone();
            let package = NewPackage::new(queue, "?").with_id(&key.id).with_kind(kind).with_reply_to(&reply_to);
            self.recorder.record(Event::Submit { key: key.clone(), reply_to, forward_to: String::new() });
            let is_accepted = match queue {
                UNSERVED => self.give_up(&key, package, number.is_multiple_of(4)).await,
                _ => self.wait(&key, package).await,
            };
            accepted.extend(is_accepted.then_some(key));
            sleep(CALL_EVERY).await;
        }
        accepted
    }

    /// Makes a call and waits for its result. Returns whether the package was accepted.
    async fn wait(&self, key: &Key, package: NewPackage) -> bool {
        let answer = self.client.call_package(package, PATIENCE).await;
        self.submitted(key, answer.is_ok());
        let Ok(package) = answer else { return false };
        self.recorder.record(Event::Called {
            key: key.clone(),
            state: Some(package.state().as_str_name().to_owned()),
            fence: package.fence,
            result: String::from_utf8_lossy(&package.result).into_owned(),
            revision: package.revision,
        });
        true
    }

    /// Makes a call and drops it once its package exists, or lets it time out. The package must then be cancelled.
    async fn give_up(&self, key: &Key, package: NewPackage, at_once: bool) -> bool {
        let mut call = Box::pin(self.client.call_package(package, CALL_WITHIN));
        let exists = async {
            while !matches!(read_all(&self.client, &self.recorder, [key.clone()], false).await, Ok(1..)) {
                sleep(RETRY_AFTER).await;
            }
        };
        let accepted = tokio::select! {
            // A fixed order keeps simulations deterministic.
            biased;
            () = exists => true,
            _ = &mut call => false,
        };
        self.submitted(key, accepted);
        if !accepted {
            return false;
        }
        if at_once {
            drop(call);
        } else {
            // No worker responds, so this times out.
            let _ = call.await;
        }
        self.recorder.record(Event::Called {
            key: key.clone(),
            state: None,
            fence: 0,
            result: String::new(),
            revision: 0,
        });
        // The final read checks its state.
        let _ = self.client.wait_package(&key.queue, &key.id, PATIENCE).await;
        true
    }

    /// After a failed call, it is unknown whether the package was accepted.
    fn submitted(&self, key: &Key, accepted: bool) {
        let answer = if accepted { Answer::Ok } else { Answer::Unknown };
        self.recorder.record(Event::Submitted { key: key.clone(), answer, reason: String::new() });
    }
}

/// A private queue.
struct Inbox {
    client: Client,
    recorder: Recorder,
    queue: String,
}

impl Inbox {
    /// Consumes replies until the calls end. Then it drains and waits for the queue to expire.
    async fn listen<T>(&self, calls: &JoinHandle<T>) {
        let mut worker = self.client.call_worker(self.recorder.who(), [&self.queue]);
        loop {
            if calls.is_finished() {
                // A session would keep the queue for long. The next lease call ends it. This fails if there is no session.
                let _ = self.client.drain_worker(worker.session()).await;
            }
            let asked_us = self.recorder.now_us();
            match worker.lease(REPLIES_PER_LEASE, LEASE_WAIT).await {
                Ok(answer) => {
                    self.used(asked_us, true);
                    for lease in &answer.leases {
                        // An unsettled package is delivered again.
                        let _ = worker.settle(lease, Ok(Completion::new(""))).await;
                    }
                    if answer.draining {
                        break;
                    }
                }
                Err(error) if error.reason() == "QUEUE_NOT_FOUND" => return self.used(asked_us, false),
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
        while !self.client.get_queue(&self.queue).await.is_err_and(|error| error.is_not_found()) {
            sleep(RETRY_AFTER).await;
        }
        self.used(self.recorder.now_us(), false);
    }

    fn used(&self, asked_us: u64, there: bool) {
        let (queue, idle_ms) = (self.queue.clone(), IDLE.as_millis() as u64);
        self.recorder.record(Event::Used { queue, idle_ms, asked_us, there });
    }
}
