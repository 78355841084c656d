"""The backend for `django.tasks`."""

import inspect
import json
import math
import os
import socket
import warnings
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from asgiref.sync import SyncToAsync, async_to_sync
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResult, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from .. import _annotations, _django_commit, _django_db, _encoding, proto
from .._api.messages import new_id
from .._convert import seconds
from .._tasks import attempts, unknown
from .._tasks.app import App
from .._tasks.compare import Comparison
from .._tasks.current import running
from .._tasks.options import override
from .._tasks.task import AppPackage, ArgumentConverted
from .._tasks.worker import AppWorker, Framework, short_name
from .._worker import loops, results
from .._worker.delivery import Delivery
from .._worker.endings import Ending
from .._worker.exceptions import BadArguments
from .._worker.invocation import call_handler, call_handler_async
from .._worker.retry import Retry
from .._worker.worker import Worker
from ..errors import InvalidArgument, NotFound, UsageError
from ..types import PackageOptions
from . import _discovery, _results, outbox
from ._options import definition_of
from ._results import AnyResult, AnyTask
from ._signals import Signals

MAX_KEPT_ARGUMENT_BYTES = 16 << 10
"""The cluster discards a completed package's payload, so arguments up to this size are copied into the result."""
_OPTIONS = ("app", "on_commit", "outbox", "task_timeout")

# Django creates a backend for each thread and asyncio context, but they should share their connections.
_default_app = App()


class WharfBackend(BaseTaskBackend):
    """Runs Django's tasks on Wharf.

    Options:
        app: Import path of a `wharf.App`, for its connection, name, queue settings, middleware and hooks.
        on_commit: By default, a task that is enqueued in a transaction is submitted after the commit. False submits it
            at once, and the alias of a database waits only for that one.
        outbox: Alias of a database. Tasks are then enqueued in its transactions.
        task_timeout: Time limit of an attempt. See `Worker.handler`.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        setting = f"TASKS[{alias!r}]['OPTIONS']"
        if others := self.options.keys() - _OPTIONS:
            raise ImproperlyConfigured(f"{setting} has the unknown key {min(others)!r}; use {', '.join(_OPTIONS)}")
        self.outbox: str | None = self.options.get("outbox")
        self.on_commit: str | bool | None = self.options.get("on_commit", not self.outbox)
        only = None if self.on_commit is True else self.on_commit
        for key, database in (("outbox", self.outbox), ("on_commit", only)):
            if database and database not in settings.DATABASES:
                raise ImproperlyConfigured(f"{setting}[{key!r}] is {database!r}; use a key of DATABASES")
        if self.outbox and self.on_commit:
            raise ImproperlyConfigured(f"{setting} has both 'outbox' and 'on_commit'; remove 'on_commit'")

    @property
    def app(self) -> App:
        path = self.options.get("app")
        app: App = import_string(path.replace(":", ".")) if path else _default_app
        return app

    def enqueue[**P, R](self, task: Task[P, R], args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult[P, R]:
        self.validate_task(task)
        call: Any = _normalize({"args": args, "kwargs": kwargs})
        _check_keys(task, call)
        package = self._package(task, call)
        package.options["id"] = id = package.options.get("id") or new_id()
        result = _results.ready(task, id, call, timezone.now())
        if awaited := [each for each in _django_db.open_transactions() if self.on_commit in (True, each.alias)]:
            # After the commit, a receiver's exception must not pass for a failed submit.
            submit = partial(self._submit, package, result, task_enqueued.send_robust)
            _django_commit.submit_on_commit(awaited, package, submit, has_middleware=bool(self.app._submit_middleware))
        else:
            self._submit(package, result, task_enqueued.send)
        return result

    def _submit(self, package: AppPackage, result: AnyResult, signal: Callable[..., object]) -> None:
        """The id changes if the package is a duplicate."""
        id = outbox.enqueue(package, using=self.outbox) if self.outbox else self.app._submit(package).id
        _results.update(result, id=f"{result.task.queue_name}:{id}")
        signal(type(self), task_result=result)

    def get_result(self, result_id: str) -> AnyResult:
        queue, _, id = str(result_id).partition(":")
        if not (queue and id and result_id.isprintable()) or (self.queues and queue not in self.queues):
            raise TaskResultDoesNotExist(result_id)
        # The outbox comes first, because the relay deletes a row only after the cluster has its package.
        if self.outbox and (row := outbox.rows(self.outbox).filter(queue=short_name(queue), package_id=id).first()):
            waiting = proto.NewPackage.FromString(bytes(row.package))
            if task := self._find(queue, waiting.kind, waiting.labels):
                result = _results.ready(task, id, _results.arguments(task, waiting.payload), row.created_at)
                return result if row.error is None else _results.rejected(result, row.error)
        try:
            package = _results.current_record(self.app.client, queue, id)
        except NotFound, InvalidArgument:
            raise TaskResultDoesNotExist(result_id) from None
        if package.result_evicted or not (task := self._find(queue, package.kind, package.labels)):
            raise TaskResultDoesNotExist(result_id)
        return _results.from_package(task, id, package)

    def worker(self, queues: Sequence[str] | None = None, **options: Any) -> Worker:
        """Returns a worker for these queues, by default all. `options` are those of `Worker`."""
        return AppWorker(self.app, queues, self._framework(queues), options)

    def _package(self, task: AnyTask, call: object) -> AppPackage:
        run_after = task.run_after
        options: PackageOptions = {
            "kind": task.module_path,
            "priority": _priority(task.priority),
            "not_before": timezone.make_aware(run_after) if run_after and timezone.is_naive(run_after) else run_after,
            "labels": {_results.PRIORITY_LABEL: str(int(task.priority))} if task.priority else None,
        }
        return AppPackage(self.app, task.queue_name, call, override(definition_of(task.func).defaults, options))

    def _framework(self, wanted: Sequence[str] | None) -> Framework:
        """`Task.using` can send any task to any queue, so a worker takes every kind. Empty QUEUES allow any name."""
        _discovery.import_project()
        _ = self.app  # Its module may import more tasks.
        imported = _discovery.imported_tasks()
        own = [task for task in imported if task.backend == self.alias]
        named = [wanted] if isinstance(wanted, str) else wanted or ()
        queues = self.queues or {"default", *named, *(task.queue_name for task in own)}
        timeout = self.options.get("task_timeout")
        framework = Framework(
            name=f"{_discovery.project_name()}:{self.alias}",
            handlers={short_name(queue): partial(_handle, self.alias, queue) for queue in queues},
            on_ending={short_name(queue): partial(_handle_ending, self.alias, queue) for queue in queues},
            timeout=None if timeout is None else seconds(timeout, "task_timeout"),
            retry=_retry,
            set_up_child=partial(_discovery.import_project, sorted({task.func.__module__ for task in imported})),
        )
        for task in own:
            if _discovery.imported_task(task.module_path) is not task:  # `using` has made this copy.
                continue
            definition = definition_of(task.func)
            framework.defaults[short_name(task.queue_name), task.module_path] = definition.defaults
            if definition.timing is not None:
                _check_periodic(task)
                framework.periodic.append((definition.timing, self._package(task, {})))
        return framework

    def _find(self, queue: str, kind: str, labels: Mapping[str, str]) -> AnyTask | None:
        task = _discovery.find_task(kind)
        priority = int(labels.get(_results.PRIORITY_LABEL, 0))
        return task and task.using(backend=self.alias, queue_name=queue, priority=priority)

    def _run(self, queue: str, delivery: Delivery) -> object:
        task = self._find(queue, delivery.kind, delivery.labels) or unknown.reject_task(delivery)
        delivery._use_retry(definition_of(task.func).retry)
        result = _begin(task, delivery)
        signals = Signals(type(self), delivery, result)
        try:
            return self._attempt(delivery, result, signals)
        except BaseException as error:
            signals.raised(error)
            raise
        finally:
            signals.watch()

    def _end(self, queue: str, ending: Ending) -> None:
        delivery = ending.delivery
        if task := self._find(queue, delivery.kind, delivery.labels):
            result = _begin(task, delivery)
            result.worker_ids.append(_worker_id())
            with suppress(BadArguments):
                _results.update(result, **_results.arguments(task, delivery.payload))
            Signals(type(self), delivery, result).ended(ending)

    def _attempt(self, delivery: Delivery, result: AnyResult, signals: Signals) -> object:
        task, worker = result.task, _worker_id()
        if may_run := attempts.apply_limit(delivery, definition_of(task.func).defaults):
            result.worker_ids.append(worker)
        _results.update(result, **_results.arguments(task, delivery.payload))
        if not may_run:
            raise attempts.exhausted(self.app.client, delivery)
        # Parsed again, because the task may change its arguments.
        kept = (
            _results.arguments(task, delivery.payload) if 0 < len(delivery.payload) <= MAX_KEPT_ARGUMENT_BYTES else {}
        )
        signals.started(started := timezone.now())
        context: list[object] = [TaskContext(task_result=result)] if task.takes_context else []
        value = _call(task, delivery, *context, *result.args, **result.kwargs)
        if delivery.suspended:
            return None
        limit = delivery._message.max_result if delivery._message.HasField("max_result") else math.inf
        value, encoded = _encode_result(value, {"started_at": started.isoformat(), "worker": worker}, kept, limit)
        if delivery._cancel_reason == "timeout":
            raise TimeoutError("the task exceeded task_timeout")
        if len(encoded) > limit:
            raise results.too_large(len(encoded), limit)
        signals.returned(value)
        return encoded


def _backend(alias: str) -> WharfBackend:
    backend = task_backends[alias]
    assert isinstance(backend, WharfBackend)
    return backend


def _handle(alias: str, queue: str, delivery: Delivery) -> object:
    return _backend(alias)._run(queue, delivery)


def _handle_ending(alias: str, queue: str, ending: Ending) -> None:
    _django_db.wrap(partial(_backend(alias)._end, queue), is_async=False)(ending)


def _begin(task: AnyTask, delivery: Delivery) -> AnyResult:
    running.set(delivery)
    result = _results.ready(task, delivery.id, {}, delivery.create_time)
    result.worker_ids.extend([""] * (delivery.attempt - 1))
    return result


def _worker_id() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"


def _retry(kind: str) -> Retry:
    task = _discovery.imported_task(kind)
    return definition_of(task and task.func).retry


def _check_keys(task: AnyTask, call: object) -> None:
    """Django leaves keys as they are, but JSON turns them into strings."""
    try:
        received = json.loads(_encoding.encode(call)[0])
        conversion = call != received and Comparison().run(call, received)
    except TypeError as error:
        raise BadArguments(f"task {task.module_path}: {error}; use strings as keys") from None
    if conversion:
        message = f"task {task.module_path}: {conversion}; use strings as keys"
        warnings.warn(message, ArgumentConverted, stacklevel=4)


def _check_periodic(task: AnyTask) -> None:
    try:
        _annotations.signature(task.func, follow_wrapped=False).bind(*[None] * task.takes_context)
    except TypeError as error:
        raise UsageError(f"task {task.module_path}: {error}; the parameters of a periodic task need defaults") from None


def _call(task: AnyTask, delivery: Delivery, /, *args: object, **kwargs: object) -> object:
    def call(_: object) -> object:
        try:
            return task.call(*args, **kwargs)
        except TypeError as error:
            unknown.snooze_if_unknown_argument(delivery, task.func, error)
            raise

    async def acall(_: object) -> object:
        try:
            return await task.acall(*args, **kwargs)
        except TypeError as error:
            unknown.snooze_if_unknown_argument(delivery, task.func, error)
            raise

    if inspect.iscoroutinefunction(task.func):
        return _call_async(acall, delivery)
    value = call_handler(call, delivery)
    # A blocking decorator may return the coroutine of an `async def` function.
    return _call_async(lambda _: value, delivery) if inspect.iscoroutine(value) else value


def _call_async(function: Callable[[object], Awaitable[object]], delivery: Delivery) -> object:
    """Uses the loop of the async hooks, or else a new one. With either, `sync_to_async` returns to this thread."""
    with delivery._as_async(), ExitStack() as stack:
        if (loop := delivery._loop) is not None:
            stack.enter_context(loops.in_another_thread(loop))
            # This is how `sync_to_async` tells `async_to_sync` which loop to use. The thread's next task may need none.
            outer = vars(SyncToAsync.threadlocal)
            outer.update(main_event_loop=loop, main_event_loop_pid=os.getpid())
            stack.callback(outer.update, main_event_loop=None)
        return async_to_sync(call_handler_async)(function, delivery)


def _encode_result(
    value: object, details: Mapping[str, object], arguments: Mapping[str, object], limit: float
) -> tuple[object, bytes]:
    """Returns the normalized value and the package's result. Django accepts NaN and lone surrogates, unlike JSON."""
    try:
        plain = _normalize(value)
        result = {"value": plain, **details}
        with suppress(ValueError):  # The task has succeeded, so its arguments are omitted if they cannot be stored.
            if len(encoded := _encoding.encode({**result, **arguments})[0]) <= limit:
                return plain, _encoding.EncodedJson(encoded)
        return plain, _encoding.EncodedJson(_encoding.encode(result)[0])
    except (TypeError, ValueError, RecursionError) as error:
        raise results.not_serializable(value, error) from None


def _normalize(value: object) -> object:
    """Django's own error quotes the bytes."""
    try:
        return normalize_json(value)
    except ValueError:
        raise ValueError("it has bytes that are not UTF-8") from None


def _priority(priority: int) -> int:
    """Maps -100 to 100 onto 0 to 9. Only 0 becomes the default, 4."""
    return 4 + (math.ceil(priority / 20) if priority > 0 else math.floor(priority / 25))
