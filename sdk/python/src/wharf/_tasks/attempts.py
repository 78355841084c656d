"""Applies a task's `max_attempts` to the packages of a schedule that sets none.

A delivery does not say whether its limit is the submitter's or the queue's, so the worker reads the schedule. It does
that before an attempt, because the previous one may have ended with its worker.
"""

from __future__ import annotations

import logging

from .. import proto
from .._client import Client
from .._transport import status
from .._worker.delivery import BaseDelivery, PermanentFailure
from ..errors import Error
from ..types import PackageOptions

SCHEDULE_LABEL = "wharf.schedule"
EXHAUSTED = "the task has used its max_attempts: "
"""Precedes the message of the last failure."""

log = logging.getLogger("wharf")


def exceeds_limit(delivery: BaseDelivery, defaults: PackageOptions) -> bool:
    limit = defaults.get("max_attempts")
    return limit is not None and delivery.attempt > limit and SCHEDULE_LABEL in delivery.labels


def enforce_limit(client: Client, delivery: BaseDelivery) -> None:
    """Makes the last failure permanent, unless the schedule has its own limit."""
    request = proto.GetScheduleRequest(name=delivery.labels[SCHEDULE_LABEL])
    try:
        if client.rpc(request, proto.GetScheduleResponse, idempotent=True).schedule.package.HasField("max_attempts"):
            return
        failure = client.get(delivery.queue, delivery.id, with_payload=False).last_failure
    except Error as error:
        if status.is_transient(error):
            raise
        log.warning("cannot apply the max_attempts of task %s to schedule %s: %s", delivery.kind, request.name, error)
        return
    message, code = (failure.message, failure.code) if failure else ("", "")
    raise PermanentFailure(EXHAUSTED + message, code=code)
