//! Statuses for the state machine's rejections.

use std::collections::BTreeSet;

use tonic::Code;
use wharf_base::types::{Revision, State, limits};
use wharf_machine::Reject;

use super::{Parts, listed, truncate};
use crate::api::text::shell_quote;

/// A failed `if_revision`. Revision 0 stands for a resource that does not exist.
pub(super) fn of_mismatch(subject: &str, expected: Revision, actual: Revision) -> Parts {
    let message = match (expected.0, actual.0) {
        (0, _) => format!("{subject} already exists, at revision {actual}"),
        (_, 0) => format!("{subject} does not exist, but revision {expected} was expected"),
        _ => format!("{subject} is at revision {actual}, not {expected}. Read it again before retrying"),
    };
    Parts::new(Code::Aborted, "REVISION_MISMATCH", message).meta("expected", expected).meta("actual", actual)
}

fn of_quota(quota: &str, limit: u64, unit: &str) -> Parts {
    if quota.is_empty() {
        let message = "a subscriber of the `forward_to` subject has exceeded its quota. Retry later".to_owned();
        return Parts::new(Code::ResourceExhausted, "QUOTA_EXCEEDED", message).meta("unit", unit).retry_ms(1_000);
    }
    if unit == "rate" {
        let message =
            format!("quota `{quota}` has reached its submit rate. Retry in {limit} ms. See `wharf quota list`");
        let parts = Parts::new(Code::ResourceExhausted, "QUOTA_EXCEEDED", message).quota(format!("quota:{quota}"));
        return parts.meta("quota", quota).meta("unit", unit).retry_ms(limit);
    }
    let (what, remedy) = match unit {
        "ceiling" => ("bytes of accepted work", "Let workers catch up, purge packages, or raise `--ceiling`"),
        "queues" => ("queues", "Use fewer queues"),
        "memory" => (
            "bytes of the cluster's memory budget now",
            "Retry when workers have caught up, or remove unused limits and pauses of groups",
        ),
        "ids" => ("ids of the cluster's deduplication budget now", "Retry later, or shorten `dedup_window`"),
        _ => (unit, "This request and all unfinished and DEAD packages count. Let workers catch up, or purge packages"),
    };
    let message = format!("quota `{quota}` allows only {limit} {what}. {remedy}. See `wharf quota list`");
    let parts = Parts::new(Code::ResourceExhausted, "QUOTA_EXCEEDED", message).quota(format!("quota:{quota}"));
    let parts =
        parts.meta("quota", quota).meta("limit", limit).meta("unit", if unit == "ceiling" { "bytes" } else { unit });
    if unit == "queues" { parts } else { parts.retry_ms(1_000) }
}

pub(super) fn of_reject(reject: &Reject) -> Parts {
    use Code::{Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted};
    match reject {
        Reject::BadField { field, problem } => {
            Parts::new(InvalidArgument, "BAD_FIELD", format!("`{field}`: {problem}"))
                .fields(&[(field.clone(), problem.clone())])
        }
        Reject::Invalid { queue, violations } => {
            let fields: Vec<_> =
                violations.iter().map(|broken| (broken.field.clone(), broken.problem.clone())).collect();
            let rules: BTreeSet<_> = violations.iter().map(|broken| broken.rule.as_str()).collect();
            let message = format!("the package failed validation for queue `{queue}`: {}", listed(&fields));
            let mut parts = Parts::new(InvalidArgument, "VALIDATION_FAILED", message)
                .meta("queue", queue)
                .meta("rules", rules.into_iter().collect::<Vec<_>>().join(","));
            let mut broken = truncate::fields(&fields);
            broken.iter_mut().zip(violations).for_each(|(violation, by)| violation.reason = by.rule.as_str().to_uppercase());
            parts.details.set_bad_request(broken);
            parts
        }
        Reject::Denied { principal, needs } => {
            Parts::new(Code::PermissionDenied, "DENIED", format!("permission denied: `{principal}` needs {needs}"))
                .meta("principal", principal)
        }
        Reject::AuthAlreadyEnabled => Parts::new(
            FailedPrecondition,
            "AUTH_ALREADY_ENABLED",
            "authentication is already enabled. For a new admin token, run `wharf token rotate admin`",
        ),
        Reject::PrincipalExists { principal } => Parts::new(
            AlreadyExists,
            "PRINCIPAL_EXISTS",
            format!("principal `{principal}` already exists. Rotate its token, or choose another name"),
        ),
        Reject::PrincipalNotFound { principal } => Parts::new(
            NotFound,
            "PRINCIPAL_NOT_FOUND",
            format!("principal `{principal}` does not exist. See `wharf token list`"),
        ),
        Reject::TooManyPrincipals => Parts::new(
            ResourceExhausted,
            "TOO_MANY_PRINCIPALS",
            format!("the cluster has reached its limit of {} principals. Revoke unused ones", limits::MAX_PRINCIPALS),
        )
        .quota("principals"),
        Reject::LastAdmin { principal } => Parts::new(
            FailedPrecondition,
            "LAST_ADMIN",
            format!("`{principal}` is the only administrator. Create another first, or rotate its token instead"),
        ),
        Reject::QueueNotFound { queue } => Parts::new(
            NotFound,
            "QUEUE_NOT_FOUND",
            format!(
                "queue `{queue}` does not exist. Check the name, or create it with `wharf queue create {}`",
                shell_quote(queue)
            ),
        )
        .meta("queue", queue),
        Reject::PackageNotFound { queue, id } => Parts::new(
            NotFound,
            "PACKAGE_NOT_FOUND",
            format!(
                "package `{id}` was not found in queue `{queue}`. It may have finished and been removed; see \
                 `wharf history`"
            ),
        )
        .meta("queue", queue)
        .meta("id", id),
        Reject::SessionNotFound { session } => Parts::new(
            NotFound,
            "SESSION_NOT_FOUND",
            format!(
                "session `{session}` does not exist or has closed. Reconnect and send Hello, or check `wharf worker \
                 list`"
            ),
        )
        .meta("session", session),
        Reject::IdConflict { queue, id } => Parts::new(
            AlreadyExists,
            "ID_CONFLICT",
            format!("package `{id}` already exists in queue `{queue}` with different content. Use a new id"),
        )
        .meta("queue", queue)
        .meta("id", id),
        Reject::LeaseLost { current } => Parts::new(
            FailedPrecondition,
            "LEASE_LOST",
            format!("the lease has ended (the current fence is {current}). Stop working on the package; `wharf explain` shows whether it is parked or runs elsewhere"),
        )
        .meta("current_fence", current),
        Reject::AlreadyFinished { state } => Parts::new(
            FailedPrecondition,
            "ALREADY_FINISHED",
            match state {
                State::Dead => "the package is already DEAD in this queue. GetJob or `wharf explain` shows whether it has moved on".to_owned(),
                _ => format!("the package is already {}. Read it for the outcome", state.as_str()),
            },
        )
        .meta("state", state.as_str()),
        Reject::NotDead { state } => Parts::new(
            FailedPrecondition,
            "NOT_DEAD",
            match state {
                State::Dead => {
                    "the package was moved to a dead-letter queue (see `moved_to`). Use `wharf retry`, or redrive that queue"
                        .to_owned()
                }
                State::Scheduled => "only DEAD packages can be retried, but this package is SCHEDULED. To end its wait, use `wharf retry --now`".to_owned(),
                _ => format!("only DEAD packages can be retried, but this package is {}", state.as_str()),
            },
        )
        .meta("state", state.as_str()),
        Reject::QueueSealed { queue } => Parts::new(
            FailedPrecondition,
            "QUEUE_SEALED",
            format!("queue `{queue}` is sealed and accepts no new packages. Unseal it, or use another queue"),
        )
        .meta("queue", queue),
        Reject::QueueExists { queue } => Parts::new(
            AlreadyExists,
            "QUEUE_EXISTS",
            format!("queue `{queue}` already exists with different settings. Update it, or choose another name"),
        )
        .meta("queue", queue),
        Reject::QueueNotEmpty { queue, packages } => Parts::new(
            FailedPrecondition,
            "QUEUE_NOT_EMPTY",
            format!(
                "queue `{queue}` still holds {packages} packages. Let them finish, purge them, or delete it with \
                 `--force`"
            ),
        )
        .meta("queue", queue)
        .meta("packages", packages),
        Reject::QueueInUse { queue, workers } => Parts::new(
            FailedPrecondition,
            "QUEUE_IN_USE",
            format!(
                "cannot prune queue `{queue}`: it has {workers} workers. Declare it, or stop the workers (see \
                 `wharf worker list --queue {}`)",
                shell_quote(queue)
            ),
        )
        .meta("queue", queue)
        .meta("workers", workers),
        Reject::QueueReferred { queue, by } => Parts::new(
            FailedPrecondition,
            "QUEUE_REFERRED",
            format!(
                "queue `{queue}` is the dead-letter queue of `{by}`. Change the `dead_letter_queue` of `{by}` first"
            ),
        )
        .meta("queue", queue)
        .meta("by", by),
        Reject::QueueRouted { queue, route } => Parts::new(
            FailedPrecondition,
            "QUEUE_ROUTED",
            format!(
                "queue `{queue}` is the destination of route `{route}`. Delete the route first with `wharf route \
                 delete {}`",
                shell_quote(route)
            ),
        )
        .meta("queue", queue)
        .meta("route", route),
        Reject::RouteNotFound { route } => {
            Parts::new(NotFound, "ROUTE_NOT_FOUND", format!("route `{route}` does not exist. See `wharf route list`"))
                .meta("route", route)
        }
        Reject::RouteExists { route } => Parts::new(
            AlreadyExists,
            "ROUTE_EXISTS",
            format!(
                "route `{route}` already exists with a different definition. Change it with `wharf apply`, delete \
                 it, or choose another name"
            ),
        )
        .meta("route", route),
        Reject::TooManyRoutes { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_ROUTES",
            format!(
                "the cluster has reached its limit of {limit} routes of this type. Delete routes, or combine their \
                 patterns"
            ),
        )
        .quota("cluster:routes")
        .meta("limit", limit),
        Reject::QueueAlerted { queue, alert } => Parts::new(
            FailedPrecondition,
            "QUEUE_ALERTED",
            format!(
                "alert `{alert}` sends to queue `{queue}`. Delete the alert first with `wharf alert delete {}`",
                shell_quote(alert)
            ),
        )
        .meta("queue", queue)
        .meta("alert", alert),
        Reject::UniqueKeyHeld { holder } => Parts::new(
            Code::AlreadyExists,
            "UNIQUE_KEY_HELD",
            format!("the unfinished package `{holder}` has the same unique key. Wait for it to finish, or cancel it"),
        )
        .meta("holder", holder),
        Reject::StepLimit { limit, unit: unit @ ("messages" | "message bytes"), .. } => Parts::new(
            ResourceExhausted,
            "MAILBOX_FULL",
            format!("the package can hold only {limit} unread {unit}. Retry when its handler has received some"),
        )
        .meta("limit", limit)
        .meta("unit", unit)
        .retry_ms(1_000),
        Reject::StepLimit { step, limit, unit: unit @ "undos" } => Parts::new(
            FailedPrecondition,
            "STEP_LIMIT",
            format!("`{step}` exceeds the limit of {limit} undos for one package. Let one undo cover several steps"),
        )
        .meta("limit", limit)
        .meta("unit", unit),
        Reject::StepLimit { step, limit, unit } => Parts::new(
            FailedPrecondition,
            "STEP_LIMIT",
            format!(
                "`{step}` exceeds the limit of {limit} {unit} for the steps and signals of one package. Store large values \
                 elsewhere, or use `continue_as`"
            ),
        )
        .meta("limit", limit)
        .meta("unit", unit),
        Reject::StepConflict { step, is_signal } => Parts::new(
            AlreadyExists,
            "STEP_CONFLICT",
            match is_signal {
                true => format!("the package has already received signal `{step}` with another value or content type. A signal cannot be changed"),
                false => format!("step `{step}` already exists with another type or outcome. Give each step its own name"),
            },
        ),
        Reject::WouldDeadlock { step, is_certain } => Parts::new(
            FailedPrecondition,
            "WOULD_DEADLOCK",
            match is_certain {
                true => format!(
                    "the child of step `{step}` could start only after this package has finished. Change its group, unique key \
                     or dependencies"
                ),
                false => format!("the child of step `{step}` is behind too many waiting packages to rule out a deadlock. Change its group"),
            },
        ),
        Reject::NotRedriven { why } => Parts::new(FailedPrecondition, "NOT_REDRIVEN", format!("the package was not retried: {why}")),
        Reject::PendingUndos => Parts::new(
            FailedPrecondition,
            "PENDING_UNDOS",
            "the job was not purged, because it or a descendant has undos that have not run. Cancel it to run them, or purge it by force".to_owned(),
        ),
        Reject::ChangedSince { state } => Parts::new(
            Aborted,
            "REVISION_MISMATCH",
            format!("the package has changed since the count, and is now {}. Repeat the action to include it", state.as_str()),
        ),
        Reject::ScheduleNotFound { schedule } => {
            Parts::new(NotFound, "SCHEDULE_NOT_FOUND", format!("schedule `{schedule}` does not exist. See `wharf schedule list`"))
                .meta("schedule", schedule)
        }
        Reject::ScheduleExists { schedule } => Parts::new(
            Code::AlreadyExists,
            "SCHEDULE_EXISTS",
            format!("schedule `{schedule}` already exists with another definition. Set `replace` (--replace), or choose another name"),
        )
        .meta("schedule", schedule),
        Reject::TooManySchedules { limit, unit } => Parts::new(
            Code::ResourceExhausted,
            "TOO_MANY_SCHEDULES",
            format!("the cluster has reached its limit of {limit} {unit}. Delete unused schedules"),
        )
        .quota("schedules")
        .meta("limit", limit),
        Reject::QueueHasBatch { queue, batch } => Parts::new(
            FailedPrecondition,
            "QUEUE_HAS_BATCH",
            format!(
                "the callback of batch `{batch}` goes to queue `{queue}`. Wait for the batch, or discard it with `wharf batch delete {}`",
                shell_quote(batch)
            ),
        )
        .meta("queue", queue)
        .meta("batch", batch),
        Reject::QueueScheduled { queue, schedule } => Parts::new(
            FailedPrecondition,
            "QUEUE_SCHEDULED",
            format!(
                "schedule `{schedule}` submits to queue `{queue}`. Delete the schedule first with `wharf schedule delete {}`",
                shell_quote(schedule)
            ),
        )
        .meta("queue", queue)
        .meta("schedule", schedule),
        Reject::BatchNotFound { batch } => {
            Parts::new(NotFound, "BATCH_NOT_FOUND", format!("batch `{batch}` does not exist. See `wharf batch list`")).meta("batch", batch)
        }
        Reject::BatchExists { batch } => Parts::new(
            Code::AlreadyExists,
            "BATCH_EXISTS",
            format!("batch `{batch}` already exists with another definition. Choose another name"),
        )
        .meta("batch", batch),
        Reject::BatchSealed { batch } => Parts::new(
            FailedPrecondition,
            "BATCH_SEALED",
            format!("batch `{batch}` is sealed, and accepts only the children of its own packages. Open another batch"),
        )
        .meta("batch", batch),
        Reject::BatchExpired { batch } => Parts::new(
            FailedPrecondition,
            "BATCH_EXPIRED",
            format!("batch `{batch}` expired before it was sealed. Open another, with a longer `expire_after_idle`"),
        )
        .meta("batch", batch),
        Reject::TooManyBatches { limit, unit } => Parts::new(
            Code::ResourceExhausted,
            "TOO_MANY_BATCHES",
            format!("the cluster has reached its limit of {limit} {unit}. Wait for batches to finish, or delete abandoned ones"),
        )
        .quota("batches")
        .meta("limit", limit),
        Reject::AlertNotFound { alert } => {
            Parts::new(NotFound, "ALERT_NOT_FOUND", format!("alert `{alert}` does not exist. See `wharf alert list`"))
                .meta("alert", alert)
        }
        Reject::AlertExists { alert } => Parts::new(
            AlreadyExists,
            "ALERT_EXISTS",
            format!(
                "alert `{alert}` already exists with a different definition. Change it with `wharf apply`, delete \
                 it, or choose another name"
            ),
        )
        .meta("alert", alert),
        Reject::TooManyAlerts { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_ALERTS",
            format!(
                "the cluster has reached its limit of {limit} alerts. Delete alerts, or use one alert for all queues"
            ),
        )
        .quota("cluster:alerts")
        .meta("limit", limit),
        Reject::Unroutable { subject } => Parts::new(
            NotFound,
            "UNROUTABLE",
            format!(
                "no route or subscriber matches subject `{subject}`. Create a route with `wharf route create` (an \
                 `alternate` route catches unmatched subjects), name the destination queues, or set `unrouted_ok`. \
                 Suspended routes do not match; see `wharf token objects --orphaned`"
            ),
        )
        .meta("subject", subject),
        Reject::ForwardToNobody { to } => Parts::new(
            NotFound,
            "QUEUE_NOT_FOUND",
            format!(
                "`forward_to`: `{to}` matches no queue, route or subscriber. Check the name, or create a route or \
                 the queue (`wharf queue create {}`)",
                shell_quote(to)
            ),
        )
        .meta("queue", to),
        Reject::TooManyCopies => Parts::new(
            ResourceExhausted,
            "TOO_MANY_COPIES",
            "earlier completions in this message reached the limit on forwarded copies. The lease is still valid; \
             resend this completion",
        )
        .quota("message:copies")
        .retry_ms(10),
        Reject::AttributeNotFound { attribute } => Parts::new(
            NotFound,
            "ATTRIBUTE_NOT_FOUND",
            format!("attribute `{attribute}` does not exist. See `wharf attr list`"),
        )
        .meta("attribute", attribute),
        Reject::AttributesFull { limit, unit } => Parts::new(
            ResourceExhausted,
            "ATTRIBUTES_FULL",
            format!(
                "attributes have reached the cluster's limit of {limit} {unit}. Delete some, and store large values \
                 elsewhere"
            ),
        )
        .quota("cluster:attributes")
        .meta("limit", limit)
        .meta("unit", unit),
        // The publisher may not know the queue, so neither its name nor its settings are shown.
        Reject::NotPublished { queue, cause } if queue.is_empty() => {
            let Parts { code, reason, details, .. } = of_reject(cause);
            let message = format!("nothing was published, because a subscriber's queue refused it with {reason}");
            let parts = Parts::new(code, reason, message);
            if details.retry_info().is_some() { parts.retry_ms(1_000) } else { parts }
        }
        Reject::NotPublished { queue, cause } => {
            of_reject(cause).within(format!("nothing was published because of queue `{queue}`")).meta("queue", queue)
        }
        Reject::DeadLetterLeased { queue, id } => Parts::new(
            Aborted,
            "DEAD_LETTER_LEASED",
            format!(
                "job `{id}` of queue `{queue}` is dead, and a worker holds its dead letter. That worker can send the job back \
                 by adding it as a child. Otherwise, retry later"
            ),
        )
        .retry_ms(1_000)
        .meta("queue", queue),
        Reject::DeadLetterCycle { queue } => Parts::new(
            FailedPrecondition,
            "DEAD_LETTER_CYCLE",
            format!("the dead-letter queues would form a cycle through `{queue}`. Choose a queue outside the cycle"),
        )
        .meta("queue", queue),
        Reject::RevisionMismatch { expected, actual } => of_mismatch("the resource", *expected, *actual),
        Reject::QueueFull { queue, limit, unit } => Parts::new(
            ResourceExhausted,
            "QUEUE_FULL",
            format!(
                "queue `{queue}` is at its limit of {limit} {unit}. Retry when workers have caught up, retry or \
                 purge its DEAD packages, or raise `max_{unit}`"
            ),
        )
        .quota(format!("queue:{queue}"))
        .retry_ms(1_000)
        .meta("queue", queue)
        .meta("limit", limit)
        .meta("unit", unit),
        Reject::QuotaExceeded { quota, limit, unit } => of_quota(quota, *limit, unit),
        Reject::MemoryBudget { limit_bytes } => Parts::new(
            ResourceExhausted,
            "MEMORY_BUDGET",
            format!(
                "the cluster's memory budget of {limit_bytes} bytes is exhausted. Retry when workers have caught \
                 up, or raise it with `wharf cluster set --memory-budget-bytes`. It cannot exceed a third of the smallest node's memory"
            ),
        )
        .quota("cluster:memory")
        .retry_ms(1_000)
        .meta("limit_bytes", limit_bytes),
        Reject::DedupBudget { limit } => Parts::new(
            ResourceExhausted,
            "DEDUP_BUDGET",
            format!(
                "the cluster's deduplication budget of {limit} ids is exhausted. Retry later, shorten \
                 `dedup_window`, or raise the budget with `wharf cluster set --dedup-budget`"
            ),
        )
        .quota("cluster:dedup")
        .retry_ms(1_000)
        .meta("limit", limit),
        Reject::TooManyQueues { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_QUEUES",
            format!(
                "the cluster has reached its limit of {limit} queues. Delete queues, or raise the limit with `wharf \
                 cluster set --max-queues`"
            ),
        )
        .quota("cluster:queues")
        .meta("limit", limit),
        Reject::TooManySessions { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_SESSIONS",
            format!(
                "the cluster has reached its limit of {limit} sessions. Run fewer workers with higher concurrency, \
                 or raise the limit with `wharf cluster set --max-sessions`"
            ),
        )
        .quota("cluster:sessions")
        .retry_ms(1_000)
        .meta("limit", limit),
        Reject::TooManyClasses { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_CLASSES",
            format!(
                "workers have reached the limit of {limit} distinct sets of queues and kinds. Make workers share \
                 the same sets"
            ),
        )
        .quota("cluster:classes")
        .meta("limit", limit),
        Reject::TooManyKinds { queue, limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_KINDS",
            format!(
                "queue `{queue}` has reached its limit of {limit} kinds. Put high-cardinality values in labels \
                 instead"
            ),
        )
        .quota(format!("queue:{queue}"))
        .meta("queue", queue)
        .meta("limit", limit),
        Reject::SweepUnderWay { queue } => Parts::new(
            Aborted,
            "SWEEP_UNDER_WAY",
            format!("a purge, redrive or deletion of queue `{queue}` is in progress. Retry when it has finished"),
        )
        .retry_ms(200)
        .meta("queue", queue),
        Reject::AtomicRefused { index, cause } => {
            let context = format!("package {index} of the atomic request was rejected, so none was accepted");
            of_reject(cause).within(context).meta("index", index)
        }
        Reject::ChildRejected { index, cause } => {
            let context = format!("child {index} was rejected");
            let cause = of_reject(cause).within(context);
            Parts { code: FailedPrecondition, reason: "CHILD_REJECTED", ..cause }.meta("index", index)
        }
        Reject::VersionTooLow { needs, in_force } => Parts::new(
            Code::Unavailable,
            "VERSION_TOO_LOW",
            format!(
                "the request needs machine version {needs}, but the cluster is at {in_force}. Upgrade and start \
                 every node (see `wharf cluster status`), and run `wharf cluster finalize` if upgrade.hold_version is set"
            ),
        )
        .retry_ms(250)
        .meta("needs", needs),
        Reject::EpochOver { current } => Parts::new(
            FailedPrecondition,
            "EPOCH_OVER",
            format!(
                "a newer stream has taken over this session (epoch {current}). Close this stream, and give each \
                 process its own session id"
            ),
        )
        .meta("current_epoch", current),
    }
}
