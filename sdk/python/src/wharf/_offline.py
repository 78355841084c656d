"""Calls handlers and tasks without a server. `wharf.testing` exports these functions."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from . import _encoding, proto
from ._api.messages import fill_package, new_id, to_package
from ._tasks.task import AsyncTask, P, R, Task
from ._worker.delivery import AsyncDelivery, BaseDelivery, Delivery
from .errors import LeaseLost
from .types import Package, PackageOptions

if TYPE_CHECKING:
    from typing_extensions import Unpack

_DEFAULTS = {"state": "READY", "priority": 4, "max_attempts": 5}


class AttemptOptions(PackageOptions, total=False):
    """The options of `submit`, and the state of the attempt."""

    queue: str
    attempt: int
    checkpoint: object
    """What an earlier attempt saved."""
    cancelled: bool
    inputs: Mapping[str, object]
    """The results of the packages that this one waited for, by id."""


@dataclass(frozen=True)
class Outcome:
    """What a handler did. `result` is what a client would receive."""

    result: Any
    children: list[Package]
    checkpoints: list[bytes]


def run_handler(handler: Callable[[Any], Any], payload: object = None, **options: Unpack[AttemptOptions]) -> Outcome:
    """Runs one attempt in the calling thread, without middleware. The handler's exception is raised."""
    if inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__):
        return asyncio.run(run_handler_async(handler, payload, **options))
    attempt = _Attempt(Delivery, payload, dict(options))
    return attempt.outcome(handler(attempt.delivery))


async def run_handler_async(
    handler: Callable[[Any], Awaitable[Any]], payload: object = None, **options: Unpack[AttemptOptions]
) -> Outcome:
    """Like `run_handler`, for an `async def` handler on the current event loop."""
    attempt = _Attempt(AsyncDelivery, payload, dict(options))
    return attempt.outcome(await handler(attempt.delivery))


def run_task(task: Task[P, R] | AsyncTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Calls a task as a worker would: the arguments and the result pass through JSON."""
    package = task.package(*args, **kwargs)
    return task._load_result(run_handler(task.handle, package.payload, queue=task.queue, **package.options).result)


async def run_task_async(task: AsyncTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Like `run_task`, on the current event loop."""
    package = task.package(*args, **kwargs)
    outcome = await run_handler_async(task.handle, package.payload, queue=task.queue, **package.options)
    return task._load_result(outcome.result)


class _Attempt:
    def __init__(self, cls: type[BaseDelivery], payload: object, options: dict[str, Any]) -> None:
        number, cancelled, inputs = (
            options.pop("attempt", 1),
            options.pop("cancelled", False),
            options.pop("inputs", {}),
        )
        checkpoint, _ = _encoding.encode(options.pop("checkpoint", None))
        new = proto.NewPackage()
        fill_package(new, options.pop("queue", "default"), payload, options, {})
        package = _accepted(new)
        for id, value in inputs.items():
            result, content_type = _encoding.encode(value)
            package.inputs.add(queue=new.queue, id=id, completed=True, result=result, result_content_type=content_type)
        self._checkpoints: list[bytes] = []
        self.delivery = cls(
            proto.Delivery(package=package, attempt=number, fence=number, checkpoint=checkpoint), self._save
        )
        if cancelled:
            self.delivery._cancel("cancelled")

    def outcome(self, value: object) -> Outcome:
        children = [to_package(_accepted(child)) for child in self.delivery._children or ()]
        return Outcome(_encoding.decode(*_encoding.encode(value)), children, self._checkpoints)

    def _save(self, _fence: int, data: bytes) -> Future[None]:
        if self.delivery.cancelled:
            raise LeaseLost("the lease has ended")
        self._checkpoints.append(data)
        saved: Future[None] = Future()
        saved.set_result(None)
        return saved


def _accepted(new: proto.NewPackage) -> proto.Package:
    """The package that a queue with default settings would create."""
    known = proto.Package.DESCRIPTOR.fields_by_name
    given = {field.name: value for field, value in new.ListFields() if field.name in known}
    package = proto.Package(**{**_DEFAULTS, "id": new_id(), **given})
    package.create_time.GetCurrentTime()
    return package
