"""Calls handlers and tasks without a server. `wharf.testing` exports these functions."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Unpack

from . import _encoding, _frames, proto
from ._api.messages import fill_package, new_id, to_package
from ._offline_steps import OfflineSteps
from ._tasks.task import AsyncTask, Task
from ._worker import batch
from ._worker.delivery import AsyncDelivery, BaseDelivery, Delivery
from ._worker.exceptions import PauseGroup, RollBack, StepFailed
from ._worker.invocation import call_handler, call_handler_async
from ._worker.reply import News, Reply
from .errors import LeaseLost, UsageError
from .types import Package, PackageOptions

_DEFAULTS = {"state": "READY", "priority": 4, "max_attempts": 20}


class AttemptOptions(PackageOptions, total=False):
    """The options of `submit`, and the state of the attempt."""

    queue: str
    attempt: int
    checkpoint: object
    """What an earlier attempt saved."""
    cancelled: bool
    inputs: Mapping[str, object]
    """The results of the packages that this one waited for, by id."""
    redeliveries: int
    steps: Mapping[str, object]
    """The results of steps by name. Their functions are not called. An exception makes the step raise it."""
    signals: Mapping[str, object]
    """The signals that the package has received. A wait for any other times out, if it has a timeout."""
    calls: Mapping[str, object]
    """The results of children by step name, such as `label` or `parts/0`. An exception makes the child fail."""
    messages: Sequence[tuple[str, object]]
    """The names and values in the mailbox, oldest first. A further `receive` times out, if it has a timeout."""
    cancel_during: str
    """A graceful cancellation arrives while this step runs or waits. If it is never reached, that is an error."""


@dataclass(frozen=True)
class Outcome:
    """What a handler did. `result` is what a client would receive."""

    result: Any
    children: list[Package]
    checkpoints: list[bytes]
    steps: dict[str, Any] = field(default_factory=dict)
    """The values of the completed steps, in order."""
    waiting: list[str] = field(default_factory=list)
    """The steps at which the handler is suspended, because their signal, message or result was not given."""
    snoozed: float | None = None
    """The seconds for which the handler has snoozed."""
    progress: tuple[float, str] | None = None
    """The last report."""
    continued: Package | None = None
    """The package with its new payload, if the handler has called `continue_as`."""
    paused: float | None = None
    """The seconds for which the handler has paused its group."""
    rolled_back: str | None = None
    """The cause, if the package was rolled back. The result is then None."""
    undone: list[str] = field(default_factory=list)
    """The undos that have run, in that order."""
    _encoded_result: tuple[bytes, str] = field(default=(b"", ""), repr=False, compare=False)


def run_handler(handler: Callable[[Any], Any], payload: object = None, **options: Unpack[AttemptOptions]) -> Outcome:
    """Runs one attempt in the calling thread, without middleware. The handler's exception is raised.

    Timers end at once, the earliest first. As in a worker, the handler runs again from the top after each wait, and
    for a rollback. It also runs again after it has handled a step's exception, because a replay raises only a copy.
    """
    if inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__):
        return asyncio.run(run_handler_async(handler, payload, **options))
    attempt = _Attempt(Delivery, payload, dict(options))
    while attempt.outcome is None:
        with attempt.running():
            attempt.value = call_handler(handler, attempt.delivery)
    return attempt.outcome


async def run_handler_async(
    handler: Callable[[Any], Awaitable[Any]], payload: object = None, **options: Unpack[AttemptOptions]
) -> Outcome:
    """Like `run_handler`, for an `async def` handler on the current event loop."""
    attempt = _Attempt(AsyncDelivery, payload, dict(options))
    while attempt.outcome is None:
        with attempt.running():
            attempt.value = await call_handler_async(handler, attempt.delivery)
    return attempt.outcome


def run_batch_handler(
    handler: Callable[[Any], Any], payloads: Iterable[object], **options: Unpack[AttemptOptions]
) -> list[Outcome | BaseException]:
    """Runs one batch, and returns each package's outcome or exception. The handler's own exception is raised."""
    if inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__):
        return asyncio.run(run_batch_handler_async(handler, payloads, **options))
    run = _Batch(payloads, options, is_async=False)
    return run.outcomes(batch.call(handler, run.delivery))


async def run_batch_handler_async(
    handler: Callable[[Any], Awaitable[Any]], payloads: Iterable[object], **options: Unpack[AttemptOptions]
) -> list[Outcome | BaseException]:
    """Like `run_batch_handler`, for an `async def` handler on the current event loop."""
    run = _Batch(payloads, options, is_async=True)
    return run.outcomes(await batch.call_async(handler, run.delivery))


def run_task[**P, R](task: Task[P, R] | AsyncTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Calls a task as a worker would: the arguments and the result pass through JSON.

    After a rollback, it raises `RollBack` with the cause.
    """
    package = task.package(*args, **kwargs)
    return _result(task, run_handler(task.handle, package.payload, queue=task.queue, **package.options))


async def run_task_async[**P, R](task: AsyncTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Like `run_task`, on the current event loop."""
    package = task.package(*args, **kwargs)
    run = run_handler_async if inspect.iscoroutinefunction(task.handle) else _run_in_thread
    outcome = await run(task.handle, package.payload, queue=task.queue, **package.options)
    return _result(task, outcome)


async def _run_in_thread(
    handler: Callable[[Any], Any], payload: object = None, **options: Unpack[AttemptOptions]
) -> Outcome:
    """As in a worker, a blocking decorator runs in a thread, and the coroutine that it returns on the event loop."""
    loop = asyncio.get_running_loop()

    def handle(delivery: Delivery) -> Any:
        delivery._loop = loop
        return handler(delivery)

    return await asyncio.to_thread(run_handler, handle, payload, **options)


def _result[**P, R](task: Task[P, R] | AsyncTask[P, R], outcome: Outcome) -> R:
    if outcome.paused is not None:
        raise PauseGroup(outcome.paused)
    if outcome.rolled_back is not None:
        raise RollBack(outcome.rolled_back)
    if outcome.waiting or outcome.snoozed is not None or outcome.continued is not None:
        ended = "has snoozed" if outcome.continued is None else "has called continue_as"
        state = f"waits at step {outcome.waiting[0]!r}" if outcome.waiting else ended
        raise UsageError(f"task {task.name} {state}; use run_handler(task.handle, arguments, signals=..., calls=...)")
    return task._load_result(outcome.result, *outcome._encoded_result)


class _Attempt:
    def __init__(self, cls: type[BaseDelivery], payload: object, options: dict[str, Any]) -> None:
        number, cancelled, inputs = (
            options.pop("attempt", 1),
            options.pop("cancelled", False),
            options.pop("inputs", {}),
        )
        checkpoint, _ = _encoding.encode(options.pop("checkpoint", None))
        redeliveries = options.pop("redeliveries", max(number - 1, 0))
        self._steps = OfflineSteps(
            options.pop("steps", {}),
            options.pop("signals", {}),
            options.pop("calls", {}),
            options.pop("messages", ()),
            options.pop("cancel_during", None),
        )
        new = proto.NewPackage()
        fill_package(new, options.pop("queue", "default"), payload, options, {})
        package = _accepted(new)
        for id, value in inputs.items():
            result, content_type = _encoding.encode(value)
            package.inputs.add(queue=new.queue, id=id, completed=True, result=result, result_content_type=content_type)
        self._checkpoints: list[bytes] = []
        self.value: object = None
        self.outcome: Outcome | None = None
        self._unchecked: Outcome | Exception | None = None
        """How the handler has ended, while it runs once more with the copies of its exceptions."""
        message = proto.Delivery(package=package, attempt=number, fence=number, checkpoint=checkpoint)
        message.redeliveries = redeliveries
        message.steps.extend(self._steps.entries())
        self._deliver(cls, message)
        if cancelled:
            self.delivery._cancel("cancelled")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Encloses a run that sets `value`. Afterwards there is an `outcome`, an exception, or another delivery."""
        first = self._unchecked
        end: Outcome | Exception | None = None
        try:
            yield
        except Exception as error:
            if first is not None and not (
                isinstance(first, Exception) and isinstance(error, (type(first), StepFailed))
            ):
                raise
            end = error
        if (end := first or end or self._conclude(self.value)) is None:
            self._redeliver()
        elif first is None and self._steps.has_new_failure:
            self._unchecked = end
            self._redeliver()
        elif isinstance(end, Exception):
            raise end
        else:
            self._steps.check_cancellation()
            self.outcome = end

    def _redeliver(self) -> None:
        self._steps.has_new_failure = False
        message = self.delivery._message
        message.fence += 1
        message.redeliveries += 1
        if self._checkpoints:
            message.checkpoint = self._checkpoints[-1]
        del message.steps[:]
        message.steps.extend(self._steps.entries())
        self._deliver(type(self.delivery), message)

    def _deliver(self, cls: type[BaseDelivery], message: proto.Delivery) -> None:
        self.delivery = cls(message, self._store)
        self.delivery._is_offline = True

    def _conclude(self, value: object) -> Outcome | None:
        """Returns None if the handler has to run again."""
        delivery, waiting, snoozed, progress, continued = self.delivery, [], None, None, None
        added, paused, rolled_back = delivery._children or [], None, None
        if (request := delivery._steps().ending) is not None:
            value, added = None, []
            if isinstance(request, proto.StartRollbackRequest):
                self._steps.start_rollback(request.cause)
                return None
            if isinstance(request, proto.Completion):
                assert self._steps.rollback is not None
                rolled_back = self._steps.rollback.error
            elif isinstance(request, proto.ContinuePackageRequest):
                continued = replace(
                    to_package(delivery._package), payload=request.payload, content_type=request.content_type
                )
            elif isinstance(request, proto.ReleaseAndPauseRequest):
                paused = request.duration.ToTimedelta().total_seconds()
            elif request.HasField("snooze"):
                snoozed = request.snooze.ToTimedelta().total_seconds()
            elif not (waiting := self._steps.suspend(request.waits)):
                return None
        if delivery._progress is not None:
            report = proto.ReportProgressRequest.FromString(delivery._progress)
            progress = report.fraction, report.message
        children = [to_package(_accepted(child)) for child in self._steps.children + added]
        result = _encoding.decode(*(encoded := _encoding.encode(value)))
        outcome = Outcome(
            result, children, [*self._checkpoints], self._steps.values(), waiting, snoozed, progress, continued, paused
        )
        return replace(outcome, rolled_back=rolled_back, undone=self._steps.undone, _encoded_result=encoded)

    def _store(self, kind: int, _fence: int, data: bytes) -> Reply:
        if self.delivery.cancelled:
            raise LeaseLost("the lease has ended")
        if kind == _frames.CHECKPOINT:
            self._checkpoints.append(data)
        elif kind == _frames.RECORD:
            self._steps.record(proto.StepRecord.FromString(data))
        else:
            for record in proto.RecordStepsRequest.FromString(data).records:
                self._steps.record(record)
        return Reply().resolve(News(self._steps.cancelling))


class _Batch:
    def __init__(self, payloads: Iterable[object], options: AttemptOptions, is_async: bool) -> None:
        messages = [_Attempt(Delivery, payload, dict(options)).delivery._message for payload in payloads]
        if not messages:
            raise UsageError("a batch needs at least one payload")
        self.delivery = batch.BatchDelivery(messages, is_async)
        if options.get("cancelled"):
            self.delivery._cancel("cancelled")

    def outcomes(self, returned: object) -> list[Outcome | BaseException]:
        def outcome(member: BaseDelivery, value: object) -> Outcome | BaseException:
            if isinstance(value, BaseException):
                return value
            children = [to_package(_accepted(child)) for child in member._children or ()]
            return Outcome(_encoding.decode(*_encoding.encode(value)), children, [])

        return list(map(outcome, self.delivery.members, self.delivery.outcomes(returned), strict=True))


def _accepted(new: proto.NewPackage) -> proto.Package:
    """The package that a queue with default settings would create."""
    known = proto.Package.DESCRIPTOR.fields_by_name
    given = {field.name: value for field, value in new.ListFields() if field.name in known}
    package = proto.Package(**{**_DEFAULTS, "id": new_id(), **given})
    package.create_time.GetCurrentTime()
    return package
