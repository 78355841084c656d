"""Determines whether an attempt is, or was, a package's last."""

from __future__ import annotations

import math

from .. import proto
from .._convert import to_dict
from ..errors import Error
from .calls import Calls
from .delivery import BaseDelivery


def is_cleaning_up(delivery: BaseDelivery) -> bool:
    steps = delivery._message.steps
    return any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.COMPLETED for step in steps)


def state_name(state: int) -> str:
    return str(to_dict(proto.Outcome(state=state))["state"])


def is_last(delivery: BaseDelivery) -> bool:
    """False also if the cluster may add an attempt: for a step that has completed, or for a graceful cancellation."""
    if delivery.attempt < delivery.max_attempts:
        return False
    message, run = delivery._message, delivery._run
    pending = {step.type for step in message.steps if step.status == proto.Step.PENDING}
    if proto.Step.CANCELLATION in pending or (run and run.history.cancelling):
        return False
    may_progress = (run and run.has_progressed) or pending - {proto.Step.RUN, proto.Step.SIGNAL, proto.Step.MESSAGE}
    return not (may_progress and delivery.attempt - message.excused_attempts > 1)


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
