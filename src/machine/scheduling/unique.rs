//! Unique keys and debouncing. A key has at most two unfinished packages, and then the second waits for the first.

use std::sync::Arc;

use wharf_base::types::PackageId;

use crate::machine::Machine;
use crate::model::command::Flow;
use crate::model::scheduling::key;
use crate::model::{QueueNo, Slot};

impl Machine {
    /// The latest unfinished package with this key. A package that is being completed has released it to its children.
    pub(crate) fn holder_of(&self, queue: QueueNo, key: Option<&Arc<str>>) -> Option<Slot> {
        let holders = self.index.of_queue(queue).unique.range((key?.clone(), 0)..=(key?.clone(), u64::MAX));
        holders.rev().map(|(_, slot)| *slot).find(|slot| Some(*slot) != self.pending.parent)
    }

    /// The package that a submit returns instead of creating one.
    pub(crate) fn duplicate_of(&self, queue: QueueNo, flow: &Flow) -> Option<PackageId> {
        let holder = self.holder_of(queue, key(&flow.unique).as_ref().filter(|_| flow.debounce_ms == 0))?;
        Some(self.state.packages.at(holder).body.id().clone())
    }
}
