"""Sends `task_started` and `task_finished` for one attempt."""

from __future__ import annotations

import logging
import traceback
from contextvars import copy_context
from datetime import datetime

from django.tasks import TaskResultStatus
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from .. import _django_db, _frames, proto
from .._convert import to_dict
from .._tasks.attempts import is_exhausted
from .._worker.batch import BadResult
from .._worker.delivery import Delivery
from .._worker.reply import Accepted, Settle
from ..types import State
from . import _results

log = logging.getLogger("wharf")


class Signals:
    """`task_finished` is sent as soon as the outcome is decided: in the attempt, or after the cluster's answer."""

    def __init__(self, sender: type, result: _results.AnyResult) -> None:
        self._sender, self._result = sender, result
        self._return_value: object = None
        self._result_bytes = 0
        self._sent_success = False

    def watch(self, delivery: Delivery) -> None:
        """Receivers get the context variables that are set now, such as the middleware's."""
        context = copy_context()
        delivery._on_settlement = lambda kind, error, settle: context.run(self._settle, delivery, kind, error, settle)

    def started(self, now: datetime) -> None:
        _results.update(self._result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        task_started.send_robust(self._sender, task_result=self._result)

    def returned(self, delivery: Delivery, value: object, result_bytes: int) -> None:
        self._return_value, self._result_bytes = value, result_bytes
        if not _cluster_decides(delivery, _frames.DONE, result_bytes):
            self._finish(None)

    def _settle(self, delivery: Delivery, kind: int, error: BaseException | None, settle: Settle) -> None:
        """Middleware and receivers may have changed the outcome since `returned`."""
        finish = _django_db.wrap(self._finish, is_async=False)
        if not _cluster_decides(delivery, kind, self._result_bytes):
            if kind == _frames.DONE and not self._sent_success:  # Middleware has suppressed an exception.
                finish(None)
        elif (accepted := settle()) is not None:
            state = _state(delivery, accepted)
            if state is State.COMPLETED and not self._sent_success:
                finish(None)
            elif state is State.DEAD or state in _results.ENDINGS:
                finish(_task_error(state, proto.Failed.FromString(accepted.failed).message, error))
        elif not self._sent_success:
            text = "task_finished is not sent for task %s, because the cluster has not confirmed the end of attempt %d"
            log.warning(text, self._result.id, delivery.attempt)

    def _finish(self, error: _results.TaskError | None) -> None:
        if error is None:
            self._sent_success = True
            _results.update(self._result, status=TaskResultStatus.SUCCESSFUL, _return_value=self._return_value)
        else:
            _results.update(self._result, status=TaskResultStatus.FAILED, _return_value=None)
            self._result.errors.append(error)
        _results.update(self._result, finished_at=timezone.now())
        task_finished.send_robust(self._sender, task_result=self._result)


def _cluster_decides(delivery: Delivery, kind: int, result_bytes: int) -> bool:
    """Whether the outcome of a settlement depends on the cluster's answer. Before 0.3, only a failure's is awaited."""
    if kind == _frames.FAIL or delivery._cancel_reason is not None:
        return True
    message = delivery._message
    return message.HasField("max_result") and bool(
        kind != _frames.DONE
        or result_bytes > message.max_result
        or delivery._children
        or message.package.forward_to
        or _is_cleaning_up(delivery)
        or (message.steps and any(delivery._steps().history.messages.values()))
    )


def _is_cleaning_up(delivery: Delivery) -> bool:
    steps = delivery._message.steps
    return any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.COMPLETED for step in steps)


def _state(delivery: Delivery, accepted: Accepted) -> State:
    """The package's state after the settlement. READY can stand for any unfinished state."""
    if accepted.state:
        return State(to_dict(proto.Outcome(state=accepted.state))["state"])
    if accepted.kind == _frames.FAIL:  # The cluster is older than 0.3.
        is_last = proto.Failed.FromString(accepted.failed).permanent or delivery.attempt >= delivery.max_attempts
        return State.DEAD if is_last else State.READY
    if accepted.kind != _frames.DONE:
        return State.READY
    return State.CANCELLED if _is_cleaning_up(delivery) else State.COMPLETED


def _task_error(state: State, message: str, error: BaseException | None) -> _results.TaskError:
    if error is None or isinstance(error, BadResult) or is_exhausted(message):
        path, trace = _results.exception_path(message), message
    else:
        path, trace = f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()
    return _results.TaskError(exception_class_path=_results.ENDINGS.get(state, path), traceback=trace)
