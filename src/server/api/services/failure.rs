//! FailureService: groups dead packages by error, and retries or purges a group.
//!
//! The state machine knows nothing of error patterns. The leader selects the packages in slices, between which apply
//! continues, and proposes each slice by position.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use wharf_base::proto::v1;
use wharf_base::proto::v1::failure_service_server::FailureService;
use wharf_base::types::permission::Action;
use wharf_base::types::{Wall, limits};
use wharf_machine::command::{Op, ResolveDead};
use wharf_machine::view::QueueView;
use wharf_machine::{Dead, Reject, Reply, version};

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::context::Call;
use crate::api::request::forward::{Place, Rpc};
use crate::api::text::cut;
use crate::api::{Core, convert, unary_service};
use crate::raft::handle::Lane;

const PATTERN_BYTES: usize = 200;
const EXAMPLES: usize = 5;
/// Packages that are examined while apply waits.
const SLICE: usize = 500;

unary_service! {
    FailureService {
        async fn list_failures(ListFailuresRequest) -> ListFailuresResponse;
        async fn retry_failures(RetryFailuresRequest) -> RetryFailuresResponse;
        async fn purge_failures(PurgeFailuresRequest) -> PurgeFailuresResponse;
    }
}

/// The first line, with `#` for each word that contains a digit, so that ids, counts and times do not split a group.
fn pattern(error: &str) -> String {
    let mut rest = error.trim_start().lines().next().unwrap_or_default().trim_end();
    let mut pattern = String::new();
    while !rest.is_empty() && pattern.len() < PATTERN_BYTES {
        let in_word = |c: char| c.is_alphanumeric() || c == '-' || c == '_';
        let is_word = rest.starts_with(in_word);
        let (run, after) = rest.split_at(rest.find(|c| in_word(c) != is_word).unwrap_or(rest.len()));
        pattern.push_str(if run.contains(|c: char| c.is_ascii_digit()) { "#" } else { run });
        rest = after;
    }
    cut(pattern, PATTERN_BYTES)
}

struct Group {
    count: u64,
    times: (Wall, Wall),
    examples: Vec<Dead>,
}

impl Group {
    fn add(&mut self, dead: Dead) {
        self.count += 1;
        self.times = (self.times.0.min(dead.time), self.times.1.max(dead.time));
        if self.examples.len() < EXAMPLES {
            self.examples.push(dead);
        }
    }

    fn message(&self, queue: &str, pattern: String, partial: bool) -> v1::FailureGroup {
        let first = self.examples.first();
        v1::FailureGroup {
            queue: queue.to_owned(),
            pattern,
            count: self.count,
            partial,
            first_time: Some(convert::timestamp(self.times.0)),
            last_time: Some(convert::timestamp(self.times.1)),
            ids: self.examples.iter().map(|dead| dead.id.to_string()).collect(),
            message: first.map(|dead| dead.error.to_string()).unwrap_or_default(),
            origin_queue: first.and_then(|dead| Some(dead.origin.as_ref()?.to_string())).unwrap_or_default(),
        }
    }
}

impl Rpc for v1::ListFailuresRequest {
    fn place(&self) -> Place {
        Place::Anybody
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let only = problems.queue_or_none(At::Top, "queue", &self.queue);
        problems.check()?;
        if !only.is_empty() {
            core.raft.view(|machine| machine.queue(&only))?;
        }
        let (revision, views) = (core.revision(), core.queue_views().await);
        let targets: BTreeSet<&str> =
            views.iter().filter_map(|view| view.settings.dead_letter_queue.as_deref()).collect();
        let has_letters = |view: &QueueView| targets.contains(view.name.as_str());
        let size = |view: &QueueView| view.dead + if has_letters(view) { view.ready + view.scheduled } else { 0 };
        let is_wanted = |name: &str| (only.is_empty() || name == only) && call.grant().allows(Action::Read, name);
        let mut queues: Vec<_> = views.iter().filter(|view| size(view) > 0 && is_wanted(view.name.as_str())).collect();
        // What a small queue does not use of its share goes to the larger ones.
        queues.sort_by_key(|view| size(view));

        let (mut budget, mut groups, mut partial) = (limits::MAX_FAILURES_EXAMINED, Vec::new(), false);
        for (done, view) in queues.iter().enumerate() {
            let (queue, share) = (view.name.as_str(), budget.div_ceil(queues.len() - done));
            let (mut found, mut next, mut left) = (BTreeMap::new(), Some(0), share);
            while let Some(from) = next.filter(|_| left > 0) {
                let looks = left.min(SLICE);
                let slice = core.raft.view(|machine| machine.dead(queue, has_letters(view), from, looks));
                // The queue may have been deleted meanwhile.
                let (slice, after) = slice.unwrap_or_default();
                (next, left) = (after, left - if after.is_some() { looks } else { slice.len() });
                for dead in slice {
                    let new = Group { count: 0, times: (dead.time, dead.time), examples: Vec::new() };
                    found.entry(pattern(&dead.error)).or_insert(new).add(dead);
                }
                tokio::task::yield_now().await;
            }
            budget -= share - left;
            partial |= next.is_some();
            groups.extend(found.into_iter().map(|(pattern, group)| (queue, pattern, group, next.is_some())));
        }
        groups.sort_by_key(|(_, _, group, _)| Reverse((group.count, group.times.1)));
        partial |= groups.len() > limits::MAX_FAILURE_GROUPS;
        let groups = groups.into_iter().take(limits::MAX_FAILURE_GROUPS);
        let groups = groups.map(|(queue, pattern, group, partial)| group.message(queue, pattern, partial)).collect();
        Ok(v1::ListFailuresResponse { groups, partial, revision })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Count,
    Retry,
    Purge,
}

/// Returns the number of packages, and the revision for the response.
async fn resolve(
    core: &Core,
    call: &Call,
    selector: Option<&v1::FailureSelector>,
    remedy: Remedy,
) -> Result<(u64, u64), Refusal> {
    let Some(v1::FailureSelector { queue, pattern: wanted, max_revision }) = selector else {
        return Err(Reject::BadField { field: "selector".to_owned(), problem: "is required".to_owned() }.into());
    };
    let mut problems = Problems::default();
    let queue = problems.queue(At::In("selector"), "queue", queue);
    problems.at_most(At::In("selector"), "pattern", wanted.as_ref().map_or(0, String::len), PATTERN_BYTES);
    problems.check()?;
    core.require_version(version::RESOLVE_DEAD)?;
    let ((sources, end), now) =
        core.read(false, call, |machine| (machine.dead_letter_sources(&queue), machine.list_end())).await?;
    let max_revision = if *max_revision == 0 { now.0 } else { now.0.min(*max_revision) };
    let (mut count, mut revision, mut next) = (0, now.0, Some(0));
    while let Some(from) = next {
        if Instant::now() >= call.ends() {
            return Err(Refusal::Deadline);
        }
        let (mut slice, after) = core.raft.view(|machine| machine.dead(&queue, !sources.is_empty(), from, SLICE))?;
        next = after.filter(|after| *after < end);
        slice.retain(|dead| {
            dead.revision.0 <= max_revision && wanted.as_ref().is_none_or(|wanted| *wanted == pattern(&dead.error))
        });
        if remedy == Remedy::Count || slice.is_empty() {
            count += slice.len() as u64;
            tokio::task::yield_now().await;
            continue;
        }
        let seqs = slice.iter().map(|dead| dead.seq).collect();
        let op = ResolveDead { queue: queue.clone(), seqs, max_revision, purge: remedy == Remedy::Purge };
        match core.propose(Lane::Settle, Op::ResolveDead(op), call).await {
            Ok((Reply::Count(changed), at)) => (count, revision) = (count + changed, at.0),
            Ok(_) => return Err(Refusal::Internal("unexpected state machine reply to a retry or purge")),
            // These errors promise that nothing was applied.
            Err(Refusal::Propose(_)) if count > 0 => return Err(Refusal::HopLost),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok((count, revision))
}

impl Rpc for v1::RetryFailuresRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let remedy = if self.validate_only { Remedy::Count } else { Remedy::Retry };
        let (count, revision) = resolve(core, call, self.selector.as_ref(), remedy).await?;
        Ok(v1::RetryFailuresResponse { count, revision })
    }
}

impl Rpc for v1::PurgeFailuresRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let remedy = if self.validate_only { Remedy::Count } else { Remedy::Purge };
        let (count, revision) = resolve(core, call, self.selector.as_ref(), remedy).await?;
        Ok(v1::PurgeFailuresResponse { count, revision })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_the_first_line_without_numbers_and_ids() {
        for (error, expected) in [
            ("KeyError: 'email'\nTraceback 1", "KeyError: 'email'"),
            ("\n order 4711 timed out after 2.5s \r\nmore", "order # timed out after #.#"),
            ("no user 01a2bf96-8432-73d8-916c-195e5b50a64c in é_b", "no user # in é_b"),
            ("", ""),
        ] {
            assert_eq!(pattern(error), expected);
        }
        assert_eq!(pattern(&"é".repeat(4096)), "é".repeat(PATTERN_BYTES / 2));
    }
}
