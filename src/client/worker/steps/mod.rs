//! Durable steps: the methods with which a handler records its work and waits.
//!
//! `journal` decides what each call means, `remote` makes the calls of `StepService`, and `value` encodes results.

mod journal;
mod remote;
mod value;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;
use wharf_base::proto::durations::duration;
use wharf_base::proto::v1::step::Status;
use wharf_base::proto::v1::wait::Target;
use wharf_base::proto::v1::{Held, StepRecord, Wait};

use self::journal::{Journal, misuse};
pub(super) use self::remote::{Recorder, is_lease_lost, refusal, suspend};
pub use self::value::StepValue;
use super::context::Context;
use super::delivery::{Delivery, Failure};
use super::progress::Reporter;
use crate::NewPackage;
use crate::call::FOREVER;

tokio::task_local! {
    /// The name of the step whose function is being polled.
    static INSIDE: String;
}

/// The state of a handler that has used a step or reported progress. The worker reads it when the handler returns.
pub(super) struct Execution {
    context: Arc<Context>,
    held: Held,
    pub journal: Mutex<Journal>,
    /// Each running step has a read lock.
    running: RwLock<()>,
    pub reporter: Mutex<Option<Reporter>>,
}

impl Delivery {
    /// Runs `work` and records its result as JSON. Later deliveries of the package return that result without running it.
    ///
    /// A step runs at least once, so pass [`idempotency_key`](Self::idempotency_key) to outside services. Code outside steps
    /// runs on every delivery. Repeating a name, or starting a step or a wait inside a step, fails the package permanently.
    ///
    /// A step that fails runs again on the next attempt, or if you call it again at once. If the handler starts another step
    /// or wait instead, the failure is final, and later deliveries get it with the same message and code. So join concurrent
    /// steps with `try_join!` or `try_collect`, which stop at the first failure. Dropping a running step counts as its failure.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Delivery, Failure};
    /// # async fn charge(key: String) -> std::io::Result<u64> { Ok(1) }
    /// # async fn refund(charge: u64) -> std::io::Result<()> { Ok(()) }
    /// # async fn ship() -> std::io::Result<()> { Ok(()) }
    /// async fn order(job: Delivery) -> Result<(), Failure> {
    ///     let charged = job.step("charge", || async { Ok(charge(job.idempotency_key("charge")).await?) }).await?;
    ///     if let Err(failure) = job.step("ship", || async { Ok(ship().await?) }).await {
    ///         job.step("refund", || async { Ok(refund(charged).await?) }).await?;
    ///         return Err(Failure::permanent(format!("refunded: {failure}")));
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub async fn step<T, R>(&self, name: &str, work: impl FnOnce() -> R) -> Result<T, Failure>
    where
        T: Serialize + DeserializeOwned,
        R: Future<Output = Result<T, Failure>>,
    {
        let execution = self.execution()?;
        let unusable = |problem: String| execution.stop(misuse(format!("the result of step `{name}` {problem}")));
        let encoded = async {
            let result = work().await?;
            StepValue::json(&result).map_err(|error| unusable(format!("cannot be stored as JSON: {error}")))
        };
        let value = self.run_step(name, encoded).await?;
        value.parse().map_err(|error| unusable(format!("was recorded with another type: {error}")))
    }

    /// Like [`step`](Self::step), for a result that is stored as it is.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let image = job.step_bytes("read", || async { Ok(std::fs::read("logo.png")?) }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn step_bytes<B, R>(&self, name: &str, work: impl FnOnce() -> R) -> Result<Bytes, Failure>
    where
        B: Into<Bytes>,
        R: Future<Output = Result<B, Failure>>,
    {
        let encoded = async { Ok(StepValue { bytes: work().await?.into(), content_type: String::new() }) };
        Ok(self.run_step(name, encoded).await?.bytes)
    }

    /// Waits for `length` without holding a worker or counting an attempt.
    ///
    /// Like every wait, it returns a [suspension](Failure::is_suspension) until it is over: pass that on with `?`. From then
    /// on, no step runs and the handler's result is ignored. The handler runs again from the top when the wait has finished.
    /// Steps that are joined with it run first, and a failure of one that the handler returns fails the attempt.
    /// Joined waits start together, and the package resumes when all have finished. Do not use them in `select!`.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// job.sleep("cooling-off", std::time::Duration::from_secs(3600)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn sleep(&self, name: &str, length: Duration) -> Result<(), Failure> {
        self.wait(wait(name, Target::Sleep(duration(length.min(FOREVER))))).await.map(drop)
    }

    /// Like [`sleep`](Self::sleep), until `time` on the cluster's clock.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery, launch: std::time::SystemTime) -> Result<(), wharf_client::Failure> {
    /// job.sleep_until("launch", launch).await?;
    /// # Ok(()) }
    /// ```
    pub async fn sleep_until(&self, name: &str, time: SystemTime) -> Result<(), Failure> {
        self.wait(wait(name, Target::SleepUntil(time.into()))).await.map(drop)
    }

    /// [Waits](Self::sleep) for a signal, which may already have arrived, and returns its value.
    ///
    /// A [timeout](Failure::is_signal_timeout) that the handler passes on makes the package DEAD. A retry then waits again.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let answer: String = match job.wait_signal("approved", Some(Duration::from_secs(86_400))).await {
    ///     Err(failure) if failure.is_signal_timeout() => "no".into(),
    ///     signal => signal?.decode()?,
    /// };
    /// # Ok(()) }
    /// ```
    pub async fn wait_signal(&self, signal: &str, timeout: Option<Duration>) -> Result<StepValue, Failure> {
        self.wait_signal_as(signal, signal, timeout).await
    }

    /// Like [`wait_signal`](Self::wait_signal), with a separate step name. Use it to wait again after a timeout.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// job.wait_signal_as("after-reminder", "approved", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn wait_signal_as(
        &self,
        name: &str,
        signal: &str,
        timeout: Option<Duration>,
    ) -> Result<StepValue, Failure> {
        let timeout = timeout.map(|timeout| duration(timeout.min(FOREVER)));
        self.wait(Wait { timeout, ..wait(name, Target::Signal(signal.to_owned())) }).await
    }

    /// Submits `child` once, [waits](Self::sleep) for it and returns its result. Cancelling this package cancels the child.
    ///
    /// A [child's failure](Failure::failed_child) that the handler passes on makes the package DEAD. A retry resumes here.
    ///
    /// ```no_run
    /// # use wharf_client::NewPackage;
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let label: String = job.call("label", NewPackage::new("labels", "order-7")).await?.decode()?;
    /// # Ok(()) }
    /// ```
    pub async fn call(&self, name: &str, child: NewPackage) -> Result<StepValue, Failure> {
        self.wait(self.child_wait(name, child)).await
    }

    /// [Calls](Self::call) the children, up to 1,000 at a time, as the steps `NAME/0`, `NAME/1` and so on. When all have finished, it
    /// returns their results in order, or the first failure.
    ///
    /// ```no_run
    /// # use wharf_client::NewPackage;
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let thumbnails = job.call_all("resize", ["small", "large"].map(|size| NewPackage::new("images", size))).await?;
    /// # Ok(()) }
    /// ```
    pub async fn call_all(
        &self,
        name: &str,
        children: impl IntoIterator<Item = NewPackage>,
    ) -> Result<Vec<StepValue>, Failure> {
        self.call_all_settled(name, children).await?.into_iter().collect()
    }

    /// Like [`call_all`](Self::call_all), but returns the outcome of each child.
    ///
    /// ```no_run
    /// # use wharf_client::NewPackage;
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let sent = job.call_all_settled("notify", ["ann", "bob"].map(|user| NewPackage::new("mail", user))).await?;
    /// println!("{} failed", sent.iter().filter(|outcome| outcome.is_err()).count());
    /// # Ok(()) }
    /// ```
    pub async fn call_all_settled(
        &self,
        name: &str,
        children: impl IntoIterator<Item = NewPackage>,
    ) -> Result<Vec<Result<StepValue, Failure>>, Failure> {
        let numbered = |(index, child)| self.child_wait(&format!("{name}/{index}"), child);
        let waits = children.into_iter().enumerate().map(numbered).collect();
        self.wait_all(waits).await
    }

    /// Returns a key of 32 hexadecimal digits for the step `name`. It is the same on every attempt and after a redrive.
    ///
    /// ```no_run
    /// # fn example(job: wharf_client::Delivery) {
    /// let header = ("Idempotency-Key", job.idempotency_key("charge"));
    /// # }
    /// ```
    pub fn idempotency_key(&self, name: &str) -> String {
        let created = self.create_time.map_or(0, |time| time.seconds * 1_000 + i64::from(time.nanos) / 1_000_000);
        let text = match self.run_id.as_str() {
            "" => format!("{}/{}@{created}\n{name}", self.queue, self.id),
            run_id => format!("{run_id}\n{name}"),
        };
        let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Reports how far the handler has got, from 0 to 1. It never blocks or fails. While the handler runs, the worker sends
    /// the latest report at most once per second.
    ///
    /// ```no_run
    /// # fn example(job: wharf_client::Delivery) {
    /// job.progress(0.4, "page 2 of 5");
    /// # }
    /// ```
    pub fn progress(&self, fraction: f64, message: impl Into<String>) {
        if let Ok(execution) = self.execution() {
            let start = || Reporter::start(&execution.context, execution.held.clone());
            execution.reporter.lock().get_or_insert_with(start).report(fraction, message.into());
        }
    }

    fn execution(&self) -> Result<&Execution, Failure> {
        let context =
            self.context.as_ref().ok_or_else(|| misuse("steps need `Worker::run`, not `run_inline`".into()))?;
        Ok(self.execution.get_or_init(|| {
            let execution = Arc::new(Execution {
                context: context.clone(),
                held: Held { queue: self.queue.clone(), id: self.id.clone(), fence: self.fence },
                journal: Mutex::new(Journal::new(&self.steps)),
                running: RwLock::new(()),
                reporter: Mutex::default(),
            });
            context.register(self.fence, execution.clone());
            execution
        }))
    }

    async fn run_step(
        &self,
        name: &str,
        work: impl Future<Output = Result<StepValue, Failure>>,
    ) -> Result<StepValue, Failure> {
        let execution = self.execution()?;
        execution.check_not_nested(name)?;
        let recorded = execution.journal.lock().begin_step(name);
        match recorded {
            Ok(Some(outcome)) => outcome,
            Ok(None) if self.cancelled().is_cancelled() => Err(execution.stop(Failure::release())),
            Ok(None) => execution.run(name, work).await,
            Err(stop) => Err(execution.unwind(stop).await),
        }
    }

    fn child_wait(&self, name: &str, mut child: NewPackage) -> Wait {
        if let Some(trace) = self.trace_context() {
            trace.pass_on(std::slice::from_mut(&mut child));
        }
        wait(name, Target::Child(child.into()))
    }

    async fn wait(&self, wait: Wait) -> Result<StepValue, Failure> {
        self.wait_all(vec![wait]).await?.remove(0)
    }

    async fn wait_all(&self, waits: Vec<Wait>) -> Result<Vec<Result<StepValue, Failure>>, Failure> {
        let execution = self.execution()?;
        waits.iter().try_for_each(|wait| execution.check_not_nested(&wait.name))?;
        let (handled, outcomes) = {
            let mut journal = execution.journal.lock();
            (journal.handled_failures(), journal.begin_waits(waits))
        };
        if !handled.is_empty() {
            let _running = execution.running.read().await;
            execution.record_handled(handled).await?;
        }
        match outcomes {
            Ok(outcomes) => Ok(outcomes),
            Err(stop) => Err(execution.unwind(stop).await),
        }
    }
}

fn wait(name: &str, target: Target) -> Wait {
    Wait { name: name.to_owned(), target: Some(target), timeout: None }
}

impl Execution {
    fn stop(&self, failure: Failure) -> Failure {
        self.journal.lock().stop(failure)
    }

    fn check_not_nested(&self, name: &str) -> Result<(), Failure> {
        let nested = INSIDE.try_with(|outer| format!("step `{name}` was started inside step `{outer}`; move it out"));
        nested.map_or(Ok(()), |message| Err(self.stop(misuse(message).with_code("STEP_NESTED"))))
    }

    /// Delays `stop` until joined waits have begun and joined steps are recorded, because `try_join!` would drop them.
    async fn unwind(&self, stop: Failure) -> Failure {
        let _unwinding = Unwinding(self);
        loop {
            let begun = self.journal.lock().begun;
            tokio::task::yield_now().await;
            drop(self.running.write().await);
            if self.journal.lock().begun == begun {
                return stop;
            }
        }
    }

    async fn run(
        &self,
        name: &str,
        work: impl Future<Output = Result<StepValue, Failure>>,
    ) -> Result<StepValue, Failure> {
        let handled = self.journal.lock().handled_failures();
        let mut unfinished =
            Unfinished { execution: self, name, failure: Some(Failure::new("the step was cancelled")) };
        let _running = self.running.read().await;
        self.record_handled(handled).await?;
        let outcome = INSIDE.scope(name.to_owned(), work).await;
        unfinished.failure = outcome.as_ref().err().filter(|failure| failure.is_error()).cloned();
        self.journal.lock().check_not_stopped()?;
        match (&outcome, &unfinished.failure) {
            (Ok(value), _) => {
                let StepValue { bytes: value, content_type } = value.clone();
                self.record(name, Status::Completed, StepRecord { value, content_type, ..Default::default() }).await?;
            }
            (Err(_), Some(failure)) => self.record(name, Status::Pending, failed(failure)).await?,
            (Err(release), None) => return Err(self.stop(release.clone())),
        }
        outcome
    }

    async fn record_handled(&self, handled: Vec<(String, Failure)>) -> Result<(), Failure> {
        for (name, failure) in handled {
            self.record(&name, Status::Failed, failed(&failure)).await?;
            self.journal.lock().failure_recorded(&name);
        }
        Ok(())
    }

    async fn record(&self, name: &str, status: Status, content: StepRecord) -> Result<(), Failure> {
        let record =
            StepRecord { held: Some(self.held.clone()), name: name.to_owned(), status: status.into(), ..content };
        self.context.recorder().record(record).await.map_err(|failure| self.stop(failure))
    }
}

fn failed(failure: &Failure) -> StepRecord {
    let Failure { message: error, code: error_code, .. } = super::settle::truncated(failure.clone());
    StepRecord { error, error_code, ..Default::default() }
}

/// Blocks later steps when an unfinished wait returns or is dropped.
struct Unwinding<'a>(&'a Execution);

impl Drop for Unwinding<'_> {
    fn drop(&mut self) {
        self.0.journal.lock().unwinding = true;
    }
}

/// Notes a step's failure when the step returns or is dropped.
struct Unfinished<'a> {
    execution: &'a Execution,
    name: &'a str,
    failure: Option<Failure>,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some(failure) = self.failure.take() {
            self.execution.journal.lock().step_failed(self.name, failure);
        }
    }
}
