"""A task, and the handles to its submitted calls."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import sys
import warnings
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, partial, update_wrapper
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

from .. import _django_commit, _django_db, _encoding, _failure_log
from .._api.messages import new_id
from .._async_client import AsyncSubmitted
from .._client import Submitted
from .._convert import Duration
from .._middleware import submitting
from .._worker import results
from .._worker.delivery import AsyncDelivery, Delivery
from .._worker.exceptions import BadArguments
from .._worker.loops import await_result
from .._worker.retry import Retry
from ..types import NewPackage, PackageOptions
from . import attempts, defaults, marks, unknown, unset, zones
from .current import running
from .exact_json import loads
from .options import Definition, check_options, override, scope_unique_key
from .step_results import AnnotatedResult

if TYPE_CHECKING:
    from .app import App
    from .signature import Signature


class ArgumentConverted(FutureWarning):
    """An argument arrives as another type, such as a date that becomes a string within `dict[str, Any]`."""


class AppPackage(NewPackage):
    """A package that knows its application, for the submit middleware and the cluster of an outbox row."""

    __slots__ = ("_times", "_unset", "app")

    def __init__(
        self,
        app: App,
        queue: str,
        payload: object,
        options: PackageOptions,
        times: Sequence[datetime] = (),
        unset_mark: str = "",
    ) -> None:
        super().__init__(queue, payload, **scope_unique_key(options))
        self.app, self._times, self._unset = app, times, unset_mark

    def _as_definition(self) -> NewPackage:
        labels = dict(self.options.get("labels") or {})
        if label := marks.remove_from_label(labels.pop(marks.LABEL, ""), marks.DEFAULTS):
            labels[marks.LABEL] = label
        options: PackageOptions = {**self.options, "labels": labels}
        return AppPackage(self.app, self.queue, self.payload, options, self._times, self._unset)

    def _as_continuation(self, labels: Mapping[str, str]) -> object:
        if not zones.restores(label := labels.get(marks.LABEL, ""), self._times):
            problem = "a datetime would change its zone, because continue_as keeps the zones of the first call"
            message = f"task {self.options.get('kind')}: {problem}; pass UTC and a ZoneInfo"
            warnings.warn(message, ArgumentConverted, stacklevel=3)
        if isinstance(self.payload, _encoding.EncodedJson) or self._unset == marks.read(marks.UNSET, "", label):
            return self.payload
        return marks.with_unset(self.payload, self._unset)

    def _as_child(self) -> NewPackage:
        self.app._check_cluster(self.options.get("kind"))
        with submitting(self.app._submit_middleware, [self]) as (package,):
            return package

    def _decode_result(self, data: bytes, content_type: str) -> Any:
        if (task := self.app.tasks.get(self.options.get("kind") or "")) is None:
            return super()._decode_result(data, content_type)
        return task._load_result(_encoding.decode(data, content_type, loads), data, content_type)


@dataclass
class Job[R](Submitted):
    """A handle to a submitted call of a task."""

    _load: Callable[[object, bytes, str], R] = field(repr=False, compare=False)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the task and returns its return value. Raises `NoResult` if it does not complete."""
        package = self.wait(timeout)
        return self._load(package._result(loads), package.result_bytes, package.result_content_type)


@dataclass
class AsyncJob[R](AsyncSubmitted):
    """A handle to a submitted call of a task, for asyncio."""

    _load: Callable[[object, bytes, str], R] = field(repr=False, compare=False)

    async def result(self, timeout: Duration | None = None) -> R:
        """Waits for the task and returns its return value. Raises `NoResult` if it does not complete."""
        package = await self.wait(timeout)
        return self._load(package._result(loads), package.result_bytes, package.result_content_type)


class BaseTask[**P, R]:
    """The members that `Task` and `AsyncTask` share."""

    def __init__(
        self,
        app: App,
        function: Callable[..., Any],
        queue: str,
        name: str | None,
        timeout: Duration | None,
        definition: Definition,
        decorator_args: Sequence[str],
    ) -> None:
        self._function = function
        update_wrapper(self, function, updated=())  # type: ignore[arg-type]
        self.app, self.queue, self.timeout = app, queue, timeout
        self.name = name or f"{module_name(function.__module__)}.{function.__qualname__}"
        self._definition, self._on_commit = definition, app._on_commit
        self._options: PackageOptions = {**definition.defaults, "kind": self.name}
        # Resolved on first use, because annotations can name classes that are defined after the task.
        self._signature = cache(partial(_resolve, function, self.name, decorator_args))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} on {self.queue}>"

    def __reduce__(self) -> str | tuple[Any, ...]:
        """A pool process imports the task like a function. If a factory has made it, it imports the application."""
        name = self._function.__qualname__
        with suppress(KeyError, AttributeError):
            if attrgetter(name)(sys.modules[self.__module__]) is self:
                return name
        for attribute, value in getattr(sys.modules.get(self.app._module), "__dict__", {}).items():
            if value is self.app and self.app.tasks.get(self.name) is self:
                return _import_task, (self.app._module, attribute, self.__module__, self.name)
        return name

    def options(self, *, on_commit: bool | None = None, **options: Unpack[PackageOptions]) -> Self:
        """Returns a copy that submits with these options, as in `task.options(delay=60).delay(7)`.

        An option that is None keeps the task's default. A `unique_key` applies only among calls of this task.
        With `on_commit=False`, `delay` does not wait for the commit of a Django transaction.
        """
        check_options(options)
        changed = object.__new__(type(self))
        vars(changed).update(vars(self), _options=override(self._options, options))
        if on_commit is not None:
            changed._on_commit = on_commit
        return changed

    def package(self, /, *args: P.args, **kwargs: P.kwargs) -> NewPackage:
        """Returns a call's package without submitting it, for `submit_many`, a schedule, a parent or an outbox."""
        return self._package(args, kwargs)

    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Submits a call, and returns once a quorum has it on disk.

        Inside a Django transaction, it returns at once, and the call is submitted when the transaction commits.
        """
        package = self._package(args, kwargs)
        if self._on_commit and (transactions := _django_db.open_transactions()):
            return self._delay_until_commit(package, transactions, Job, self.app.client)
        sent = self.app._submit(package)
        return Job(sent.queue, sent.id, sent.duplicate, self.app.client, self._load_result, state=sent.state)

    async def delay_async(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncJob[R]:
        """Like `delay`, without blocking the event loop."""
        package = self._package(args, kwargs)
        if self._on_commit and (transactions := await _django_db.enclosing_transactions()):
            return self._delay_until_commit(package, transactions, AsyncJob, self.app.async_client)
        sent = await self.app._submit_async(package)
        return AsyncJob(sent.queue, sent.id, sent.duplicate, self.app.async_client, self._load_result, state=sent.state)

    def job(self, id: str) -> Job[R]:
        """Returns the handle of an earlier call, also in another process."""
        return Job(self.queue, id, False, self.app.client, self._load_result)

    def async_job(self, id: str) -> AsyncJob[R]:
        """Like `job`, for asyncio."""
        return AsyncJob(self.queue, id, False, self.app.async_client, self._load_result)

    def _delay_until_commit[J](
        self, package: NewPackage, transactions: Sequence[Any], handle: Callable[..., J], client: object
    ) -> J:
        """The submit blocks, also for `delay_async`, because only blocking code can commit."""
        package.options["id"] = id = package.options.get("id") or new_id()
        job = handle(self.queue, id, False, _django_commit.Uncommitted(), self._load_result)

        def submit() -> None:
            vars(job).update(vars(self.app._submit(package)), _client=client)

        _django_commit.submit_on_commit(transactions, package, submit, has_middleware=bool(self.app._submit_middleware))
        return job

    def _package(self, args: Sequence[object], kwargs: Mapping[str, object]) -> NewPackage:
        signature, options = self._signature(), self._options
        try:
            call = signature.dump_arguments(args, kwargs)
        except TypeError as error:
            raise BadArguments(f"task {self.name}: {error}") from None
        problems = [f"{each}; convert it yourself, or change the annotation" for each in call.conversions]
        label = (options.get("labels") or {}).get(marks.LABEL, "")
        try:
            label = (zones.describe(call.times) if call.times else "") or label
        except ValueError as error:
            problems.append(f"a datetime would lose its zone, because {error}; pass UTC and a ZoneInfo")
        label = defaults.add(label, call.defaults)
        payload: object = call.payload
        if unset_mark := unset.pack(call.unset_fields):
            if (marked := marks.add_to_label(label, marks.UNSET, unset_mark)) is None:
                payload = marks.with_unset(payload, unset_mark)
            label = marked or label
        for problem in problems:
            warnings.warn(f"task {self.name}: {problem}", ArgumentConverted, stacklevel=3)
        if label:
            options = override(options, {"labels": {marks.LABEL: label}})
        return AppPackage(self.app, self.queue, payload, options, call.times, unset_mark)

    def _retry(self, _kind: str) -> Retry:
        return self._definition.retry

    def _load_arguments(self, delivery: Delivery | AsyncDelivery) -> tuple[Sequence[Any], Mapping[str, Any]]:
        try:
            signature, data = self._signature(), delivery.payload
            parse = loads if signature.may_have_decimals else json.loads
            if not isinstance(payload := parse(data) if data else {}, dict):
                raise TypeError("the payload must be a JSON object of arguments by name")
            label = delivery._package.labels.get(marks.LABEL, "")
            return signature.load_arguments(payload, data, delivery.content_type, label)
        except (TypeError, ValueError) as error:
            if isinstance(error, unknown.UnknownKey):
                unknown.snooze(delivery, f"task {self.name}: {error.problem}")
            raise BadArguments(f"task {self.name}: {error}") from None

    def _raised(self, delivery: Delivery | AsyncDelivery, error: Exception) -> None:
        _failure_log.note_context()
        if isinstance(error, TypeError):
            unknown.snooze_if_unknown_argument(delivery, self._function, error)

    def _dump_result(self, value: object) -> object:
        try:
            return self._signature().dump_result(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise results.not_serializable(value, error) from None

    def _load_result(self, value: object, data: bytes, content_type: str) -> R:
        try:
            result: R = self._signature().load_result(value, data, content_type)
        except TypeError as error:
            raise TypeError(f"the result of task {self.name} does not fit its annotation: {error}") from None
        return result


class Task[**P, R](BaseTask[P, R]):
    """A function that `App.task` has registered. Calling it runs the function directly."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._function(*args, **kwargs)
        return result

    def handle(self, delivery: Delivery) -> object:
        """The task as a `Worker` handler."""
        if not attempts.apply_limit(delivery, self._options):
            raise attempts.exhausted(self.app.client, delivery)
        args, kwargs = self._load_arguments(delivery)
        delivery._retry, delivery._result_codec = self._definition.retry, AnnotatedResult
        token = running.set(delivery)
        try:
            value = self._function(*args, **kwargs)
            # A blocking decorator may return the coroutine of an `async def` function.
            return self._dump_result(await_result(delivery, value) if inspect.iscoroutine(value) else value)
        except Exception as error:
            self._raised(delivery, error)
            raise
        finally:
            running.reset(token)


class AsyncTask[**P, R](BaseTask[P, R]):
    """An `async def` function that `App.task` has registered. Calling it runs the function directly."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        coroutine: Coroutine[Any, Any, R] = self._function(*args, **kwargs)
        return coroutine

    async def handle(self, delivery: AsyncDelivery) -> object:
        """The task as a `Worker` handler."""
        if not attempts.apply_limit(delivery, self._options):
            raise await asyncio.to_thread(attempts.exhausted, self.app.client, delivery)
        args, kwargs = self._load_arguments(delivery)
        delivery._retry, delivery._result_codec = self._definition.retry, AnnotatedResult
        token = running.set(delivery)
        try:
            return self._dump_result(await self._function(*args, **kwargs))
        except Exception as error:
            self._raised(delivery, error)
            raise
        finally:
            running.reset(token)


def _import_task(app_module: str, attribute: str, module: str, name: str) -> object:
    app = getattr(importlib.import_module(app_module), attribute)
    importlib.import_module(module)
    return app.tasks[name]


def _resolve(function: Callable[..., Any], name: str, decorator_args: Sequence[str]) -> Signature:
    from .signature import signature_of  # Programs without tasks do not load msgspec.

    return signature_of(function, name, decorator_args)


def module_name(module: str) -> str:
    """A module has the same name whether it is run as a script or imported."""
    if module in ("__main__", "__mp_main__"):
        main = vars(sys.modules[module])
        module = main["__spec__"].name if main.get("__spec__") else Path(main.get("__file__", module)).stem
    return module
