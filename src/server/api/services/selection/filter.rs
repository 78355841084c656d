//! Validates and evaluates a `PackageFilter`.

use prost_types::Timestamp;
use wharf_base::proto::v1;
use wharf_base::types::permission::Action;
use wharf_base::types::{QueueName, State, Wall, limits};
use wharf_machine::Wanted;
use wharf_machine::select::{Condition, Filter, Scan, Selected};

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::pattern::{PATTERN_BYTES, as_displayed, pattern};
use crate::api::request::{Call, Core};

const AT: At = At::In("filter");
/// A slice ends once it has searched this many bytes of errors.
const ERROR_BYTES_PER_SLICE: usize = 64 << 10;

pub struct Selection {
    pub filter: Filter,
    /// [`Selection::slice`] leaves this condition to its caller.
    pub max_revision: u64,
    /// In lower case.
    error_contains: String,
    error_pattern: Option<String>,
}

fn times(problems: &mut Problems, [since, until]: [(&str, Option<Timestamp>); 2]) -> Option<std::ops::Range<Wall>> {
    let [start, end] = [since, until].map(|(field, time)| time.map(|time| problems.wall(AT, field, &time)));
    if start.zip(end).is_some_and(|(start, end)| start > end) {
        problems.bad(AT, until.0, format_args!("must not be before `{}`", since.0));
    }
    start.or(end).map(|_| start.unwrap_or_default()..end.unwrap_or(Wall(u64::MAX)))
}

impl Selection {
    pub fn of(filter: Option<v1::PackageFilter>) -> Result<Self, Refusal> {
        let v1::PackageFilter {
            queue,
            origin_queue,
            all_queues,
            ids,
            states,
            conditions,
            kind,
            labels,
            group_key,
            batch,
            schedule,
            error_contains,
            error_pattern,
            since,
            until,
            failed_since,
            failed_until,
            max_revision,
        } = filter.unwrap_or_default();
        let (mut problems, mut filter) = (Problems::default(), Filter::default());
        if queue.is_empty() && origin_queue.is_empty() && !all_queues {
            problems.bad(AT, "queue", "is required, unless `origin_queue` or `all_queues` is set");
        }
        problems.items("filter.ids", ids.len(), limits::MAX_FILTER_IDS, false);
        problems.labels(AT, &labels);
        problems.at_most(AT, "error_contains", error_contains.len(), limits::MAX_LABEL_VALUE_BYTES);
        problems.at_most(AT, "error_pattern", error_pattern.as_ref().map_or(0, String::len), PATTERN_BYTES);
        for (field, text) in [("kind", &kind), ("group_key", &group_key), ("batch", &batch)] {
            problems.at_most(AT, field, text.len(), limits::MAX_LABEL_VALUE_BYTES);
        }
        for id in ids.iter().take(limits::MAX_FILTER_IDS) {
            problems.key(AT, "ids", id, limits::MAX_ID_BYTES);
            filter.ids.insert(id.as_str().into());
        }
        filter.queue = problems.queue_or_none(AT, "queue", &queue);
        filter.origin = problems.queue_or_none(AT, "origin_queue", &origin_queue);
        filter.schedule = problems.queue_or_none(AT, "schedule", &schedule);
        (filter.wanted, filter.group, filter.batch) = (Wanted { states: 0, labels, kind }, group_key, batch);
        filter.created = times(&mut problems, [("since", since), ("until", until)]);
        filter.failed = times(&mut problems, [("failed_since", failed_since), ("failed_until", failed_until)]);
        for number in states {
            match u32::try_from(number).ok().and_then(State::from_number) {
                Some(state) => filter.wanted.states |= 1 << state as u32,
                None => problems.bad(AT, "states", format_args!("{number} is not a package state")),
            }
        }
        let known = [
            Condition::Dead,
            Condition::Retrying,
            Condition::Suspended,
            Condition::Stranded,
            Condition::FailedRollback,
        ];
        if conditions.iter().any(|number| known.iter().all(|condition| *condition as i32 != *number)) {
            problems.bad(AT, "conditions", "must be DEAD, RETRYING, SUSPENDED, STRANDED or FAILED_ROLLBACK");
        }
        filter.conditions = known.into_iter().filter(|condition| conditions.contains(&(*condition as i32))).collect();
        if error_pattern.is_some() && filter.conditions.is_empty() && filter.wanted.states == 0 {
            filter.conditions = vec![Condition::Dead, Condition::Retrying, Condition::Stranded];
        }
        problems.check()?;
        let max_revision = if max_revision == 0 { u64::MAX } else { max_revision };
        let error_pattern = error_pattern.as_deref().map(as_displayed);
        Ok(Self { filter, max_revision, error_contains: error_contains.to_lowercase(), error_pattern })
    }

    /// The queues to search, among those that the caller may read.
    pub fn queues(&self, core: &Core, call: &Call) -> Result<Vec<QueueName>, Refusal> {
        let mut queues = core.raft.view(|machine| machine.queues_for(&self.filter))?;
        queues.retain(|queue| call.grant().allows(Action::Read, queue.as_str()));
        Ok(queues)
    }

    /// Whether an unfinished package matches regardless of its state and its failures.
    pub fn ignores_state(&self) -> bool {
        let Filter { wanted, conditions, failed, .. } = &self.filter;
        let takes = |state: &State| wanted.states == 0 || wanted.states & (1 << *state as u32) != 0;
        [State::Scheduled, State::Ready, State::Leased].iter().all(takes)
            && conditions.is_empty()
            && failed.is_none()
            && self.error_contains.is_empty()
            && self.error_pattern.is_none()
    }

    /// Passes the next matches to `take` until that returns false or apply has waited long enough.
    pub async fn slice(&self, core: &Core, scan: &mut Scan, mut take: impl FnMut(Selected<'_>) -> bool) {
        let (has_error_condition, mut bytes) = (!self.error_contains.is_empty() || self.error_pattern.is_some(), 0);
        core.raft.view(|machine| {
            machine.select(scan, &self.filter, limits::LIST_SCAN_STEP, &mut |package| {
                let matches = !has_error_condition
                    || package.failure().is_some_and(|failure| {
                        bytes += failure.error.len();
                        self.matches_error(failure.error, failure.code)
                    })
                    // A pattern names one group of failures, and a package is in only one.
                    || (self.error_pattern.is_none() && package.job_error().is_some_and(|[error, code]| {
                        bytes += error.len();
                        self.matches_error(&error, &code)
                    }));
                (!matches || take(package)) && bytes < ERROR_BYTES_PER_SLICE
            })
        });
        tokio::task::yield_now().await;
    }

    fn matches_error(&self, error: &str, code: &str) -> bool {
        let wanted = &self.error_contains;
        let is_in = |text: &str| text.to_lowercase().contains(wanted);
        (wanted.is_empty() || is_in(error) || is_in(code) || (wanted.contains(['#', ' ']) && is_in(&pattern(error))))
            && self.error_pattern.as_ref().is_none_or(|wanted| *wanted == pattern(error))
    }
}
