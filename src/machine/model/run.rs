//! What handlers store on a package across its leases: durable steps, signals, a suspension and progress.
//!
//! A package is suspended only while it is SCHEDULED, and only then can its steps be `active`. The constants are part of the
//! machine version.

use std::sync::Arc;

use bytes::Bytes;
pub use wharf_base::proto::internal::DurableStep;
pub use wharf_base::proto::internal::durable_step::{Kind, Status};
use wharf_base::proto::internal::{AwaitedChild, Progress, StoredRun, Suspension};
use wharf_base::types::{State as Phase, Wall, limits};

use crate::model::package::Package;
use crate::model::reject::{Reject, Result};
use crate::model::truncate;

pub const CHILD_FAILED: &str = "CHILD_FAILED";
pub const SIGNAL_TIMEOUT: &str = "SIGNAL_TIMEOUT";
pub const STEP_LIMIT: &str = "STEP_LIMIT";
/// The longest error message of a step.
pub const ERROR_BYTES: usize = 1024;
/// What a run, a step, the reference to a child and a progress report allocate beyond their texts and values.
pub const RUN_BYTES: usize = 352;
pub const STEP_BYTES: usize = 288;
const CHILD_BYTES: usize = 256;
const PROGRESS_BYTES: usize = 64;

#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Run {
    /// Set in dead letters and redriven copies. See `wharf.v1.Delivery.run_id`.
    pub id: Box<str>,
    steps: Vec<Arc<DurableStep>>,
    /// The sum of [`data_bytes`] over `steps`.
    data_bytes: usize,
    pub suspension: Option<Suspension>,
    pub progress: Option<Box<Progress>>,
    /// The package is a dead letter. Its handler is another than the job's, and has its own steps.
    pub is_letter: bool,
    /// How many suspensions in a row found no capacity.
    pub(crate) refusals: u32,
    /// When its last suspension ended. The age of a READY package counts from then.
    pub(crate) woke: Wall,
}

/// What a step counts against `MAX_STEP_BYTES`.
pub fn data_bytes(step: &DurableStep) -> usize {
    let child = step.child.as_ref().map_or(0, |child| {
        CHILD_BYTES + child.queue.len() + child.id.len() + child.moved_to.len() + child.run_id.len()
    });
    let texts = [&step.name, &step.content_type, &step.error, &step.code, &step.signal];
    step.value.len() + child + texts.map(String::len).iter().sum::<usize>()
}

pub fn completed(step: &DurableStep, now: Wall) -> DurableStep {
    let (error, code) = Default::default();
    DurableStep { status: Status::Completed.into(), finish: now.0, active: false, error, code, ..step.clone() }
}

pub fn failed(step: &DurableStep, now: Wall, code: &str, error: &str) -> DurableStep {
    let (error, code) = (truncate(error, ERROR_BYTES).to_owned(), code.to_owned());
    DurableStep { status: Status::Failed.into(), error, code, ..completed(step, now) }
}

impl Run {
    /// The steps and signals, oldest first.
    pub fn steps(&self) -> impl Iterator<Item = &DurableStep> {
        self.steps.iter().map(Arc::as_ref)
    }

    /// The signals, and the steps of the handler in the package's current queue.
    pub fn for_handler(&self) -> impl Iterator<Item = &DurableStep> {
        self.steps().filter(|step| self.is_for_handler(step))
    }

    fn is_for_handler(&self, step: &DurableStep) -> bool {
        step.of_letter == self.is_letter || step.kind() == Kind::Signal
    }

    /// The steps that the package is suspended for.
    pub fn active(&self) -> impl Iterator<Item = &DurableStep> {
        self.steps().take(if self.suspension.is_some() { usize::MAX } else { 0 }).filter(|step| step.active)
    }

    fn position(&self, name: &str, is_signal: bool) -> Option<usize> {
        self.steps.iter().rposition(|step| {
            step.name == name && (step.kind() == Kind::Signal) == is_signal && self.is_for_handler(step)
        })
    }

    pub(crate) fn step(&self, name: &str) -> Option<&DurableStep> {
        Some(&self.steps[self.position(name, false)?])
    }

    pub(crate) fn signal(&self, name: &str) -> Option<&DurableStep> {
        Some(&self.steps[self.position(name, true)?])
    }

    /// Adds a step or a signal, or replaces the one with its name.
    pub(crate) fn put(&mut self, step: DurableStep) {
        self.data_bytes += data_bytes(&step);
        let of_letter = self.is_letter && step.kind() != Kind::Signal;
        // A slice of a log entry would keep the whole entry in memory.
        let step = Arc::new(DurableStep { value: Bytes::copy_from_slice(&step.value), of_letter, ..step });
        match self.position(&step.name, step.kind() == Kind::Signal) {
            Some(at) => self.data_bytes -= data_bytes(std::mem::replace(&mut self.steps[at], step).as_ref()),
            None => self.steps.push(step),
        }
    }

    /// Replaces the steps for which `change` returns a new version.
    fn rewrite(&mut self, mut change: impl FnMut(&DurableStep) -> Option<DurableStep>) {
        for step in &mut self.steps {
            if let Some(new) = change(step) {
                self.data_bytes = self.data_bytes + data_bytes(&new) - data_bytes(step);
                *step = Arc::new(new);
            }
        }
    }

    /// Finishes the active steps whose signal has arrived or whose time has come, and sets the next timer. Returns whether any
    /// step is still active.
    pub(crate) fn advance(&mut self, now: Wall) -> bool {
        let signalled = self.active().filter(|step| step.kind() == Kind::Wait && self.signal(&step.signal).is_some());
        signalled.map(|step| completed(step, now)).collect::<Vec<_>>().into_iter().for_each(|step| self.put(step));
        self.rewrite(|step| match step.kind() {
            _ if !step.active || step.due == 0 || step.due > now.0 => None,
            Kind::Wait => {
                Some(failed(step, now, SIGNAL_TIMEOUT, &format!("signal `{}` did not arrive in time", step.signal)))
            }
            _ => Some(completed(step, now)),
        });
        let due = self.active().map(|step| step.due).filter(|due| *due != 0).min().unwrap_or(0);
        self.suspension = Some(Suspension { due, ..Suspension::default() });
        self.active().next().is_some()
    }

    /// Ends the suspension. Its unfinished steps stay PENDING.
    pub(crate) fn end_suspension(&mut self) {
        self.suspension = None;
        self.rewrite(|step| step.active.then(|| DurableStep { active: false, ..step.clone() }));
    }

    pub(crate) fn wake(&mut self, now: Wall) {
        self.end_suspension();
        self.woke = now;
    }

    /// Prepares a retry: the failed waits that no step has followed are PENDING again. A large set of children is started in several
    /// suspensions, under names with a common `PREFIX/`.
    pub(crate) fn reopen(&mut self) {
        let Some(last) = self.for_handler().max_by_key(|step| step.fence).cloned() else { return };
        let set_of = |step: &DurableStep| {
            step.name
                .rsplit_once('/')
                .filter(|(_, index)| step.kind() == Kind::Call && index.bytes().all(|byte| byte.is_ascii_digit()))
                .map(|(set, _)| set.to_owned())
        };
        let (set, is_letter) = (set_of(&last), self.is_letter);
        let others = self.for_handler().filter(|step| set.is_none() || set_of(step) != set);
        let since = others.map(|step| step.fence).max().unwrap_or(0);
        self.rewrite(|step| {
            let is_failed_wait =
                step.status() == Status::Failed && step.kind() != Kind::Run && step.of_letter == is_letter;
            let is_cause = is_failed_wait && step.fence >= since;
            is_cause.then(|| DurableStep { status: Status::Pending.into(), due: 0, finish: 0, ..step.clone() })
        });
    }

    /// The run of a dead letter or, prepared for a retry, of a redriven copy.
    pub(crate) fn moved(mut self, is_letter: bool) -> Self {
        self.steps.retain(|step| !step.of_letter);
        (self.data_bytes, self.is_letter) = (self.steps().map(data_bytes).sum(), is_letter);
        self.reopen();
        self
    }

    /// What it counts against budgets. A run that has only its id is counted as overhead instead.
    #[inline]
    pub fn bytes(&self) -> usize {
        if self.steps.is_empty() && self.suspension.is_none() && self.progress.is_none() && self.woke.0 == 0 {
            return 0;
        }
        let progress = self.progress.as_ref().map_or(0, |progress| PROGRESS_BYTES + progress.message.len());
        RUN_BYTES + self.steps.len() * STEP_BYTES + self.data_bytes + progress
    }

    pub(crate) fn to_stored(&self) -> StoredRun {
        let Self { id, steps: _, data_bytes: _, suspension, progress, is_letter, refusals, woke } = self;
        StoredRun {
            id: id.to_string(),
            steps: self.steps().cloned().collect(),
            suspension: suspension.clone(),
            progress: progress.as_deref().cloned(),
            is_letter: *is_letter,
            refusals: *refusals,
            woke: woke.0,
        }
    }

    pub(crate) fn from_stored(
        StoredRun { id, steps, suspension, progress, is_letter, refusals, woke }: StoredRun,
    ) -> Self {
        let data_bytes = steps.iter().map(data_bytes).sum();
        let steps =
            steps.into_iter().map(|step| Arc::new(DurableStep { value: Bytes::copy_from_slice(&step.value), ..step }));
        Self {
            id: id.into(),
            steps: steps.collect(),
            data_bytes,
            suspension,
            progress: progress.map(Box::new),
            is_letter,
            refusals,
            woke: Wall(woke),
        }
    }
}

impl Package {
    #[inline(always)]
    pub fn run(&self) -> Option<&Arc<Run>> {
        self.extra.as_ref()?.run.as_ref()
    }

    /// The caller updates the index.
    pub fn edit_run<T>(&mut self, change: impl FnOnce(&mut Run) -> T) -> T {
        let run = &mut self.extra().run;
        let result = change(Arc::make_mut(run.get_or_insert_default()));
        run.take_if(|run| **run == Run::default());
        result
    }

    #[inline(always)]
    pub fn suspension(&self) -> Option<&Suspension> {
        self.run()?.suspension.as_ref()
    }

    /// Its run for readers, to whom a parked package is suspended.
    pub fn visible_run(&self) -> Option<Arc<Run>> {
        let mut run = self.run().cloned();
        if self.is_parked() {
            Arc::make_mut(run.get_or_insert_default()).suspension = Some(Suspension::default());
        }
        run
    }

    pub fn has_steps(&self) -> bool {
        self.run().is_some_and(|run| !run.steps.is_empty())
    }

    pub fn active_steps(&self) -> impl Iterator<Item = &DurableStep> {
        self.run().into_iter().flat_map(|run| run.active())
    }

    pub fn awaited_children(&self) -> impl Iterator<Item = &AwaitedChild> {
        self.active_steps().filter_map(|step| step.child.as_deref())
    }

    /// The wall-clock time that a SCHEDULED package waits for, unless it is in a backoff.
    pub fn due(&self) -> Option<Wall> {
        match self.suspension() {
            Some(suspension) => (suspension.due != 0).then_some(Wall(suspension.due)),
            None => self.body.not_before().filter(|_| !self.is_parked()),
        }
    }

    /// See `wharf.v1.Delivery.run_id`.
    pub fn run_id(&self) -> Box<str> {
        let inherited = self.run().map(|run| run.id.clone()).filter(|id| !id.is_empty());
        inherited.unwrap_or_else(|| format!("{}/{}@{}", self.body.queue(), self.body.id(), self.body.create().0).into())
    }

    /// The run of a copy that continues this package.
    pub fn continued_run(&self) -> Run {
        let mut run =
            Run { id: self.run_id(), progress: None, ..self.run().map(|run| Run::clone(run)).unwrap_or_default() };
        run.end_suspension();
        run
    }

    /// Drops what a package no longer needs once it has its final state.
    pub fn finish_run(&mut self) {
        let (is_completed, drops_values) = (self.phase == Phase::Completed, self.is_removable());
        self.edit_run(|run| {
            run.end_suspension();
            run.progress.take_if(|_| is_completed);
            run.rewrite(|step| {
                (drops_values && !step.value.is_empty()).then(|| DurableStep { value: Bytes::new(), ..step.clone() })
            });
        });
    }

    /// Checks that the package can hold this many more steps, and this many more [`data_bytes`].
    pub fn check_step_limits(&self, name: &str, steps: usize, bytes: usize) -> Result<()> {
        let (count, used) = self.run().map_or((0, 0), |run| (run.steps.len(), run.data_bytes));
        let exceeded = |limit, unit| Err(Reject::StepLimit { step: name.to_owned(), limit: limit as u64, unit });
        if steps > 0 && count + steps > limits::MAX_STEPS {
            return exceeded(limits::MAX_STEPS, "steps");
        }
        if bytes > 0 && used + bytes > limits::MAX_STEP_BYTES {
            exceeded(limits::MAX_STEP_BYTES, "bytes")
        } else {
            Ok(())
        }
    }
}
