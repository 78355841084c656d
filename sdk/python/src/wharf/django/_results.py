"""Converts packages to Django's `Task` and `TaskResult`."""

import builtins
import json
import pkgutil
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus, base
from django.utils import timezone

from .. import _annotations
from .._client import Client
from .._tasks.attempts import EXHAUSTED, is_exhausted
from .._worker.exceptions import BadArguments
from ..errors import NotFound
from ..types import Package, State

type AnyTask = Task[Any, Any]
type AnyResult = TaskResult[Any, Any]

PRIORITY_LABEL = "django.priority"
_STATUS = {
    State.SCHEDULED: TaskResultStatus.READY,
    State.READY: TaskResultStatus.READY,
    State.LEASED: TaskResultStatus.RUNNING,
    State.COMPLETED: TaskResultStatus.SUCCESSFUL,
}
ENDINGS = {State.CANCELLED: "wharf.PackageCancelled", State.EXPIRED: "wharf.PackageExpired"}


class TaskError(base.TaskError):
    """Also finds a nested class, such as a model's `DoesNotExist`."""

    @property
    def exception_class(self) -> type[BaseException]:
        with suppress(ImportError, AttributeError, ValueError):
            found = pkgutil.resolve_name(self.exception_class_path)
            if isinstance(found, type) and issubclass(found, BaseException):
                return found
        return super().exception_class


def arguments(task: AnyTask, payload: bytes) -> dict[str, Any]:
    """Returns `args` and `kwargs`. `enqueue` stores those two keys, and other submitters the arguments by name."""
    try:
        given = json.loads(payload or b"{}")
    except ValueError:
        given = None
    if not isinstance(given, dict):
        raise BadArguments(f"task {task.module_path}: the payload must be a JSON object of arguments by name")
    call: dict[str, Any] = {"args": [], "kwargs": {}} | given
    enqueued = len(call) == 2 and isinstance(call["args"], list) and isinstance(call["kwargs"], dict)
    if enqueued and len(given) == 1:  # The function may have an ordinary parameter with this name.
        parameter = _annotations.signature(task.func).parameters.get(next(iter(given)))
        enqueued = parameter is None or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return call if enqueued else {"args": [], "kwargs": given}


def ready(task: AnyTask, id: str, call: Mapping[str, Any], enqueued_at: datetime | None) -> AnyResult:
    return TaskResult(
        task=task,
        id=f"{task.queue_name}:{id}",
        status=TaskResultStatus.READY,
        enqueued_at=_local(enqueued_at),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call.get("args", []),
        kwargs=call.get("kwargs", {}),
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def update(result: AnyResult, **values: object) -> None:
    """`TaskResult` is frozen for applications, and backends change it this way."""
    for name, value in values.items():
        object.__setattr__(result, name, value)


def rejected(result: AnyResult, error: str) -> AnyResult:
    update(
        result, status=TaskResultStatus.FAILED, errors=[TaskError(exception_class_path="wharf.Error", traceback=error)]
    )
    return result


def current_record(client: Client, queue: str, id: str) -> Package:
    """The package or its redriven copy. For a dead letter, the record that died, which has the task's attempts."""
    current = client.get_job(queue, id)
    labels = current.labels
    if current.state is not State.DEAD or current.moved_to or "wharf.attempts" not in labels:
        return current
    died_in, died_as = (
        labels.get(f"wharf.first-origin-{key}", labels[f"wharf.origin-{key}"]) for key in ("queue", "id")
    )
    with suppress(NotFound):
        if died_in == queue and (died := client.get(queue, died_as)).state is State.DEAD and died.moved_to:
            return died
    return current


def from_package(task: AnyTask, id: str, package: Package) -> AnyResult:
    completed, failure = package.state is State.COMPLETED, package.last_failure
    stored: dict[str, Any] = {}
    with suppress(BadArguments):  # The result's error reports it.
        stored = (package.result() or {}) if completed else arguments(task, package.payload)
    result = ready(task, id, stored, package.create_time)
    update(result, status=_STATUS.get(package.state, TaskResultStatus.FAILED), finished_at=_local(package.finish_time))
    if completed and stored:
        started = datetime.fromisoformat(stored["started_at"])
        update(result, _return_value=stored["value"], started_at=started, last_attempted_at=started)
    if package.state is State.DEAD and failure and is_exhausted(failure.message):  # The last delivery did not run.
        result.worker_ids.extend([""] * (package.attempts - 1))
    elif package.attempts:
        worker = stored.get("worker") or package.worker or (failure.worker if failure else "")
        result.worker_ids.extend([""] * (package.attempts - 1) + [worker])
    if path := ENDINGS.get(package.state) or (failure and exception_path(failure.message)):
        result.errors.append(TaskError(exception_class_path=path, traceback=failure.message if failure else ""))
    return result


def exception_path(message: str) -> str:
    """The message starts with the exception's class, and only the traceback after it has the module."""
    name = re.split(r"[:\n]", message.split(EXHAUSTED, 1)[-1], maxsplit=1)[0]
    modules = re.findall(rf"^([\w.]+\.)?{re.escape(name)}(?::|$)", message, re.MULTILINE)
    if modules and modules[-1]:  # The exception's causes precede it, and can have the same name.
        return f"{modules[-1]}{name}"
    return f"builtins.{name}" if isinstance(getattr(builtins, name, None), type) else "wharf.PackageFailed"


def _local(time: datetime | None) -> datetime | None:
    return timezone.make_naive(time) if time and timezone.is_aware(time) and not settings.USE_TZ else time
