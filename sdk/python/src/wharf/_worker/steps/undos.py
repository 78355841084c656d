"""The undos that a handler registers, and the rollback that runs them. docs/adr/0040 has the design.

Only the names of undos are stored. A delivery in a rollback therefore first *collects* their functions: the handler
runs from the top, and gets its recorded outcomes, but every other call raises `Cancelled`. Once it has ended,
`Undos.roll_back` runs them, newest first.
"""

import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context

from ... import proto
from .. import capture, step_errors
from ..exceptions import PermanentFailure, pause_request, rollback_cause
from ..reply import Reply
from .calls import Call, current_branch, inside
from .functions import FunctionCall, RetryPolicy
from .scheduler import Scheduler
from .state import RunState

MAX_UNDOS = 8192
MAX_LOGGED_NAMES = 10

log = logging.getLogger("wharf")


class Undo(FunctionCall):
    """Runs outside the scheduler, because nothing is concurrent with it."""

    record: proto.StepRecord | None = None

    def __init__(
        self, run: RunState, name: str, own_name: str, function: Callable[[], object], policy: RetryPolicy | None
    ) -> None:
        self.run, self.history, self.function, self._policy = run, run.history, function, policy
        self.given_name, self.own_name = name, own_name
        """They differ if the loser of a race has registered it late."""
        self.context = copy_context()
        self.bind(own_name, run.claim(own_name, proto.Step.RUN, is_undo=True))

    def bind(self, name: str, stored: proto.Step | None) -> None:
        self.name, self.stored = name, stored or proto.Step()
        self._attempts = self.stored.attempts if self.stored.undo else 0

    def execute(self) -> None:
        """Call this or `execute_async` in `context`."""
        with self._executing():
            self.record = self.returned(self.function())

    async def execute_async(self) -> None:
        capture.claim_task()
        with self._executing():
            value = self.function()
            self.record = self.returned(await value if inspect.isawaitable(value) else value)

    def returned(self, value: object) -> proto.StepRecord:
        """Discards the value, unless it holds work that has not been done or a failure."""
        self._check_finished(value)
        return super().returned(None)

    def perform(self) -> Iterator[Reply | Undo]:
        """Yields itself to be executed, and the reply to wait for. Unless it completes, it ends the run."""
        run, stored = self.run, self.stored
        if stored.undo and stored.status == proto.Step.FAILED:  # A test has given this outcome.
            run.halt(step_errors.restore(stored))
            return
        if run.delivery._cancel_reason is None and (outage := run.delivery._outage()) is not None:
            yield outage
        if run.delivery._cancel_reason is not None:
            run.halt_cancelled()
            return
        if not (stored.undo and stored.HasField("due_time")):
            yield self
            if (record := self.record) is None or not run.is_active:
                return
            if record.status == proto.Step.COMPLETED:
                record.order = run.history.next_order()
            yield (sent := run.send((*run.journal.take_unsent(), record)))
            run.confirm(self.name, sent)
        if run.is_active and self._error is not None:
            run.halt(run.final(self._error) if self._is_exhausted() else self._error)
        elif run.is_active and not self.has_run:
            run.suspend([self])

    @contextmanager
    def _executing(self) -> Iterator[None]:
        inside.set(self)
        try:
            try:
                yield
            except Exception as error:
                self.record = self.raised(error)
        except BaseException as error:
            if self.run.ending is None:
                self.run.halt(error)


class Undos:
    def __init__(self, run: RunState, scheduler: Scheduler) -> None:
        self._run, self._scheduler = run, scheduler
        self._registered: list[Undo] = []
        self._borrowed: dict[str, Undo] = {}
        """By name, the late undos that have taken a stored one for their own."""
        self._count = len(run.history.undos)
        self.is_collecting = run.history.rollback is not None
        self._early_failure: Exception | None = None

    def register(self, name: str, function: Callable[[], object], policy: RetryPolicy | None) -> None:
        """A late undo may be stored under its plain name, if an earlier run has reached it before the loss.

        It therefore borrows such a record, until an undo that is not late asks for the same name.
        """
        run, steps = self._run, self._run.history.steps
        with run.lock:
            run.check_active()
            run.check_name(name, "step")
            undo = Undo(run, name, self._own_name(name), function, policy)
            is_free = name in steps and steps[name].undo and not run.is_claimed(name) and name not in self._borrowed
            if is_free and not undo.stored.undo:
                self._borrowed[name] = undo
                undo.bind(name, steps[name])
            elif undo.name in self._borrowed:
                borrower = self._borrowed.pop(undo.name)
                borrower.bind(borrower.own_name, None)
                self._store(borrower)
            self._store(undo)
            self._registered.append(undo)
            run.journal.has_undos = True

    def key_name(self, name: str) -> str:
        """The name from which the caller's idempotency key is derived. That of a recorded step never changes."""
        if isinstance(undo := inside.get(), Undo):
            return undo.own_name if name == undo.given_name else name
        history = self._run.history
        is_step = name in history.steps and not history.steps[name].undo
        return name if history.rollback is None or is_step else self._own_name(name)

    def _own_name(self, name: str) -> str:
        """A retry can decide a race again, so an undo that was stored late need not be late in this run."""
        if (branch := current_branch.get()) is None:
            return name
        late_name = branch.late_name(name)
        return late_name if branch.is_late() or late_name in self._run.history.steps else name

    def _store(self, undo: Undo) -> None:
        if not undo.stored.undo:
            self._count_new(undo.name)
            self._run.journal.unsent.append(proto.StepRecord(name=undo.name, observation={"undo": True}))

    def _count_new(self, name: str) -> None:
        """In a rollback, the limit only ends the replay, so that the earlier undos run."""
        if self._count >= MAX_UNDOS:
            problem = f"undo {name!r} exceeds the limit of {MAX_UNDOS:,} undos"
            if not self.is_collecting:
                self._run.fail("STEP_LIMIT", f"{problem}; undo several effects with one")
            self._warn(f"{problem}, so the rollback skips it")
            raise PermanentFailure(problem, code="STEP_LIMIT")
        self._count += 1

    def note_ending(self, error: BaseException | None) -> None:
        """An error that no `Cancelled` can have caused may be temporary, so it does not show that an undo is gone."""
        if isinstance(error, Exception) and rollback_cause(error) is None and pause_request(error) is None:
            self._early_failure = None if self._run.cancelled else error

    def missing(self) -> list[str]:
        """The stored undos that have neither run nor been registered again."""
        known = {undo.name for undo in self._registered}
        stored = self._run.history.undos
        return [step.name for step in stored if step.status != proto.Step.COMPLETED and step.name not in known]

    def roll_back(self, error: BaseException | None) -> Iterator[Reply | Undo]:
        """Runs the undos after the handler has ended with `error`. Yields what to execute or wait for."""
        run, self.is_collecting = self._run, False
        if run.is_active and (missing := self.missing()):
            run.halt(self._early_failure or self._missing_failure(missing[0], error))
        if run.is_active:  # An undo that is not stored could be skipped by a later run.
            yield from self._scheduler.commit()
        for undo in self._registered[::-1]:
            if run.is_active and undo.stored.status != proto.Step.COMPLETED:
                yield from undo.perform()
        if run.is_active:
            self._log_skipped()
            run.end(proto.Completion())

    def _unrecorded(self) -> list[Call]:
        """The cancelled calls that no earlier run has started."""
        return [call for name, call in self._run.cancelled.items() if name not in self._run.history.steps]

    def _missing_failure(self, undo: str, error: BaseException | None) -> PermanentFailure:
        ended = "returned" if error is None else f"raised {type(error).__name__}"
        advice = "restore it, or remove a step that was added before it, and retry"
        if added := next(iter(self._unrecorded()), None):
            ended = f"was cancelled at step {added.name!r}, which has no record,"
            advice = "remove that step if a deploy has added it, or else restore the undo, and retry"
        message = f"the handler {ended} before it registered undo {undo!r} again; {advice}"
        failure = PermanentFailure(message, code="UNDO_MISSING")
        failure.__cause__ = error
        return failure

    def _log_skipped(self) -> None:
        """A rollback normally interrupts some calls. Those that follow them are probably meant to clean up."""
        if names := [call.name for call in self._unrecorded() if call.follows_cancellation]:
            listed = ", ".join(map(repr, names[:MAX_LOGGED_NAMES])) + ", ..." * (len(names) > MAX_LOGGED_NAMES)
            self._warn(f"the rollback skipped {listed}; to clean up in a rollback, use undo")

    def _warn(self, message: str) -> None:
        log.warning("package %s/%s: %s", self._run.delivery.queue, self._run.delivery.id, message)
