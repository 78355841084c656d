//! Requests under load: calls that are answered, and calls where nobody works, which are given up or run out of time.
//! Word of the end of each comes to a private queue, which is left after a while and must go.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use wharf_client::{Client, Completion, Error, NewPackage, QueueSettings};

use super::read_all;
use super::worker::DOOMED;
use crate::history::{Answer, Event, Key, Recorder};

/// Nobody works there.
pub const UNHEARD: &str = "unheard";
/// Who waits for what must come waits until it comes.
const PATIENCE: Duration = Duration::from_secs(600);
/// Who calls where nobody works waits no longer.
const CALL_WITHIN: Duration = Duration::from_secs(1);
const CALL_EVERY: Duration = Duration::from_millis(200);
/// Between two tries of what was not carried out.
const TRY_EVERY: Duration = Duration::from_millis(50);

/// A private queue goes after so long without a worker. It is used for this long, and then another is made.
const IDLE: Duration = Duration::from_secs(2);
const USED_FOR: Duration = Duration::from_secs(3);
/// Short, for what is leased keeps the queue.
const LEASE: Duration = Duration::from_secs(1);
const LETTERS: u32 = 8;
const LISTENS: Duration = Duration::from_millis(500);

/// Calls until then, in `queue` and where nobody works. Answers with the latest revision of what it called, once all of
/// that has ended and every private queue is gone.
pub async fn request(client: Client, recorder: Recorder, queue: &'static str, until: Instant) -> Result<u64, Error> {
    let mut taken = Vec::new();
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
        let Ok(made) = client.create_private_queue(settings).await else {
            sleep(TRY_EVERY).await;
            continue;
        };
        let inbox = Inbox { client: client.clone(), recorder: recorder.clone(), queue: made.name };
        inbox.used(asked_us, true);
        let caller = Caller {
            client: client.with_timeout(PATIENCE),
            recorder: recorder.named(&format!("{}-{round}", recorder.who())),
            queue,
            reply_to: inbox.queue.clone(),
        };
        let calls = tokio::spawn(caller.call_until(until.min(Instant::now() + USED_FOR)));
        inbox.listen(&calls).await;
        taken.extend(calls.await.expect("who calls does not panic"));
    }
    read_all(&client, &recorder, taken, true).await
}

/// Calls, one after the other.
struct Caller {
    /// It cancels what it gave up however long that takes.
    client: Client,
    recorder: Recorder,
    queue: &'static str,
    reply_to: String,
}

impl Caller {
    /// Answers with the packages that were taken. Each has ended.
    async fn call_until(self, end: Instant) -> Vec<Key> {
        let (mut taken, mut number) = (Vec::new(), 0_u64);
        while Instant::now() < end {
            number += 1;
            let (queue, kind) = match number % 4 {
                1 => (self.queue, ""),
                2 => (self.queue, DOOMED),
                _ => (UNHEARD, ""),
            };
            let key = Key::new(queue, format!("{}-{number:06}", self.recorder.who()));
            let reply_to = self.reply_to.clone();
            let package = NewPackage::new(queue, "?").with_id(&key.id).with_kind(kind).with_reply_to(&reply_to);
            self.recorder.record(Event::Submit { key: key.clone(), reply_to, forward_to: String::new() });
            let is_taken = match queue {
                UNHEARD => self.give_up(&key, package, number.is_multiple_of(4)).await,
                _ => self.wait(&key, package).await,
            };
            taken.extend(is_taken.then_some(key));
            sleep(CALL_EVERY).await;
        }
        taken
    }

    /// Waits for the answer.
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

    /// Waits no more once the package is there, or only until its time is over; then the package must end.
    async fn give_up(&self, key: &Key, package: NewPackage, at_once: bool) -> bool {
        let mut call = Box::pin(self.client.call_package(package, CALL_WITHIN));
        let there = async {
            while !matches!(read_all(&self.client, &self.recorder, [key.clone()], false).await, Ok(1..)) {
                sleep(TRY_EVERY).await;
            }
        };
        let taken = tokio::select! {
            // In this order, so that a simulation repeats.
            biased;
            () = there => true,
            _ = &mut call => false,
        };
        self.submitted(key, taken);
        if !taken {
            return false;
        }
        if at_once {
            drop(call);
        } else {
            // Nobody answers.
            let _ = call.await;
        }
        self.recorder.record(Event::Called {
            key: key.clone(),
            state: None,
            fence: 0,
            result: String::new(),
            revision: 0,
        });
        // What became of it is read in the end.
        let _ = self.client.wait_package(&key.queue, &key.id, PATIENCE).await;
        true
    }

    /// Of a call that failed nobody can tell whether its package was taken.
    fn submitted(&self, key: &Key, taken: bool) {
        let answer = if taken { Answer::Ok } else { Answer::Unknown };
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
    /// Takes what comes as long as there are calls, leaves, and waits until the queue is gone.
    async fn listen<T>(&self, calls: &JoinHandle<T>) {
        let mut worker = self.client.call_worker(self.recorder.who(), [&self.queue]);
        loop {
            if calls.is_finished() {
                // A session would keep the queue for long. The next call ends it; an error: there is none.
                let _ = self.client.drain_worker(worker.session()).await;
            }
            let asked_us = self.recorder.now_us();
            match worker.lease(LETTERS, LISTENS).await {
                Ok(answer) => {
                    self.used(asked_us, true);
                    for lease in &answer.leases {
                        // What is not settled comes again.
                        let _ = worker.settle(lease, Ok(Completion::new(""))).await;
                    }
                    if answer.draining {
                        break;
                    }
                }
                Err(error) if error.reason() == "QUEUE_NOT_FOUND" => return self.used(asked_us, false),
                Err(_) => sleep(TRY_EVERY).await,
            }
        }
        while !self.client.get_queue(&self.queue).await.is_err_and(|error| error.is_not_found()) {
            sleep(TRY_EVERY).await;
        }
        self.used(self.recorder.now_us(), false);
    }

    fn used(&self, asked_us: u64, there: bool) {
        let (queue, idle_ms) = (self.queue.clone(), IDLE.as_millis() as u64);
        self.recorder.record(Event::Used { queue, idle_ms, asked_us, there });
    }
}
