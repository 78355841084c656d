"""Applies a task's `max_attempts` to a package that has none of its own, such as a plain submit or a schedule's.

The worker sends the limit with a failure, and the package takes it as its own. The check before an attempt is for
a package whose attempts have all ended without a report, as when their workers died.
"""

import logging

from .. import proto
from .._client import Client
from .._worker.delivery import BaseDelivery, PermanentFailure
from .._worker.finality import is_last
from .._worker.retry import Retry
from ..errors import Error
from ..types import PackageOptions

EXHAUSTED = "this delivery did not run, because the task has used its max_attempts; the last attempt ended with: "
"""Precedes the message of the last failure."""

log = logging.getLogger("wharf")


def apply_limit(delivery: BaseDelivery, defaults: PackageOptions) -> bool:
    """Sets the delivery's `max_attempts` to the task's, and returns whether the attempt may run."""
    if not (limit := defaults.get("max_attempts")):
        return True
    message = delivery._message
    last = message.excused_attempts + limit
    if not message.inherits_max_attempts:
        if delivery.attempt == last + 1 <= delivery.max_attempts:
            text = "the max_attempts of task %s does not apply to package %s/%s: it has its own"
            log.warning(text, delivery.kind, delivery.queue, delivery.id)
        return True
    delivery._limit_attempts(limit)  # The worker has done so, unless only the handler knows the task.
    # The clean-up of a graceful cancellation must run, and so must a rollback.
    exempt = (proto.Step.CANCELLATION, proto.Step.ROLLBACK)
    return delivery.attempt <= last or any(step.type in exempt for step in message.steps)


def exhausted(client: Client, delivery: BaseDelivery) -> PermanentFailure:
    """Repeats the last failure, which a delivery does not include."""
    try:
        failure = client.get(delivery.queue, delivery.id, with_payload=False).last_failure
    except Error as error:
        return PermanentFailure(f"{EXHAUSTED}a failure that this worker cannot read: {error}")
    message, code = (failure.message, failure.code) if failure else ("", "")
    return PermanentFailure(EXHAUSTED + message, code=code)


def is_exhausted(message: str) -> bool:
    return message.startswith(f"{PermanentFailure.__name__}: {EXHAUSTED}")


def is_final(delivery: BaseDelivery, retry: Retry, error: BaseException) -> bool:
    """Whether the handler's exception is known to finish the package."""
    if (run := delivery._run) is not None and run.history.cancelling and run.journal.has_undos:
        return False  # The cluster starts the rollback.
    if delivery._cancel_reason is not None:
        return delivery._cancel_reason == "timeout" and is_last(delivery)
    return (
        isinstance(error, PermanentFailure)
        or bool(delivery._run and delivery._run.final_code(error))
        or not retry.allows(error)
        or is_last(delivery)
    )
