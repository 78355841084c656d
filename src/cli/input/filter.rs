//! The flags that select packages.

use std::collections::BTreeMap;

use clap::Args;
use prost_types::Timestamp;
use wharf_client::selection::{Condition, PackageFilter};

use crate::exit::{Failure, usage};
use crate::input::args::{self, AnyState};

#[derive(Args, Debug)]
#[command(next_help_heading = "Filters")]
pub struct FilterFlags {
    /// Queue that stores the packages, as `name` or `namespace/name`.
    #[arg(index = 1, value_parser = args::queue, help_heading = None::<&str>)]
    queue: Option<String>,
    /// Only this queue's own packages and its dead letters. QUEUE is then optional.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    origin: Option<String>,
    /// Search every queue, instead of QUEUE.
    #[arg(long, conflicts_with_all = ["queue", "origin"])]
    all_queues: bool,
    /// Only the package with this id. Can be repeated.
    #[arg(long, value_name = "ID", value_parser = args::key)]
    id: Vec<String>,
    /// Only packages in this state. Can be repeated.
    #[arg(long = "state", value_enum, value_name = "STATE", value_delimiter = ',')]
    states: Vec<AnyState>,
    /// Only DEAD packages and dead letters. With --retrying, --suspended or --stranded, any of them matches.
    #[arg(long)]
    dead: bool,
    /// Only packages in the backoff after a failed attempt.
    #[arg(long)]
    retrying: bool,
    /// Only packages that their handler has suspended, or that are parked.
    #[arg(long)]
    suspended: bool,
    /// Only packages that were cancelled because a dependency died, and that return when it is retried.
    #[arg(long)]
    stranded: bool,
    /// Only dead jobs whose rollback has not finished.
    #[arg(long)]
    failed_rollback: bool,
    /// Only packages of this kind.
    #[arg(long)]
    kind: Option<String>,
    /// Only packages with this label. Can be repeated, and all must match.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = args::label)]
    labels: Vec<(String, String)>,
    /// Only packages of this group.
    #[arg(long, value_name = "KEY", value_parser = args::key)]
    group: Option<String>,
    /// Only members of this batch.
    #[arg(long, value_name = "NAME", value_parser = args::name)]
    batch: Option<String>,
    /// Only packages that this schedule submitted.
    #[arg(long, value_name = "NAME", value_parser = args::name)]
    schedule: Option<String>,
    /// Only packages whose last failure contains this text, ignoring case.
    #[arg(long, value_name = "TEXT", value_parser = args::key)]
    error: Option<String>,
    /// Only packages with this error pattern, exactly as `wharf failures list` shows it.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pattern: Option<String>,
    /// Only packages that were created since this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = args::time_or_ago)]
    since: Option<Timestamp>,
    /// Only packages that were created before this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = End::parse)]
    until: Option<End>,
    /// Only packages that last failed since this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = args::time_or_ago)]
    failed_since: Option<Timestamp>,
    /// Only packages that last failed before this time, or this long ago.
    #[arg(long, value_name = "TIME|DURATION", value_parser = End::parse)]
    failed_until: Option<End>,
    /// Only packages that have not changed since this revision, which --dry-run prints.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    max_revision: Option<u64>,
}

/// The end of a time range. A relative one selects more with each run.
#[derive(Clone, Copy, Debug)]
struct End {
    time: Timestamp,
    is_relative: bool,
}

impl End {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { time: args::time_or_ago(text)?, is_relative: args::timestamp(text).is_err() })
    }
}

impl FilterFlags {
    /// Selects all queues if none was named.
    pub fn or_all_queues(self) -> Self {
        Self { all_queues: self.queue.is_none() && self.origin.is_none(), ..self }
    }

    pub fn build(self) -> Result<PackageFilter, Failure> {
        if self.queue.is_none() && self.origin.is_none() && !self.all_queues {
            return Err(usage("QUEUE is required, unless you pass --origin QUEUE or --all-queues"));
        }
        if self.kind.as_deref() == Some("") {
            return Err(usage("--kind must not be empty"));
        }
        for (flag, end) in [("--until", self.until), ("--failed-until", self.failed_until)] {
            if self.max_revision.is_some() && end.is_some_and(|end| end.is_relative) {
                return Err(usage(format!(
                    "with --max-revision, {flag} needs the time that --dry-run printed; a duration would select more by now"
                )));
            }
        }
        let labels = BTreeMap::from_iter(self.labels.iter().cloned());
        if let Some((key, _)) = self.labels.iter().find(|(key, value)| labels[key] != *value) {
            return Err(usage(format!("--label {key} has two values, and no package can match both")));
        }
        let conditions = [
            (self.dead, Condition::Dead),
            (self.retrying, Condition::Retrying),
            (self.suspended, Condition::Suspended),
            (self.stranded, Condition::Stranded),
            (self.failed_rollback, Condition::FailedRollback),
        ];
        Ok(PackageFilter {
            queue: self.queue.unwrap_or_default(),
            origin_queue: self.origin.unwrap_or_default(),
            all_queues: self.all_queues,
            ids: self.id,
            states: self.states.into_iter().map(|state| state.state().into()).collect(),
            conditions: conditions
                .into_iter()
                .filter_map(|(is_set, condition)| is_set.then_some(condition.into()))
                .collect(),
            kind: self.kind.unwrap_or_default(),
            labels,
            group_key: self.group.unwrap_or_default(),
            batch: self.batch.unwrap_or_default(),
            schedule: self.schedule.unwrap_or_default(),
            error_contains: self.error.unwrap_or_default(),
            error_pattern: self.pattern,
            since: self.since,
            until: self.until.map(|end| end.time),
            failed_since: self.failed_since,
            failed_until: self.failed_until.map(|end| end.time),
            max_revision: self.max_revision.unwrap_or(0),
        })
    }
}
