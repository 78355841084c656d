"""Sends `task_started` and `task_finished` for one attempt."""

from __future__ import annotations

import logging
import traceback
from contextvars import copy_context
from datetime import datetime

from django.tasks import TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from .. import _django_db, _frames, proto
from .._tasks import attempts
from .._tasks.app import App
from .._worker.delivery import Delivery
from ..errors import Error
from . import _results
from ._options import definition_of

log = logging.getLogger("wharf")


class Signals:
    """Middleware can replace or suppress a task's exception, so a failure is taken from the attempt's settlement."""

    def __init__(self, sender: type, app: App, result: _results.AnyResult) -> None:
        self._sender, self._app, self._result = sender, app, result

    def watch(self, delivery: Delivery) -> None:
        """Receivers get the context variables that are set now, such as the middleware's."""
        context = copy_context()
        delivery._on_settlement = lambda kind, body, error: context.run(self._settling, delivery, kind, body, error)

    def started(self, now: datetime) -> None:
        _results.update(self._result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        task_started.send_robust(self._sender, task_result=self._result)

    def finished(self, status: TaskResultStatus, value: object = None) -> None:
        _results.update(self._result, status=status, finished_at=timezone.now(), _return_value=value)
        # A failing receiver must not repeat the task.
        task_finished.send_robust(self._sender, task_result=self._result)

    def _settling(self, delivery: Delivery, kind: int, body: bytes, error: BaseException | None) -> None:
        finished = _django_db.wrap(self.finished, is_async=False)
        retry = definition_of(self._result.task.func).retry
        if delivery._cancel_reason == "timeout":  # The worker discards this settlement, and reports the timeout.
            retry.apply(failed := proto.Failed(code="timeout", message="the handler timed out"), delivery.attempt, None)
        elif delivery._cancel_reason is None and kind == _frames.FAIL:
            failed = proto.Failed.FromString(body)
        else:
            if delivery._cancel_reason is None and kind == _frames.DONE and not self._result.is_finished:
                finished(TaskResultStatus.SUCCESSFUL)
            return
        failed.max_attempts = retry.max_attempts or 0
        try:
            if not attempts.is_final(self._app, delivery, failed):
                return
        except Error as problem:
            text = "task_finished is not sent for task %s, because it is unknown whether it will be retried: %s"
            log.error(text, self._result.id, problem)
            return
        if error is None or attempts.is_exhausted(failed.message):
            path, trace = _results.exception_path(failed.message), failed.message
        else:
            path, trace = f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()
        self._result.errors.append(TaskError(exception_class_path=path, traceback=trace))
        finished(TaskResultStatus.FAILED)
