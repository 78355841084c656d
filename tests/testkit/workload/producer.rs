//! An open-loop producer: it submits at a fixed rate, however long the responses take.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use wharf_client::{Client, Error, NewPackage, Submitted, Submitter};

use super::worker::{DOOMED, PARENT};
use super::{reason, verdict};
use crate::history::{Answer, Event, Key, Recorder};
use crate::wait::{self, Late};

const MAX_IN_FLIGHT: usize = 20_000;
/// How long a stopped producer keeps retrying submits with unknown outcomes.
const SETTLE_WITHIN: Duration = Duration::from_secs(30);
/// A subject that is routed to the reply queue. No queue has this name.
pub const RESULTS: &str = "results.published";

#[derive(Clone, Debug)]
pub struct Producer {
    pub queue: String,
    /// Packages per second.
    pub rate: u32,
    /// The number of packages, or 0 to run until stopped.
    pub count: u64,
    pub payload_bytes: usize,
    /// Priorities 0 to 9 in turn, instead of the queue's default.
    pub mixed_priorities: bool,
    /// If not empty, this queue receives replies for a third of the packages and the results of another third. Half of those
    /// results are forwarded to its name, and half to [`RESULTS`].
    pub reply_queue: String,
    /// Every fifth package creates children, every seventh dies, and every tenth is cancelled once it is confirmed.
    pub varied: bool,
    /// Uses one submit stream instead of a call per package.
    pub pipelined: bool,
    /// With this many unanswered submits, the producer waits and is no longer an open loop.
    pub max_in_flight: usize,
}

impl Producer {
    /// Streams `rate` packages of 256 bytes per second until stopped.
    pub fn new(queue: &str, rate: u32) -> Self {
        let queue = queue.to_owned();
        Self {
            queue,
            rate,
            count: 0,
            payload_bytes: 256,
            mixed_priorities: false,
            reply_queue: String::new(),
            varied: false,
            pipelined: true,
            max_in_flight: MAX_IN_FLIGHT,
        }
    }

    /// Starts submitting, with ids of the form `who-number`. A submit is retried with the same id until its outcome is known.
    pub fn start(self, client: Client, recorder: Recorder) -> Production {
        let (stop, stopped) = watch::channel(false);
        let counts = Arc::new(Counts::default());
        let run = Run {
            submit: if self.pipelined {
                let submitter = client.submitter().window(self.max_in_flight).build();
                Transport::Stream(Arc::new(submitter))
            } else {
                Transport::Calls
            },
            client,
            payload: vec![b'x'; self.payload_bytes].into(),
            producer: self,
            recorder,
            counts: counts.clone(),
            ids: Vec::new(),
        };
        Production { stop, counts, task: tokio::spawn(run.run(stopped)) }
    }
}

#[derive(Debug, Default)]
struct Counts {
    submitted: AtomicU64,
    confirmed: AtomicU64,
    tried_again: AtomicU64,
}

pub struct Production {
    stop: watch::Sender<bool>,
    counts: Arc<Counts>,
    task: JoinHandle<Produced>,
}

impl Production {
    pub fn confirmed(&self) -> u64 {
        self.counts.confirmed.load(Ordering::Relaxed)
    }

    /// Waits for `more` further confirmations.
    pub async fn wait_confirmed(&self, more: u64, within: Duration) -> Result<(), Late> {
        let goal = self.confirmed() + more;
        let what = format!("{more} more confirmed packages");
        wait::until(what, within, || async { (self.confirmed() >= goal).then_some(()) }).await
    }

    /// Stops submitting, and waits until every outcome is known or `SETTLE_WITHIN` has passed.
    pub async fn stop(self) -> Produced {
        // Fails only if the producer has already reached its count.
        let _ = self.stop.send(true);
        self.finish().await
    }

    /// Waits until the producer has reached its count.
    pub async fn finish(self) -> Produced {
        self.task.await.expect("the producer does not panic")
    }
}

/// What a producer submitted.
#[derive(Clone, Debug, Default)]
pub struct Produced {
    pub keys: Vec<Key>,
    pub confirmed: u64,
    /// Submits that were repeated because their outcome was not known.
    pub tried_again: u64,
}

enum Transport {
    Stream(Arc<Submitter>),
    Calls,
}

/// A submit and its result. None for a cancel, which records its own result.
type Response = Option<(NewPackage, Result<Submitted, Error>)>;

struct Run {
    producer: Producer,
    client: Client,
    submit: Transport,
    payload: Bytes,
    recorder: Recorder,
    counts: Arc<Counts>,
    ids: Vec<Key>,
}

impl Run {
    async fn run(mut self, mut stopped: watch::Receiver<bool>) -> Produced {
        let mut pace = interval(Duration::from_secs(1) / self.producer.rate.max(1));
        pace.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let mut in_flight: FuturesUnordered<BoxFuture<'static, Response>> = FuturesUnordered::new();
        let mut deadline = None;
        loop {
            let submitted = self.ids.len() as u64;
            let ended = *stopped.borrow() || (self.producer.count > 0 && submitted == self.producer.count);
            if ended && deadline.is_none() {
                deadline = Some(Instant::now() + SETTLE_WITHIN);
            }
            if ended && in_flight.is_empty() {
                break;
            }
            tokio::select! {
                // A fixed order keeps simulations deterministic. The timer is first because its rate is bounded.
                biased;
                _ = pace.tick(), if !ended && in_flight.len() < self.producer.max_in_flight => {
                    let package = self.next_package();
                    in_flight.push(self.send(package));
                }
                Some(response) = in_flight.next() => {
                    let Some((package, answer)) = response else { continue };
                    let late = deadline.is_some_and(|deadline| Instant::now() > deadline);
                    if self.record_result(&package, &answer) && !late {
                        self.counts.tried_again.fetch_add(1, Ordering::Relaxed);
                        in_flight.push(self.send(package));
                    } else if answer.is_ok() && self.producer.varied && package.id.ends_with('3') {
                        in_flight.push(self.cancel(&package));
                    }
                }
                Ok(()) = stopped.changed(), if !ended => {}
            }
        }
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Produced {
            confirmed: load(&self.counts.confirmed),
            tried_again: load(&self.counts.tried_again),
            keys: self.ids,
        }
    }

    fn next_package(&mut self) -> NewPackage {
        let number = self.ids.len();
        let key = Key::new(&self.producer.queue, format!("{}-{number:06}", self.recorder.who()));
        let package = NewPackage::new(&key.queue, self.payload.clone()).with_id(&key.id);
        self.ids.push(key);
        let reply_queue = &self.producer.reply_queue;
        let package = match number % 6 {
            _ if reply_queue.is_empty() => package,
            0 | 3 => package.with_reply_to(reply_queue),
            1 => package.with_forward_to(reply_queue),
            4 => package.with_forward_to(RESULTS),
            _ => package,
        };
        let package = match number {
            _ if !self.producer.varied => package,
            _ if number.is_multiple_of(5) => package.with_kind(PARENT),
            _ if number.is_multiple_of(7) => package.with_kind(DOOMED),
            _ => package,
        };
        match self.producer.mixed_priorities {
            true => package.with_priority(number as u32 % 10),
            false => package,
        }
    }

    fn send(&self, package: NewPackage) -> BoxFuture<'static, Response> {
        let key = Key::new(&package.queue, &package.id);
        let is_published = package.forward_to == RESULTS;
        let forward_to = if is_published { &self.producer.reply_queue } else { &package.forward_to };
        let (reply_to, forward_to) = (package.reply_to.clone(), forward_to.clone());
        self.recorder.record(Event::Submit { key, reply_to, forward_to });
        self.counts.submitted.fetch_add(1, Ordering::Relaxed);
        match &self.submit {
            Transport::Stream(submitter) => {
                let submitter = submitter.clone();
                async move {
                    let answer = match submitter.submit(package.clone()).await {
                        Ok(ticket) => ticket.await,
                        Err(error) => Err(error),
                    };
                    Some((package, answer))
                }
                .boxed()
            }
            Transport::Calls => {
                let client = self.client.clone();
                async move {
                    let answer = client.submit(package.clone()).await;
                    Some((package, answer))
                }
                .boxed()
            }
        }
    }

    fn cancel(&self, package: &NewPackage) -> BoxFuture<'static, Response> {
        let (client, recorder) = (self.client.clone(), self.recorder.clone());
        let key = Key::new(&package.queue, &package.id);
        recorder.record(Event::Cancel { key: key.clone() });
        async move {
            let answer = client.cancel_package(&key.queue, &key.id, "its client thought better of it", None).await;
            let (verdict, reason) = (verdict(&answer), reason(&answer));
            recorder.record(Event::Cancelled { key, verdict, reason });
            None
        }
        .boxed()
    }

    /// Records the result of a submit. Returns true if it is to be retried: its outcome is unknown or no node accepted it.
    fn record_result(&self, package: &NewPackage, answer: &Result<Submitted, Error>) -> bool {
        let (outcome, again) = match answer {
            Ok(submitted) if submitted.duplicate => (Answer::Duplicate, false),
            Ok(_) => (Answer::Ok, false),
            Err(error) if error.is_unknown() => (Answer::Unknown, true),
            Err(error) => (Answer::Refused, error.is_unavailable() || error.is_timeout()),
        };
        if matches!(outcome, Answer::Ok | Answer::Duplicate) {
            self.counts.confirmed.fetch_add(1, Ordering::Relaxed);
        }
        let reason = answer.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let key = Key::new(&package.queue, &package.id);
        self.recorder.record(Event::Submitted { key, answer: outcome, reason });
        again
    }
}
