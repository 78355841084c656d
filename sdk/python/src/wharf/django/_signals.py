"""Sends `task_started` and `task_finished` for one attempt.

The attempt signals what the task has done. A final failure that it cannot know of is signalled afterwards, by `ended`.
"""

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
from .._tasks import attempts
from .._tasks.app import App
from .._transport import status
from .._worker.batch import BadResult
from .._worker.delivery import Delivery, PermanentFailure
from .._worker.endings import Ending
from ..errors import Error
from ..types import State
from . import _results
from ._options import definition_of

log = logging.getLogger("wharf")


class Signals:
    def __init__(self, sender: type, app: App, delivery: Delivery, result: _results.AnyResult) -> None:
        self._sender, self._app, self._delivery, self._result = sender, app, delivery, result

    def started(self, now: datetime) -> None:
        _results.update(self._result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
        task_started.send_robust(self._sender, task_result=self._result)

    def returned(self, value: object) -> None:
        if self._delivery._cancel_reason is not None:  # The result is discarded.
            return
        if not self._is_cleaning_up():
            _results.update(self._result, errors=[])  # Middleware may have suppressed one.
            self._finish(TaskResultStatus.SUCCESSFUL, value)
        elif not self._result.is_finished:
            self._fail(_results.ENDINGS[State.CANCELLED], "")

    def raised(self, error: BaseException) -> None:
        delivery, retry = self._delivery, definition_of(self._result.task.func).retry
        if not attempts.is_final(self._app.client, delivery, retry, error):
            return
        if isinstance(error, BadResult) or (self._result.started_at is None and isinstance(error, PermanentFailure)):
            path, trace = _results.exception_path(str(error)), str(error)
        else:
            path, trace = f"{type(error).__module__}.{type(error).__qualname__}", traceback.format_exc()
        if delivery._store(_frames.SIGNALLED, delivery.fence, b"").result():
            self._fail(_results.ENDINGS[State.CANCELLED] if self._is_cleaning_up() else path, trace)

    def watch(self) -> None:
        """A task that has not returned can still finish: in middleware, or by `continue_as` in a clean-up."""
        context = copy_context()

        def settled(kind: int) -> None:
            if kind == _frames.DONE or (kind == _frames.CONTINUE and self._is_cleaning_up()):
                context.run(_django_db.wrap(self.returned, is_async=False), None)

        if self._result.status != TaskResultStatus.SUCCESSFUL:
            self._delivery._on_settlement = settled

    def ended(self, ending: Ending) -> None:
        started = datetime.fromtimestamp(ending.delivered_at, timezone.now().tzinfo)
        _results.update(self._result, started_at=started, last_attempted_at=started)
        if ending.state:
            state, message = State(to_dict(proto.Outcome(state=ending.state))["state"]), ending.failed.message
            path = "builtins.TimeoutError" if ending.failed.code == "timeout" else _results.exception_path(message)
            self._fail(_results.ENDINGS.get(state, path), message)
        elif (failure := self._failure_after_revocation()) is not None:
            self._fail(_results.exception_path(failure), failure)

    def _failure_after_revocation(self) -> str | None:
        """The message with which the package died, if that ended this lease."""
        delivery = self._delivery
        while True:
            try:
                package = self._app.client.get(delivery.queue, delivery.id, with_payload=False)
                break
            except Error as error:
                if not status.is_transient(error) or delivery.wait_cancelled(error.retry_after or 1):
                    log.warning("task %s lost its lease, and gets no task_finished: %s", self._result.id, error)
                    return None
        # Of a removed package, only the state is known.
        was_last = package.fence == delivery.fence if package.create_time else delivery.attempt >= delivery.max_attempts
        if package.state is not State.DEAD or not was_last:
            return None
        return package.last_failure.message if package.last_failure else "the cluster has ended the last attempt"

    def _is_cleaning_up(self) -> bool:
        steps = self._delivery._message.steps
        return any(step.type == proto.Step.CANCELLATION and step.status == proto.Step.COMPLETED for step in steps)

    def _fail(self, path: str, trace: str) -> None:
        self._result.errors.append(_results.TaskError(exception_class_path=path, traceback=trace))
        self._finish(TaskResultStatus.FAILED, None)

    def _finish(self, status: TaskResultStatus, value: object) -> None:
        _results.update(self._result, status=status, finished_at=timezone.now(), _return_value=value)
        task_finished.send_robust(self._sender, task_result=self._result)
