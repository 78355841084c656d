//! Reads groups, pauses and the limits of single kinds and groups.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

use wharf_base::types::{State as Phase, Wall, limits};

use crate::index::group::Group;
use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::command::GroupLimits;
use crate::model::queue::{Queue, UNTIL_RESUMED};
use crate::model::reject::Result;

#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct GroupView {
    pub key: String,
    pub ready: u64,
    pub scheduled: u64,
    pub leased: u64,
    pub dead: u64,
    /// Its own limits.
    pub limits: Option<GroupLimits>,
    pub paused: bool,
    /// When its pause ends, unless it lasts until it is resumed.
    pub resume: Option<Wall>,
    pub throttled: bool,
}

/// The pauses of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Pauses {
    pub groups: u64,
    /// When a handler's pause of the whole queue ends.
    pub resume: Option<Wall>,
}

/// What can hold back a READY package, besides the reasons of [`Machine::explain`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Restrictions {
    /// See [`Pauses::resume`].
    pub queue_resume: Option<Wall>,
    pub group: Option<GroupView>,
    /// Its kind and that kind's limit, if it is reached.
    pub full_kind: Option<(Arc<str>, u32)>,
    /// The id of an overtaken package that keeps a slot of `full_kind`.
    pub kept_for: Option<String>,
}

impl Machine {
    pub fn group(&self, queue: &str, key: &str) -> Result<GroupView> {
        Ok(self.group_view(self.queue_no(queue)?, key))
    }

    /// The `max` deepest groups that have packages, limits or a pause, and the number of all that match. Scans the queue's groups.
    pub fn groups(&self, queue: &str, prefix: &str, only_paused: bool, max: usize) -> Result<(Vec<GroupView>, u64)> {
        let number = self.queue_no(queue)?;
        let (queue, groups) = (self.state.queues.at(number), &self.index.of_queue(number).groups);
        let named = queue.settings.groups.keys().map(String::as_str).chain(queue.pauses.keys().map(|key| &**key));
        let empty: BTreeSet<&str> = named.filter(|key| !key.is_empty() && !groups.contains_key(*key)).collect();
        let depth = |group: &Group| group.count(Phase::Ready) + group.count(Phase::Scheduled) + u64::from(group.leased);
        let all = groups.iter().map(|(key, group)| (depth(group), &**key)).chain(empty.into_iter().map(|key| (0, key)));
        let (mut deepest, mut total) = (BinaryHeap::new(), 0);
        for (depth, key) in
            all.filter(|(_, key)| key.starts_with(prefix) && (!only_paused || queue.pauses.contains_key(*key)))
        {
            total += 1;
            if deepest.len() < max {
                deepest.push((Reverse(depth), key));
            } else if let Some(mut last) = deepest.peek_mut().filter(|last| (Reverse(depth), key) < **last) {
                *last = (Reverse(depth), key);
            }
        }
        Ok((deepest.into_sorted_vec().into_iter().map(|(_, key)| self.group_view(number, key)).collect(), total))
    }

    /// A queue that does not exist has none.
    pub fn pauses(&self, queue: &str) -> Pauses {
        let Some(queue) = self.index.queue(queue).map(|number| self.state.queues.at(number)) else {
            return Pauses::default();
        };
        let resume = self.resume_time(queue, "");
        Pauses { groups: queue.pauses.len() as u64 - u64::from(resume.is_some()), resume }
    }

    /// A package that is not READY has none.
    pub fn restrictions(&self, queue: &str, id: &str) -> Restrictions {
        let package = self.locate(queue, id).map(|slot| self.state.packages.at(slot));
        let Some(package) = package.filter(|package| matches!(package.phase, Phase::Ready | Phase::Scheduled)) else {
            return Restrictions::default();
        };
        let kind = package.body.kind();
        let keeper = self.slot_keeper(package.queue, kind).map(|(_, keeper)| keeper);
        let limit = self.index.of_queue(package.queue).reached_limit(kind);
        let limit =
            limit.filter(|_| package.phase == Phase::Ready && keeper.is_none_or(|keeper| keeper.seq != package.seq));
        Restrictions {
            kept_for: limit.and(keeper).map(|keeper| keeper.body.id().to_string()),
            queue_resume: self.pauses(queue).resume,
            group: package.body.group().map(|key| self.group_view(package.queue, key)),
            full_kind: limit.map(|limit| (kind.clone(), limit)),
        }
    }

    fn resume_time(&self, queue: &Queue, key: &str) -> Option<Wall> {
        queue.pauses.get(key).filter(|end| **end != UNTIL_RESUMED).map(|end| self.state.clocks().wall_of(*end))
    }

    fn group_view(&self, number: QueueNo, key: &str) -> GroupView {
        let (queue, group) = (self.state.queues.at(number), self.index.of_queue(number).groups.get(key));
        let count = |phase| group.map_or(0, |group| group.count(phase));
        GroupView {
            key: key.to_owned(),
            ready: count(Phase::Ready),
            scheduled: count(Phase::Scheduled),
            leased: group.map_or(0, |group| group.leased.into()),
            dead: count(Phase::Dead),
            limits: queue.settings.groups.get(key).copied(),
            paused: queue.pauses.contains_key(key),
            resume: self.resume_time(queue, key),
            throttled: queue.is_throttled(key),
        }
    }
}

impl Machine {
    /// The kinds that have READY packages, and that none of the queue's workers takes. Empty if it has no worker.
    pub fn unserved_kinds(&self, queue: &str) -> Vec<String> {
        let Some(index) = self.index.queue(queue).map(|number| self.index.of_queue(number)) else { return Vec::new() };
        if index.served_kinds.is_empty() {
            return Vec::new();
        }
        // A group offers no package of such a kind, so those are in no lane.
        let grouped = index.grouped.from(0).take(limits::LIST_SCAN_STEP);
        let grouped: BTreeSet<_> = grouped.map(|(_, slot)| self.state.packages.at(slot).body.kind()).collect();
        let waiting = index.kinds.iter().filter(|(name, kind)| {
            let lane = index.lane(kind);
            !index.served_kinds.contains(*name)
                && (grouped.contains(name) || !lane.plain.is_empty() || !lane.suspects.is_empty())
        });
        waiting.map(|(name, _)| name.to_string()).collect()
    }
}
