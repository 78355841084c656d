"""Asks the cluster whether an attempt is, or was, a package's last."""

from __future__ import annotations

import math
from collections.abc import Iterable

from .. import proto
from .._convert import to_dict
from ..errors import Error
from .calls import Calls
from .delivery import BaseDelivery

READ_SECONDS = 1.0
"""Keeps an outage from holding a failed attempt until its timeout."""


def is_cleaning_up(delivery: BaseDelivery) -> bool:
    steps = delivery._message.steps
    return any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.COMPLETED for step in steps)


def state_name(state: int) -> str:
    return str(to_dict(proto.Outcome(state=state))["state"])


def is_last(calls: Calls, delivery: BaseDelivery, task_limit: int | None, has_steps: bool) -> bool:
    """Since the delivery, a completed step, a graceful cancellation or a new limit may have added an attempt."""
    message, queue, id, now = delivery._message, delivery.queue, delivery.id, proto.ListStepsResponse()
    try:
        found = calls.read(proto.GetPackageRequest(queue=queue, id=id), proto.GetPackageResponse, READ_SECONDS)
        if has_steps:
            now = calls.read(proto.ListStepsRequest(queue=queue, id=id), proto.ListStepsResponse, READ_SECONDS)
    except Error:
        return not has_steps
    if any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.PENDING for step in now.steps):
        return False
    counted = delivery.attempt - message.excused_attempts
    if counted > 1 and _completed_calls(now.steps) > _completed_calls(message.steps):
        return False
    return counted >= ((message.inherits_max_attempts and task_limit) or found.package.max_attempts)


def _completed_calls(steps: Iterable[proto.Step]) -> int:
    received = (proto.Step.SIGNAL, proto.Step.MESSAGE, proto.Step.CANCELLATION)
    return sum(step.status == proto.Step.COMPLETED and step.type not in received for step in steps)


def failed_by_revocation(calls: Calls, delivery: BaseDelivery) -> proto.Package | None:
    """Returns the package if it died as this lease was revoked, or if that cut its clean-up short."""
    request = proto.GetPackageRequest(queue=delivery.queue, id=delivery.id)
    package = calls.read(request, proto.GetPackageResponse, math.inf).package
    if state_name(package.state) != ("CANCELLED" if is_cleaning_up(delivery) else "DEAD"):
        return None
    if package.HasField("create_time"):
        return package if package.fence == delivery.fence else None
    if delivery.attempt < delivery.max_attempts:
        raise Error("its record was removed, and a later attempt may have been the last")
    return package
