"""Calls a handler, and turns every way it can end into a settlement."""

from __future__ import annotations

import logging
import os
import sys
import traceback
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, NoReturn

from .. import _encoding, _failure_log, _tracing, proto
from .._clock import monotonic
from .._frames import CONTINUE, DONE, FAIL, PAUSE, RELEASE, ROLL_BACK, SUSPEND
from .._transport.node import MAX_MESSAGE_BYTES
from . import capture, cluster, results, step_errors
from .batch import BatchDelivery
from .delivery import CUT_OFF, BaseDelivery, PermanentFailure, RetryAfter
from .exceptions import CANCEL_REQUESTED, pause_request, retry_delay
from .handlers import Handler
from .invocation import call_handler, call_handler_async

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

MAX_RESULT_BYTES = 8 << 20
MAX_CHILDREN = 1000
MAX_COMPLETION_BYTES = MAX_MESSAGE_BYTES - 4096
MAX_FAILURE_BYTES = 4096
MAX_SUMMARY_BYTES = 1024

Settlement = tuple[int, int, bytes]
"""The kind, count and body of a frame."""
Outcome = Settlement | list[Settlement]
"""A batch whose handler has returned has a settlement for each member."""

_ENDINGS = {
    proto.SuspendPackageRequest: SUSPEND,
    proto.ContinuePackageRequest: CONTINUE,
    proto.ReleaseAndPauseRequest: PAUSE,
    proto.StartRollbackRequest: ROLL_BACK,
    proto.Completion: DONE,
}
_NO_RESULT: Settlement = (DONE, 0, b"")
DISCARDED: Settlement = (FAIL, 0, b"")
"""Stands in for the settlement of a cancelled attempt, which is never sent."""
log = logging.getLogger("wharf")


class _ChildrenRefused(Exception):
    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def run(handler: Handler, delivery: BaseDelivery, tracer: Tracer | None) -> Outcome:
    """Runs a blocking handler in a copy of the thread's context, so that its context variables end with it."""
    return copy_context().run(_run, handler, delivery, tracer)


def _run(handler: Handler, delivery: BaseDelivery, tracer: Tracer | None) -> Outcome:
    _tracing.current_package.set(None if handler.batching else delivery._package)
    cluster.enter(handler.cluster)
    pid = handler.pid
    try:
        if tracer is None:
            outcome = _returned(handler, delivery, _call(handler, delivery), pid)
        else:
            with _span(tracer, delivery):
                outcome = _returned(handler, delivery, _call(handler, delivery), pid)
    except BaseException as error:
        return _announce(delivery, _raised(handler, delivery, error, pid), pid)
    return outcome if delivery._on_settlement is None else _announce(delivery, outcome, pid)


def _call(handler: Handler, delivery: BaseDelivery) -> object:
    if delivery._log is not capture.current.get():
        capture.enter(delivery._log)
    delivery._started = monotonic()
    try:
        return call_handler(handler.function, delivery)
    finally:
        delivery._ended = monotonic()


def _announce(delivery: BaseDelivery, outcome: Outcome, pid: int) -> Outcome:
    """Shows the settlement to a framework's blocking handler before it is sent. The framework cannot change it."""
    callback, delivery._on_settlement = delivery._on_settlement, None
    if callback is not None and not isinstance(outcome, list):
        try:
            callback(outcome[0])
            if os.getpid() != pid:
                raise SystemExit
        except BaseException as error:
            if os.getpid() != pid:
                _exit_fork(error)
            log.exception("cannot signal the outcome of package %s/%s", delivery.queue, delivery.id)
    return outcome


async def run_async(handler: Handler, delivery: BaseDelivery, tracer: Tracer | None) -> Outcome:
    _tracing.current_package.set(None if handler.batching else delivery._package)
    cluster.enter(handler.cluster)
    pid = handler.pid
    try:
        if tracer is None:
            return _returned(handler, delivery, await _call_async(handler, delivery), pid)
        with _span(tracer, delivery):
            return _returned(handler, delivery, await _call_async(handler, delivery), pid)
    except BaseException as error:
        return _raised(handler, delivery, error, pid)


async def _call_async(handler: Handler, delivery: BaseDelivery) -> object:
    if delivery._log is not capture.current.get():
        capture.enter(delivery._log)
    delivery._started = monotonic()
    try:
        return await call_handler_async(handler.function, delivery)
    finally:
        delivery._ended = monotonic()


def _span(tracer: Tracer, delivery: BaseDelivery) -> AbstractContextManager[None]:
    if isinstance(delivery, BatchDelivery):
        return _tracing.consuming_batch(tracer, [member._package for member in delivery.members])
    return _tracing.consuming(tracer, delivery._message)


def _returned(handler: Handler, delivery: BaseDelivery, value: object, pid: int) -> Outcome:
    if not isinstance(delivery, BatchDelivery) or delivery.suspended:
        return _completed(delivery, value, pid)
    try:
        outcomes = delivery.outcomes(value)
    except PermanentFailure as error:  # Running it again in halves would repeat work that has succeeded.
        return [_raised(handler, delivery, error, pid)] * len(delivery.members)
    return [_settle_member(handler, *pair, pid) for pair in zip(delivery.members, outcomes, strict=True)]


def _settle_member(handler: Handler, member: BaseDelivery, outcome: object, pid: int) -> Settlement:
    if not isinstance(outcome, BaseException):
        try:
            return _completed(member, outcome, pid)
        except (PermanentFailure, _ChildrenRefused) as error:
            return _raised(handler, member, error, pid)
    if (request := pause_request(outcome)) is not None:
        return PAUSE, 0, request.SerializeToString()
    return _raised(handler, member, outcome, pid, sdk_frames=0)


def failure(handler: Handler, delivery: BaseDelivery, code: str, message: str) -> Settlement:
    """Logs and returns a failure that is not an exception of the handler."""
    _failure_log.context().run(_log_failure, delivery, None, message)
    return _failed(handler, delivery, proto.Failed(code=code, message=_shorten(message, MAX_FAILURE_BYTES)), None)


def _failed(handler: Handler, delivery: BaseDelivery, failed: proto.Failed, error: BaseException | None) -> Settlement:
    if handler.retry is not None:
        (delivery._retry or handler.retry(delivery.kind)).apply(failed, delivery.attempt, error)
    return FAIL, 0, failed.SerializeToString()


def _exit_fork(error: BaseException) -> NoReturn:
    """Ends a process that the handler has forked. It would otherwise settle the package and start the next one."""
    status = 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            status = error.code or 0
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status)


def _released(delivery: BaseDelivery) -> Settlement:
    log.warning("the handler of package %s/%s was cancelled: %s", delivery.queue, delivery.id, CUT_OFF)
    return RELEASE, 0, b""


def _completed(delivery: BaseDelivery, value: object, pid: int) -> Settlement:
    if os.getpid() != pid:
        _exit_fork(SystemExit())
    if delivery._cancel_reason == CUT_OFF:
        return _released(delivery)
    if delivery._run is not None and (ending := delivery._run.ending) is not None:
        return _ENDINGS[type(ending)], 0, ending.SerializeToString()
    if value is None and delivery._children is None:
        return _NO_RESULT
    try:
        result, content_type = _encoding.encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise results.not_serializable(value, error) from None
    children = delivery._children or ()
    if len(result) > MAX_RESULT_BYTES:
        raise results.too_large(len(result), MAX_RESULT_BYTES)
    if len(children) > MAX_CHILDREN:
        message = f"there are {len(children):,} children; the limit is {MAX_CHILDREN:,}"
        raise _ChildrenRefused("TOO_MANY_CHILDREN", message)
    body = proto.Completion(result=result, result_content_type=content_type, children=children).SerializeToString()
    if len(body) > MAX_COMPLETION_BYTES:
        message = f"the result and children have {len(body):,} bytes; the limit is {MAX_COMPLETION_BYTES:,}"
        raise _ChildrenRefused("CHILDREN_TOO_LARGE", message)
    return DONE, len(children), body


def _raised(
    handler: Handler, delivery: BaseDelivery, error: BaseException, pid: int, sdk_frames: int = 3
) -> Settlement:
    if os.getpid() != pid:
        _exit_fork(error)
    if delivery._cancel_reason == CUT_OFF:
        return _released(delivery)
    if isinstance(error, _ChildrenRefused):
        return failure(handler, delivery, error.code, str(error))
    code, summary, trace = step_errors.code_of(error), type(error).__name__, ""
    failed = proto.Failed(permanent=isinstance(error, PermanentFailure))
    try:
        if delivery._run is not None and (final_code := delivery._run.final_code(error)):
            failed.permanent, code = True, final_code
        elif (delay := retry_delay(error)) is not None:
            failed.retry_delay.FromTimedelta(delay)
        frames = error.__traceback__
        for _ in range(sdk_frames):
            frames = frames and frames.tb_next
        # Each part is shortened, so that a huge message cannot displace the rest.
        parts = traceback.format_exception(type(error), error, frames)
        trace = "".join(_shorten(part, MAX_SUMMARY_BYTES) for part in parts)
        if text := str(error):
            summary = _shorten(f"{summary}: {text}", MAX_SUMMARY_BYTES)
    except BaseException:  # An exception's own __str__ can raise anything.
        summary += " (its message cannot be formatted)"
    failed.code = _shorten(code, 256)
    failed.message = f"{summary}\n{_shorten(trace, MAX_FAILURE_BYTES - len(summary.encode()) - 1)}".rstrip()
    if delivery._cancel_reason is None and code != CANCEL_REQUESTED:
        _failure_log.context().run(_log_failure, delivery, error, summary)
    return _failed(handler, delivery, failed, error)


def _log_failure(delivery: BaseDelivery, error: BaseException | None, summary: str) -> None:
    capture.enter(None)  # The cluster stores the failure anyway, and its traceback would displace the handler's lines.
    _failure_log.enable()
    line = ("%s: %s", delivery._describe_failure(), summary)
    fields = delivery._log_fields()
    if isinstance(error, RetryAfter):
        log.warning(*line, extra=fields)
        return
    try:
        log.error(*line, exc_info=error, extra=fields)
    except BaseException:  # Formatting calls the exception's own methods, and logging passes on some of their errors.
        with suppress(Exception):  # A log filter that raises must not keep the attempt from failing.
            log.error(*line, extra=fields)


def _shorten(text: str, limit: int) -> str:
    """Returns valid Unicode of at most `limit` bytes, keeping the start and the end."""
    data = text.encode(errors="backslashreplace")
    if len(data) > limit:
        keep = (limit - 5) // 2
        data = data[:keep] + b" ... " + data[-keep:]
    return data.decode(errors="ignore")
