"""Drives the calls of a blocking handler. A thread that is blocked in a call also advances the scheduler.

Each branch of `first` has a thread, but outside the functions of steps only one of them runs at a time. The handler's
own threads cannot be tracked, so their calls advance without waiting for other branches.
"""

import threading
from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any, cast

from ... import _django_db
from ...errors import UsageError
from ..exceptions import Suspended
from . import executors
from .calls import Branch, Call, Failure, current_branch, inside
from .functions import FunctionCall
from .races import Race
from .run import Run


class Abandoned(Suspended):
    """Unwinds a branch that has lost `first`."""


class _Race(Race):
    in_root = False
    starting = True

    @property
    def threads(self) -> list[_Branch]:
        return cast("list[_Branch]", self.branches)

    def is_active(self) -> bool:
        return self.starting or self.winner is not None or self.has_active_branch()

    def has_active_branch(self) -> bool:
        return any(branch.is_active() for branch in self.threads)


class _Branch(Branch):
    race: _Race
    blocker: Call | _Race | None = None
    lost = False
    value: object = None

    def is_active(self) -> bool:
        if isinstance(self.blocker, _Race):
            return self.blocker.is_active()
        return not self.ended and (self.blocker is None or (self.blocker.done and not self.blocker.running))


class BlockingDriver:
    def __init__(self, run: Run) -> None:
        self.run = run
        self._changed: threading.Condition | None = None
        self._branches: dict[int, _Branch] = {}
        self._races: list[_Race] = []
        self._jobs: dict[Failure, executors.Job] = {}

    def perform(self, call: Call) -> Any:
        """Blocks until it is the call's turn, and returns its outcome."""
        run = self.run
        branch = self._current_branch() if self._branches else None
        try:
            with run.lock:
                self._add(call, branch)
                self._block(call, branch)
            if call.running:
                assert isinstance(call, FunctionCall)
                self._execute(call, branch)
        except BaseException:
            with run.lock:
                run.abandon(call)
                if call.running:
                    run.scheduler.stopped(call, None)
                self._notify()
            raise
        if call.interrupt is not None:
            raise call.interrupt
        try:
            return call.result()
        finally:
            if (failure := call.failure) is not None:
                if not self._in_root(branch) and (future := executors.current()) is not None:
                    self._jobs[failure] = executors.Job(future)
                run.failures[failure.name] = failure

    def first(self, functions: Sequence[Callable[[], object]]) -> tuple[int, Any]:
        with self.run.lock:
            self.run.check_active()
            self.run.check_not_nested("first")
            self.run.check_no_transaction("first")  # Its branches have their own threads, and so other connections.
            if self.run.closed:
                raise UsageError("first cannot be called after the handler has returned")
            parent = self._current_branch()
            race = _Race(self.run, parent, len(functions), self._notify)
            race.in_root = self._in_root(parent)
            self._races.append(race)
            self.run.scheduler.races.append(race)
            if parent is not None:
                parent.blocker = race
            try:
                winner = self._decide(race, functions)
            finally:
                self._abandon(race)
                while race.has_active_branch():
                    self._wait()
                self._races.remove(race)
                self.run.scheduler.races.remove(race)
                if parent is not None:
                    parent.blocker = None
                self._notify()
        if winner.error is not None:
            raise winner.error
        return race.branches.index(winner), winner.value

    def _add(self, call: Call, branch: _Branch | None) -> None:
        run = self.run
        call.branch = branch
        run.scheduler.add(call)
        call.wake = self._notify
        if branch is not None:
            branch.blocker = call
            self._notify()
        if run.failures and not (call.is_repeat or call.is_passed_over):
            in_root, caught = self._in_root(branch), run.being_caught()
            future = None if in_root else executors.current()
            for failure in list(run.failures.values()):
                job = self._jobs.get(failure)
                follows = in_root if job is None else job.future is future or (in_root and not job.holds_failure())
                if follows or failure in caught:
                    run.handle(failure)

    def _block(self, call: Call, branch: _Branch | None) -> None:
        """Returns when the call is done, or its function is to run."""
        scheduler = self.run.scheduler
        while not (call.done or call.running):
            if scheduler.flush is not None:
                scheduler.flush.exception()
            if (branch is not None and any(race.is_active() for race in self._races)) or not scheduler.advance():
                self._wait()

    def _execute(self, call: FunctionCall, branch: _Branch | None) -> None:
        run, token = self.run, inside.set(call)
        try:
            value = call.function()
        except Exception as error:
            if error is run.fatal:
                raise
            record = call.raised(error)
        else:
            record = call.returned(value)
        finally:
            inside.reset(token)
        with run.lock:
            sent = run.scheduler.record(call, record)
        sent.exception()
        with run.lock:
            run.scheduler.stopped(call, sent)
            self._notify()
            self._block(call, branch)

    def _decide(self, race: _Race, functions: Sequence[Callable[[], object]]) -> _Branch:
        for function in functions:
            branch = _Branch(race)
            arguments = (self._run_branch, branch, function)
            threading.Thread(target=copy_context().run, args=arguments, name="wharf-branch", daemon=True).start()
            race.branches.append(branch)
            while branch.is_active():
                self._wait()
            if race.winner is not None:
                break
        race.starting = False
        self._notify()
        while race.winner is None:
            self._wait()
        return cast("_Branch", race.winner)

    def _run_branch(self, branch: _Branch, function: Callable[[], object]) -> None:
        self._branches[threading.get_ident()] = branch
        current_branch.set(branch)
        raised = None
        try:
            branch.value = function()
        except BaseException as error:
            raised = error
        with self.run.lock:
            del self._branches[threading.get_ident()]
            branch.race.end(branch, raised)
            self._notify()
        _django_db.close_connections()

    def _abandon(self, race: _Race) -> None:
        for branch in race.threads:
            branch.lost = True
            if isinstance(branch.blocker, _Race):
                self._abandon(branch.blocker)
            elif branch.blocker is not None:
                self.run.abandon(branch.blocker, Abandoned())

    def _current_branch(self) -> _Branch | None:
        if (branch := self._branches.get(threading.get_ident())) is not None and branch.lost:
            raise Abandoned
        return branch

    def _in_root(self, branch: _Branch | None) -> bool:
        """A branch of `first` that gets a failure makes the next call or wins, so it can stand for its parent."""
        return self.run.delivery._in_root() if branch is None else branch.race.in_root

    def _wait(self) -> None:
        self._changed = self._changed or threading.Condition(self.run.lock)
        self._changed.wait()

    def _notify(self) -> None:
        if self._changed is not None:
            self._changed.notify_all()
