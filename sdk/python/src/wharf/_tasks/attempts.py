"""Applies a task's `max_attempts` to a package that has none of its own, such as a plain submit or a schedule's.

The worker sends the limit with a failure, and the package takes it as its own. The check before an attempt is for
a package whose attempts have all ended without a report, as when their workers died.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from .. import _frames, proto
from .._client import Client
from .._transport.call import Repeat, invoke
from .._transport.operation import run
from .._worker.delivery import BaseDelivery, PermanentFailure
from ..errors import AlreadyFinished, Error, LeaseLost, PackageNotFound
from ..types import PackageOptions

if TYPE_CHECKING:
    from .app import App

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
            text = "the max_attempts of task %s does not apply to package %s/%s: %s"
            reason = "it has its own, or the cluster is older than 0.3"
            log.warning(text, delivery.kind, delivery.queue, delivery.id, reason)
        return True
    delivery._limit_attempts(limit)  # The worker has done so, unless only the handler knows the task.
    # The clean-up of a graceful cancellation must run, and has its own deadline.
    return delivery.attempt <= last or any(step.type == proto.Step.CANCELLATION for step in message.steps)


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


def is_final(app: App, delivery: BaseDelivery, failed: proto.Failed) -> bool:
    """Whether this failure finishes the package.

    A package with steps can earn more attempts without its worker's knowledge, so that failure is reported here, to see
    what the cluster does. This needs only the permission `work`, and the worker's own report then has no effect.
    """
    if failed.permanent or delivery.attempt < delivery.max_attempts:
        return failed.permanent
    if delivery._run is None and not delivery._message.steps:
        return True
    context = app.client._context
    fail, extend = proto.FailPackageRequest(failed=failed), proto.ExtendPackageRequest()
    report = proto.ReportProgressRequest.FromString(delivery._progress or b"")
    for lease in (fail.failed, extend.extension, report.held):
        lease.queue, lease.id, lease.fence = delivery.queue, delivery.id, delivery.fence
    if delivery._progress is not None:
        with suppress(Error):
            run(invoke(context, report, proto.ReportProgressResponse, Repeat.IDEMPOTENT))
    delivery._store(_frames.REPORTED, delivery.fence, b"").exception()
    try:
        run(invoke(context, fail, proto.FailPackageResponse, Repeat.IDEMPOTENT))
        with suppress(PackageNotFound):  # A queue without retention forgets a package as it finishes.
            with suppress(AlreadyFinished):  # While the package is unfinished, the error is LeaseLost.
                run(invoke(context, extend, proto.ExtendPackageResponse, Repeat.IDEMPOTENT))
            # A later attempt may have finished it. The cluster accepts a repetition of only the last settlement.
            run(invoke(context, fail, proto.FailPackageResponse, Repeat.IDEMPOTENT))
    except (LeaseLost, AlreadyFinished):
        return False
    return True
