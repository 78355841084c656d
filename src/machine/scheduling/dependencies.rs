//! Packages that wait for others. A package can only wait for older ones, so there are no cycles.
//!
//! When a package with dependents finishes, its outcome is stored as a [`Cascade`]. Each command then updates a bounded number
//! of dependents, so the outcome outlives the package for as long as it is needed.

use std::sync::Arc;

use wharf_base::types::{Blob, QueueName, State as Phase, limits};

use super::view::{Input, Inputs};
use crate::command::{PackageRef, RestoredResult};
use crate::explain::Why;
use crate::index::Alarm;
use crate::life::cut;
use crate::on::submit::Planned;
use crate::state::{Package, Slot};
use crate::{Machine, Reject, Result};

/// Of a dependency's own failure, in the message of its dependents. Fixed.
const CAUSE_BYTES: usize = 1024;

/// The outcome of a package whose dependents have not all been updated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cascade {
    pub create_revision: u64,
    /// Dependents that are younger than this wait for a retry of the package.
    pub revision: u64,
    /// Why its dependents are cancelled. None: it was completed.
    pub failure: Option<Arc<str>>,
    pub result: Blob,
    pub content_type: Option<Arc<str>>,
}

impl Cascade {
    fn of(package: &Package) -> Self {
        let carried = package.carried();
        let failure =
            carried.and_then(|carried| carried.failure.as_ref()).filter(|failure| !failure.message.is_empty());
        let cause = failure.map(|failure| cut(failure.message.lines().next().unwrap_or_default(), CAUSE_BYTES));
        Self {
            create_revision: package.create_revision.0,
            revision: package.revision.0,
            failure: describe(package.body.queue(), &package.body.id().text(), package.phase, cause),
            result: carried.map(|carried| carried.result.clone()).unwrap_or_default(),
            content_type: carried.and_then(|carried| carried.result_content_type.clone()),
        }
    }
}

/// None for a completed package. The text is stored, so it is part of the machine version.
fn describe(queue: &QueueName, id: &str, phase: Phase, cause: Option<&str>) -> Option<Arc<str>> {
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    (phase != Phase::Completed)
        .then(|| format!("dependency `{id}` of queue `{queue}` is {}{cause}", phase.as_str()).into())
}

impl Input {
    pub(super) fn awaiting(package: &Package) -> Self {
        Self::new(package.body.queue().clone(), &package.body.id().text(), package.create_revision.0)
    }

    fn new(queue: QueueName, id: &str, awaits: u64) -> Self {
        Self {
            queue,
            id: id.into(),
            awaits,
            is_predecessor: false,
            result: Blob::default(),
            content_type: None,
            omitted: false,
        }
    }

    /// Takes the result, if it fits the `space` that is left.
    fn receive(&mut self, outcome: &Cascade, space: &mut usize) {
        self.awaits = 0;
        if self.is_predecessor {
            return;
        }
        self.content_type.clone_from(&outcome.content_type);
        match space.checked_sub(outcome.result.len()) {
            Some(left) => (self.result, *space) = (outcome.result.clone(), left),
            None => self.omitted = true,
        }
    }
}

impl Package {
    #[inline(always)]
    pub fn inputs(&self) -> Inputs {
        self.carried()?.inputs.clone()
    }

    pub(super) fn each_input(&self) -> impl Iterator<Item = &Input> {
        self.carried().and_then(|carried| carried.inputs.as_deref()).into_iter().flatten()
    }

    /// The creation revisions of the packages that it has not heard from.
    pub fn awaited(&self) -> impl Iterator<Item = u64> {
        self.each_input().map(|input| input.awaits).filter(|awaits| *awaits != 0)
    }

    pub(crate) fn why_awaiting(&self) -> Vec<Why> {
        let (before, after): (Vec<_>, Vec<_>) =
            self.each_input().filter(|input| input.awaits != 0).partition(|input| input.is_predecessor);
        let first = after.first().map(|first| Why::Dependency {
            queue: first.queue.clone(),
            id: first.id.clone(),
            count: after.len(),
        });
        first.into_iter().chain(before.first().map(|input| Why::UniqueKeyBusy { id: input.id.clone() })).collect()
    }
}

impl Machine {
    pub(super) fn check_dependency(&self, after: &PackageRef, planned: &Planned<'_>) -> Result<()> {
        let named = after.id.as_str().into();
        if planned.has(&after.queue, &named) || self.content_under(self.queue_no(&after.queue)?, &named).is_some() {
            return Ok(());
        }
        Err(Reject::PackageNotFound { queue: after.queue.clone(), id: after.id.clone() })
    }

    /// How many more bytes of results a package can take that has `taken` so far.
    fn input_space(&self, taken: usize) -> usize {
        let free = self.memory_budget().saturating_sub(self.memory_needed());
        limits::MAX_INPUT_BYTES.saturating_sub(taken).min(usize::try_from(free).unwrap_or(usize::MAX))
    }

    /// The inputs of the package that is inserted next, and why it must be cancelled if a dependency has failed already.
    pub(super) fn inputs_for(&self, after: &[PackageRef]) -> (Vec<Input>, Option<Arc<str>>) {
        let (mut space, mut failure) = (self.input_space(0), None);
        let inputs = after.iter().filter_map(|PackageRef { queue, id, completed }| {
            let (name, named) = (QueueName::parse(queue).ok()?, id.as_str().into());
            if let Some(RestoredResult { result, content_type, omitted }) = completed {
                let mut input = Input { omitted: *omitted, ..Input::new(name, id, 0) };
                let (result, content_type) = (Blob::copied(result), super::key(content_type));
                input.receive(&Cascade { result, content_type, ..Cascade::default() }, &mut space);
                return Some(input);
            }
            let number = self.index.queue(queue);
            let package = number.and_then(|number| self.find(number, &named)).map(|slot| self.state.packages.at(slot));
            if let Some(package) = package.filter(|package| !package.phase.is_finished()) {
                return Some(Input::awaiting(package));
            }
            let outcome = package.map(Cascade::of).unwrap_or_else(|| {
                // Since the check, it may have been replaced, or evicted with a dedup window of zero. An id without a
                // tombstone was a duplicate of a unique key.
                let phase = number
                    .and_then(|number| self.find_grave_until(number, &named, self.state.ticks))
                    .map_or(Phase::Cancelled, |grave| grave.phase);
                Cascade { failure: describe(&name, id, phase, None), ..Cascade::default() }
            });
            // A failed input names the new package itself, for which `await_inputs` stores the failure.
            let mut input = Input::new(name, id, self.state.revision.0 + 1);
            match outcome.failure {
                Some(why) => failure = failure.take().or(Some(why)),
                None => input.receive(&outcome, &mut space),
            }
            input.omitted |= package.is_none() && input.awaits == 0;
            Some(input)
        });
        (inputs.collect(), failure)
    }

    /// Registers a new package with those that it waits for.
    pub(super) fn await_inputs(&mut self, slot: Slot, failure: Option<Arc<str>>) {
        let package = self.state.packages.at(slot);
        let own = package.create_revision.0;
        self.index.dependents.extend(package.awaited().map(|awaited| ((awaited, own), slot)));
        if failure.is_some() {
            self.state.cascades.push_back(Cascade {
                create_revision: own,
                revision: own,
                failure,
                ..Cascade::default()
            });
        }
    }

    /// A package has just finished: it waits for nothing any more, and those that wait for it will be updated.
    #[inline(never)]
    pub(crate) fn notify_dependents(&mut self, slot: Slot) {
        let package = self.state.packages.at(slot);
        let own = package.create_revision.0;
        for awaited in package.awaited() {
            self.index.dependents.remove(&(awaited, own));
        }
        if self.index.dependents.range((own, 0)..=(own, u64::MAX)).next().is_some() {
            self.state.cascades.push_back(Cascade::of(package));
        }
    }

    /// Takes a bounded number of steps. `Advance` continues with the rest.
    pub(super) fn run_cascades(&mut self) {
        for _ in 0..limits::MAX_CHANGES_A_COMMAND {
            let Some(cascade) = self.state.cascades.front().cloned() else { return };
            let waiting = (cascade.create_revision, 0)..=(cascade.create_revision, cascade.revision);
            let mut waiting = self.index.dependents.range(waiting).map(|(edge, slot)| (*edge, *slot));
            let (next, is_last) = (waiting.next(), waiting.next().is_none());
            if is_last {
                self.state.cascades.pop_front();
            }
            if let Some((edge, slot)) = next {
                self.index.dependents.remove(&edge);
                self.update_dependent(slot, &cascade);
            }
        }
    }

    fn update_dependent(&mut self, slot: Slot, outcome: &Cascade) {
        let package = self.state.packages.at(slot);
        let needs_it =
            package.each_input().any(|input| input.awaits == outcome.create_revision && !input.is_predecessor);
        if let Some(failure) = outcome.failure.as_ref().filter(|_| needs_it) {
            self.note_cancellation(slot, "DEPENDENCY_FAILED", failure);
            return self.finish(slot, Phase::Cancelled);
        }
        let (before, mut space) =
            (package.bytes(), self.input_space(package.each_input().map(|input| input.result.len()).sum()));
        let package = self.state.packages.at_mut(slot);
        let inputs = package.carried_mut().inputs.iter_mut().flat_map(Arc::make_mut);
        inputs
            .filter(|input| input.awaits == outcome.create_revision)
            .for_each(|input| input.receive(outcome, &mut space));
        let (is_waiting, not_before) = (package.awaited().next().is_some(), package.body.not_before());
        self.resized_off_hold(slot, before);
        match not_before {
            _ if is_waiting => {}
            Some(due) if due > self.state.wall => drop(self.index.alarms.insert((due, Alarm::Due(slot)))),
            _ => self.make_ready(slot, None),
        }
    }
}
