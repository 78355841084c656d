//! What the machine refuses, as a status.

use std::collections::BTreeSet;

use tonic::Code;
use wharf_base::types::State;
use wharf_machine::Reject;

use super::{Parts, listed, truncate};

pub(super) fn of_reject(reject: &Reject) -> Parts {
    use Code::{Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted};
    match reject {
        Reject::BadField { field, problem } => {
            Parts::new(InvalidArgument, "BAD_FIELD", format!("`{field}`: {problem}. Correct it and call again"))
                .fields(&[(field.clone(), problem.clone())])
        }
        Reject::Invalid { queue, violations } => {
            let fields: Vec<_> =
                violations.iter().map(|broken| (broken.field.clone(), broken.problem.clone())).collect();
            let rules: BTreeSet<_> = violations.iter().map(|broken| broken.rule.as_str()).collect();
            let message = format!("queue `{queue}` takes no such package: {}. Correct it and submit again", listed(&fields));
            let mut parts = Parts::new(InvalidArgument, "VALIDATION_FAILED", message)
                .meta("queue", queue)
                .meta("rules", rules.into_iter().collect::<Vec<_>>().join(","));
            let mut broken = truncate::fields(&fields);
            broken.iter_mut().zip(violations).for_each(|(told, by)| told.reason = by.rule.as_str().to_uppercase());
            parts.details.set_bad_request(broken);
            parts
        }
        Reject::QueueNotFound { queue } => Parts::new(
            NotFound,
            "QUEUE_NOT_FOUND",
            format!("queue `{queue}` does not exist. Create it (`wharf queue create {queue}`) or check the name"),
        )
        .meta("queue", queue),
        Reject::PackageNotFound { queue, id } => Parts::new(
            NotFound,
            "PACKAGE_NOT_FOUND",
            format!("queue `{queue}` knows no package `{id}`: it never came, or it is gone for longer than the dedup window"),
        )
        .meta("queue", queue)
        .meta("id", id),
        Reject::SessionNotFound { session } => Parts::new(
            NotFound,
            "SESSION_NOT_FOUND",
            format!("session `{session}` does not exist or was closed. Say Hello again, or see `wharf worker list`"),
        )
        .meta("session", session),
        Reject::IdConflict { queue, id } => Parts::new(
            AlreadyExists,
            "ID_CONFLICT",
            format!("queue `{queue}` took a package `{id}` with other content. Use another id for other content"),
        )
        .meta("queue", queue)
        .meta("id", id),
        Reject::LeaseLost { current } => Parts::new(
            FailedPrecondition,
            "LEASE_LOST",
            format!("this lease has ended (the latest fence is {current}). Stop working on the package; somebody else has it or will"),
        )
        .meta("current_fence", current),
        Reject::AlreadyFinished { state } => Parts::new(
            FailedPrecondition,
            "ALREADY_FINISHED",
            format!("the package is {} already. Drop this work, or read the package for its outcome", state.as_str()),
        )
        .meta("state", state.as_str()),
        Reject::NotDead { state } => Parts::new(
            FailedPrecondition,
            "NOT_DEAD",
            match state {
                State::Dead => "it lies among the dead letters now (`moved_to`). Redrive that one".to_owned(),
                _ => format!("only DEAD packages can be retried, this one is {}", state.as_str()),
            },
        )
        .meta("state", state.as_str()),
        Reject::QueueSealed { queue } => Parts::new(
            FailedPrecondition,
            "QUEUE_SEALED",
            format!("queue `{queue}` is sealed and takes nothing from outside. Unseal it or use another queue"),
        )
        .meta("queue", queue),
        Reject::QueueExists { queue } => Parts::new(
            AlreadyExists,
            "QUEUE_EXISTS",
            format!("queue `{queue}` exists with other settings. Update it, or choose another name"),
        )
        .meta("queue", queue),
        Reject::QueueNotEmpty { queue, packages } => Parts::new(
            FailedPrecondition,
            "QUEUE_NOT_EMPTY",
            format!("queue `{queue}` still holds {packages} packages. Let them finish, purge them, or delete with `force`"),
        )
        .meta("queue", queue)
        .meta("packages", packages),
        Reject::QueueInUse { queue, workers } => Parts::new(
            FailedPrecondition,
            "QUEUE_IN_USE",
            format!("queue `{queue}` has {workers} workers. Declare it, or stop them first (`wharf worker list --queue {queue}`)"),
        )
        .meta("queue", queue)
        .meta("workers", workers),
        Reject::QueueReferred { queue, by } => Parts::new(
            FailedPrecondition,
            "QUEUE_REFERRED",
            format!("queue `{queue}` is the dead-letter queue of `{by}`. Change `{by}` first"),
        )
        .meta("queue", queue)
        .meta("by", by),
        Reject::QueueRouted { queue, route } => Parts::new(
            FailedPrecondition,
            "QUEUE_ROUTED",
            format!("route `{route}` leads to queue `{queue}`. Delete the route first (`wharf route delete {route}`)"),
        )
        .meta("queue", queue)
        .meta("route", route),
        Reject::RouteNotFound { route } => Parts::new(
            NotFound,
            "ROUTE_NOT_FOUND",
            format!("route `{route}` does not exist. See `wharf route list`"),
        )
        .meta("route", route),
        Reject::RouteExists { route } => Parts::new(
            AlreadyExists,
            "ROUTE_EXISTS",
            format!("route `{route}` exists with other content. Change it with `wharf apply`, delete it, or choose another name"),
        )
        .meta("route", route),
        Reject::TooManyRoutes { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_ROUTES",
            format!("there are {limit} such routes already. Delete some, or let one pattern stand for several"),
        )
        .quota("cluster:routes")
        .meta("limit", limit),
        Reject::QueueAlerted { queue, alert } => Parts::new(
            FailedPrecondition,
            "QUEUE_ALERTED",
            format!("alert `{alert}` tells in queue `{queue}`. Delete the alert first (`wharf alert delete {alert}`)"),
        )
        .meta("queue", queue)
        .meta("alert", alert),
        Reject::AlertNotFound { alert } => Parts::new(
            NotFound,
            "ALERT_NOT_FOUND",
            format!("alert `{alert}` does not exist. See `wharf alert list`"),
        )
        .meta("alert", alert),
        Reject::AlertExists { alert } => Parts::new(
            AlreadyExists,
            "ALERT_EXISTS",
            format!("alert `{alert}` exists with other content. Change it with `wharf apply`, delete it, or choose another name"),
        )
        .meta("alert", alert),
        Reject::TooManyAlerts { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_ALERTS",
            format!("there are {limit} alerts already. Delete some, or let one stand for all queues"),
        )
        .quota("cluster:alerts")
        .meta("limit", limit),
        Reject::Unroutable { subject } => Parts::new(
            NotFound,
            "UNROUTABLE",
            format!(
                "no route takes what is published as `{subject}`, and nobody listens. Create a route (`wharf route create`), with \
                 `alternate` for all that no other takes, name queues, or set `unrouted_ok` if nobody need want it"
            ),
        )
        .meta("subject", subject),
        Reject::ForwardToNobody { to } => Parts::new(
            NotFound,
            "QUEUE_NOT_FOUND",
            format!(
                "`forward_to`: there is no queue `{to}`, no route takes what is published as `{to}`, and nobody listens. Create the \
                 queue (`wharf queue create {to}`) or a route, or check the name"
            ),
        )
        .meta("queue", to),
        Reject::TooManyCopies => Parts::new(
            ResourceExhausted,
            "TOO_MANY_COPIES",
            "the results before it in this message went to as many queues as one step takes. Its lease stays: send this completion again",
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
            format!("all attributes together have at most {limit} {unit}. Delete some; what is large belongs elsewhere"),
        )
        .quota("cluster:attributes")
        .meta("limit", limit)
        .meta("unit", unit),
        Reject::NotPublished { queue, cause } => {
            let mut parts = of_reject(cause);
            parts.message = format!("queue `{queue}` cannot take it, so none did: {}", parts.message);
            parts.meta("queue", queue)
        }
        Reject::DeadLetterCycle { queue } => Parts::new(
            FailedPrecondition,
            "DEAD_LETTER_CYCLE",
            format!("dead-letter queues would form a ring through `{queue}`. Name one outside of it"),
        )
        .meta("queue", queue),
        Reject::RevisionMismatch { expected, actual } => Parts::new(
            Aborted,
            "REVISION_MISMATCH",
            format!("it is at revision {actual}, not {expected}. Read it again and decide anew"),
        )
        .meta("expected", expected)
        .meta("actual", actual),
        Reject::QueueFull { queue, limit, unit } => Parts::new(
            ResourceExhausted,
            "QUEUE_FULL",
            format!("queue `{queue}` is at its limit of {limit} {unit}. Try again when workers caught up, or raise the limit"),
        )
        .quota(format!("queue:{queue}"))
        .retry_ms(1_000)
        .meta("queue", queue)
        .meta("limit", limit)
        .meta("unit", unit),
        Reject::MemoryBudget { limit_bytes } => Parts::new(
            ResourceExhausted,
            "MEMORY_BUDGET",
            format!("packages fill the cluster's memory budget of {limit_bytes} bytes. Try again when workers caught up, or raise the budget (`wharf cluster set --memory-budget-bytes`)"),
        )
        .quota("cluster:memory")
        .retry_ms(1_000)
        .meta("limit_bytes", limit_bytes),
        Reject::DedupBudget { limit } => Parts::new(
            ResourceExhausted,
            "DEDUP_BUDGET",
            format!("{limit} ids are remembered already, and none is forgotten early. Try again later, shorten dedup windows, or raise the budget (`wharf cluster set --dedup-budget`)"),
        )
        .quota("cluster:dedup")
        .retry_ms(1_000)
        .meta("limit", limit),
        Reject::TooManyQueues { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_QUEUES",
            format!("there are {limit} queues already. Delete some, or raise the limit (`wharf cluster set --max-queues`)"),
        )
        .quota("cluster:queues")
        .meta("limit", limit),
        Reject::TooManySessions { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_SESSIONS",
            format!("there are {limit} sessions already. Run fewer workers with more concurrency, or raise the limit (`wharf cluster set --max-sessions`)"),
        )
        .quota("cluster:sessions")
        .retry_ms(1_000)
        .meta("limit", limit),
        Reject::TooManyClasses { limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_CLASSES",
            format!("workers use {limit} different subscriptions already. Let workers share the same queues and kinds"),
        )
        .quota("cluster:classes")
        .meta("limit", limit),
        Reject::TooManyKinds { queue, limit } => Parts::new(
            ResourceExhausted,
            "TOO_MANY_KINDS",
            format!("queue `{queue}` knows {limit} kinds already. Use fewer kinds: put what varies into labels"),
        )
        .quota(format!("queue:{queue}"))
        .meta("queue", queue)
        .meta("limit", limit),
        Reject::SweepUnderWay { queue } => Parts::new(
            Aborted,
            "SWEEP_UNDER_WAY",
            format!("a purge, redrive or deletion of queue `{queue}` is still under way. Try again when it has ended"),
        )
        .retry_ms(200)
        .meta("queue", queue),
        Reject::AtomicRefused { index, cause } => {
            let mut parts = of_reject(cause);
            parts.message = format!("package {index} of the atomic request, so none was taken: {}", parts.message);
            parts.meta("index", index)
        }
        Reject::ChildRejected { index, cause } => {
            let cause = of_reject(cause);
            let message = format!("child {index} cannot be taken, so the completion was not, and the lease stays: {}", cause.message);
            Parts { code: FailedPrecondition, reason: "CHILD_REJECTED", message, ..cause }.meta("index", index)
        }
        Reject::VersionTooLow { needs, in_force } => Parts::new(
            Code::Unavailable,
            "VERSION_TOO_LOW",
            format!(
                "nothing was done: it takes machine version {needs}, and {in_force} is in force until every node says that it knows \
                 more. A new cluster is there in seconds: try again. Else upgrade or start the others (`wharf cluster status`)"
            ),
        )
        .retry_ms(250)
        .meta("needs", needs),
        Reject::EpochOver { current } => Parts::new(
            FailedPrecondition,
            "EPOCH_OVER",
            format!("a newer stream of this session took over (epoch {current}). End this one"),
        )
        .meta("current_epoch", current),
    }
}
