"""Applies a task's `max_attempts` to a package that has none of its own, such as a plain submit or a schedule's.

The worker checks before an attempt, because the previous one may have ended with its worker.
"""

from __future__ import annotations

import logging

from .. import proto
from .._client import Client
from .._worker.delivery import BaseDelivery, PermanentFailure
from ..errors import Error
from ..types import PackageOptions

EXHAUSTED = "the task has used its max_attempts: "
"""Precedes the message of the last failure."""

log = logging.getLogger("wharf")


def apply_limit(delivery: BaseDelivery, defaults: PackageOptions) -> bool:
    """Lowers the delivery's `max_attempts` to the task's, and returns whether the attempt may run."""
    if not (limit := defaults.get("max_attempts")):
        return True
    message = delivery._message
    last = message.excused_attempts + limit
    if not message.inherits_max_attempts:
        if delivery.attempt == last + 1 <= delivery.max_attempts:
            _warn(delivery, "it has its own, or the cluster is older than 0.3")
        return True
    if delivery.attempt == delivery.max_attempts < last:
        _warn(delivery, "a worker cannot raise the queue's; submit the package with its own")
    delivery._package.max_attempts = min(delivery.max_attempts, last)
    # The clean-up of a graceful cancellation must run, and has its own deadline.
    return delivery.attempt <= last or any(step.type == proto.Step.CANCELLATION for step in message.steps)


def exhausted(client: Client, delivery: BaseDelivery) -> PermanentFailure:
    """Repeats the last failure, which a delivery does not include."""
    try:
        failure = client.get(delivery.queue, delivery.id, with_payload=False).last_failure
    except Error as error:
        return PermanentFailure(f"{EXHAUSTED}cannot read its last failure: {error}")
    message, code = (failure.message, failure.code) if failure else ("", "")
    return PermanentFailure(EXHAUSTED + message, code=code)


def _warn(delivery: BaseDelivery, reason: str) -> None:
    message = "the max_attempts of task %s does not apply to package %s/%s: %s"
    log.warning(message, delivery.kind, delivery.queue, delivery.id, reason)
