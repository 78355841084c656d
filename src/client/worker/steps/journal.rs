//! The recorded steps of one delivery, and what its handler has done with them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::proto::v1::step::{Status, Type};
use wharf_base::proto::v1::wait::Target;
use wharf_base::proto::v1::{Step, Wait};

use super::StepValue;
use super::remote::STEP_LIMIT;
use crate::worker::delivery::{Completion, Failure, Then};

const MAX_NAME_BYTES: usize = 256;
/// The limit of one suspension. The next delivery starts the rest.
const MAX_WAITS: usize = 1_000;

/// The outcome of a finished step.
type Outcome = Result<StepValue, Failure>;

/// An outer `Err` from any method means that the handler must stop.
#[derive(Default)]
pub(in crate::worker) struct Journal {
    recorded: BTreeMap<String, Step>,
    signals: BTreeMap<String, StepValue>,
    used: BTreeSet<String>,
    /// Steps that failed in this run and are not yet recorded as FAILED.
    failed: BTreeMap<String, Failure>,
    /// If there are any, the package is suspended.
    waits: Vec<Wait>,
    /// Replaces the handler's result, and also a suspension.
    stopped: Option<Failure>,
    /// The handler has been asked to stop, so later steps and waits come from its error handling and must not start.
    pub unwinding: bool,
    /// The number of steps and waits that have begun.
    pub begun: u64,
}

/// A mistake in the handler that a retry would repeat.
pub(super) fn misuse(message: String) -> Failure {
    Failure::permanent(message).with_code("STEP_INVALID")
}

fn suspension() -> Failure {
    Failure { then: Then::Suspend(None), ..Failure::new("the package is suspended") }
}

impl Journal {
    pub fn new(steps: &[Step]) -> Self {
        let mut journal = Self::default();
        for step in steps {
            match step.r#type() {
                Type::Signal => drop(journal.signals.insert(step.name.clone(), StepValue::of(step))),
                _ => drop(journal.recorded.insert(step.name.clone(), step.clone())),
            }
        }
        journal
    }

    /// Returns the outcome that counts instead of the handler's `result`, and the waits if that is a suspension.
    pub fn finish(&mut self, result: Result<Completion, Failure>) -> (Result<Completion, Failure>, Vec<Wait>) {
        // A delivery that outlives its handler runs no more steps.
        match self.stopped.replace(Failure::release()) {
            Some(failure) => (Err(failure), Vec::new()),
            None if self.waits.is_empty() => (result, Vec::new()),
            // A joined wait may depend on the step that failed, and would then never finish.
            None if !self.failed.is_empty() && result.as_ref().is_err_and(Failure::is_error) => (result, Vec::new()),
            None => (Err(suspension()), self.waits.drain(..).take(MAX_WAITS).collect()),
        }
    }

    pub fn stop(&mut self, failure: Failure) -> Failure {
        self.stopped.get_or_insert(failure).clone()
    }

    pub fn check_not_stopped(&self) -> Result<(), Failure> {
        self.stopped.clone().map_or(Ok(()), Err)
    }

    /// Returns the recorded outcome, or `None` if the step has to run.
    pub fn begin_step(&mut self, name: &str) -> Result<Option<Outcome>, Failure> {
        self.check_not_stopped()?;
        if self.unwinding {
            return Err(suspension());
        }
        let outcome = self.claim(name, Type::Run)?;
        match outcome {
            // A retry loop asks again, as it did in the first run.
            Some(Err(_)) => drop(self.used.remove(name)),
            _ => drop(self.failed.remove(name)),
        }
        Ok(outcome)
    }

    pub fn step_failed(&mut self, name: &str, failure: Failure) {
        self.used.remove(name);
        self.failed.insert(name.to_owned(), failure);
    }

    /// Makes the failures so far final, and returns those to record before the handler continues.
    pub fn handled_failures(&mut self) -> Vec<(String, Failure)> {
        if self.unwinding || self.stopped.is_some() {
            return Vec::new();
        }
        for (name, failure) in &self.failed {
            let (error, error_code) = (failure.message.clone(), failure.code.clone());
            let step =
                Step { r#type: Type::Run.into(), status: Status::Failed.into(), error, error_code, ..Step::default() };
            self.recorded.insert(name.clone(), step);
        }
        self.failed.clone().into_iter().collect()
    }

    pub fn failure_recorded(&mut self, name: &str) {
        self.failed.remove(name);
    }

    /// Returns the outcomes if all waits have finished. Otherwise it adds the others to the suspension.
    pub fn begin_waits(&mut self, waits: Vec<Wait>) -> Result<Vec<Outcome>, Failure> {
        self.check_not_stopped()?;
        if self.unwinding {
            return Err(suspension());
        }
        let (count, mut outcomes) = (waits.len(), Vec::new());
        for wait in waits {
            let outcome = match &wait.target {
                Some(Target::Signal(signal)) => {
                    self.claim(&wait.name, Type::Wait)?.or_else(|| self.signals.get(signal).cloned().map(Ok))
                }
                Some(Target::Child(_)) => self.claim(&wait.name, Type::Call)?,
                _ => self.claim(&wait.name, Type::Sleep)?,
            };
            match outcome {
                Some(Err(failure)) if failure.code == STEP_LIMIT => return Err(self.stop(failure)),
                Some(outcome) => outcomes.push(outcome),
                None => self.waits.push(wait),
            }
        }
        if outcomes.len() == count { Ok(outcomes) } else { Err(suspension()) }
    }

    /// Marks the name as used, and returns the step's outcome if it has finished.
    fn claim(&mut self, name: &str, wanted: Type) -> Result<Option<Outcome>, Failure> {
        self.begun += 1;
        let recorded = self.recorded.get(name);
        let problem = if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(|c: char| c.is_ascii_control()) {
            let rule = format!("1 to {MAX_NAME_BYTES} bytes and no control characters");
            misuse(format!("a step name must have {rule}, unlike {name:?}"))
        } else if !self.used.insert(name.to_owned()) {
            misuse(format!("step `{name}` was used twice in one run; number the names")).with_code("STEP_REPEATED")
        } else if let Some(other) = recorded.map(Step::r#type).filter(|other| *other != wanted) {
            let (was, is) = (other.as_str_name(), wanted.as_str_name());
            misuse(format!("step `{name}` was recorded as {was} and is now {is}; rename it")).with_code("STEP_CONFLICT")
        } else {
            return Ok(recorded.and_then(|step| self.outcome(step)));
        };
        Err(self.stop(problem))
    }

    fn outcome(&self, step: &Step) -> Option<Outcome> {
        match step.status() {
            Status::Unspecified | Status::Pending => None,
            Status::Completed => {
                Some(Ok(self.signals.get(&step.signal).cloned().unwrap_or_else(|| StepValue::of(step))))
            }
            Status::Failed => {
                let message = match &step.child {
                    Some(_) => format!("step `{}`: {}", step.name, step.error),
                    None if step.r#type() == Type::Wait => {
                        format!("timed out waiting for the signal `{}`", step.signal)
                    }
                    None => step.error.clone(),
                };
                let failure = Failure::permanent(message).with_code(&step.error_code);
                Some(Err(Failure { child: step.child.clone().map(Box::new), ..failure }))
            }
        }
    }
}
