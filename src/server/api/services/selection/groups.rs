//! `GroupFailures`: groups dead, retrying and stranded packages by queue and error pattern.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use wharf_base::proto::v1;

use wharf_base::types::{QueueName, Wall, limits};
use wharf_machine::Dead;
use wharf_machine::select::{Condition, Selected};

use super::filter::Selection;
use super::page_end;
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::pattern::pattern;
use crate::api::request::{Call, Core, Placement, Rpc};

const EXAMPLES: usize = 5;
const MAX_ORIGINS: usize = 100;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    queue: QueueName,
    origin: Option<QueueName>,
    condition: Condition,
    pattern: String,
}

#[derive(Default)]
struct Group {
    count: u64,
    first: Option<Wall>,
    last: Wall,
    next_attempt: Option<Wall>,
    examples: Vec<Dead>,
    /// None stands for the group's own queue.
    origins: BTreeSet<Option<QueueName>>,
}

impl Group {
    fn add(&mut self, failed: Dead, due: Option<Wall>) {
        self.count += 1;
        (self.first, self.last) = (self.first.into_iter().chain([failed.time]).min(), self.last.max(failed.time));
        self.next_attempt = self.next_attempt.into_iter().chain(due).min();
        self.origins.insert(failed.origin.clone());
        if self.examples.len() < EXAMPLES {
            self.examples.push(failed);
        }
    }

    fn message(
        &self,
        Key { queue, origin, condition, pattern }: Key,
        partial: bool,
        filter: &v1::PackageFilter,
    ) -> v1::SelectedFailures {
        let origin_queues: Vec<_> = self.origins.iter().flatten().take(MAX_ORIGINS).map(ToString::to_string).collect();
        let group = v1::FailureGroup {
            queue: queue.to_string(),
            pattern: pattern.clone(),
            count: self.count,
            partial,
            first_time: self.first.map(convert::timestamp),
            last_time: Some(convert::timestamp(self.last)),
            ids: self.examples.iter().map(|failed| failed.id.to_string()).collect(),
            message: self.examples.first().map(|failed| failed.error.to_string()).unwrap_or_default(),
            origin_queue: origin_queues.first().filter(|_| self.origins.len() == 1).cloned().unwrap_or_default(),
            origin_queues,
        };
        let filter = v1::PackageFilter {
            queue: queue.to_string(),
            origin_queue: origin.unwrap_or(queue).to_string(),
            all_queues: false,
            conditions: vec![condition as i32],
            error_pattern: Some(pattern),
            ..filter.clone()
        };
        v1::SelectedFailures {
            group: Some(group),
            filter: Some(filter),
            next_attempt_time: self.next_attempt.map(convert::timestamp),
        }
    }
}

pub async fn find(
    core: &Core,
    call: &Call,
    mut filter: v1::PackageFilter,
    by_origin: bool,
) -> Result<v1::GroupFailuresResponse, Refusal> {
    if filter.conditions.is_empty() {
        filter.conditions = vec![Condition::Dead as i32, Condition::Retrying as i32];
    }
    let (selection, revision, end) = (Selection::of(Some(filter.clone()))?, core.revision(), page_end(call));
    filter.max_revision = selection.max_revision.min(revision);
    let mut queues = selection.queues(core, call)?;
    // What a small queue does not use of its share goes to the larger ones.
    queues.sort_by_cached_key(|queue| core.raft.view(|machine| machine.max_matches(queue.as_str(), &selection.filter)));
    let (mut budget, mut groups, mut partial) =
        (limits::MAX_FAILURES_EXAMINED, BTreeMap::<Key, Group>::new(), BTreeSet::new());
    for (done, queue) in queues.iter().enumerate() {
        let floor = budget - budget.div_ceil(queues.len() - done);
        let mut scan = core.raft.view(|machine| {
            machine.begin_scan(&queues[done..=done], &selection.filter, false, machine.positions(false))
        });
        while scan.position().is_some() && budget > floor && Instant::now() < end {
            let mut found = Vec::new();
            let take = |package: Selected<'_>| {
                let is_wanted = package.failure().is_some() && package.check_unchanged(selection.max_revision).is_ok();
                if let Some(condition) = package.condition().filter(|_| is_wanted) {
                    let due = (condition == Condition::Retrying).then(|| package.view().due).flatten();
                    found.push((condition, package.as_dead(), due));
                    budget -= 1;
                }
                budget > floor
            };
            selection.slice(core, &mut scan, take).await;
            for (condition, failed, due) in found {
                let (origin, pattern) = (failed.origin.clone().filter(|_| by_origin), pattern(&failed.error));
                groups.entry(Key { queue: queue.clone(), origin, condition, pattern }).or_default().add(failed, due);
            }
        }
        partial.extend(scan.position().map(|_| queue));
    }
    let (mut groups, mut bytes): (Vec<_>, _) = (groups.into_iter().collect(), 0);
    groups.sort_by_key(|(_, group)| Reverse((group.count, group.last)));
    let count = groups.len();
    let groups = groups.into_iter().take(limits::MAX_FAILURE_GROUPS).map(|(key, group)| {
        let is_partial = partial.contains(&key.queue);
        group.message(key, is_partial, &filter)
    });
    let fitting = groups.take_while(|group| {
        bytes += prost::Message::encoded_len(group);
        bytes <= limits::MAX_LIST_BYTES
    });
    let groups: Vec<_> = fitting.collect();
    Ok(v1::GroupFailuresResponse { partial: !partial.is_empty() || groups.len() < count, groups, revision })
}

impl Rpc for v1::GroupFailuresRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        find(core, call, self.filter.clone().unwrap_or_default(), true).await
    }
}
