"""Drives the calls of an `async def` handler. The scheduler advances whenever all of its tasks are blocked."""

import asyncio
import inspect
import platform
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any

from ... import _django_db
from ..._clock import monotonic
from ...errors import UsageError
from .. import capture
from ..exceptions import Cancelled, Suspended
from ..reply import Reply
from . import idle, internals
from .calls import Branch, Call, Failure, current_branch, inside
from .functions import FunctionCall
from .internals import Node, blocker_of, callbacks_of
from .joins import Joins
from .races import Race
from .run import Run

CANCELLATION_GRACE_SECONDS = 1.0
MAX_COLLECTING_SECONDS = 30.0

_caught: ContextVar[tuple[Failure, ...]] = ContextVar("wharf.caught", default=())
"""The failures that were raised in this task, or in its creator before it was created."""


class _Branch(Branch):
    def __init__(self, race: Race, driver: AsyncDriver, function: Callable[[], object]) -> None:
        super().__init__(race)
        self._driver = driver
        self.task = asyncio.create_task(self._run(function))

    def is_working(self) -> bool:
        return self._driver.is_working(self)

    async def _run(self, function: Callable[[], object]) -> object:
        current_branch.set(self)
        capture.claim_task()
        value = function()
        return await value if inspect.isawaitable(value) else value


class AsyncDriver:
    def __init__(self, run: Run) -> None:
        root = run.delivery._root
        assert isinstance(root, asyncio.Future)
        if hidden := internals.problem(asyncio.current_task() or root):
            problem = f"durable steps do not work in an async handler on Python {platform.python_version()}"
            advice = "upgrade the SDK, or use an earlier Python or a blocking handler"
            raise run.halt(UsageError(f"{problem}, because its asyncio hides {hidden}; {advice}"))
        self.run = run
        self._root: Node = root
        self._monitor = idle.monitor_of(root.get_loop())
        self._tasks: dict[Call, Node] = {}
        self._new: list[tuple[Call, Sequence[Failure]]] = []
        """The calls since all tasks were last blocked, with the failures that their own tasks have caught."""
        self._functions: set[Node] = set()
        self._unwinding: dict[Node, object] | None = None
        self._cancelled_root = False
        self._cleaned_up: asyncio.Future[None] | None = None

    @cached_property
    def _joins(self) -> Joins:
        return Joins(self.run.is_open)

    async def perform(self, create: Callable[..., Call | None], /, *args: object, **kwargs: object) -> Any:
        """Creates a call, waits until it is its turn, and returns its outcome."""
        run, task = self.run, asyncio.current_task()
        assert task is not None
        call = None
        try:
            await _django_db.inspect_waiting_thread()
            if _has_lost():
                raise asyncio.CancelledError
            if (call := create(run, *args, **kwargs)) is None:
                return None
            self._add(call, task)
            if not call.done or call.running:
                await self._complete(call, task.get_loop())
            if call.interrupt is not None:
                raise call.interrupt
            return call.result()
        except (Suspended, Cancelled) as error:
            if task is not self._root and (isinstance(error, Suspended) or run.history.rollback is not None):
                self._silence(task)
            raise
        finally:
            if call is not None:
                self._leave(call, task)

    async def first(self, functions: Sequence[Callable[[], object]]) -> tuple[int, Any]:
        self.run.check_active()
        self.run.check_not_nested("first")
        run, decided = self.run, asyncio.get_running_loop().create_future()
        race = Race(run, current_branch.get(), len(functions), partial(_wake, decided))
        branches = [_Branch(race, self, function) for function in functions]
        race.branches += branches
        tasks = [branch.task for branch in branches]

        def ended(task: asyncio.Task[object]) -> None:
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if not decided.done():  # `Joins` finds this future in the closure.
                with run.lock:
                    race.end(branches[tasks.index(task)], error)
                self._watch()

        for task in tasks:
            task.add_done_callback(ended)
        run.scheduler.races.append(race)
        try:
            await decided
            index = next(index for index, branch in enumerate(branches) if branch is race.winner)
            return index, tasks[index].result()
        finally:
            run.scheduler.races.remove(race)
            if run.ending is None:  # Otherwise they are already unwinding.
                for task in tasks:
                    task.cancel()
                self._abandon_children([branch for branch in branches if branch is not race.winner])

    def _abandon_children(self, losers: Sequence[Branch]) -> None:
        """The handler can end before the cancelled tasks have run again."""
        with self.run.lock:
            for call in list(self.run.blocked):
                if call.abandonment() and any(branch.has_any([call]) for branch in losers):
                    self.run.abandon(call, asyncio.CancelledError())

    def is_working(self, branch: _Branch) -> bool:
        """Whether a branch is in no call, and awaits no task that is. If so, looks again once it continues."""
        if branch.has_any(self.run.blocked) or branch.task in self._joins.trace(self._tasks.values()):
            return False
        if (blocker := blocker_of(branch.task)) is not None:
            blocker.remove_done_callback(self._watch)
            blocker.add_done_callback(self._watch)
        return True

    async def finish_collecting(self) -> None:
        """Lets the tasks that outlive the handler register their undos.

        A task in I/O cannot be told from a background task that never ends, so it is awaited only for a missing undo.
        """
        run, deadline = self.run, monotonic() + MAX_COLLECTING_SECONDS
        await self.finish_clean_up()
        while run.is_active and run.undos.missing() and (left := deadline - monotonic()) > 0:
            if not (tasks := idle.blocked_tasks(id(run.delivery))):
                return
            await asyncio.wait(tasks, timeout=left, return_when=asyncio.FIRST_COMPLETED)
            await self.finish_clean_up()

    async def finish_clean_up(self) -> None:
        """The other tasks were cancelled too. They run until they end, or wait for a time, a signal or a message."""
        self._cleaned_up = self._monitor.loop.create_future()
        self.run.scheduler.may_pause = False
        self._watch()
        try:
            await self._cleaned_up
        except asyncio.CancelledError:
            self.run.close()
            raise
        finally:
            self.run.scheduler.may_pause = True

    def close(self) -> None:
        if self._cancelled_root and isinstance(self._root, asyncio.Task):
            self._cancelled_root = False
            self._root.uncancel()

    def _add(self, call: Call, task: Node) -> None:
        run = self.run
        call.branch = current_branch.get()
        with run.lock:
            run.scheduler.add(call)
            self._tasks[call] = task
            if (run.failures or task is not self._root) and not (call.is_repeat or call.is_passed_over):
                self._new.append((call, [*_caught.get(), *run.being_caught()]))
        # A task that is not awaited may have started eagerly, inside another that is still running.
        is_alone = len(run.blocked) == 1 and (task is self._root or (call.startable and callbacks_of(task)))
        if is_alone and self._monitor.others_are_blocked(id(run.delivery)):
            self._on_blocked()  # Sequential code needs no turn of the loop per step.
        else:
            self._watch()

    def _leave(self, call: Call, task: Node) -> None:
        run = self.run
        self._tasks.pop(call, None)
        if (failure := call.failure) is not None:
            run.failures[failure.name] = failure
            _caught.set((*filter(run.is_open, _caught.get()), failure))
        if run.failures:
            self._joins.resumed(task, failure)
        if run.blocked or task is not self._root:
            self._watch()

    async def _complete(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        started, executed = monotonic(), False
        try:
            if not call.running:
                await self._woken(call, loop, until_start=True)
            if call.running:
                assert isinstance(call, FunctionCall)
                executed = True
                await (self._execute_apart(call) if call.branch else self._execute(call))
                await self._woken(call, loop, until_start=False)
        except BaseException as error:
            with self.run.lock:
                self.run.abandon(call)
                if call.running and not executed:
                    self.run.scheduler.stopped(call, None)
            if isinstance(error, asyncio.CancelledError) and isinstance(call, FunctionCall) and not _has_lost():
                call.cancelled(monotonic() - started)
            raise

    def _woken(self, call: Call, loop: asyncio.AbstractEventLoop, until_start: bool) -> asyncio.Future[None]:
        future = loop.create_future()
        with self.run.lock:
            call.wake = partial(_wake, future)
            if call.done or (until_start and call.running):
                future.set_result(None)
        return future

    async def _execute_apart(self, call: FunctionCall) -> None:
        """Runs the function in a task of its own, so that it can finish after its branch has lost."""
        self._functions.add(task := asyncio.create_task(self._execute(call)))
        task.add_done_callback(self._functions.discard)
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            task.add_done_callback(_read)
            if not _has_lost() or call.pause is not None:
                task.cancel()
            raise

    async def _execute(self, call: FunctionCall) -> None:
        run, token, sent = self.run, inside.set(call), None
        capture.claim_task()
        try:
            if call.pause is not None:
                # The handler takes the same branch if its timeout can cancel the step again.
                await asyncio.sleep(call.pause + CANCELLATION_GRACE_SECONDS)
                with run.lock:
                    run.resume(call)
                return
            try:
                if inspect.isawaitable(value := call.function()):
                    value = await value
            except Exception as error:
                if error is run.fatal:
                    raise
                record = call.raised(error)
            else:
                record = call.returned(value)
            with run.lock:
                sent = run.scheduler.record(call, record)
            sent.add_done_callback(partial(self._monitor.post, self._stopped, call))
        finally:
            inside.reset(token)
            if sent is None:
                self._stopped(call, None)

    def _stopped(self, call: Call, sent: Reply | None) -> None:
        with self.run.lock:
            self.run.scheduler.stopped(call, sent)
        self._watch()

    def _watch(self, _cause: object = None) -> None:
        if asyncio._get_running_loop() is self._monitor.loop:
            self._monitor.when_blocked(id(self.run.delivery), self._on_blocked)
        else:
            self._monitor.post(self._watch)

    def _on_blocked(self) -> None:
        run = self.run
        with run.lock:
            try:
                if run.is_active:
                    self._advance()
                else:
                    self._unwind_root()
            except Exception as error:  # The event loop would only log it, and the handler would hang.
                run.halt(error)
            if self._cleaned_up is not None and not run.is_active:
                _wake(self._cleaned_up)

    def _advance(self) -> None:
        run, scheduler = self.run, self.run.scheduler
        if self._new or run.failures:
            new, self._new = [each for each in self._new if not each[0].done], []
            joined = self._joins.handled_by([self._tasks[call] for call, _ in new])
            for failure in [*(each for _, caught in new for each in caught), *joined]:
                run.handle(failure)
        if not scheduler.advance():
            if self._cleaned_up is not None and not scheduler.is_busy:
                _wake(self._cleaned_up)
            return
        if not run.is_active:
            self._begin_unwinding()
        elif scheduler.flush is not None:
            scheduler.flush.add_done_callback(self._watch)
        elif run.blocked and any(not call.running or call.order for call in run.blocked):
            self._watch()

    def _begin_unwinding(self) -> None:
        run = self.run
        if run.failures and run.is_waiting:
            # A wait may depend on the effect of a background step, whose failure would otherwise go unnoticed.
            for failure in self._joins.never_awaited():
                if failure.of_function and run.is_open(failure) and run.final_code(failure.error) is None:
                    run.halt(failure.error)
        if not any(call.running or task is self._root for call, task in self._tasks.items()):
            nodes = self._joins.trace(self._tasks.values()) | {self._root}
            self._unwinding = {node: blocker_of(node) for node in nodes}
            for node in nodes - {self._root}:
                node.add_done_callback(self._watch)

    def _unwind_root(self) -> None:
        """Cancels a handler that `Suspended` cannot reach, because it awaits its tasks through an event or queue."""
        if self._unwinding is None or self.run.closed:
            return
        if all(node.done() or blocker_of(node) is blocker for node, blocker in self._unwinding.items()):
            self._unwinding, self._cancelled_root = None, self._root.cancel()

    def _silence(self, task: Node) -> None:
        """asyncio logs the exception of a task that is never awaited."""
        for node in self._joins.trace([task]) - {self._root}:
            node.remove_done_callback(_read)
            node.add_done_callback(_read)


def _has_lost() -> bool:
    branch = current_branch.get()
    return branch is not None and any(each.race.winner not in (None, each) for each in branch.lineage())


def _wake(future: asyncio.Future[None]) -> None:
    if future.done():
        return
    if asyncio._get_running_loop() is future.get_loop():
        future.set_result(None)
    else:
        with suppress(RuntimeError):  # The event loop has closed.
            future.get_loop().call_soon_threadsafe(_wake, future)


def _read(node: Node) -> None:
    if not node.cancelled():
        node.exception()
