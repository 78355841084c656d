"""The registry of an application's tasks, with its clients and workers."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, Unpack, overload

from .. import proto
from .._api.messages import build, new_id
from .._api.packages import submit_prepared
from .._async_client import AsyncClient
from .._client import Client
from .._config import ConnectOptions
from .._convert import Duration, seconds
from .._middleware import submitting
from .._transport.operation import run, run_async
from .._worker import cluster
from .._worker.hooks import Hook, Hooks, checked
from .._worker.worker import Worker
from ..errors import PermissionDenied, QueueExists, QueueNotFound, UsageError
from ..types import NewPackage, QueueSettings, Receipt
from .options import Definition, TaskOptions
from .task import AsyncTask, Task
from .worker import AppWorker, short_name

if TYPE_CHECKING:
    from .._middleware import HandlerMiddleware, SubmitMiddleware


class _Decorator(Protocol):
    @overload
    def __call__[**P, R](self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Task[P, R]: ...


class App:
    """A set of tasks: functions that are called through a queue.

        app = wharf.App()

        @app.task(queue="mail")
        def welcome(user_id: int) -> str: ...

        welcome.delay(7).result(timeout=20)

    It reads the environment and connects on first use, so it can be created at import time and before a `fork`.
    """

    def __init__(
        self,
        addr: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        queues: Mapping[str, QueueSettings] | None = None,
        create_queues: bool = True,
        on_commit: bool = True,
        submit_middleware: Sequence[SubmitMiddleware] = (),
        handler_middleware: Sequence[HandlerMiddleware] = (),
        timeout: Duration = 30,
        **options: Unpack[ConnectOptions],
    ) -> None:
        """
        Args:
            addr: Node addresses, as for `Client`.
            name: Identifies the application as the owner of its schedules and outbox rows. Workers delete the
                schedule of a removed task only if there is a name.
            queues: Settings by queue. A setting that you add or change also applies to a queue that exists.
            create_queues: Create missing queues, if the token has the permission `manage`.
            on_commit: Inside a Django transaction, `delay` waits for the commit. False submits at once.
            submit_middleware: The `middleware` of the clients.
            handler_middleware: The `middleware` of the workers.
            timeout: Time limit of a submit, including its retries.
            options: See `ConnectOptions`.
        """
        if unknown := options.keys() - ConnectOptions.__annotations__.keys():
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        self.name = name
        self._module: str = sys._getframe(1).f_globals.get("__name__", "")
        self._hooks = Hooks()
        self.tasks: dict[str, Task[..., Any] | AsyncTask[..., Any]] = {}
        self._addr, self._options, self._timeout = addr, options, timeout
        self._queues = {short_name(name): settings for name, settings in (queues or {}).items()}
        self._create_queues, self._on_commit = create_queues, on_commit
        self._submit_middleware, self._handler_middleware = submit_middleware, handler_middleware
        for settings in self._queues.values():
            build(proto.QueueSettings, **settings)  # Reports a misspelled setting now.

    @cached_property
    def client(self) -> Client:
        """The client that `delay` uses."""
        return Client(self._addr, timeout=self._timeout, middleware=self._submit_middleware, **self._options)

    @cached_property
    def async_client(self) -> AsyncClient:
        """The client that `delay_async` uses."""
        return AsyncClient(self._addr, timeout=self._timeout, middleware=self._submit_middleware, **self._options)

    @overload
    def task[**P, R](self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...  # type: ignore[overload-overlap]
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self,
        /,
        *,
        queue: str = "default",
        name: str | None = None,
        timeout: Duration | None = None,
        decorator_args: str | Sequence[str] = (),
        **options: Unpack[TaskOptions],
    ) -> _Decorator: ...

    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        queue: str = "default",
        name: str | None = None,
        timeout: Duration | None = None,
        decorator_args: str | Sequence[str] = (),
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Registers the decorated function as a task.

        Args:
            queue: Name of the queue.
            name: The kind of the task's packages. Default: `module.function`.
            timeout: Time limit of an attempt. See `Worker.handler`.
            decorator_args: Parameters that a decorator below this one supplies, and keywords that it consumes.
            options: Defaults for every call, such as `max_attempts`, and the other `TaskOptions`, such as `cron`.
        """
        definition = Definition(options)
        if timeout is not None:
            seconds(timeout)  # Reports a wrong type now.
        keywords = (decorator_args,) if isinstance(decorator_args, str) else tuple(decorator_args)

        def register(function: Callable[..., Any]) -> object:
            if not callable(function):
                raise UsageError('name the queue by keyword, as in @app.task(queue="mail")')
            cls = AsyncTask if inspect.iscoroutinefunction(function) else Task
            task: Any = cls(self, function, short_name(queue), name, timeout, definition, keywords)
            # A module that is imported again, or also run as a script, registers the same definition twice.
            if (other := self.tasks.get(task.name)) and _origin(other._function) != _origin(function):
                raise UsageError(f"there is already a task named {task.name}; give one of them another `name`")
            self.tasks[task.name] = task
            return task

        return register if function is None else register(function)

    def on_startup[H: Hook](self, hook: H, /) -> H:
        """Registers the decorated function with the application's workers. See `Worker.on_startup`."""
        self._hooks.startup.append(checked(hook))
        return hook

    def on_shutdown[H: Hook](self, hook: H, /) -> H:
        """Registers the decorated function with the application's workers. See `Worker.on_shutdown`."""
        self._hooks.shutdown.append(checked(hook))
        return hook

    def worker(self, queues: Sequence[str] | None = None, **options: Any) -> Worker:
        """Returns a worker for the tasks of these queues, by default all. `options` are those of `Worker`."""
        return AppWorker(self, queues, None, options)

    def _check_cluster(self, task: object) -> None:
        """The cluster creates a child itself. An application without an address has no cluster of its own."""
        if (parent := cluster.current.get()) and (self._addr or os.environ.get("WHARF_ADDR")):
            parent.check_child(task, self._addr)

    def _submit(self, package: NewPackage) -> Receipt:
        context = self.client._context
        with submitting(context.middleware, [_with_id(package)]) as (final,):
            try:
                return run(submit_prepared(context, final))
            except QueueNotFound as error:
                self._create_missing(final.queue, error)
            return run(submit_prepared(context, final))

    async def _submit_async(self, package: NewPackage) -> Receipt:
        context = self.async_client._context
        with submitting(context.middleware, [_with_id(package)]) as (final,):
            try:
                return await run_async(submit_prepared(context, final))
            except QueueNotFound as error:
                await asyncio.to_thread(self._create_missing, final.queue, error)
            return await run_async(submit_prepared(context, final))

    def _create_missing(self, queue: str, error: QueueNotFound) -> None:
        """Creates the queue that a submit did not find, or raises `QueueNotFound`."""
        if not self._create_queues or short_name(error.metadata.get("queue", queue)) != short_name(queue):
            raise error
        try:
            self._create(self.client, queue)
        except PermissionDenied as denied:
            message = (
                f"queue {queue} does not exist, and this token may not create it; run `wharf queue create {queue}`"
            )
            raise QueueNotFound(message, metadata=error.metadata) from denied

    def _create(self, client: Client, queue: str) -> None:
        """Creates a queue, after the dead-letter queues that it needs."""
        chain: dict[str, QueueSettings] = {}
        while (queue := short_name(queue)) and queue not in chain:
            chain[queue] = self._queues.get(queue, {})
            queue = chain[queue].get("dead_letter_queue") or ""
        own, *dead_letter_queues = chain
        for name in reversed(dead_letter_queues):
            with suppress(QueueExists, PermissionDenied):  # Another team may manage it.
                client.create_queue(name, **chain[name])
        with suppress(QueueExists):
            client.create_queue(own, **chain[own])


def _with_id(package: NewPackage) -> NewPackage:
    identified = NewPackage(package.queue, package.payload, **package.options)
    identified.options["id"] = package.options.get("id") or new_id()
    return identified


def _origin(function: Callable[..., Any]) -> object:
    if "<" in function.__qualname__:  # Closures and lambdas share their names.
        return function
    return inspect.getfile(inspect.unwrap(function)), function.__qualname__
