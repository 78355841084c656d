"""The state of one run of a handler that uses durable steps. See docs/guides/steps.md.

A suspension or a fatal error is stored here as well as raised, so it decides the outcome whatever the handler catches.
A handler can run steps in several threads or tasks at once. Its own thread or task is the root.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn

from .. import _django_db, _encoding, _frames, proto
from .._transport.node import MAX_MESSAGE_BYTES
from ..errors import Error, LeaseLost, ResourceExhausted
from . import step_errors
from .exceptions import PERMANENT_REASONS, PermanentFailure, Suspended
from .races import Races

if TYPE_CHECKING:
    from .delivery import BaseDelivery

MAX_NAME_BYTES = 256
MAX_VALUE_BYTES = 2 << 20
MAX_WAITS = 1000
MAX_SUSPENSION_BYTES = MAX_MESSAGE_BYTES - (16 << 10)
QUIET_ITERATIONS = 12
"""A wait unwinds its task once the handler's other tasks have not used a step for this many turns of the event loop."""
CANCELLATION_GRACE_SECONDS = 1.0
CAPACITY_SNOOZE_SECONDS = 60

log = logging.getLogger("wharf")
_NAME = re.compile(r"[^\x00-\x1f\x7f\ud800-\udfff]+")
_TYPES = {1: "a function", 2: "a sleep", 3: "a wait for a signal", 4: "a call"}
_inside: ContextVar[tuple[Run, str] | None] = ContextVar("wharf.step", default=None)


def call_handler(function: Callable[[Any], Any], delivery: BaseDelivery) -> Any:
    """Calls a blocking handler, and lets its running steps finish. A suspension returns normally."""
    delivery._root = threading.get_ident()
    try:
        value = function(delivery)
    except BaseException as error:
        if (run := delivery._run) is None:
            raise
        run.close().result()
        if run.conclude(error):
            return None
        raise
    if (run := delivery._run) is not None:
        run.close().result()
        run.conclude(None)
    return value


async def call_handler_async(function: Callable[[Any], Awaitable[Any]], delivery: BaseDelivery) -> Any:
    delivery._root = id(asyncio.current_task())
    try:
        value = await function(delivery)
    except BaseException as error:
        if (run := delivery._run) is None:
            raise
        await _finished(run.close())
        if run.conclude(error):
            return None
        raise
    if (run := delivery._run) is not None:
        await _finished(run.close())
        run.conclude(None)
    return value


@dataclass
class _Thrown:
    """The error of a step that the handler has neither repeated nor moved on from."""

    error: Exception
    is_final: bool
    task: asyncio.Task[Any] | None
    other_tasks: Collection[asyncio.Task[Any]]

    def is_unseen(self) -> bool:
        """Whether it has ended a task that nothing has awaited yet. asyncio has no public form of this."""
        return bool(getattr(self.task, "_log_traceback", False))


class Run:
    def __init__(self, delivery: BaseDelivery) -> None:
        entries = delivery._message.steps
        self.signals = {each.name: each for each in entries if each.type == proto.Step.SIGNAL}
        self.recorded = {each.name: each for each in entries if each.type != proto.Step.SIGNAL}
        self.suspended = False
        self.races = Races()
        self._delivery = delivery
        self._lock = threading.RLock()
        self._names: set[str] = set()
        self._thrown: dict[str, _Thrown] = {}
        self._final_errors: list[Exception] = []
        self._failure_records: list[tuple[str, Future[None]]] = []
        self._waits: dict[str, proto.Wait] = {}
        self._snooze: proto.SuspendPackageRequest | None = None
        self._fatal: BaseException | None = None
        self._running = self._activity = 0
        self._idle_waiters: list[Future[None]] = []
        self._closed = False

    def claim(self, name: str, type: int) -> proto.Step | None:
        """Reserves a name for this run, and returns its step if that has finished."""
        with self._lock:
            self._check_active()
            self.check_not_nested(f"step {name!r}")
            self.check_name(name, "step")
            is_retry = type == proto.Step.RUN and self._thrown.pop(name, None) is not None
            if name in self._names and not is_retry:
                self.fail("STEP_REPEATED", f"step {name!r} is used twice in one run; in a loop, number the names")
            self._names.add(name)
            self._activity += 1
            for other, thrown in list(self._thrown.items()):
                if thrown.is_final and not is_retry and self._is_handled(thrown):
                    del self._thrown[other]
            if (step := self.recorded.get(name)) is not None and step.type != type:
                was = _TYPES.get(step.type, "another type")
                self.fail("STEP_CONFLICT", f"step {name!r} was recorded as {was} and is now {_TYPES[type]}; rename it")
            return None if step is None or step.status == proto.Step.PENDING else step

    def check_not_nested(self, subject: str) -> None:
        if (outer := _inside.get()) is not None and outer[0] is self:
            self.fail("STEP_NESTED", f"{subject} is inside step {outer[1]!r}, which a later run skips; move it out")

    def check_name(self, name: object, what: str) -> None:
        if not (isinstance(name, str) and _NAME.fullmatch(name) and len(name.encode()) <= MAX_NAME_BYTES):
            rule = f"text of 1 to {MAX_NAME_BYTES} bytes without control characters"
            self.fail("STEP_INVALID", f"the name of a {what} must be {rule}, not {name!r}")

    def fail(self, code: str, message: str) -> NoReturn:
        """Fails the package permanently."""
        self._halt(PermanentFailure(message, code=code))

    def fail_race(self) -> NoReturn:
        advice = "use the timeout of wait_signal, one signal with several values, or a child's ttl"
        self.fail("STEP_INVALID", f"a package cannot wait for the first of several steps; {advice}")

    def final(self, error: Exception) -> Exception:
        """Notes an error that every later run would raise too."""
        self._final_errors.append(error)
        return error

    def final_code(self, error: BaseException) -> str | None:
        """Returns the failure code if the handler's exception is such an error."""
        return next((step_errors.code_of(each) for each in self._final_errors if _contains(error, each)), None)

    def step(self, name: str, function: Callable[[], object]) -> Any:
        is_retry = name in self._thrown
        if (step := self.claim(name, proto.Step.RUN)) is not None:
            return self._replay(step)
        with self._in_step(name):
            for failed, future in () if is_retry else self._record_handled():
                self._confirm(failed, future)
            try:
                value = function()
            except Exception as error:
                self._confirm(name, self._record(step_errors.pending(name, error)))
                self._threw(name, error, is_final=False)
                raise
            record = self._completed(name, value)
            self._confirm(name, self._record(record))
            return _encoding.decode(record.value, record.content_type)

    async def step_async(self, name: str, function: Callable[[], object]) -> Any:
        is_retry = name in self._thrown
        if (step := self.claim(name, proto.Step.RUN)) is not None:
            return await self._replay_async(step)
        started = time.monotonic()
        with self._in_step(name):
            for failed, future in () if is_retry else self._record_handled():
                self._confirm(failed, await _finished(future))
            try:
                if inspect.isawaitable(value := function()):
                    value = await value
            except asyncio.CancelledError:
                self._threw(name, step_errors.StepCancelled(name, time.monotonic() - started), is_final=False)
                raise
            except Exception as error:
                self._confirm(name, await _finished(self._record(step_errors.pending(name, error))))
                self._threw(name, error, is_final=False)
                raise
            record = self._completed(name, value)
            self._confirm(name, await _finished(self._record(record)))
            return _encoding.decode(record.value, record.content_type)

    def suspend(self, waits: Sequence[proto.Wait]) -> NoReturn:
        if _django_db.in_transaction():
            problem = "is inside a database transaction, which a suspension rolls back; move that into a step"
            self.fail("STEP_INVALID", f"the wait {waits[0].name!r} {problem}")
        for failed, future in self._record_handled():
            self._confirm(failed, future)
        self._waits.update((wait.name, wait) for wait in waits)
        self.suspended = True
        self._unwind()

    async def suspend_async(self, waits: Sequence[proto.Wait]) -> NoReturn:
        """Lets the handler's other tasks reach their own waits first. A task group would otherwise cancel them."""
        with self._busy():
            for failed, future in self._record_handled():
                self._confirm(failed, await _finished(future))
        self._waits.update((wait.name, wait) for wait in waits)
        seen = None
        try:
            while seen != self._activity and not self.suspended:
                seen = self._activity
                await _finished(self._when_idle())
                for _ in range(QUIET_ITERATIONS):
                    await asyncio.sleep(0)
        except asyncio.CancelledError:
            for wait in () if self.suspended else waits:
                self._waits.pop(wait.name, None)
            raise
        if not self.suspended and self.races.any():
            self.fail_race()
        self.suspended |= not self._is_left_behind()
        self._unwind()

    def snooze(self, request: proto.SuspendPackageRequest) -> NoReturn:
        """A step that has just failed stays unfinished, so it runs again after the snooze."""
        with self._lock:
            self._check_active()
            self._thrown.clear()
            self._snooze, self.suspended = request, True
        self._unwind()

    def close(self) -> Future[None]:
        """Stops the threads and tasks that outlive the handler. The result is ready when their steps have ended."""
        self._closed = True
        return self._when_idle()

    def conclude(self, error: BaseException | None) -> bool:
        """Returns whether the package is suspended, or raises the error that replaces the handler's outcome."""
        failure = self._fatal
        if failure is None and self._waits:
            # A wait may depend on the effect of a concurrent step, so the step's failure must not be postponed.
            escaped = (each for each in self._thrown.values() if each.is_unseen() or _contains(error, each.error))
            failure = next((each.error for each in escaped), None)
        self.suspended = failure is None and (self.suspended or (error is None and bool(self._waits)))
        if not self.suspended:
            self._waits.clear()
        if failure is not None and failure is not error:
            raise failure
        return self.suspended

    def suspension(self) -> proto.SuspendPackageRequest:
        """The next run starts the waits that do not fit into this request."""
        if self._snooze is not None:
            return self._snooze
        request, size = proto.SuspendPackageRequest(), 0
        for wait in list(self._waits.values())[:MAX_WAITS]:
            if (size := size + wait.ByteSize()) <= MAX_SUSPENSION_BYTES:
                request.waits.append(wait)
        sleep = next((wait for wait in request.waits if wait.HasField("sleep") or wait.HasField("sleep_until")), None)
        if sleep and (signal := next((wait.signal for wait in request.waits if wait.signal), None)):
            advice = "await them in sequence, or use the timeout of wait_signal"
            details = (self._delivery.queue, self._delivery.id, sleep.name, signal, advice)
            log.warning("package %s/%s: the code after sleep %r also waits for signal %r; %s", *details)
        return request

    def _check_active(self) -> None:
        if self._fatal is not None:
            raise self._fatal
        if self.suspended or self._is_left_behind():
            self._unwind()
        if self._delivery.cancelled:
            self._halt_cancelled()

    def _halt(self, error: BaseException) -> NoReturn:
        self._fatal = self._fatal or error
        raise self._fatal

    def _halt_cancelled(self) -> NoReturn:
        self._halt(LeaseLost(f"the attempt was cancelled: {self._delivery._cancel_reason}"))

    def _unwind(self) -> NoReturn:
        if (task := self._task()) is not None:  # asyncio logs the exception of a task that is never awaited.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        raise Suspended

    def _task(self) -> asyncio.Task[Any] | None:
        return asyncio.current_task() if self._delivery._is_async else None

    def _is_root(self) -> bool:
        return self._delivery._root == (id(self._task()) if self._delivery._is_async else threading.get_ident())

    def _is_left_behind(self) -> bool:
        return self._closed and not self._is_root()  # Middleware continues in the root.

    @contextmanager
    def _in_step(self, name: str) -> Iterator[None]:
        token = _inside.set((self, name))
        try:
            with self._busy():
                yield
        finally:
            _inside.reset(token)

    @contextmanager
    def _busy(self) -> Iterator[None]:
        with self._lock:
            self._running += 1
        try:
            yield
        finally:
            with self._lock:
                self._running -= 1
                self._activity += 1
                while self._idle_waiters and not self._running:
                    self._idle_waiters.pop().set_result(None)

    def _when_idle(self) -> Future[None]:
        future: Future[None] = Future()
        with self._lock:
            if self._running and self._delivery._cancel_reason is None:
                self._idle_waiters.append(future)
            else:
                future.set_result(None)
        return future

    def _replay(self, step: proto.Step) -> Any:
        if step.status == proto.Step.COMPLETED:
            return _encoding.decode(step.value, step.content_type)
        error = self.final(step_errors.restore(step))
        self._threw(step.name, error, is_final=True)
        raise error

    async def _replay_async(self, step: proto.Step) -> Any:
        try:
            return self._replay(step)
        except step_errors.StepCancelled as error:
            # The handler takes the same branch if its timeout or task group can cancel the step again.
            try:
                with self._busy():
                    await asyncio.sleep(error.seconds + CANCELLATION_GRACE_SECONDS)
            finally:
                self._threw(step.name, error, is_final=True)
            raise

    def _completed(self, name: str, value: object) -> proto.StepRecord:
        if inspect.iscoroutine(value):
            value.close()
            self.fail("STEP_INVALID", f"step {name!r} returned a coroutine; await it in an async handler")
        try:
            data, content_type = _encoding.encode(value)
        except (TypeError, ValueError, RecursionError) as error:
            self.fail("STEP_INVALID", f"the result of step {name!r} is not bytes, text or JSON: {error}")
        if len(data) > MAX_VALUE_BYTES:
            limit = f"the limit for all steps is {MAX_VALUE_BYTES:,}"
            self.fail("STEP_LIMIT", f"the result of step {name!r} has {len(data):,} bytes; {limit}")
        return proto.StepRecord(name=name, status=proto.Step.COMPLETED, value=data, content_type=content_type)

    def _record(self, record: proto.StepRecord) -> Future[None]:
        if self._delivery._cancel_reason is not None:  # The function may have stopped early, while the lease lives on.
            self._halt_cancelled()
        return self._delivery._store(_frames.RECORD, self._delivery.fence, record.SerializeToString())

    def _confirm(self, name: str, future: Future[None]) -> None:
        """Waits for a record. The handler must not mistake a failure to store it for a failure of the step."""
        if (error := future.exception()) is None:
            return
        if isinstance(error, Error) and error.reason in PERMANENT_REASONS:
            self.fail(error.reason, f"step {name!r} cannot be recorded: {error.message}")
        # Without a reason, the error is not the cluster's: gRPC uses the same code for a message that is too large.
        if isinstance(error, ResourceExhausted) and error.reason and self._fatal is None:
            self._snooze_for_capacity(name, error)
        self._halt(error)

    def _snooze_for_capacity(self, name: str, error: Error) -> NoReturn:
        """Spends no attempt, and gives the slot to packages that can free capacity. It replaces concurrent waits."""
        with self._lock:
            if self._snooze is None:
                self._thrown.clear()
                self._snooze, self.suspended = proto.SuspendPackageRequest(), True
                self._snooze.snooze.FromSeconds(CAPACITY_SNOOZE_SECONDS)
                details = (self._delivery.queue, self._delivery.id, name, CAPACITY_SNOOZE_SECONDS, error)
                log.warning("package %s/%s: step %r cannot be recorded; snoozing for %ds: %s", *details)
        self._unwind()

    def _threw(self, name: str, error: Exception, is_final: bool) -> None:
        task = self._task()
        with self._lock:
            self._thrown[name] = _Thrown(error, is_final, task, () if task is None else asyncio.all_tasks() - {task})

    def _is_handled(self, thrown: _Thrown) -> bool:
        """Whether the caller continues after the error, as opposed to running concurrently with its step."""
        if _contains(sys.exc_info()[1], thrown.error):
            return True
        if thrown.is_unseen():
            return False
        return self._is_root() or (self._delivery._is_async and self._task() not in thrown.other_tasks)

    def _record_handled(self) -> list[tuple[str, Future[None]]]:
        """Makes the failures final that the caller has handled, and returns the records that must precede its step."""
        with self._lock:
            records = [each for each in self._failure_records if not each[1].done() or each[1].exception()]
            for name, thrown in list(self._thrown.items()):
                if not thrown.is_final and self._is_handled(thrown):
                    del self._thrown[name]
                    records.append((name, self._record(step_errors.failed(name, self.final(thrown.error)))))
            self._failure_records = records
            return records


async def _finished(future: Future[None]) -> Future[None]:
    """Waits for a future without raising its exception, and without cancelling it."""
    if not future.done():
        loop, done = asyncio.get_running_loop(), asyncio.Event()
        future.add_done_callback(lambda _: loop.is_closed() or loop.call_soon_threadsafe(done.set))
        await done.wait()
    return future


def _contains(error: BaseException | None, wanted: BaseException) -> bool:
    """Looks into exception groups too."""
    if sys.version_info >= (3, 11) and isinstance(error, BaseExceptionGroup):  # noqa: F821
        return error is wanted or any(_contains(each, wanted) for each in error.exceptions)
    return error is wanted
