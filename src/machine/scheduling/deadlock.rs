//! Finds out whether a child could start only after the parent that waits for it.
//!
//! A package waits for its dependencies, for its awaited children, and in an ordered group for all earlier members.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::State as Phase;

use crate::machine::Machine;
use crate::model::command::NewPackage;
use crate::model::reject::{Reject, Result};
use crate::model::scheduling::KeyClaim;
use crate::model::{QueueNo, Slot};

/// The packages that one suspension examines. Part of the machine version.
const MAX_VISITS: usize = 100_000;

/// A search for one parent. What it has visited for one child is not visited again for the next.
pub(crate) struct Search<'a> {
    machine: &'a Machine,
    parent: Slot,
    stack: Vec<Slot>,
    seen: BTreeSet<Slot>,
    /// The sequence number below which the members of a group have been visited.
    groups: BTreeMap<(QueueNo, &'a str), u64>,
    visits: usize,
}

impl<'a> Search<'a> {
    pub fn new(machine: &'a Machine, parent: Slot) -> Self {
        Self { machine, parent, stack: Vec::new(), seen: BTreeSet::new(), groups: BTreeMap::new(), visits: 0 }
    }

    /// Checks a child that will be added at the end of its queue.
    pub fn check_new(&mut self, step: &str, child: &'a NewPackage) -> Result<()> {
        let Some(flow) = &child.flow else { return Ok(()) };
        self.stack.extend(flow.after.iter().filter_map(|after| self.machine.locate(&after.queue, &after.id)));
        if let Some(queue) = self.machine.index.queue(&child.queue) {
            let parent = self.machine.state.packages.at(self.parent);
            if parent.queue == queue && parent.conflicts(KeyClaim::new(&child.kind, flow)) {
                self.stack.push(self.parent);
            }
            self.add_group(queue, &flow.group, u64::MAX);
        }
        self.run(step)
    }

    /// Checks a child that keeps its position.
    pub fn check_stored(&mut self, step: &str, child: Slot) -> Result<()> {
        if self.visits <= MAX_VISITS {
            self.add_awaited_by(child);
        }
        self.run(step)
    }

    fn run(&mut self, step: &str) -> Result<()> {
        loop {
            let next = self.stack.pop();
            if next == Some(self.parent) || self.visits > MAX_VISITS {
                return Err(Reject::WouldDeadlock { step: step.to_owned(), is_certain: next == Some(self.parent) });
            }
            let Some(slot) = next else { return Ok(()) };
            self.visits += 1;
            if self.seen.insert(slot) && !self.machine.state.packages.at(slot).phase.is_finished() {
                self.add_awaited_by(slot);
            }
        }
    }

    /// Whether any stored package can be waiting for the parent. If not, no path leads to it.
    fn is_reachable(&self) -> bool {
        let parent = self.machine.state.packages.at(self.parent);
        let own = parent.create_revision.0;
        parent.body.group().is_some()
            || self.machine.index.dependents.range((own, 0)..=(own, u64::MAX)).next().is_some()
    }

    fn add_awaited_by(&mut self, slot: Slot) {
        if !self.is_reachable() {
            return;
        }
        let (machine, package) = (self.machine, self.machine.state.packages.at(slot));
        let inputs =
            package.each_input().filter(|input| input.awaits != 0).map(|input| (input.queue.as_str(), &*input.id));
        let children = package.awaited_children().map(|child| (&*child.queue, &*child.id));
        self.stack.extend(inputs.chain(children).filter_map(|(queue, id)| machine.locate(queue, id)));
        if let Some(key) = package.body.group() {
            self.add_group(package.queue, key, package.seq);
        }
    }

    /// Adds the members below `end` that can be waiting for something outside the group.
    fn add_group(&mut self, queue: QueueNo, key: &'a str, end: u64) {
        let Machine { state, index, .. } = self.machine;
        let is_ordered = state.queues.at(queue).settings.is_ordered(key);
        let Some(group) = index.of_queue(queue).groups.get(key).filter(|_| is_ordered && self.is_reachable()) else {
            return;
        };
        let parent = state.packages.at(self.parent);
        if parent.queue == queue && parent.seq < end && parent.body.group().is_some_and(|own| **own == *key) {
            return self.stack.push(self.parent);
        }
        let visited = self.groups.entry((queue, key)).or_default();
        let members = *visited..end.max(*visited);
        *visited = members.end;
        for slot in group.members(Phase::Scheduled, members).take(MAX_VISITS + 1) {
            self.visits += 1;
            self.stack.extend(state.packages.at(slot).awaited().next().map(|_| slot));
        }
    }
}
