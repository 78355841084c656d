"""A task, and the handles to its submitted calls."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial, update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from .._async_client import AsyncSubmitted
from .._client import Submitted
from .._convert import Duration
from .._middleware import submitting
from .._worker.delivery import AsyncDelivery, Delivery, PermanentFailure
from ..errors import UsageError
from ..types import NewPackage, PackageOptions

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from .app import App
    from .signature import Signature

P = ParamSpec("P")
R = TypeVar("R")

running: ContextVar[Delivery | AsyncDelivery] = ContextVar("wharf.delivery")


def current_delivery() -> Delivery | AsyncDelivery:
    """Returns the running task's attempt, with its id, fence, checkpoint and cancellation signal."""
    if (delivery := running.get(None)) is None:
        raise UsageError("no task is running; in a test, call the task with wharf.testing.run_task")
    return delivery


class BadArguments(TypeError):
    """The arguments do not fit the task's signature. In a worker, the package is retried like any other failure."""


class AppPackage(NewPackage):
    """A package that knows its application, so that an outbox can apply the submit middleware."""

    __slots__ = ("app",)

    def __init__(self, app: App, queue: str, payload: object, options: PackageOptions) -> None:
        super().__init__(queue, payload, **options)
        self.app = app

    def _as_child(self) -> NewPackage:
        with submitting(self.app._submit_middleware, [self]) as (package,):
            return package

    def _load_result(self, value: object) -> Any:
        task = self.app.tasks.get(self.options.get("kind") or "")
        return value if task is None else task._load_result(value)


@dataclass
class Job(Submitted, Generic[R]):
    """A handle to a submitted call of a task."""

    _load: Callable[[object], R] = field(repr=False, compare=False)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the task and returns its return value. Raises `NoResult` if it does not complete."""
        return self._load(super().result(timeout))


@dataclass
class AsyncJob(AsyncSubmitted, Generic[R]):
    """A handle to a submitted call of a task, for asyncio."""

    _load: Callable[[object], R] = field(repr=False, compare=False)

    async def result(self, timeout: Duration | None = None) -> R:
        """Waits for the task and returns its return value. Raises `NoResult` if it does not complete."""
        return self._load(await super().result(timeout))


class BaseTask(Generic[P, R]):
    """The members that `Task` and `AsyncTask` share."""

    def __init__(
        self, app: App, function: Callable[..., Any], queue: str, timeout: Duration | None, options: PackageOptions
    ) -> None:
        self._function = function
        update_wrapper(self, function, updated=())  # type: ignore[arg-type]
        self.app, self.queue, self.timeout = app, queue, timeout
        self.name = options.get("kind") or _default_name(function)
        self._options: PackageOptions = {**options, "kind": self.name}
        # Resolved on first use, because annotations can name classes that are defined after the task.
        self._signature = cache(partial(_resolve, function, self.name))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} on {self.queue}>"

    def __reduce__(self) -> str:
        return self._function.__qualname__  # A pool process imports the task, as it does a function.

    def options(self, **options: Unpack[PackageOptions]) -> Self:
        """Returns a copy that submits with these options, as in `task.options(delay=60).delay(7)`."""
        check_options(options)
        labels = {**(self._options.get("labels") or {}), **(options.get("labels") or {})}
        changed = object.__new__(type(self))
        vars(changed).update(vars(self), _options={**self._options, **options, "labels": labels})
        return changed

    def package(self, /, *args: P.args, **kwargs: P.kwargs) -> NewPackage:
        """Returns the package of a call without submitting it, for `submit_many` or an outbox."""
        signature = self._signature()
        try:
            payload = signature.dump_arguments(args, kwargs)
        except TypeError as error:
            raise BadArguments(f"task {self.name}: {error}") from None
        return AppPackage(self.app, self.queue, payload, self._options)

    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Submits a call, and returns once a quorum has it on disk."""
        sent = self.app._submit(self.package(*args, **kwargs))
        return Job(sent.queue, sent.id, sent.duplicate, self.app.client, self._load_result)

    async def delay_async(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncJob[R]:
        """Like `delay`, without blocking the event loop."""
        sent = await self.app._submit_async(self.package(*args, **kwargs))
        return AsyncJob(sent.queue, sent.id, sent.duplicate, self.app.async_client, self._load_result)

    def job(self, id: str) -> Job[R]:
        """Returns the handle of an earlier call, also in another process."""
        return Job(self.queue, id, False, self.app.client, self._load_result)

    def async_job(self, id: str) -> AsyncJob[R]:
        """Like `job`, for asyncio."""
        return AsyncJob(self.queue, id, False, self.app.async_client, self._load_result)

    def _load_arguments(self, delivery: Delivery | AsyncDelivery) -> tuple[Sequence[Any], Mapping[str, Any]]:
        try:
            return self._signature().load_arguments(delivery.json() if delivery.payload else {})
        except (TypeError, ValueError) as error:
            raise BadArguments(f"task {self.name}: {error}") from None

    def _dump_result(self, value: object) -> object:
        try:
            return self._signature().dump_result(value)
        except (TypeError, ValueError) as error:
            # Another attempt would repeat the task's effects and fail in the same way.
            raise PermanentFailure(f"result of task {self.name}: {error}", code="RESULT_NOT_SERIALIZABLE") from None

    def _load_result(self, value: object) -> R:
        try:
            result: R = self._signature().load_result(value)
        except TypeError as error:
            raise TypeError(f"the result of task {self.name} does not fit its annotation: {error}") from None
        return result


class Task(BaseTask[P, R]):
    """A function that `App.task` has registered. Calling it runs the function directly."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._function(*args, **kwargs)
        return result

    def handle(self, delivery: Delivery) -> object:
        """The task as a `Worker` handler."""
        args, kwargs = self._load_arguments(delivery)
        token = running.set(delivery)
        try:
            return self._dump_result(self._function(*args, **kwargs))
        finally:
            running.reset(token)


class AsyncTask(BaseTask[P, R]):
    """An `async def` function that `App.task` has registered. Calling it runs the function directly."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        coroutine: Coroutine[Any, Any, R] = self._function(*args, **kwargs)
        return coroutine

    async def handle(self, delivery: AsyncDelivery) -> object:
        """The task as a `Worker` handler."""
        args, kwargs = self._load_arguments(delivery)
        token = running.set(delivery)
        try:
            return self._dump_result(await self._function(*args, **kwargs))
        finally:
            running.reset(token)


def check_options(options: PackageOptions) -> None:
    """A task sets the kind and the content type itself."""
    if unknown := options.keys() - (PackageOptions.__annotations__.keys() - {"kind", "content_type"}):
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")


def _resolve(function: Callable[..., Any], name: str) -> Signature:
    from .signature import Signature  # Programs without tasks do not load msgspec.

    return Signature(function, name)


def _default_name(function: Callable[..., Any]) -> str:
    """A task has the same name whether its module is run as a script or imported."""
    module = function.__module__
    if module in ("__main__", "__mp_main__"):
        main = vars(sys.modules[module])
        module = main["__spec__"].name if main.get("__spec__") else Path(main.get("__file__", module)).stem
    return f"{module}.{function.__qualname__}"
