//! The model's pauses, and its limits of single kinds and groups.

use wharf_base::types::State;
use wharf_machine::Machine;
use wharf_machine::command::{GroupLimits, QueueSettings, RateLimit, ReleaseAndPause, UpdateGroup};
use wharf_machine::explain::Why;

use super::{GROUPS, Model, Package, Queue};

fn own(settings: &QueueSettings, group: &str) -> GroupLimits {
    settings.groups.as_ref().and_then(|groups| groups.limits.get(group).copied()).unwrap_or_default()
}

/// The rate limit of a group, or with the empty key that of the queue.
pub fn limit(settings: &QueueSettings, group: &str) -> RateLimit {
    let common = if group.is_empty() { settings.rate_limit } else { settings.group_rate_limit };
    own(settings, group).rate_limit.or(common).unwrap_or_default()
}

pub fn concurrency(settings: &QueueSettings, group: &str) -> u32 {
    own(settings, group).concurrency.unwrap_or(settings.group_concurrency())
}

pub fn kind_limit(settings: &QueueSettings, kind: &str) -> Option<u32> {
    settings.kind_concurrency.as_ref()?.limits.get(kind).copied()
}

impl Queue {
    pub fn configure(&mut self, new: QueueSettings) {
        self.starts.retain(|group, _| limit(&self.settings, group) == limit(&new, group));
        self.settings = new;
    }

    pub fn update_group(&mut self, op: &UpdateGroup) {
        let (mut settings, mut limits) = (self.settings.clone(), op.limits.unwrap_or_default());
        if !op.reset {
            limits.concurrency = limits.concurrency.or(own(&settings, &op.key).concurrency);
            limits.rate_limit = limits.rate_limit.or(own(&settings, &op.key).rate_limit);
        }
        settings.groups.get_or_insert_default().limits.insert(op.key.clone(), limits);
        self.configure(settings);
    }
}

impl Model {
    pub(super) fn pause(&mut self, queue: &str, group: &str, end: u64) {
        let pauses = &mut self.queues.get_mut(queue).unwrap().pauses;
        pauses.remove(group);
        pauses.extend((end > self.now).then(|| (group.to_owned(), end)));
        for package in self.packages.iter_mut().filter(|one| one.key.0 == queue && one.flow.group == group) {
            package.is_overtaken |= end > self.now && package.state == State::Ready;
        }
    }

    pub(super) fn release_and_pause(&mut self, op: &ReleaseAndPause) {
        let lease = op.lease.as_ref().unwrap();
        let package = &self.packages[self.by_key[&(lease.queue.clone(), lease.id.clone())]];
        // Otherwise it is a repeat.
        if (package.state, package.fence) == (State::Leased, lease.fence) {
            let group = package.flow.group.clone();
            let earlier = self.queues[&lease.queue].pauses.get(&group).copied().unwrap_or(0);
            self.pause(&lease.queue, &group, earlier.max(self.now + op.duration_ms));
        }
    }

    /// The packages in this state that share a group with this one.
    fn peers(&self, at: usize, state: State) -> Vec<usize> {
        let group_of = |at: usize| (&self.packages[at].key.0, &self.packages[at].flow.group);
        (0..self.packages.len())
            .filter(|other| self.packages[*other].state == state && group_of(*other) == group_of(at))
            .collect()
    }

    pub(super) fn note_overtaken(&mut self, started: usize) {
        for at in self.peers(started, State::Ready) {
            self.packages[at].is_overtaken |= self.packages[at].order < self.packages[started].order;
        }
    }

    pub(super) fn note_filled_groups(&mut self) {
        for at in 0..self.packages.len() {
            let package = &self.packages[at];
            let limit = concurrency(&self.queues[&package.key.0].settings, &package.flow.group) as usize;
            if package.state == State::Ready && (2..=self.peers(at, State::Leased).len()).contains(&limit) {
                self.packages[at].is_overtaken = true;
            }
        }
    }

    /// Whether the machine names an overtaken package that may keep this one's slot of its kind or its group.
    pub(super) fn waits_for_overtaken(&self, package: &Package, machine: &Machine) -> bool {
        let (name, id) = &package.key;
        let queue = &self.queues[name];
        let overtaken = |id: String| {
            Some(&self.packages[self.by_key[&(name.clone(), id)]]).filter(|other| {
                let group = &other.flow.group;
                other.state == State::Ready
                    && other.is_overtaken
                    && !group.is_empty()
                    && concurrency(&queue.settings, group) != 1
                    && !queue.pauses.contains_key(group)
            })
        };
        let is_limited = |one: &Package| kind_limit(&queue.settings, &one.kind).is_some();
        let in_group = |why| {
            let Why::GroupBlocked { by, .. } = why else { return false };
            overtaken(by.to_string())
                .is_some_and(|by| by.order < package.order && (is_limited(by) || is_limited(package)))
        };
        machine.restrictions(name, id).kept_for.and_then(overtaken).is_some_and(|other| other.kind == package.kind)
            || machine.explain(name, id).unwrap().reasons.into_iter().any(in_group)
    }

    /// Whether only an operator can end the group's pause.
    pub fn awaits_resume(&self, queue: &str, group: &str) -> bool {
        self.queues[queue].pauses.get(group) == Some(&u64::MAX)
    }

    pub(super) fn compare_groups(&self, machine: &Machine) {
        for (name, queue) in &self.queues {
            for key in GROUPS {
                let view = machine.group(name, key).unwrap();
                let members =
                    self.packages.iter().filter(|package| package.key.0 == *name && package.flow.group == key);
                let counts = [State::Scheduled, State::Ready, State::Leased]
                    .map(|state| members.clone().filter(|package| package.state == state).count() as u64);
                assert_eq!(
                    ([view.scheduled, view.ready, view.leased], view.paused, view.limits.unwrap_or_default()),
                    (counts, queue.pauses.contains_key(key), own(&queue.settings, key)),
                    "group {key} of {name}"
                );
            }
        }
    }
}
