//! Groups, unique keys, batches and dependencies of packages, and the packages of schedules and callbacks.

use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::proto::v1;
use wharf_base::types::{Wall, limits};
use wharf_machine::command::{Flow, NewPackage, PackageRef, RestoredResult};
use wharf_machine::view::{Input, Inputs, PackageBody};

use super::{duration, new_package, timestamp};
use crate::api::admission::validate::{At, Problems};

const MAX_DEBOUNCE_MS: u64 = 365 * 24 * 3_600_000;
/// The default `max_wait`, in multiples of the delay.
const DEFAULT_MAX_WAIT: u64 = 10;

/// The fields of a public `NewPackage` that are stored as its flow.
pub struct Public {
    pub group_key: String,
    pub unique_key: String,
    pub unique_per_kind: bool,
    pub debounce: Option<Box<v1::Debounce>>,
    pub batch: String,
    pub detached: bool,
    pub after: Vec<v1::PackageRef>,
}

impl Public {
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        let Self { group_key, unique_key, unique_per_kind: _, debounce, batch, detached, after } = self;
        group_key.is_empty()
            && unique_key.is_empty()
            && debounce.is_none()
            && batch.is_empty()
            && !detached
            && after.is_empty()
    }

    #[inline(never)]
    pub fn stored(self, queue: &str, is_delayed: bool, at: At, problems: &mut Problems) -> Box<Flow> {
        let Self { group_key, unique_key, unique_per_kind, debounce, batch, detached, after } = self;
        let unique_per_kind = unique_per_kind && !unique_key.is_empty();
        problems.key(at, "group_key", &group_key, limits::MAX_KEY_BYTES);
        problems.key(at, "unique_key", &unique_key, limits::MAX_KEY_BYTES);
        problems.key(at, "batch", &batch, limits::MAX_TEMPLATE_NAME_BYTES);
        let (mut debounce_ms, mut debounce_max_ms) = (0, 0);
        if let Some(debounce) = debounce {
            debounce_ms = problems.positive_ms(at, "debounce.delay", &debounce.delay.unwrap_or_default());
            let max_wait = debounce.max_wait.map(|wait| problems.duration_ms(at, "debounce.max_wait", &wait));
            debounce_max_ms = max_wait.unwrap_or(debounce_ms.saturating_mul(DEFAULT_MAX_WAIT));
            for (field, is_bad, problem) in [
                ("debounce", unique_key.is_empty(), "requires a unique key"),
                ("debounce", is_delayed, "cannot be combined with `delay` or `not_before`"),
                ("debounce.delay", debounce_ms > MAX_DEBOUNCE_MS, "must be at most 365 days"),
                ("debounce.max_wait", debounce_max_ms < debounce_ms, "must be at least the debounce delay"),
            ] {
                if is_bad {
                    problems.bad(at, field, problem);
                }
            }
        }
        if after.len() > limits::MAX_DEPENDENCIES {
            let (count, most) = (after.len(), limits::MAX_DEPENDENCIES);
            problems.bad(
                at,
                "after",
                format_args!("has {count} items; the limit is {most}. Use a batch to wait for more"),
            );
        }
        let after = after.into_iter().take(limits::MAX_DEPENDENCIES).enumerate().map(
            |(index, v1::PackageRef { queue: other, id })| {
                let (queue_field, id_field) = (format!("after[{index}].queue"), format!("after[{index}].id"));
                problems.key(at, &id_field, &id, limits::MAX_ID_BYTES);
                if id.is_empty() {
                    problems.bad(at, id_field, "must not be empty");
                }
                PackageRef {
                    queue: if other.is_empty() { queue.to_owned() } else { problems.queue(at, &queue_field, &other) },
                    id,
                    completed: None,
                }
            },
        );
        let after = after.collect();
        Box::new(Flow {
            group: group_key,
            unique: unique_key,
            unique_per_kind,
            debounce_ms,
            debounce_max_ms,
            batch,
            detached,
            after,
        })
    }
}

/// Sets a package's keys and inputs.
#[inline]
pub fn show(body: &PackageBody, inputs: &Inputs, with_results: bool, package: &mut v1::Package) {
    if let Some(relations) = body.relations() {
        [package.group_key, package.unique_key, package.batch] = relations.keys().map(str::to_owned);
    }
    let inputs = inputs.iter().flat_map(|inputs| inputs.iter()).filter(|input| !input.is_predecessor);
    package.inputs.extend(inputs.map(
        |Input { queue, id, awaits, is_predecessor: _, result, content_type, omitted }| v1::Input {
            queue: queue.to_string(),
            id: id.to_string(),
            completed: *awaits == 0,
            result: if with_results { result.to_bytes() } else { Default::default() },
            result_content_type: content_type.as_deref().unwrap_or_default().to_owned(),
            result_omitted: *omitted,
        },
    ));
}

/// A package that the cluster submits later, with `labels` more labels. It must not have the `also_refused` field.
pub fn template(
    package: Option<v1::NewPackage>,
    at: At,
    labels: usize,
    also_refused: &str,
    problems: &mut Problems,
) -> NewPackage {
    let package = package.unwrap_or_default();
    for (field, given) in [
        ("id", also_refused == "id" && !package.id.is_empty()),
        ("unique_key", also_refused == "unique_key" && !package.unique_key.is_empty()),
        ("not_before", matches!(package.schedule, Some(v1::new_package::Schedule::NotBefore(_)))),
        ("expire_time", matches!(package.expiry, Some(v1::new_package::Expiry::ExpireTime(_)))),
        ("batch", !package.batch.is_empty()),
        ("after", !package.after.is_empty()),
        ("continuation", package.continuation),
    ] {
        if given {
            problems.bad(at, field, "cannot be set on a package that is submitted later");
        }
    }
    if package.labels.len() + labels > limits::MAX_LABELS {
        problems.bad(
            at,
            "labels",
            format_args!("has {} entries; the limit is {}", package.labels.len(), limits::MAX_LABELS - labels),
        );
    }
    new_package(package, at, problems, String::new)
}

/// The outcomes of a restored package's dependencies.
pub fn restored_inputs(package: &NewPackage) -> Vec<v1::Input> {
    let input = |PackageRef { queue, id, completed }: PackageRef| {
        let is_completed = completed.is_some();
        let RestoredResult { result, content_type: result_content_type, omitted: result_omitted } =
            completed.unwrap_or_default();
        v1::Input { queue, id, completed: is_completed, result, result_content_type, result_omitted }
    };
    package.flow.iter().flat_map(|flow| flow.after.iter().cloned()).map(input).collect()
}

/// The reverse of [`restored_inputs`].
pub fn restore_inputs(package: &mut NewPackage, inputs: Vec<v1::Input>, at: At, problems: &mut Problems) {
    for (after, input) in package.flow.iter_mut().flat_map(|flow| &mut flow.after).zip(inputs) {
        let v1::Input { completed, result, result_content_type: content_type, result_omitted: omitted, .. } = input;
        problems.result(at, result.len(), &content_type);
        after.completed = completed.then_some(RestoredResult { result, content_type, omitted });
    }
}

/// A stored package as it would be submitted.
pub fn public_package(package: NewPackage) -> v1::NewPackage {
    use v1::new_package as public;
    let NewPackage {
        queue,
        id,
        kind,
        payload,
        content_type,
        labels,
        priority,
        schedule,
        expiry,
        max_attempts,
        content_hash: _,
        reply_to,
        forward_to,
        forward_heard: _,
        authority: _,
        flow,
    } = package;
    let Flow { group, unique, unique_per_kind, debounce_ms, debounce_max_ms, batch, detached, after } =
        *flow.unwrap_or_default();
    let debounce = v1::Debounce { delay: Some(duration(debounce_ms)), max_wait: Some(duration(debounce_max_ms)) };
    v1::NewPackage {
        queue,
        id,
        kind,
        payload,
        content_type,
        labels,
        priority,
        schedule: schedule.map(|schedule| match schedule {
            Schedule::NotBeforeWall(ms) => public::Schedule::NotBefore(timestamp(Wall(ms))),
            Schedule::DelayMs(ms) => public::Schedule::Delay(duration(ms)),
        }),
        expiry: expiry.map(|expiry| match expiry {
            Expiry::ExpireWall(ms) => public::Expiry::ExpireTime(timestamp(Wall(ms))),
            Expiry::TtlMs(ms) => public::Expiry::Ttl(duration(ms)),
        }),
        max_attempts,
        reply_to,
        forward_to,
        continuation: false,
        depth: 0,
        unique_per_kind,
        group_key: group,
        unique_key: unique,
        debounce: (debounce_ms > 0).then(|| Box::new(debounce)),
        batch,
        detached,
        after: after.into_iter().map(|PackageRef { queue, id, completed: _ }| v1::PackageRef { queue, id }).collect(),
    }
}
