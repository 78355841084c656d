"""Exceptions. Each server error has a class for its gRPC code, and the common reasons have a subclass of that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from .types import Package, Receipt

_BY_CODE: dict[str, type[Error]] = {}
_BY_REASON: dict[str, type[Error]] = {}


class Error(Exception):
    """Base class of the errors that the client and the worker raise.

    Attributes:
        code: Name of the gRPC status code, such as `NOT_FOUND`.
        reason: Machine-readable reason, such as `QUEUE_NOT_FOUND`. Empty if the error did not come from Wharf.
        metadata: Details such as `queue` or `limit`.
        violations: The invalid fields, as pairs of path and problem.
        retry_after: Seconds after which the server suggests trying again.
        outcome_unknown: True if the request may have taken effect. Repeat it with the same id to find out.
    """

    code: str = "UNKNOWN"
    reason: str = ""
    _client_side: ClassVar[bool] = False

    def __init__(
        self,
        message: str,
        *,
        metadata: Mapping[str, str] | None = None,
        violations: Sequence[tuple[str, str]] = (),
        retry_after: float | None = None,
        outcome_unknown: bool = False,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.metadata = dict(metadata or {})
        self.violations = list(violations)
        self.retry_after = retry_after
        self.outcome_unknown = outcome_unknown

    def __init_subclass__(cls) -> None:
        if cls.__module__ != __name__ or cls._client_side:
            return
        if "reason" in vars(cls):
            _BY_REASON[cls.reason] = cls
        elif "code" in vars(cls):
            _BY_CODE[cls.code] = cls

    def __str__(self) -> str:
        unmentioned = [(field, problem) for field, problem in self.violations if problem not in self.message]
        text = self.message + "".join(f"; {field}: {problem}" for field, problem in unmentioned)
        if self.reason and not self._client_side:
            text += f" ({self.reason})"
        if self.outcome_unknown and self.reason != OutcomeUnknown.reason:
            text += "; the request may have taken effect"
        return text

    def __reduce__(self) -> tuple[Any, ...]:
        # Subclasses have other constructors, and errors must survive a trip through `multiprocessing`.
        return _restore, (type(self), self.message), vars(self)


def _restore(cls: type[Error], message: str) -> Error:
    error = cls.__new__(cls)
    error.args = (message,)
    return error


def _create(code: str, reason: str, message: str, **details: Any) -> Error:
    """Creates the most specific error for a code and reason."""
    error = (_BY_REASON.get(reason) or _BY_CODE.get(code, Error))(message, **details)
    error.code, error.reason = code, reason
    return error


class InvalidArgument(Error):
    """The request is malformed or exceeds a limit."""

    code = "INVALID_ARGUMENT"


class BadField(InvalidArgument):
    """A field is missing, malformed or too large. See `violations`."""

    reason = "BAD_FIELD"


class ValidationFailed(InvalidArgument):
    """The package violates the queue's validation rules."""

    reason = "VALIDATION_FAILED"


class NotFound(Error):
    """The resource does not exist."""

    code = "NOT_FOUND"


class QueueNotFound(NotFound):
    """The queue does not exist."""

    reason = "QUEUE_NOT_FOUND"


class PackageNotFound(NotFound):
    """The id was never submitted to this queue, or has been forgotten."""

    reason = "PACKAGE_NOT_FOUND"


class AttributeNotFound(NotFound):
    """The attribute does not exist."""

    reason = "ATTRIBUTE_NOT_FOUND"


class RouteNotFound(NotFound):
    """The route does not exist."""

    reason = "ROUTE_NOT_FOUND"


class ScheduleNotFound(NotFound):
    """The schedule does not exist."""

    reason = "SCHEDULE_NOT_FOUND"


class BatchNotFound(NotFound):
    """The batch was never opened, was deleted, or ended too long ago."""

    reason = "BATCH_NOT_FOUND"


class Unroutable(NotFound):
    """No route or subscriber matches the subject."""

    reason = "UNROUTABLE"


class AlreadyExists(Error):
    """The resource exists with different content."""

    code = "ALREADY_EXISTS"


class IdConflict(AlreadyExists):
    """The id belongs to a package with different content."""

    reason = "ID_CONFLICT"


class QueueExists(AlreadyExists):
    """The queue exists with different settings."""

    reason = "QUEUE_EXISTS"


class RouteExists(AlreadyExists):
    """The route exists with a different definition."""

    reason = "ROUTE_EXISTS"


class ScheduleExists(AlreadyExists):
    """The schedule exists with a different definition."""

    reason = "SCHEDULE_EXISTS"


class BatchExists(AlreadyExists):
    """The batch exists with a different definition."""

    reason = "BATCH_EXISTS"


class UniqueKeyHeld(AlreadyExists):
    """A DEAD package cannot be retried while an unfinished package has its unique key."""

    reason = "UNIQUE_KEY_HELD"


class StepConflict(AlreadyExists):
    """The signal or step is already recorded with different content."""

    reason = "STEP_CONFLICT"


class FailedPrecondition(Error):
    """The resource is not in the state that the request requires."""

    code = "FAILED_PRECONDITION"


class AlreadyFinished(FailedPrecondition):
    """The package has already finished."""

    reason = "ALREADY_FINISHED"


class LeaseLost(FailedPrecondition):
    """The lease has ended, so the handler should stop."""

    reason = "LEASE_LOST"


class NotDead(FailedPrecondition):
    """Only a DEAD package can be retried."""

    reason = "NOT_DEAD"


class QueueNotEmpty(FailedPrecondition):
    """The queue holds unfinished or DEAD packages."""

    reason = "QUEUE_NOT_EMPTY"


class QueueSealed(FailedPrecondition):
    """The queue is sealed."""

    reason = "QUEUE_SEALED"


class QueueScheduled(FailedPrecondition):
    """The queue cannot be deleted while a schedule submits to it."""

    reason = "QUEUE_SCHEDULED"


class QueueHasBatch(FailedPrecondition):
    """The queue cannot be deleted while the callback of an open or sealed batch goes to it."""

    reason = "QUEUE_HAS_BATCH"


class BatchSealed(FailedPrecondition):
    """The batch no longer accepts packages."""

    reason = "BATCH_SEALED"


class BatchExpired(FailedPrecondition):
    """The batch expired before it was sealed."""

    reason = "BATCH_EXPIRED"


class StepLimit(FailedPrecondition):
    """The package is at the limit for the number or size of its steps and signals."""

    reason = "STEP_LIMIT"


class WouldDeadlock(FailedPrecondition):
    """A child could start only after the package that waits for it has finished."""

    reason = "WOULD_DEADLOCK"


class InputUnavailable(FailedPrecondition):
    """An entry of `package.inputs` has no result: it has not been completed, or its result was omitted."""

    reason = "INPUT_UNAVAILABLE"
    _client_side = True


class Aborted(Error):
    """The request conflicts with another change."""

    code = "ABORTED"


class RevisionMismatch(Aborted):
    """The resource is not at `if_revision`."""

    reason = "REVISION_MISMATCH"


class ResourceExhausted(Error):
    """A limit was reached."""

    code = "RESOURCE_EXHAUSTED"


class QueueFull(ResourceExhausted):
    """The queue is at `max_packages` or `max_bytes`."""

    reason = "QUEUE_FULL"


class MailboxFull(ResourceExhausted):
    """The package is at the limit for the number or size of its unread messages."""

    reason = "MAILBOX_FULL"


class QuotaExceeded(ResourceExhausted):
    """A quota is at a limit. `metadata` has `quota`, `unit` and, unless the unit is `rate`, `limit`."""

    reason = "QUOTA_EXCEEDED"


class TooManySchedules(ResourceExhausted):
    """The cluster has its maximum number of schedules."""

    reason = "TOO_MANY_SCHEDULES"


class TooManyBatches(ResourceExhausted):
    """The cluster has its maximum number of batches."""

    reason = "TOO_MANY_BATCHES"


class OutOfRange(Error):
    """The request refers to a position that is not available."""

    code = "OUT_OF_RANGE"


class RevisionCompacted(OutOfRange):
    """No node still has the changes that the watch needs."""

    reason = "REVISION_COMPACTED"


class Unauthenticated(Error):
    """The token or client certificate is missing, invalid or revoked."""

    code = "UNAUTHENTICATED"


class TokenExpired(Unauthenticated):
    """The token has expired."""

    reason = "TOKEN_EXPIRED"


class TlsRequired(Unauthenticated):
    """The client used plaintext on a port that requires TLS."""

    reason = "TLS_REQUIRED"


class PermissionDenied(Error):
    """The caller lacks a permission. The reason is `DENIED`."""

    code = "PERMISSION_DENIED"


class Redacted(PermissionDenied):
    """A package's payload or result was withheld, because the caller lacks the permission `read-payload`."""

    reason = "REDACTED"
    _client_side = True


class Unavailable(Error):
    """The cluster could not serve the request before the timeout."""

    code = "UNAVAILABLE"


class NoLeader(Unavailable):
    """An election is in progress, or there is no quorum."""

    reason = "NO_LEADER"


class OutcomeUnknown(Unavailable):
    """The leader was lost during the request."""

    reason = "OUTCOME_UNKNOWN"


class Unreachable(Unavailable):
    """The client could not connect."""

    reason = "UNREACHABLE"


class DeadlineExceeded(Error, TimeoutError):
    """The timeout passed."""

    code = "DEADLINE_EXCEEDED"


class TlsError(Unreachable):
    """The TLS handshake failed, for example because of an unknown CA or a wrong host name."""

    reason = "TLS_FAILED"


class UsageError(Error, ValueError):
    """The SDK rejected a setting or call, and sent nothing."""

    code = "INVALID_ARGUMENT"
    reason = "CLIENT"
    _client_side = True


class BatchError(Error):
    """Some packages of `submit_many` were not confirmed.

    Attributes:
        results: A receipt or an error for each package, in input order. An error has the package's id in
            `metadata["id"]`. If the cluster stayed unavailable, the rest of an iterator is unread and has no entries.
        errors: The errors by input position.
    """

    _client_side = True

    def __init__(self, results: Sequence[Receipt | Error]) -> None:
        self.results = list(results)
        self.errors = {index: result for index, result in enumerate(results) if isinstance(result, Error)}
        index, first = next(iter(self.errors.items()))
        super().__init__(
            f"{len(self.errors)} of {len(results)} packages were not confirmed; package {index}: {first.message}",
            violations=first.violations,
            outcome_unknown=any(error.outcome_unknown for error in self.errors.values()),
        )
        self.code, self.reason = first.code, first.reason


class NoResult(Error):
    """A package has no result. `package` is its last known state."""

    code = "FAILED_PRECONDITION"
    _client_side = True

    def __init__(self, package: Package, problem: str) -> None:
        super().__init__(f"package {package.queue}/{package.id} {problem}")
        self.package = package


class PackageFailed(NoResult):
    """The package is DEAD. `package.last_failure` has the handler's error and traceback."""


class PackageCancelled(NoResult):
    """The package was cancelled."""


class PackageExpired(NoResult):
    """The package expired before a worker took it."""


class ResultEvicted(NoResult):
    """The package completed, but the queue no longer stores its result. See the queue's `keep_finished` settings."""
