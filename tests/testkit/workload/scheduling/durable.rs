//! Jobs with durable steps: they sleep, wait for signals, call children, fail, die and are cancelled.
//!
//! The handler compares each step with what was acknowledged earlier. One task per job plays its operator, and checks that
//! the job is never left suspended with nothing to wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;
use wharf_client::proto::v1::step::{Status, Type};
use wharf_client::{Delivery, Error, Failure, Package, QueueSettings, State};

use super::{KIND, POLL_EVERY, SECOND, Scheduling, UNFINISHED, UNSERVED_KIND, compared, job, list};
use crate::checkers::scheduling::{AWAITED_CHILDREN, STEP_ONCE, WAKE_UP};
use crate::rng::Rng;

const JOBS: &str = "scheduling/durable";
const CHILDREN: &str = "scheduling/durable-children";
/// Has no worker. The creation time of its packages shows the cluster's clock.
const CLOCK: &str = "scheduling/durable-clock";
const SIGNAL: &str = "go";
/// How many successful reads must find a job unchanged before it is examined.
const PATIENCE: u32 = 6;

// A job has a random subset of these labels.
const SLEEPS: &str = "sleeps";
const FAILS: &str = "fails";
const DIES: &str = "dies";
const TIMES_OUT: &str = "times-out";
const EARLY_SIGNAL: &str = "early-signal";
const CHILD_FAILS: &str = "child-fails";
/// Its children have no worker, and it is cancelled.
const ABANDONED: &str = "abandoned";

/// A step's idempotency key.
type StepKey = String;

struct Durable {
    shared: Scheduling,
    /// The first acknowledged value of each step, which is the fence under which it ran.
    recorded: Mutex<BTreeMap<StepKey, u64>>,
    failed_once: Mutex<BTreeSet<StepKey>>,
}

/// What a job's operator knows.
#[derive(Default)]
struct Followed {
    signalled: bool,
    revision: u64,
    unchanged_reads: u32,
    was_due: bool,
}

/// What keeps a package suspended.
#[derive(PartialEq)]
enum Awaited {
    Nothing,
    Time,
    Event,
}

pub async fn run(shared: Scheduling, mut rng: Rng) -> Result<()> {
    for queue in [JOBS, CHILDREN, CLOCK] {
        shared.retry(|| shared.client.create_queue(queue, QueueSettings::default())).await?;
    }
    let durable = Arc::new(Durable { shared, recorded: Mutex::default(), failed_once: Mutex::default() });
    let (mut worker, mut jobs) = (JoinSet::new(), JoinSet::new());
    worker.spawn(durable.clone().work());
    while !durable.shared.is_healed() {
        let labels = [SLEEPS, FAILS, DIES, TIMES_OUT, EARLY_SIGNAL, CHILD_FAILS, ABANDONED];
        let labels = labels.into_iter().filter(|_| rng.below(3) == 0).collect();
        jobs.spawn(durable.clone().operate(format!("d{}", jobs.len()), labels));
        sleep(rng.ms(0, 3_000)).await;
    }
    jobs.join_all().await.into_iter().collect::<Result<()>>().context("durable jobs")
}

impl Durable {
    fn expect(&self, invariant: &str, id: &str, what: &str, actual: impl Debug, expected: impl Debug) {
        self.shared.recorder.record(compared(invariant, format!("{JOBS}/{id}: {what}"), actual, expected));
    }

    async fn work(self: Arc<Self>) {
        loop {
            let worker = self.shared.client.worker([JOBS]).queue_kinds(CHILDREN, [KIND]).name("durable");
            let durable = self.clone();
            drop(worker.concurrency(4).run(move |delivery| durable.clone().handle(delivery)).await);
            sleep(POLL_EVERY).await;
        }
    }

    async fn handle(self: Arc<Self>, delivery: Delivery) -> Result<String, Failure> {
        let (id, has) = (&delivery.id, |label: &str| delivery.labels.contains_key(label));
        let permanent = || Failure::permanent("planned failure");
        if delivery.queue == CHILDREN {
            return if has(CHILD_FAILS) { Err(permanent()) } else { Ok(delivery.labels["parent"].clone()) };
        }
        let transient = has(FAILS).then(|| Failure::new("planned failure").with_retry_delay(Duration::ZERO));
        futures::try_join!(self.step(&delivery, "first", None), self.step(&delivery, "flaky", transient))?;
        if has(SLEEPS) {
            delivery.sleep("nap", SECOND / 5).await?;
        }
        let signal = match delivery.wait_signal(SIGNAL, has(TIMES_OUT).then_some(SECOND / 3)).await {
            Err(failure) if failure.is_signal_timeout() => delivery.wait_signal_as("again", SIGNAL, None).await?,
            signal => signal?,
        };
        self.expect(WAKE_UP, id, "value of the signal", String::from_utf8_lossy(&signal.bytes), id);
        self.step(&delivery, "fatal", has(DIES).then(permanent)).await?;
        let child = job(CHILDREN, "").with_label("parent", id);
        let first = child.clone().with_kind(if has(ABANDONED) { UNSERVED_KIND } else { KIND });
        let second = if has(CHILD_FAILS) { child.with_label(CHILD_FAILS, "") } else { child };
        let outcomes = delivery.call_all_settled("children", [first, second]).await?;
        // Faults can make any child DEAD, but cannot complete one.
        self.expect(WAKE_UP, id, "a failed child has a result", has(CHILD_FAILS) && outcomes[1].is_ok(), false);
        self.expect(WAKE_UP, id, "resumed before a child had run", has(ABANDONED), false);
        for result in outcomes.into_iter().flatten() {
            self.expect(WAKE_UP, id, "result of a child", String::from_utf8_lossy(&result.bytes), id);
        }
        self.step(&delivery, "last", None).await?;
        Ok(String::new())
    }

    /// A step that returns its fence, after failing once if `failure` is set.
    async fn step(&self, delivery: &Delivery, name: &str, failure: Option<Failure>) -> Result<(), Failure> {
        let key = delivery.idempotency_key(name);
        let work = || async {
            // An older lease can still run it, but cannot record it.
            let earlier = self.recorded.lock().get(&key).copied().filter(|fence| *fence < delivery.fence);
            self.expect(
                STEP_ONCE,
                &delivery.id,
                &format!("earlier record of running step {name}"),
                earlier,
                None::<u64>,
            );
            sleep(POLL_EVERY / 2).await;
            failure.filter(|_| self.failed_once.lock().insert(key.clone())).map_or(Ok(delivery.fence), Err)
        };
        let value = delivery.step(name, work).await?;
        let first = *self.recorded.lock().entry(key).or_insert(value);
        self.expect(STEP_ONCE, &delivery.id, &format!("value of step {name}"), value, first);
        Ok(())
    }

    async fn operate(self: Arc<Self>, id: String, labels: Vec<&'static str>) -> Result<()> {
        let package = labels.into_iter().fold(job(JOBS, &id), |package, label| package.with_label(label, ""));
        self.shared.retry(|| self.shared.client.submit(package.clone())).await?;
        let mut followed = Followed::default();
        loop {
            match self.advance(&id, &mut followed).await {
                Ok(true) => return Ok(()),
                // Retention has removed the finished job.
                Err(error) if error.is_not_found() => return Ok(()),
                last if self.shared.is_overdue() => {
                    let why = self.shared.client.explain_package(JOBS, &id).await;
                    anyhow::bail!("{id} does not finish: {last:?}, {why:?}");
                }
                _ => sleep(SECOND / 2).await,
            }
        }
    }

    /// Reads the job and does what it needs next. Returns true when there is nothing more to check.
    async fn advance(&self, id: &str, followed: &mut Followed) -> Result<bool, Error> {
        let client = &self.shared.client;
        let package = client.get_package(JOBS, id).await?;
        if package.revision != followed.revision {
            *followed = Followed { signalled: followed.signalled, revision: package.revision, ..Followed::default() };
        }
        followed.unchanged_reads += 1;
        let is_stalled = self.shared.is_healed() && followed.unchanged_reads >= PATIENCE;
        let has = |label: &str| package.labels.contains_key(label);
        match package.state() {
            State::Completed => return Ok(true),
            State::Cancelled => {
                let children = self.unfinished_children(id).await?;
                if children.is_empty() || is_stalled {
                    self.expect(AWAITED_CHILDREN, id, "unfinished children", children, [""; 0]);
                    return Ok(true);
                }
            }
            State::Dead => drop(client.retry_package(JOBS, id, Some(package.revision)).await?),
            _ if !followed.signalled && (package.suspended || has(EARLY_SIGNAL)) => {
                client.signal(JOBS, id, SIGNAL, id.to_owned(), "").await?;
                followed.signalled = true;
            }
            _ if has(ABANDONED) && !self.unfinished_children(id).await?.is_empty() => {
                client.cancel_package(JOBS, id, "", None).await?;
            }
            _ if package.suspended && is_stalled => {
                let awaited = self.awaited(&package).await?;
                if followed.was_due && awaited == Awaited::Nothing {
                    self.expect(WAKE_UP, id, "state after all waits were over", "suspended", "resumed");
                    return Ok(true);
                }
                (followed.was_due, followed.unchanged_reads) = (awaited == Awaited::Nothing, 0);
                // The cluster's wall clock can stand still for a year after a clock fault.
                return Ok(awaited == Awaited::Time);
            }
            _ => {}
        }
        Ok(false)
    }

    async fn unfinished_children(&self, id: &str) -> Result<Vec<String>, Error> {
        let children = list(&self.shared.client, CHILDREN, UNFINISHED).await?;
        Ok(children.into_iter().filter(|child| child.labels["parent"] == id).map(|child| child.id).collect())
    }

    /// The job's signal has been acknowledged, so a wait for it is over.
    async fn awaited(&self, package: &Package) -> Result<Awaited, Error> {
        let client = &self.shared.client;
        if !self.unfinished_children(&package.id).await?.is_empty() {
            return Ok(Awaited::Event);
        }
        let steps = client.steps(JOBS, &package.id).await?.steps;
        let due = match steps.iter().find(|step| step.status() == Status::Pending && step.r#type() != Type::Run) {
            Some(step) => step.due_time.filter(|_| step.r#type() == Type::Sleep),
            // A full budget snoozes the package.
            None => package.not_before,
        };
        let probe = client.submit(job(CLOCK, "")).await?;
        let now = client.get_package(CLOCK, &probe.id).await?.create_time.unwrap_or_default();
        let is_ahead = due.is_some_and(|due| (due.seconds, due.nanos) >= (now.seconds, now.nanos));
        Ok(if is_ahead { Awaited::Time } else { Awaited::Nothing })
    }
}
