//! Converts a [`Refusal`] to a gRPC status: a code, a reason (`ErrorInfo` in the domain `wharf`), details, and a
//! message that says what to do next.
//!
//! Invariants: UNAVAILABLE `NO_LEADER` means that the request was certainly not applied. One that may have been applied
//! gets UNAVAILABLE `OUTCOME_UNKNOWN` or DEADLINE_EXCEEDED. An error inside a response (for one package or settlement
//! of many) has the same code, reason and details as it would have as the status of a call.

mod membership;
mod reject;
mod truncate;

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, QuotaViolation, StatusExt, pb};
use wharf_base::types::{Revision, State, limits};
use wharf_machine::Reject;

pub use self::truncate::BatchBudget;
use crate::raft::handle::{ProposeError, TransferError, Unreadable};
use crate::raft::membership::Error as MembershipError;
use crate::{auth, dispatch, history};

/// A failover takes tens of milliseconds, so clients should retry soon.
const FAILOVER_RETRY_MS: u64 = 20;

/// `ErrorInfo.domain` of every refusal.
pub const DOMAIN: &str = "wharf";

/// The `why` of a purge, redrive or deletion that was committed, but whose end this node will not see.
pub(crate) const SWEEP_CONTINUES: &str = "the operation continues, but this node cannot report its end";
const AFTER_UNKNOWN: &str =
    "Repeat a submit with the same id. Before you repeat any other change, check whether it took effect";

/// Why a call, or one item of it, failed.
#[derive(Clone, Debug)]
pub enum Refusal {
    Reject(Reject),
    Propose(ProposeError),
    /// Invalid fields, as (path, problem).
    BadFields(Vec<(String, String)>),
    /// A [`Reject::RevisionMismatch`] that names its attribute.
    AttributeMismatch {
        name: String,
        expected: Revision,
        actual: Revision,
    },
    /// A [`Reject::AlreadyFinished`] for the last known record of a job.
    JobOutcomeUnknown {
        state: State,
    },
    /// Another package of the same atomic request was refused.
    AtomicRefused,
    /// The deadline has passed. The change may still be applied.
    Deadline,
    TooManyWaiters {
        limit: usize,
    },
    TooManyWatchers(usize),
    BackupUnderWay,
    Payload(Unreadable),
    History(history::Refused),
    /// A watch starts at a revision older than the changes that this node keeps.
    RevisionCompacted {
        oldest: Revision,
    },
    /// A watcher was about to fall behind the changes that this node keeps.
    WatcherTooSlow {
        resume: Revision,
    },
    /// The worker's stream was silent for too long.
    Silent,
    /// The client reads its stream too slowly.
    Lagging,
    /// A message exceeds the size limit.
    Oversize,
    /// The client expects another cluster than this one.
    WrongCluster {
        actual: String,
    },
    /// The connection to the leader failed during a forwarded call.
    HopLost,
    Transfer(TransferError),
    /// A membership change failed.
    Change(MembershipError),
    /// The caller is not, or no longer, authenticated.
    Unauthenticated(auth::Failure),
    Denied {
        who: String,
        action: &'static str,
    },
    /// A bug, such as an unexpected reply from the state machine. It is reported instead of causing a panic.
    Internal(&'static str),
}

impl From<Reject> for Refusal {
    fn from(reject: Reject) -> Self {
        Self::Reject(reject)
    }
}

impl From<auth::Failure> for Refusal {
    fn from(failure: auth::Failure) -> Self {
        Self::Unauthenticated(failure)
    }
}

impl From<ProposeError> for Refusal {
    fn from(error: ProposeError) -> Self {
        Self::Propose(error)
    }
}

impl From<MembershipError> for Refusal {
    fn from(error: MembershipError) -> Self {
        match error {
            // In this form, the call is retried on the leader.
            MembershipError::NotLeader { leader } => Self::Propose(ProposeError::NotLeader { leader }),
            error => Self::Change(error),
        }
    }
}

impl From<dispatch::Full> for Refusal {
    fn from(full: dispatch::Full) -> Self {
        Self::TooManyWaiters { limit: full.limit }
    }
}

impl From<&dispatch::Refusal> for Refusal {
    fn from(refusal: &dispatch::Refusal) -> Self {
        match refusal {
            dispatch::Refusal::Reject(reject) => Self::Reject(reject.clone()),
            dispatch::Refusal::Propose(error) => Self::Propose(error.clone()),
            dispatch::Refusal::Fields(fields) => Self::BadFields(fields.clone()),
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let Parts { code, reason, message, meta, mut details } = parts(&refusal);
        details.set_error_info(reason, DOMAIN, meta.into_iter().collect::<std::collections::HashMap<_, _>>());
        truncate::status(code, message, details)
    }
}

/// Converts a refusal to a status message for one item of a response.
pub fn message(refusal: Refusal) -> pb::Status {
    let status = Status::from(refusal);
    // A status's details are the encoding of this message.
    prost::Message::decode(status.details()).unwrap_or_else(|_| pb::Status {
        code: status.code() as i32,
        message: status.message().to_owned(),
        details: Vec::new(),
    })
}

/// Converts the status message of an item back to a status.
pub fn of_message(message: pb::Status) -> Status {
    let details = prost::Message::encode_to_vec(&message).into();
    Status::with_details(Code::from_i32(message.code), message.message, details)
}

/// The reason of a status that a Wharf node produced.
pub fn reason(status: &Status) -> Option<String> {
    let info = status.get_details_error_info()?;
    (info.domain == DOMAIN).then_some(info.reason)
}

/// Whether the request was certainly not applied, and can be retried on the leader.
pub fn is_no_leader(status: &Status) -> bool {
    status.code() == Code::Unavailable && reason(status).as_deref() == Some("NO_LEADER")
}

struct Parts {
    code: Code,
    reason: &'static str,
    message: String,
    meta: BTreeMap<String, String>,
    details: ErrorDetails,
}

impl Parts {
    fn new(code: Code, reason: &'static str, message: impl Into<String>) -> Self {
        let message = truncate::message(message.into());
        Self { code, reason, message, meta: BTreeMap::new(), details: ErrorDetails::new() }
    }

    /// Puts the context of a nested error before its message.
    fn within(mut self, context: String) -> Self {
        self.message = truncate::message(format!("{context}: {}", self.message));
        self
    }

    fn meta(mut self, key: &str, value: impl ToString) -> Self {
        self.meta.insert(key.to_owned(), truncate::text(value.to_string()));
        self
    }

    fn retry_ms(mut self, ms: u64) -> Self {
        self.details.set_retry_info(Some(Duration::from_millis(ms)));
        self
    }

    fn quota(mut self, subject: impl Into<String>) -> Self {
        let violation = QuotaViolation::new(truncate::text(subject.into()), self.message.clone());
        self.details.set_quota_failure(vec![violation]);
        self
    }

    fn fields(mut self, fields: &[(String, String)]) -> Self {
        self.details.set_bad_request(truncate::fields(fields));
        self
    }
}

fn parts(refusal: &Refusal) -> Parts {
    match refusal {
        Refusal::Reject(reject) => reject::of_reject(reject),
        Refusal::Propose(error) => of_propose(error),
        Refusal::BadFields(fields) => Parts::new(Code::InvalidArgument, "BAD_FIELD", listed(fields)).fields(fields),
        Refusal::AttributeMismatch { name, expected, actual } => {
            reject::of_mismatch(&format!("attribute `{name}`"), *expected, *actual)
        }
        Refusal::JobOutcomeUnknown { state } => Parts::new(
            Code::FailedPrecondition,
            "ALREADY_FINISHED",
            "nothing was cancelled, and the job's outcome is unknown: it died and may have been redriven, but its last \
             record was removed or you may not read it",
        )
        .meta("state", state.as_str())
        .meta("outcome", "unknown"),
        Refusal::AtomicRefused => Parts::new(
            Code::FailedPrecondition,
            "ATOMIC_REFUSED",
            "another package in this atomic request was rejected, so none was accepted. Correct that package and \
             resubmit all of them",
        ),
        Refusal::Deadline => Parts::new(
            Code::DeadlineExceeded,
            "DEADLINE",
            format!("the deadline was exceeded; the request may still take effect. {AFTER_UNKNOWN}"),
        ),
        Refusal::TooManyWaiters { limit } => Parts::new(
            Code::ResourceExhausted,
            "TOO_MANY_WAITERS",
            format!(
                "this node has reached its limit of {limit} waiting requests. Wait for fewer packages at once, or \
                 poll"
            ),
        )
        .quota("waiters")
        .retry_ms(1_000),
        Refusal::History(history::Refused::Disabled) => Parts::new(
            Code::FailedPrecondition,
            "HISTORY_DISABLED",
            "history is disabled on this node. Use another node, or set `history.enabled` in its configuration",
        ),
        Refusal::History(history::Refused::Unavailable) => Parts::new(
            Code::Unavailable,
            "HISTORY_UNAVAILABLE",
            "history is temporarily unavailable on this node; its log has the cause. Retry, or use another node",
        )
        .retry_ms(1_000),
        Refusal::TooManyWatchers(limit) => Parts::new(
            Code::ResourceExhausted,
            "TOO_MANY_WATCHERS",
            format!(
                "this node has reached its limit of {limit} streams of this type. Use another node, or share a stream"
            ),
        )
        .quota("watchers")
        .retry_ms(1_000)
        .meta("limit", limit),
        Refusal::Payload(error) => {
            let next = if error.is_lost { "Purge or cancel the package" } else { "Retry when all members are up" };
            Parts::new(Code::DataLoss, "PAYLOAD_DAMAGED", format!("{error}. {next}"))
                .meta("queue", &error.queue)
                .meta("id", &error.id)
        }
        Refusal::BackupUnderWay => Parts::new(
            Code::ResourceExhausted,
            "BACKUP_UNDER_WAY",
            "this node is already streaming a backup. Retry when it has finished",
        )
        .quota("backups")
        .retry_ms(1_000),
        Refusal::RevisionCompacted { oldest } => Parts::new(
            Code::OutOfRange,
            "REVISION_COMPACTED",
            format!(
                "the requested revision has been compacted; this node has changes from revision {oldest} on. Read \
                 the current state, then watch from {oldest} or from now (0). Another node may have older changes"
            ),
        )
        .meta("oldest_revision", oldest),
        Refusal::WatcherTooSlow { resume } => Parts::new(
            Code::ResourceExhausted,
            "READER_TOO_SLOW",
            format!(
                "the watch was closed because the client read too slowly. Read faster or narrow the filter, and \
                 resume from revision {resume}"
            ),
        )
        .quota("stream")
        .meta("resume_revision", resume),
        Refusal::Silent => Parts::new(
            Code::Unavailable,
            "WORKER_SILENT",
            format!(
                "the worker sent nothing for its `max_silence` ({} ms by default). Reconnect with the leases it holds, \
                 and send Ping when idle",
                limits::WORKER_SILENCE_MS
            ),
        ),
        Refusal::Lagging => Parts::new(
            Code::ResourceExhausted,
            "READER_TOO_SLOW",
            "the stream was closed because the client read too slowly. Read faster or request less, and reconnect",
        )
        .quota("stream"),
        Refusal::WrongCluster { actual } => Parts::new(
            Code::Unavailable,
            "WRONG_CLUSTER",
            format!("this node belongs to cluster {actual}, not the expected one. Use the configured addresses"),
        ),
        Refusal::Oversize => Parts::new(
            Code::InvalidArgument,
            "MESSAGE_TOO_LARGE",
            format!(
                "the message exceeds the limit of {} bytes or {} items. Send smaller batches",
                limits::MAX_CLIENT_MESSAGE_BYTES,
                limits::MAX_ITEMS_PER_MESSAGE
            ),
        )
        .meta("limit_bytes", limits::MAX_CLIENT_MESSAGE_BYTES),
        Refusal::HopLost => Parts::new(
            Code::Unavailable,
            "OUTCOME_UNKNOWN",
            format!(
                "the connection to the leader was lost, so the outcome is unknown. {AFTER_UNKNOWN}. A worker should reconnect \
                 with the leases it holds"
            ),
        )
        .retry_ms(FAILOVER_RETRY_MS),
        Refusal::Transfer(error) => membership::of_transfer(error),
        Refusal::Change(error) => membership::of_change(error),
        Refusal::Unauthenticated(failure) => of_authentication(failure),
        Refusal::Denied { who, action } => Parts::new(
            Code::PermissionDenied,
            "DENIED",
            format!("{who} is not permitted to {action}. Ask an administrator for access"),
        ),
        Refusal::Internal(what) => Parts::new(
            Code::Internal,
            "INTERNAL",
            format!("internal error: {what}. This is a bug in Wharf; please report it"),
        ),
    }
}

fn of_authentication(failure: &auth::Failure) -> Parts {
    let unauthenticated = |message: &str| Parts::new(Code::Unauthenticated, "UNAUTHENTICATED", message);
    match failure {
        auth::Failure::Missing => unauthenticated(
            "this cluster requires authentication. Send a token (WHARF_TOKEN, or the metadata `authorization: Bearer \
             TOKEN`) or a client certificate",
        ),
        auth::Failure::Untrusted => unauthenticated(
            "authentication is not enabled, so this node serves other hosts only if they have a valid token or a certificate \
             from `wharf tls issue`. Run `wharf auth enable` with such a certificate or on a node's loopback address, or set \
             `auth.admin_token_file`",
        )
        .meta("authentication", "disabled"),
        auth::Failure::Unknown => unauthenticated("the token is unknown or has been revoked. Ask an administrator for one"),
        auth::Failure::UnknownCertificate(name) => unauthenticated(&format!(
            "the client certificate's common name `{name}` is not a principal, or `tls.client_names` does not allow it. See `wharf token list`"
        )),
        auth::Failure::Expired(name) => Parts::new(
            Code::Unauthenticated,
            "TOKEN_EXPIRED",
            format!("this credential of `{name}` has expired. Use a newer one, or run `wharf token rotate`"),
        ),
        auth::Failure::InvalidJwt(why) => unauthenticated(&format!("the JWT is rejected: {why}")),
        auth::Failure::UnknownSigner { issuer, key_id } => unauthenticated(&format!(
            "the JWT is rejected: no key of {} verifies its signature (key id: {})",
            wharf_base::input::quote(issuer),
            key_id.as_deref().map_or_else(|| "none".to_owned(), wharf_base::input::quote),
        )),
        auth::Failure::ExpiredJwt(_) => {
            Parts::new(Code::Unauthenticated, "TOKEN_EXPIRED", "the JWT has expired. Get a new one from its issuer")
        }
        auth::Failure::ProviderUnavailable => Parts::new(
            Code::Unavailable,
            "PROVIDER_UNAVAILABLE",
            "no known key verifies the JWT's signature, and the identity provider's keys cannot be fetched now. Retry",
        )
        .retry_ms(FAILOVER_RETRY_MS),
        auth::Failure::Changed => Parts::new(
            Code::Unavailable,
            "CREDENTIALS_CHANGED",
            "the caller's token or permissions have changed. Reconnect with the current token",
        )
        .retry_ms(FAILOVER_RETRY_MS),
        auth::Failure::Unverified => Parts::new(
            Code::Unavailable,
            "NO_LEADER",
            "this node may not know the current permissions, and cannot confirm them with the leader now. Retry, or use another node",
        )
        .retry_ms(FAILOVER_RETRY_MS),
    }
}

fn of_propose(error: &ProposeError) -> Parts {
    match error {
        ProposeError::NotLeader { leader } => {
            let known = leader.as_ref().map(|leader| leader.member.client_addr.as_str());
            let parts = Parts::new(
                Code::Unavailable,
                "NO_LEADER",
                match known {
                    Some(addr) => {
                        format!("the leader is changing, probably to {addr}; the request was not applied. Retry")
                    }
                    None => {
                        "the cluster has no leader; the request was not applied. Retry, and if this persists, check \
                         that a majority of the nodes is up"
                            .to_owned()
                    }
                },
            )
            .retry_ms(FAILOVER_RETRY_MS);
            match known {
                Some(addr) => parts.meta("leader", addr),
                None => parts,
            }
        }
        // A second purge would also delete the packages that were submitted since the first.
        ProposeError::Unknown { why: SWEEP_CONTINUES } => Parts::new(
            Code::Unavailable,
            "OUTCOME_UNKNOWN",
            format!("{SWEEP_CONTINUES}. Do not repeat it; `wharf queue list` shows how many packages remain"),
        )
        .retry_ms(FAILOVER_RETRY_MS),
        ProposeError::Unknown { why } => {
            Parts::new(Code::Unavailable, "OUTCOME_UNKNOWN", format!("the outcome is unknown ({why}). {AFTER_UNKNOWN}"))
                .retry_ms(FAILOVER_RETRY_MS)
        }
        ProposeError::Overloaded => Parts::new(
            Code::ResourceExhausted,
            "OVERLOADED",
            "the leader is overloaded; the request was not applied. Retry with backoff",
        )
        .quota("leader:commands")
        .retry_ms(100),
        ProposeError::DiskFull => Parts::new(
            Code::ResourceExhausted,
            "DISK_FULL",
            "a node needed for quorum is out of disk space; the request was not applied. Free space on the nodes \
             (see `wharf cluster status`)",
        )
        .quota("disk")
        .retry_ms(5_000),
        ProposeError::TooLarge { len } => Parts::new(
            Code::InvalidArgument,
            "COMMAND_TOO_LARGE",
            format!("a request of {len} bytes does not fit in one log entry. Split it into smaller requests"),
        )
        .meta("bytes", len),
        ProposeError::ShuttingDown => Parts::new(
            Code::Unavailable,
            "SHUTTING_DOWN",
            "this node is shutting down; the request was not applied. Retry on another node",
        )
        .retry_ms(FAILOVER_RETRY_MS),
    }
}

fn listed(fields: &[(String, String)]) -> String {
    const SHOWN: usize = 5;
    let mut text: Vec<_> = fields.iter().take(SHOWN).map(|(path, problem)| format!("`{path}`: {problem}")).collect();
    if fields.len() > SHOWN {
        text.push(format!("and {} more", fields.len() - SHOWN));
    }
    text.join("; ")
}

#[cfg(test)]
mod tests {
    use wharf_base::types::{Fence, State};
    use wharf_machine::reject::{Rule, Violation};

    use super::*;

    fn every_reject() -> Vec<(Reject, Code, &'static str)> {
        let queue = || "q".to_owned();
        let invalid = || {
            let broken = |rule| Violation { rule, field: "packages[0].kind".into(), problem: "must be other".into() };
            Reject::Invalid { queue: queue(), violations: vec![broken(Rule::Kind), broken(Rule::Label)] }
        };
        vec![
            (
                Reject::BadField { field: "id".into(), problem: "must not be empty".into() },
                Code::InvalidArgument,
                "BAD_FIELD",
            ),
            (invalid(), Code::InvalidArgument, "VALIDATION_FAILED"),
            (Reject::QueueNotFound { queue: queue() }, Code::NotFound, "QUEUE_NOT_FOUND"),
            (Reject::PackageNotFound { queue: queue(), id: "i".into() }, Code::NotFound, "PACKAGE_NOT_FOUND"),
            (Reject::SessionNotFound { session: "s".into() }, Code::NotFound, "SESSION_NOT_FOUND"),
            (Reject::IdConflict { queue: queue(), id: "i".into() }, Code::AlreadyExists, "ID_CONFLICT"),
            (Reject::LeaseLost { current: Fence(7) }, Code::FailedPrecondition, "LEASE_LOST"),
            (Reject::AlreadyFinished { state: State::Dead }, Code::FailedPrecondition, "ALREADY_FINISHED"),
            (Reject::NotDead { state: State::Ready }, Code::FailedPrecondition, "NOT_DEAD"),
            (Reject::QueueSealed { queue: queue() }, Code::FailedPrecondition, "QUEUE_SEALED"),
            (Reject::QueueExists { queue: queue() }, Code::AlreadyExists, "QUEUE_EXISTS"),
            (Reject::QueueNotEmpty { queue: queue(), packages: 1 }, Code::FailedPrecondition, "QUEUE_NOT_EMPTY"),
            (Reject::QueueInUse { queue: queue(), workers: 1 }, Code::FailedPrecondition, "QUEUE_IN_USE"),
            (Reject::QueueReferred { queue: queue(), by: "b".into() }, Code::FailedPrecondition, "QUEUE_REFERRED"),
            (Reject::QueueRouted { queue: queue(), route: "r".into() }, Code::FailedPrecondition, "QUEUE_ROUTED"),
            (Reject::RouteNotFound { route: "r".into() }, Code::NotFound, "ROUTE_NOT_FOUND"),
            (Reject::RouteExists { route: "r".into() }, Code::AlreadyExists, "ROUTE_EXISTS"),
            (Reject::TooManyRoutes { limit: 1 }, Code::ResourceExhausted, "TOO_MANY_ROUTES"),
            (Reject::QueueAlerted { queue: queue(), alert: "a".into() }, Code::FailedPrecondition, "QUEUE_ALERTED"),
            (Reject::AlertNotFound { alert: "a".into() }, Code::NotFound, "ALERT_NOT_FOUND"),
            (Reject::AlertExists { alert: "a".into() }, Code::AlreadyExists, "ALERT_EXISTS"),
            (Reject::TooManyAlerts { limit: 1 }, Code::ResourceExhausted, "TOO_MANY_ALERTS"),
            (Reject::Unroutable { subject: "s".into() }, Code::NotFound, "UNROUTABLE"),
            (Reject::ForwardToNobody { to: "q".into() }, Code::NotFound, "QUEUE_NOT_FOUND"),
            (Reject::TooManyCopies, Code::ResourceExhausted, "TOO_MANY_COPIES"),
            (Reject::AttributeNotFound { attribute: "a".into() }, Code::NotFound, "ATTRIBUTE_NOT_FOUND"),
            (Reject::AttributesFull { limit: 1, unit: "bytes" }, Code::ResourceExhausted, "ATTRIBUTES_FULL"),
            (Reject::DeadLetterLeased { queue: queue(), id: "a".into() }, Code::Aborted, "DEAD_LETTER_LEASED"),
            (Reject::DeadLetterCycle { queue: queue() }, Code::FailedPrecondition, "DEAD_LETTER_CYCLE"),
            (
                Reject::RevisionMismatch { expected: Revision(1), actual: Revision(2) },
                Code::Aborted,
                "REVISION_MISMATCH",
            ),
            (Reject::QueueFull { queue: queue(), limit: 1, unit: "packages" }, Code::ResourceExhausted, "QUEUE_FULL"),
            (Reject::MemoryBudget { limit_bytes: 1 }, Code::ResourceExhausted, "MEMORY_BUDGET"),
            (Reject::DedupBudget { limit: 1 }, Code::ResourceExhausted, "DEDUP_BUDGET"),
            (Reject::TooManyQueues { limit: 1 }, Code::ResourceExhausted, "TOO_MANY_QUEUES"),
            (Reject::TooManySessions { limit: 1 }, Code::ResourceExhausted, "TOO_MANY_SESSIONS"),
            (Reject::TooManyClasses { limit: 1 }, Code::ResourceExhausted, "TOO_MANY_CLASSES"),
            (Reject::TooManyKinds { queue: queue(), limit: 1 }, Code::ResourceExhausted, "TOO_MANY_KINDS"),
            (Reject::SweepUnderWay { queue: queue() }, Code::Aborted, "SWEEP_UNDER_WAY"),
            (Reject::VersionTooLow { needs: 2, in_force: 1 }, Code::Unavailable, "VERSION_TOO_LOW"),
            (Reject::EpochOver { current: 2 }, Code::FailedPrecondition, "EPOCH_OVER"),
        ]
    }

    #[test]
    fn every_reject_has_its_code_reason_and_details() {
        for (reject, code, named) in every_reject() {
            let status = Status::from(Refusal::from(reject.clone()));
            assert_eq!((status.code(), reason(&status).as_deref()), (code, Some(named)), "{reject:?}");
            let details = status.get_error_details();
            assert_eq!(details.quota_failure().is_some(), code == Code::ResourceExhausted, "{reject:?}");
            assert_eq!(details.bad_request().is_some(), code == Code::InvalidArgument, "{reject:?}");
            assert!(status.message().len() > 20, "{reject:?}");

            let atomic = Reject::AtomicRefused { index: 3, cause: Box::new(reject.clone()) };
            let inside = message(Refusal::from(atomic));
            assert_eq!(inside.code, code as i32, "{reject:?}");
            assert!(inside.message.starts_with("package 3 of the atomic request"), "{}", inside.message);

            let child = Status::from(Refusal::from(Reject::ChildRejected { index: 3, cause: Box::new(reject) }));
            assert_eq!(
                (child.code(), self::reason(&child).as_deref()),
                (Code::FailedPrecondition, Some("CHILD_REJECTED"))
            );
            assert!(child.message().starts_with("child 3"), "{}", child.message());
        }
    }

    #[test]
    fn transient_errors_have_a_retry_delay() {
        let retries = |refusal: Refusal| Status::from(refusal).get_details_retry_info().is_some();
        assert!(retries(Reject::QueueFull { queue: "q".into(), limit: 1, unit: "bytes" }.into()));
        assert!(retries(ProposeError::NotLeader { leader: None }.into()));
        assert!(retries(ProposeError::Unknown { why: "lost" }.into()));
        assert!(retries(ProposeError::DiskFull.into()));
        assert!(!retries(Reject::LeaseLost { current: Fence(1) }.into()));
    }

    #[test]
    fn a_purge_that_outlives_its_leader_is_not_to_be_repeated() {
        let status = Status::from(Refusal::from(ProposeError::Unknown { why: SWEEP_CONTINUES }));
        assert_eq!(reason(&status).as_deref(), Some("OUTCOME_UNKNOWN"));
        assert!(status.message().contains("Do not repeat it") && !status.message().contains("Retry"), "{status}");
    }

    #[test]
    fn unknown_is_never_reported_as_not_applied() {
        for (refusal, code, named) in [
            (ProposeError::Unknown { why: "lost" }.into(), Code::Unavailable, "OUTCOME_UNKNOWN"),
            (Refusal::HopLost, Code::Unavailable, "OUTCOME_UNKNOWN"),
            (Refusal::Deadline, Code::DeadlineExceeded, "DEADLINE"),
            (ProposeError::NotLeader { leader: None }.into(), Code::Unavailable, "NO_LEADER"),
        ] {
            let status = Status::from(refusal);
            assert_eq!((status.code(), reason(&status).as_deref()), (code, Some(named)));
            assert_eq!(is_no_leader(&status), named == "NO_LEADER");
        }
    }

    #[test]
    fn field_violations_carry_their_paths() {
        let fields = vec![("packages[2].group_key".to_owned(), "is too long".to_owned())];
        let status = Status::from(Refusal::BadFields(fields));
        let bad = status.get_details_bad_request().expect("a bad request");
        assert_eq!(bad.field_violations[0].field, "packages[2].group_key");
        assert_eq!(reason(&status).as_deref(), Some("BAD_FIELD"));
    }

    #[test]
    fn user_text_cannot_add_lines_or_shell_commands() {
        let status = Status::from(Refusal::from(Reject::QueueNotFound { queue: "q; echo oops".into() }));
        assert!(status.message().contains("wharf queue create 'q; echo oops'"), "{}", status.message());

        let status = Status::from(Refusal::BadFields(vec![("a\nb".into(), "`\u{1b}[2J` is invalid".into())]));
        assert_eq!(status.message(), r"`a\nb`: `\u{1b}[2J` is invalid");
        let violation = status.get_details_bad_request().expect("a bad request").field_violations.remove(0);
        assert_eq!((&*violation.field, &*violation.description), (r"a\nb", r"`\u{1b}[2J` is invalid"));
    }

    #[test]
    fn a_create_only_write_reports_that_the_attribute_exists() {
        let name = "locks/import".to_owned();
        let status = Status::from(Refusal::AttributeMismatch { name, expected: Revision(0), actual: Revision(76) });
        assert_eq!(status.message(), "attribute `locks/import` already exists, at revision 76");
        assert_eq!(reason(&status).as_deref(), Some("REVISION_MISMATCH"));
    }
}
