"""What a handler receives."""

import asyncio
import hashlib
import json
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, Unpack

from .. import _django_commit, _django_db, _encoding, _frames, _tracing, proto
from .._api.messages import as_package, build, fill_package, to_inputs
from .._convert import Duration, seconds, to_dict
from ..errors import LeaseLost, UsageError
from ..types import BatchCounts, Input, NewPackage, PackageOptions, _batch_counts
from .exceptions import PermanentFailure as PermanentFailure
from .exceptions import RetryAfter as RetryAfter
from .reply import Reply
from .retry import Retry
from .run_log import RunLog
from .steps import waits
from .steps.asynchronous import AsyncDriver
from .steps.blocking import BlockingDriver
from .steps.calls import Call, is_late
from .steps.functions import FunctionCall, RetryPolicy
from .steps.host import ResultCodec, Store
from .steps.run import Run

MAX_CHECKPOINT_BYTES = 64 << 10
MAX_PROGRESS_CHARACTERS = 200
CUT_OFF = "the worker has lost contact with the cluster"

_first_step = threading.Lock()


class BaseDelivery:
    """One attempt at a package: the members that `Delivery` and `AsyncDelivery` share."""

    __slots__ = (
        "_cancel_reason",
        "_children",
        "_cut_off",
        "_driver",
        "_ended",
        "_event",
        "_has_failed",
        "_is_offline",
        "_log",
        "_loop",
        "_message",
        "_on_cancel",
        "_on_retry",
        "_on_settlement",
        "_outages",
        "_package",
        "_progress",
        "_result_codec",
        "_retry",
        "_root",
        "_run",
        "_started",
        "_store",
    )
    _has_steps = True

    def __init__(self, message: proto.Delivery, store: Store) -> None:
        self._message = message
        self._package = message.package
        self._store, self._is_offline = store, False
        self._run: Run | None = None
        self._driver: BlockingDriver | AsyncDriver | None = None
        self._root: object = None  # The task of the handler itself, or the id of its thread.
        self._progress: bytes | None = None
        self._children: list[proto.NewPackage] | None = None
        self._cancel_reason: str | None = None
        self._cut_off = False
        self._outages: list[Reply] = []  # Has one while it is cut off. Any thread may pop it.
        self._has_failed = False  # A framework is signalling its final failure.
        self._on_cancel: Callable[[], object] | None = None
        self._on_settlement: Callable[[int], None] | None = None
        self._event: threading.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # See `Handler.uses_loop`.
        self._result_codec: Callable[[str, Callable[[], object]], ResultCodec] | None = None  # Set in a typed task.
        self._retry: Retry | None = None
        self._on_retry: Callable[[Retry], None] | None = None
        self._started = self._ended = 0.0  # The monotonic times of the handler's call, or 0 before they are reached.
        self._log: RunLog | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.queue}/{self.id}, attempt {self.attempt}>"

    @property
    def queue(self) -> str:
        return self._package.queue

    @property
    def id(self) -> str:
        return self._package.id

    @property
    def kind(self) -> str:
        return self._package.kind

    @property
    def payload(self) -> bytes:
        return self._package.payload

    @property
    def content_type(self) -> str:
        return self._package.content_type

    @property
    def labels(self) -> dict[str, str]:
        return dict(self._package.labels)

    @property
    def priority(self) -> int:
        return self._package.priority

    @property
    def group(self) -> str:
        return self._package.group_key

    @property
    def unique_key(self) -> str:
        return self._package.unique_key

    @property
    def batch(self) -> str:
        """Name of the batch that the package belongs to. Empty if there is none."""
        return self._package.batch

    @property
    def batch_counts(self) -> BatchCounts | None:
        """The outcome of the batch whose callback this is. None for other packages."""
        return _batch_counts(self._package.labels)

    @property
    def inputs(self) -> list[Input]:
        """The packages in this one's `after` list, in that order, with their results."""
        return to_inputs(self._package)

    @property
    def create_time(self) -> datetime:
        time: datetime = to_dict(self._package)["create_time"]
        return time

    @property
    def attempt(self) -> int:
        """Attempt number, starting at 1."""
        return self._message.attempt

    @property
    def redeliveries(self) -> int:
        """Number of earlier deliveries, including those that did not count as an attempt."""
        return self._message.redeliveries

    @property
    def suspended(self) -> bool:
        """True once this run ends in a wait, snooze, pause, `continue_as` or rollback, so that it has no result.

        Middleware and `finally` can check it.
        """
        return self._run is not None and self._run.ending is not None

    @property
    def max_attempts(self) -> int:
        return self._package.max_attempts

    @property
    def fence(self) -> int:
        """Fencing token. A later delivery of the package always has a higher one."""
        return self._message.fence

    @property
    def checkpoint(self) -> bytes:
        """The last checkpoint that an earlier attempt saved. Empty if there is none."""
        return self._message.checkpoint

    @property
    def traceparent(self) -> str | None:
        """The producer's W3C trace context."""
        return self.labels.get(_tracing.TRACEPARENT)

    @property
    def cancelled(self) -> bool:
        """True once the result is no longer wanted: the package was cancelled or timed out, or the lease was lost."""
        if self._cut_off and self._cancel_reason is None:
            self._cancel(CUT_OFF)
        return self._cancel_reason is not None

    def text(self) -> str:
        """The payload as UTF-8 text."""
        return self._package.payload.decode()

    def json(self) -> Any:
        """The payload parsed as JSON."""
        return json.loads(self._package.payload)

    def add_child(self, queue: str | NewPackage, payload: object = None, **options: Unpack[PackageOptions]) -> None:
        """Adds a package that is submitted atomically with this one's completion, and not at all if it fails.

        It joins this package's batch unless it is `detached`. To name an earlier child in `after`, give that an `id`.
        To call a task, pass `task.package(...)` in place of the queue.
        """
        if self._run is not None:
            self._run.check_not_nested("add_child")
            if is_late():
                return
        child, package = proto.NewPackage(), as_package(queue, payload, options)._as_child()
        fill_package(child, package.queue, package.payload, package.options, _tracing.current_labels(self._package))
        _django_commit.add_child_on_commit(child, partial(self._append_child, child))

    def _append_child(self, child: proto.NewPackage) -> None:
        if self._children is None:
            self._children = []
        self._children.append(child)

    def progress(self, fraction: float, message: str = "") -> None:
        """Reports how much is done, from 0 to 1. It never blocks: the latest report is sent once per second."""
        if self._run is not None and is_late():
            return
        text = str(message)[:MAX_PROGRESS_CHARACTERS].encode(errors="replace").decode()
        done = min(float(fraction), 1) if fraction > 0 else 0  # NaN becomes 0 too.
        self._progress = proto.ReportProgressRequest(fraction=done, message=text).SerializeToString()

    def undo[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Registers a step that runs only in a rollback, which `RollBack` or a cancellation starts.

            payment = package.idempotency_key("charge")
            package.undo("refund", refund, payment)  # First, because the reply to the charge can be lost.
            package.step("charge", charge_card, order, key=payment)

        It returns at once, and is not awaited in an `async def` handler. Undos run one at a time, newest first.
        Their results are discarded.
        """
        self._undo(name, _bind(function, args, kwargs, "undo"), None)

    def snooze(self, duration: Duration) -> NoReturn:
        """Ends this run, and delivers the package again after this long. It counts no attempt and records no step."""
        self._steps().leave(build(proto.SuspendPackageRequest, snooze=waits.length(duration)))

    def continue_as(self, payload: object = None) -> NoReturn:
        """Ends this run, and starts the package again with this payload and no steps.

        It keeps its id, its options, and its unread messages and signals. In a task, pass `task.package(...)`.
        """
        if isinstance(payload, NewPackage):
            if (kind := payload.options.get("kind") or self.kind) != self.kind and self.kind:
                raise UsageError(f"continue_as cannot change the kind from {self.kind!r} to {kind!r}")
            payload = payload._as_continuation(self._package.labels)
        self._steps().continue_as(payload)

    def idempotency_key(self, name: str) -> str:
        """A key with which another service can deduplicate a step. It is the same in every run of this package.

        It changes with `continue_as`, and when a retry `from_step` forgets the step.
        """
        name = self._steps().undos.key_name(name)
        step = self._steps().history.steps.get(name)
        run_id = (step is not None and step.run_id) or self._message.run_id
        run_id = run_id or f"{self.queue}/{self.id}@{self._package.create_time.ToMilliseconds()}"
        return hashlib.sha256(f"{run_id}\n{name}".encode()).hexdigest()[:32]

    def _undo(self, name: str, function: Callable[[], object], policy: RetryPolicy | None) -> None:
        self._steps().undos.register(name, function, policy)

    def _rolling_back(self) -> bool:
        if self._run is not None:
            return self._run.history.rollback is not None
        steps = self._message.steps
        return bool(steps) and any(step.type == proto.Step.ROLLBACK for step in steps)

    def _limit_attempts(self, limit: int | None) -> None:
        """Replaces an inherited `max_attempts` with a task's. Repeating it does nothing."""
        if limit and (last := min(self._message.excused_attempts + limit, 2**32 - 1)) != self.max_attempts:
            self._package.max_attempts = last
            self._store(_frames.MAX_ATTEMPTS, self.fence, b"%d" % limit)

    def _use_retry(self, retry: Retry) -> None:
        """Sets the retry options of a task that only the handler may know, because it imports the task."""
        self._retry = retry
        if self._on_retry is not None:
            self._on_retry(retry)

    def _describe_failure(self) -> str:
        return f"package {self.queue}/{self.id} failed on attempt {self.attempt}"

    def _log_fields(self) -> dict[str, object]:
        return {"package_queue": self.queue, "package_id": self.id, "package_attempt": self.attempt}

    def _steps(self) -> Run:
        if self._run is None:
            with _first_step:
                self._run = self._run or Run(self)
        return self._run

    def _driven_by[D: (BlockingDriver, AsyncDriver)](self, cls: type[D]) -> D:
        if not isinstance(driver := self._driver, cls):
            run = self._steps()
            with run.lock:
                driver = self._driver = self._driver if isinstance(self._driver, cls) else cls(run)
        return driver

    def _in_root(self) -> bool:
        return self._root == (asyncio.current_task() if self._is_async else threading.get_ident())

    @property
    def _is_async(self) -> bool:
        return isinstance(self, AsyncDelivery)

    @contextmanager
    def _as_async(self) -> Iterator[None]:
        """Lends the attempt to a coroutine that its blocking handler runs. The two classes differ only in methods."""
        own, self.__class__ = (type(self), self._root), AsyncDelivery
        try:
            yield
        finally:
            self.__class__, self._root = own

    def _checkpoint(self, value: object) -> Reply:
        if self._run is not None and is_late():
            return Reply().resolve(True)
        if _django_db.is_in_transaction():  # Only then does a handler without steps need a run.
            self._steps().check_no_transaction("save_checkpoint")
        data, _ = _encoding.encode(value)
        if not 0 < len(data) <= MAX_CHECKPOINT_BYTES:
            raise UsageError(f"a checkpoint must have 1 to {MAX_CHECKPOINT_BYTES:,} bytes, not {len(data):,}")
        return self._store(_frames.CHECKPOINT, self.fence, data)

    def _set_cut_off(self, cut_off: bool) -> None:
        """The package may be running elsewhere, so a handler that watches for cancellation is cancelled.

        Any other runs on, and its result counts if the lease has survived, as it does while the whole cluster is down.
        """
        self._cut_off = cut_off
        if not cut_off:
            self._end_outage(False)
        elif not self._outages:
            self._outages.append(Reply())
        if cut_off and self._event is not None and self._cancel_reason is None:
            self._cancel(CUT_OFF)

    def _outage(self) -> Reply | None:
        """While it is cut off, what to wait for before a step's function may start."""
        return next(iter(self._outages), None)

    def _end_outage(self, outcome: bool | LeaseLost) -> None:
        with suppress(IndexError):
            self._outages.pop().resolve(outcome)

    def _cancel(self, reason: str) -> None:
        self._cancel_reason = reason
        self._end_outage(LeaseLost(f"the attempt was cancelled: {reason}"))
        if self._event is not None:
            self._event.set()
        if (callback := self._on_cancel) is not None:
            callback()


class Delivery(BaseDelivery):
    """The argument of a blocking handler."""

    __slots__ = ()

    def save_checkpoint(self, value: object) -> None:
        """Stores progress for later attempts, encoded like a payload. Raises `LeaseLost` if the lease has ended."""
        self._checkpoint(value).result()

    def wait_cancelled(self, timeout: Duration | None = None) -> bool:
        """Sleeps until the timeout passes or the attempt is cancelled, and returns `cancelled`."""
        if self._event is None:
            self._event = threading.Event()
        return self.cancelled or self._event.wait(None if timeout is None else seconds(timeout))

    def step[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Calls the function and records its result, or returns the result that an earlier run has recorded.

        The result is encoded like a payload and decoded again, so a tuple is a list in every run. In a typed task, a
        result that is not JSON is restored from the function's return annotation. After a crash, the function may run
        again: see `idempotency_key`.
        """
        return self._perform(FunctionCall(self._steps(), name, _bind(function, args, kwargs), None))

    def retrying(self, max_attempts: int = 3, backoff: Duration = 1, max_backoff: Duration = 60) -> Retrying:
        """Gives a step its own attempts: `package.retrying(max_attempts=5).step(name, function)`.

        The package is suspended during the backoff, which doubles. Only the last failure is raised, or a
        `PermanentFailure` or one in a task's `no_retry_on`. Unless the handler catches it, the package is DEAD.
        """
        return Retrying(self, _policy(max_attempts, backoff, max_backoff))

    def sleep(self, name: str, duration: Duration) -> None:
        """Suspends the package for this long. That frees the worker and does not count as an attempt."""
        self._perform(waits.Sleep(self._steps(), name, sleep=waits.length(duration)))

    def sleep_until(self, name: str, time: datetime) -> None:
        """Suspends the package until a time, which needs a time zone."""
        self._perform(waits.Sleep(self._steps(), name, sleep_until=time))

    def wait_signal(self, name: str, timeout: Duration | None = None, *, step: str | None = None) -> Any:
        """Suspends the package until it has the signal, and returns its value. Raises `SignalTimeout`.

        The step has the signal's name. To wait for the same signal again, name another `step`.
        """
        return self._perform(waits.Signal(self._steps(), name, timeout, step))

    def receive(self, step: str, name: str, timeout: Duration | None = None) -> Any:
        """Takes the oldest message with this name and returns its value, or suspends the package until there is one.

        Raises `MessageTimeout`. See `Client.send`.
        """
        return self._perform(waits.Receive(self._steps(), step, name, timeout))

    def call(
        self,
        name: str,
        queue: str | NewPackage,
        payload: object = None,
        *,
        timeout: Duration | None = None,
        **options: Unpack[PackageOptions],
    ) -> Any:
        """Submits a child, waits for it while suspended, and returns its result or raises `ChildFailed`.

        After the timeout, it cancels the child and raises `ChildTimeout`. To call a task, pass `task.package(...)` in
        place of the queue.
        """
        return self._perform(waits.call(self._steps(), name, queue, payload, timeout, options))[0]

    def call_all(
        self,
        name: str,
        packages: Iterable[NewPackage],
        *,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Like `call` for several children, whose steps are `name/0`, `name/1` and so on. Returns the results in order.

        It waits for all, and then raises the first `ChildFailed`. With `return_exceptions`, those are in the list.
        A raised `ChildFailed` or `Cancelled` has the `results` of the children that have completed.
        """
        call = waits.call_all(self._steps(), name, packages, timeout, return_exceptions)
        return [] if call is None else list(self._perform(call))

    def first(self, *branches: Callable[[], object]) -> tuple[int, Any]:
        """Runs the branches until one ends, and returns its index and value or raises its exception.

            index, value = package.first(lambda: package.wait_signal("approve"), lambda: package.sleep("limit", 3600))

        A branch has its own thread, and can make several calls. The same one wins in every run. The others make no more
        calls and their children are cancelled, but a step's function that is running finishes. A loser whose child has
        completed meanwhile first gets that result, but can then only register undos.
        """
        return self._driven_by(BlockingDriver).first(_check_branches(branches))

    def _perform(self, call: Call) -> Any:
        return self._driven_by(BlockingDriver).perform(call)


class AsyncDelivery(BaseDelivery):
    """The argument of an `async def` handler. Cancellation also raises `CancelledError` in the handler."""

    __slots__ = ()

    async def save_checkpoint(self, value: object) -> None:
        """Stores progress for later attempts, encoded like a payload. Raises `LeaseLost` if the lease has ended."""
        await _django_db.inspect_waiting_thread()
        await self._checkpoint(value).wait()

    async def step[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Like `Delivery.step`. The function is called on the event loop, and an awaitable result is awaited."""
        return await self._driven_by(AsyncDriver).perform(FunctionCall, name, _bind(function, args, kwargs), None)

    def retrying(self, max_attempts: int = 3, backoff: Duration = 1, max_backoff: Duration = 60) -> AsyncRetrying:
        """See `Delivery.retrying`."""
        return AsyncRetrying(self, _policy(max_attempts, backoff, max_backoff))

    async def sleep(self, name: str, duration: Duration) -> None:
        """See `Delivery.sleep`."""
        await self._driven_by(AsyncDriver).perform(waits.Sleep, name, sleep=waits.length(duration))

    async def sleep_until(self, name: str, time: datetime) -> None:
        """See `Delivery.sleep_until`."""
        await self._driven_by(AsyncDriver).perform(waits.Sleep, name, sleep_until=time)

    async def wait_signal(self, name: str, timeout: Duration | None = None, *, step: str | None = None) -> Any:
        """See `Delivery.wait_signal`."""
        return await self._driven_by(AsyncDriver).perform(waits.Signal, name, timeout, step)

    async def receive(self, step: str, name: str, timeout: Duration | None = None) -> Any:
        """See `Delivery.receive`."""
        return await self._driven_by(AsyncDriver).perform(waits.Receive, step, name, timeout)

    async def call(
        self,
        name: str,
        queue: str | NewPackage,
        payload: object = None,
        *,
        timeout: Duration | None = None,
        **options: Unpack[PackageOptions],
    ) -> Any:
        """See `Delivery.call`."""
        return (await self._driven_by(AsyncDriver).perform(waits.call, name, queue, payload, timeout, options))[0]

    async def call_all(
        self,
        name: str,
        packages: Iterable[NewPackage],
        *,
        return_exceptions: bool = False,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """See `Delivery.call_all`."""
        driver = self._driven_by(AsyncDriver)
        return await driver.perform(waits.call_all, name, packages, timeout, return_exceptions) or []

    async def first(self, *branches: Callable[[], object]) -> tuple[int, Any]:
        """Like `Delivery.first`. Each branch is called in a task of its own, and an awaitable result is awaited."""
        return await self._driven_by(AsyncDriver).first(_check_branches(branches))


class _BaseRetrying[B: BaseDelivery]:
    def __init__(self, delivery: B, policy: RetryPolicy) -> None:
        self._delivery, self._policy = delivery, policy

    def undo[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Like `Delivery.undo`, with its own attempts. After the last, the package is DEAD."""
        self._delivery._undo(name, _bind(function, args, kwargs, "undo"), self._policy)


class Retrying(_BaseRetrying[Delivery]):
    """The result of `Delivery.retrying`. It can run any number of steps."""

    def step[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Like `Delivery.step`, with its own attempts."""
        delivery = self._delivery
        return delivery._perform(FunctionCall(delivery._steps(), name, _bind(function, args, kwargs), self._policy))


class AsyncRetrying(_BaseRetrying[AsyncDelivery]):
    """The result of `AsyncDelivery.retrying`. It can run any number of steps."""

    async def step[**P](self, name: str, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Like `AsyncDelivery.step`, with its own attempts."""
        driver = self._delivery._driven_by(AsyncDriver)
        return await driver.perform(FunctionCall, name, _bind(function, args, kwargs), self._policy)


def _bind(
    function: Callable[..., object], args: Sequence[object], kwargs: dict[str, object], method: str = "step"
) -> Callable[[], object]:
    if not callable(function):
        raise UsageError(f"{method} takes a function, not {type(function).__name__}; write {method}(name, lambda: ...)")
    return partial(function, *args, **kwargs)


def _policy(max_attempts: int, backoff: Duration, max_backoff: Duration) -> RetryPolicy:
    if not isinstance(max_attempts, int) or max_attempts < 1:
        raise UsageError(f"max_attempts must be an integer of at least 1, not {max_attempts!r}")
    initial = waits.length(backoff)
    return RetryPolicy(max_attempts, initial, max(initial, waits.length(max_backoff)))


def _check_branches(branches: Sequence[Callable[[], object]]) -> Sequence[Callable[[], object]]:
    if not branches or not all(map(callable, branches)):
        raise UsageError("first takes one or more functions; write first(lambda: ..., lambda: ...)")
    return branches
