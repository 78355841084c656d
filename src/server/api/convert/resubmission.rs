//! Describes how to submit a job again, from its stored record or its row in the history.

use wharf_base::proto::v1;
use wharf_base::proto::v1::new_package::Expiry;
use wharf_machine::view::PackageView;
use wharf_storage::history::Options;

const RESERVED: &str = "wharf.";
/// The trace context is not a difference: a new submit has its own.
const TRACE: &str = "wharf.trace";

pub fn resubmission_of(view: &PackageView) -> Option<v1::Resubmission> {
    let options = crate::history::options(view.body.as_ref()?.profile(), &view.inputs);
    let mut copy = resubmission(&super::package(view, false), Some(&options));
    // The history has only the priority that applied, which can be the queue's default.
    copy.package.as_mut()?.priority = view.body.as_ref()?.priority().map(u32::from);
    if view.run.as_ref().is_some_and(|run| run.for_handler().next().is_some()) {
        copy.differences.push("The copy starts without the job's steps, signals and messages.".to_owned());
    }
    Some(copy)
}

/// `options` is None if they were not recorded.
pub fn resubmission(job: &v1::Package, options: Option<&Options>) -> v1::Resubmission {
    let mut labels = job.labels.clone();
    labels.retain(|key, _| !key.starts_with(RESERVED));
    let common = v1::NewPackage {
        kind: job.kind.clone(),
        content_type: job.content_type.clone(),
        labels,
        priority: Some(job.priority),
        ..Default::default()
    };
    let (package, differences) = if job.labels.contains_key("wharf.attempts") {
        of_dead_letter(job, common)
    } else {
        of_job(job, options, common)
    };
    v1::Resubmission { package: Some(package), differences }
}

fn of_job(job: &v1::Package, recorded: Option<&Options>, common: v1::NewPackage) -> (v1::NewPackage, Vec<String>) {
    let options = recorded.cloned().unwrap_or_default();
    let millis = |time: prost_types::Timestamp| time.seconds * 1000 + i64::from(time.nanos / 1_000_000);
    let ttl_ms = job.expire_time.zip(job.create_time).map(|(expire, create)| millis(expire) - millis(create));
    let added: Vec<&str> = job
        .labels
        .keys()
        .filter(|key| key.starts_with(RESERVED) && !key.starts_with(TRACE))
        .map(String::as_str)
        .collect();
    let differences = [
        (
            recorded.is_none(),
            "The job's attempt limit, reply targets and `unique_per_kind` were not recorded.".to_owned(),
        ),
        (!options.batch.is_empty(), format!("The copy does not join the batch `{}`.", options.batch)),
        (options.has_inputs, "The copy does not get the results of the job's dependencies.".to_owned()),
        (options.is_delayed, "The copy has no delay and no debounce.".to_owned()),
        (!added.is_empty(), format!("The copy lacks the labels that the server added: {}.", added.join(", "))),
    ];
    let package = v1::NewPackage {
        queue: job.queue.clone(),
        group_key: job.group_key.clone(),
        unique_key: job.unique_key.clone(),
        unique_per_kind: options.unique_per_kind,
        max_attempts: options.max_attempts,
        reply_to: options.reply_to,
        forward_to: options.forward_to,
        expiry: ttl_ms.and_then(|ms| u64::try_from(ms).ok()).map(|ms| Expiry::Ttl(super::duration(ms.max(1)))),
        ..common
    };
    (package, differences.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect())
}

/// A dead letter has its job's options in its labels.
fn of_dead_letter(letter: &v1::Package, common: v1::NewPackage) -> (v1::NewPackage, Vec<String>) {
    let label = |name: &str| letter.labels.get(&format!("{RESERVED}{name}")).cloned();
    let package = v1::NewPackage {
        queue: label("first-origin-queue").or_else(|| label("origin-queue")).unwrap_or_default(),
        group_key: label("group-key").unwrap_or_default(),
        unique_key: label("unique-key").unwrap_or_default(),
        unique_per_kind: label("unique-per-kind").is_some(),
        max_attempts: label("max-attempts").and_then(|limit| limit.parse().ok()),
        reply_to: label("reply-to").unwrap_or_default(),
        forward_to: label("forward-to").unwrap_or_default(),
        ..common
    };
    (package, vec!["A dead letter does not record its job's time to live, batch or dependencies.".to_owned()])
}
