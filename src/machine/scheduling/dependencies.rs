//! Packages that wait for others. A package can only wait for older ones, so there are no cycles.
//!
//! When a package with dependents finishes, its outcome is stored as a [`Cascade`]. Each command then updates a bounded number
//! of dependents, so the outcome outlives the package for as long as it is needed.

use std::sync::Arc;

use wharf_base::types::{Blob, QueueName, State as Phase, limits};

use crate::machine::Machine;
use crate::model::command::{PackageRef, RestoredResult};
use crate::model::package::Package;
use crate::model::scheduling::{Cascade, Input, key};
use crate::model::{Slot, truncate};

/// Of a dependency's own failure, in the message of its dependents. Fixed.
const CAUSE_BYTES: usize = 1024;

impl Cascade {
    fn of(package: &Package) -> Self {
        let carried = package.carried();
        let failure =
            carried.and_then(|carried| carried.failure.as_ref()).filter(|failure| !failure.message.is_empty());
        let cause = failure.map(|failure| truncate(failure.message.lines().next().unwrap_or_default(), CAUSE_BYTES));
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
    pub(crate) fn awaiting(package: &Package) -> Self {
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
    pub(crate) fn receive(&mut self, outcome: &Cascade, space: &mut usize) {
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

impl Machine {
    /// How many more bytes of results a package can take that has `taken` so far.
    pub(crate) fn input_space(&self, taken: usize) -> usize {
        let free = self.memory_budget().saturating_sub(self.memory_needed());
        limits::MAX_INPUT_BYTES.saturating_sub(taken).min(usize::try_from(free).unwrap_or(usize::MAX))
    }

    /// The inputs of the package that is inserted next, and why it must be cancelled if a dependency has failed already.
    pub(crate) fn inputs_for(&self, after: &[PackageRef]) -> (Vec<Input>, Option<Arc<str>>) {
        let (mut space, mut failure) = (self.input_space(0), None);
        let inputs = after.iter().filter_map(|PackageRef { queue, id, completed }| {
            let (name, named) = (QueueName::parse(queue).ok()?, id.as_str().into());
            if let Some(RestoredResult { result, content_type, omitted }) = completed {
                let mut input = Input { omitted: *omitted, ..Input::new(name, id, 0) };
                let (result, content_type) = (Blob::copied(result), key(content_type));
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
                    .and_then(|number| self.find_tombstone_until(number, &named, self.state.ticks))
                    .map_or(Phase::Cancelled, |tombstone| tombstone.phase);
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
    pub(crate) fn await_inputs(&mut self, slot: Slot, failure: Option<Arc<str>>) {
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
}
