"""Sends `task_started` and `task_finished` for one attempt."""

from __future__ import annotations

import logging
import traceback
from contextvars import copy_context
from datetime import datetime
from functools import partial

from django.tasks import TaskResultStatus
from django.tasks.signals import log_task_finished, task_finished, task_started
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
_django_log = logging.getLogger("django.tasks")


class Signals:
    """`task_finished` is sent once the cluster has accepted a settlement of this attempt that finished the package."""

    def __init__(self, sender: type, result: _results.AnyResult) -> None:
        self._sender, self._result = sender, result
        self.return_value: object = None

    def watch(self, delivery: Delivery) -> None:
        """Receivers get the context variables that are set now, such as the middleware's."""
        context = copy_context()
        delivery._on_settlement = lambda kind, error, settle: context.run(self._settle, delivery, kind, error, settle)

    def started(self, now: datetime) -> None:
        _results.update(self._result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        task_started.send_robust(self._sender, task_result=self._result)

    def _settle(self, delivery: Delivery, kind: int, error: BaseException | None, settle: Settle) -> None:
        if kind != _frames.FAIL and not _success_is_observed():
            return
        if (accepted := settle()) is None:
            text = "task_finished is not sent for task %s, because the cluster has not confirmed the end of attempt %d"
            log.warning(text, self._result.id, delivery.attempt)
            return
        state = _state(delivery, accepted)
        if state is State.COMPLETED:
            _results.update(self._result, status=TaskResultStatus.SUCCESSFUL, _return_value=self.return_value)
        elif state is State.DEAD or state in _results.ENDINGS:
            _results.update(self._result, status=TaskResultStatus.FAILED)
            self._result.errors.append(_task_error(state, proto.Failed.FromString(accepted.failed).message, error))
        else:
            return
        _results.update(self._result, finished_at=timezone.now())
        send = partial(task_finished.send_robust, task_result=self._result)
        _django_db.wrap(send, is_async=False)(self._sender)


def _success_is_observed() -> bool:
    receiver_ids = {key[0] for key, *_ in task_finished.receivers}
    return receiver_ids != {id(log_task_finished)} or _django_log.isEnabledFor(logging.INFO)


def _state(delivery: Delivery, accepted: Accepted) -> State:
    """The package's state after the settlement. READY can stand for any unfinished state."""
    if accepted.state:
        return State(to_dict(proto.Outcome(state=accepted.state))["state"])
    if accepted.kind == _frames.FAIL:  # The cluster is older than 0.3.
        is_last = proto.Failed.FromString(accepted.failed).permanent or delivery.attempt >= delivery.max_attempts
        return State.DEAD if is_last else State.READY
    if accepted.kind != _frames.DONE:
        return State.READY
    steps = delivery._message.steps
    cleaned_up = any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.COMPLETED for step in steps)
    return State.CANCELLED if cleaned_up else State.COMPLETED


def _task_error(state: State, message: str, error: BaseException | None) -> _results.TaskError:
    if error is None or isinstance(error, BadResult) or is_exhausted(message):
        path, trace = _results.exception_path(message), message
    else:
        path, trace = f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()
    return _results.TaskError(exception_class_path=_results.ENDINGS.get(state, path), traceback=trace)
