//! The producers and consumers of `wharf bench`.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::Write;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use wharf_base::types::limits;
use wharf_client::{Client, Completion, Error, Failure};

use super::pacer::Pacer;
use super::plan::{Mode, Plan, Stamp};
use super::tally::Tally;

/// The run fails if a package is not confirmed within this time.
const CONFIRM_WITHIN: Duration = Duration::from_secs(60);
/// Consumers that connect at once.
const CONNECTING: u32 = 64;
/// Above this number, consumers get their own runtime, so that their handshakes do not add to the producers' latencies.
pub const SHARED_CONSUMERS: u64 = 1_000;

/// A runtime like the current one, for the rest of the process's life.
fn fleet_runtime() -> std::io::Result<Handle> {
    let threads = Handle::current().metrics().num_workers();
    let runtime =
        Builder::new_multi_thread().worker_threads(threads).thread_name("wharf-fleet").enable_all().build()?;
    Ok(Box::leak(Box::new(runtime)).handle().clone())
}
/// The worker name of the consumers.
const NAME: &str = "wharf-bench";

/// What producers and consumers share.
#[derive(Clone)]
pub struct Workload {
    pub plan: Arc<Plan>,
    pub tally: Arc<Tally>,
    /// Supplies the addresses and credentials. Producers and consumers open their own connections.
    pub cluster: Client,
    /// The queue names, by index.
    pub queues: Arc<[String]>,
}

pub type Tasks = JoinSet<anyhow::Result<()>>;

impl Workload {
    /// Starts all producers. Each has its own connection.
    pub fn produce(&self) -> Result<Tasks, Error> {
        let mut tasks = Tasks::new();
        let filler = Bytes::from(vec![b'x'; self.plan.payload_bytes]);
        for producer in 0..self.plan.producers {
            let client = self.client()?;
            match self.plan.callers() {
                Some(callers) => {
                    // Callers share the producers' connections.
                    for caller in (producer..callers).step_by(self.plan.producers as usize) {
                        tasks.spawn(self.clone().call(client.clone(), caller, callers, filler.clone()));
                    }
                }
                None => drop(tasks.spawn(self.clone().stream(client, producer, filler.clone()))),
            }
        }
        Ok(tasks)
    }

    /// Starts all consumers. They exit once their queues are sealed and empty.
    ///
    /// A large fleet starts a few at a time, and is connected when this returns.
    pub async fn consume(&self) -> anyhow::Result<Tasks> {
        wharf_server::node::listen::raise_open_file_limit();
        // More handshakes at once would delay each worker so much that it probes the other nodes.
        let at_once =
            if self.cluster.security().uses_tls() && self.plan.consumers > CONNECTING.into() { 16 } else { CONNECTING };
        let (mut tasks, connecting) = (Tasks::new(), Arc::new(Semaphore::new(at_once as usize)));
        let runtime = if self.plan.consumers > SHARED_CONSUMERS { fleet_runtime()? } else { Handle::current() };
        for consumer in 0..self.plan.consumers {
            let permit = connecting.clone().acquire_owned().await?;
            tasks.spawn_on(self.clone().work(self.client()?, consumer, permit), &runtime);
        }
        if self.plan.consumers > CONNECTING.into() {
            drop(connecting.acquire_many(at_once).await?);
        }
        Ok(tasks)
    }

    fn client(&self) -> Result<Client, Error> {
        let builder = Client::builder(&self.cluster.addresses().join(","));
        builder.security(self.cluster.security().clone()).timeout(CONFIRM_WITHIN).build()
    }

    async fn stream(self, client: Client, producer: u64, filler: Bytes) -> anyhow::Result<()> {
        let Self { plan, tally, queues, .. } = self;
        // Each package clones this `Arc`. It is per producer, so that producers do not contend on one reference count.
        let recording = Arc::new((tally.clone(), tally.producer()));
        let mut pace = Pace::new(&plan, &tally)?;
        let (on_retry, on_answers) = (tally.clone(), recording.clone());
        let submitter = client
            .submitter()
            .window(plan.window)
            .batch(if plan.single { 1 } else { limits::MAX_PACKAGES_PER_SUBMIT })
            .on_retry(move |packages, error| on_retry.retried(packages, error))
            .on_answers(move || on_answers.0.batch_arrived(&on_answers.1))
            .build();
        let mut now_us = tally.now_us();
        for number in plan.share(producer, plan.producers) {
            let due_us = plan.due_us(number);
            pace.until(due_us).await?;
            // Packages that fit in the window without waiting share a due time. Tokio's cooperative scheduling forces an
            // occasional wait even if the window has space, which refreshes that time.
            let permit = match submitter.reserve().now_or_never() {
                Some(permit) => permit?,
                None => {
                    let permit = submitter.reserve().await?;
                    now_us = tally.now_us();
                    permit
                }
            };
            let due_us = due_us.unwrap_or(now_us);
            if tally.has_failed() || plan.is_over(due_us) {
                break;
            }
            let stamp = Stamp { number, due_us };
            let queue = &queues[plan.queue_of(number)];
            let mut package =
                if plan.typical { stamp.typical_package(queue, filler.len()) } else { stamp.package(queue, &filler) };
            if let Some(groups) = plan.groups {
                package.group_key = (number % groups).to_string();
            }
            let recording = recording.clone();
            permit.submit_then(package, move |answer| recording.0.answered(&recording.1, stamp, 1, answer));
        }
        submitter.close().await;
        Ok(())
    }

    async fn call(self, client: Client, caller: u64, callers: u64, filler: Bytes) -> anyhow::Result<()> {
        let Self { plan, tally, queues, .. } = self;
        let recorder = tally.producer();
        let mut pace = Pace::new(&plan, &tally)?;
        for number in plan.share(caller, callers) {
            let due_us = plan.due_us(number);
            pace.until(due_us).await?;
            let due_us = due_us.unwrap_or_else(|| tally.now_us());
            if tally.has_failed() || plan.is_over(due_us) {
                break;
            }
            let stamp = Stamp { number, due_us };
            let queue = if plan.fanout { "" } else { queues[plan.queue_of(number)].as_str() };
            let package = stamp.package(queue, &filler);
            match plan.mode {
                _ if plan.fanout => {
                    let answer = client.publish(subject(&queues), package).await;
                    tally.answered(&recorder, stamp, plan.copies(), answer);
                }
                Mode::Call { .. } => {
                    let answer = client.call_package(package, CONFIRM_WITHIN).await;
                    tally.answered(&recorder, stamp, 1, answer);
                }
                _ => tally.answered(&recorder, stamp, 1, client.submit(package).await),
            }
        }
        Ok(())
    }

    async fn work(self, client: Client, consumer: u64, permit: OwnedSemaphorePermit) -> anyhow::Result<()> {
        let Self { plan, tally, queues, .. } = self;
        let recorder = tally.consumer();
        let assigned = plan.queues_of(consumer);
        // Fan-out copies all carry the stamp of the first, so add the queue's index to its number.
        let offsets = assigned.iter().filter(|_| plan.fanout).map(|queue| (queues[*queue].clone(), *queue as u64));
        let offsets: HashMap<String, u64> = offsets.collect();
        let mut worker = client.worker(assigned.into_iter().map(|queue| queues[queue].clone()));
        // Observing events costs time for each package, which only shows with few consumers.
        if plan.consumers > CONNECTING.into() {
            let permit = Mutex::new(Some(permit));
            worker = worker.on_event(move |_| drop(permit.lock().take()));
        }
        let worker = worker
            .name(NAME)
            .max_in_flight(plan.prefetch)
            .batch(if plan.single { 1 } else { limits::MAX_SETTLEMENTS_PER_MESSAGE })
            .build();
        let completed = worker.completed();
        let (recording, logs) = ((tally.clone(), recorder.clone()), plan.history_details);
        let mut work = pin!(worker.run_inline(move |delivery| {
            if let Some(stamp) = Stamp::of(&delivery) {
                let offset = offsets.get(&delivery.queue).copied().unwrap_or(0);
                recording.0.delivered(&recording.1, Stamp { number: stamp.number + offset, ..stamp });
            }
            for step in ["loading", "sending", "finished"].into_iter().filter(|_| logs) {
                writeln!(delivery.log(), "2030-01-31T08:00:00.000Z INFO {step} {}", delivery.id)?;
            }
            Ok::<_, Failure>(Completion::default())
        }));
        let ended = poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            tally.idle(&recorder, completed.load(Relaxed));
            polled
        });
        ended.await?;
        Ok(())
    }
}

/// The subject for fan-out, which is the name of the first queue.
pub fn subject(queues: &[String]) -> &str {
    &queues[0]
}

/// A producer's schedule.
struct Pace<'a> {
    tally: &'a Tally,
    /// `None` means that every package is due immediately.
    pacer: Option<Pacer>,
}

impl<'a> Pace<'a> {
    fn new(plan: &Plan, tally: &'a Tally) -> anyhow::Result<Self> {
        Ok(Self { tally, pacer: plan.rate.map(|_| Pacer::new()).transpose()? })
    }

    async fn until(&mut self, due_us: Option<u64>) -> anyhow::Result<()> {
        if let (Some(pacer), Some(due_us)) = (&mut self.pacer, due_us) {
            pacer.until(self.tally.instant(due_us)).await?;
        }
        Ok(())
    }
}

/// Waits for all tasks, or for the first error.
pub async fn join_all(tasks: &mut Tasks) -> anyhow::Result<()> {
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}
