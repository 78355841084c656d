"""The state of one run of a handler: the names that it has used, its blocked calls, its failures, and how it ends.

A suspension or a fatal error is stored here as well as raised, so it decides the outcome whatever the handler catches.
"""

import logging
import re
import sys
import threading
from collections.abc import Sequence
from typing import NoReturn

from ... import _django_db, _encoding, _frames, proto
from ..._transport.node import MAX_MESSAGE_BYTES
from ...errors import Error, LeaseLost, ResourceExhausted
from .. import step_errors
from ..exceptions import PERMANENT_REASONS, Cancelled, PermanentFailure, Suspended
from ..reply import News, Reply
from .calls import MAX_NAME_BYTES, Call, Failure, contains, current_branch, inside, is_late
from .history import History
from .host import Host
from .journal import Journal

MAX_WAITS = 1000
MAX_CANCELLED_CALLS = 2048
"""Ends a replay whose loop catches `Cancelled`."""
MAX_REQUEST_BYTES = MAX_MESSAGE_BYTES - (16 << 10)
CAPACITY_SNOOZE_SECONDS = 60
MAX_CAUSE_CHARACTERS = 1024

Ending = (
    proto.SuspendPackageRequest
    | proto.ContinuePackageRequest
    | proto.ReleaseAndPauseRequest
    | proto.StartRollbackRequest
    | proto.Completion
)
"""A completion is that of a rollback, which replaces the handler's own outcome."""

log = logging.getLogger("wharf")
_NAME = re.compile(r"[^\x00-\x1f\x7f\ud800-\udfff]+")
_TYPES = {1: "a function", 2: "a sleep", 3: "a wait for a signal", 4: "a call", 6: "a wait for a message"}


class RunState:
    def __init__(self, delivery: Host) -> None:
        self.delivery = delivery
        self.lock = threading.RLock()
        self.history = History(delivery._message.steps)
        self.journal = Journal(self.history)
        self.blocked: dict[Call, int] = {}
        """The calls that are not done. Each has a sequence number, which breaks ties in the heaps."""
        self.failures: dict[str, Failure] = {}
        """The failures that the handler has neither handled nor repeated."""
        self.last_tries: dict[str, proto.Step | proto.StepRecord] = {}
        """The records of the functions that have failed in this run."""
        self.ending: Ending | None = None
        self.fatal: BaseException | None = None
        self.closed = self.has_progressed = False
        self.completes = False
        """Whether the handler has returned, and nothing else had ended the run."""
        self.was_cancelled = False
        """Whether a call has raised the `Cancelled` that the cluster recorded."""
        self.cancelled: dict[str, Call] = {}
        """The calls that have raised `Cancelled`, by name."""
        self._interrupted_calls = 0
        self._names: set[str] = set()

    @property
    def is_active(self) -> bool:
        return self.ending is None and self.fatal is None

    @property
    def is_due_for_rollback(self) -> bool:
        """Whether a cancellation has stopped the run. The cluster may not know of an undo, so the worker must act."""
        continues = isinstance(self.ending, proto.ContinuePackageRequest)
        is_cancelled = self.was_cancelled or ((continues or self.completes) and self.history.cancelling)
        return is_cancelled and self.journal.has_undos and self.history.rollback is None and self.fatal is None

    def claim(self, name: str, type: int, is_undo: bool = False) -> proto.Step | None:
        """Reserves a name for this run, and returns its recorded step. A late loser's call only blocks."""
        with self.lock:
            self.check_active()
            if inside.get() is not None:
                self.check_not_nested(f"step {name!r}")
            self.check_name(name, "step")
            if not is_undo and is_late():
                return None
            if not is_undo:
                self.check_no_transaction(f"step {name!r}")
            if self.was_cancelled and self.is_due_for_rollback and not is_undo:
                self.start_rollback("")
                raise Suspended
            # A loop can call a step again that the rollback has interrupted.
            if name in self._names and (is_undo or not self._interrupted_calls):
                self.fail("STEP_REPEATED", f"step {name!r} is used twice in one run; in a loop, number the names")
            self._names.add(name)
            if (step := self.history.claim(name)) is not None and step.type != type:
                was = _TYPES.get(step.type, "another type")
                self.fail("STEP_CONFLICT", f"step {name!r} was recorded as {was} and is now {_TYPES[type]}; rename it")
            return step

    def is_claimed(self, name: str) -> bool:
        return name in self._names

    def reopen(self, name: str) -> bool:
        """Frees the name of a function that has just failed. Returns whether there is one."""
        with self.lock:
            if (failure := self.failures.get(name)) is None or not failure.of_function or is_late():
                return False
            del self.failures[name]
            self._names.remove(name)
            failure.was_repeated = True
            return True

    def check_active(self) -> None:
        if self.fatal is None and (self.ending is not None or (self.closed and not self.delivery._in_root())):
            raise Suspended  # Only middleware continues after the handler, in the root.
        if self.delivery._cancel_reason is not None:
            self.halt_cancelled()
        if self.fatal is not None:
            raise self.fatal

    def check_not_nested(self, subject: str) -> None:
        if (outer := inside.get()) is not None and outer.history is self.history:
            self.fail("STEP_NESTED", f"{subject} is inside step {outer.name!r}, which a later run skips; move it out")

    def check_no_transaction(self, subject: str) -> None:
        """A rollback of the transaction would undo work that the cluster has recorded as done.

        A handler that is only replayed for its undos records nothing.
        """
        if self.history.rollback is None and _django_db.is_in_transaction():
            problem = "is inside a database transaction, whose rollback cannot undo what the cluster has recorded"
            remedy = "call it outside `atomic` and with autocommit on, or open the transaction inside a step"
            self.fail("STEP_INVALID", f"{subject} {problem}; {remedy}")

    def check_name(self, name: object, what: str) -> None:
        if not (isinstance(name, str) and _NAME.fullmatch(name) and len(name.encode()) <= MAX_NAME_BYTES):
            rule = f"text of 1 to {MAX_NAME_BYTES} bytes without control characters"
            self.fail("STEP_INVALID", f"the name of a {what} must be {rule}, not {name!r}")

    def resume(self, call: Call, interrupt: BaseException | None = None) -> None:
        """Lets the call's branch continue. With `interrupt`, the call raises that in place of its outcome."""
        if not call.done:
            del self.blocked[call]
            call.done, call.interrupt = True, interrupt
            if call.wake is not None:
                call.wake()

    def abandon(self, call: Call, interrupt: BaseException | None = None) -> None:
        """Ends a call whose outcome nothing awaits any more, such as that of a branch that lost a race."""
        if not call.done:
            self.journal.enqueue(call.abandonment())
            self.resume(call, interrupt)

    def _interrupt(self, error: BaseException | None) -> None:
        """Unwinds all branches, by default with `Suspended`."""
        for call in list(self.blocked):
            self.resume(call, Suspended() if error is None else error)

    def interrupt_for_rollback(self, call: Call) -> None:
        """Resumes a call that has no outcome while the undos are collected."""
        self._interrupted_calls += 1
        self.cancelled.setdefault(call.name, call)
        self.resume(call, call.cancellation() if self._interrupted_calls <= MAX_CANCELLED_CALLS else Suspended())

    def report(self, call: Call, error: Exception, records: Sequence[proto.StepRecord], of_function: bool) -> Exception:
        """Notes the error that a call gives to the handler, and returns it."""
        call.failure = Failure(call.name, error, records, of_function)
        if isinstance(error, Cancelled):
            self.was_cancelled |= self.history.has_cancellation
            self.cancelled.setdefault(call.name, call)
        return error

    def is_open(self, failure: Failure) -> bool:
        return self.failures.get(failure.name) is failure

    def being_caught(self) -> list[Failure]:
        """The failures whose `except` or `finally` block the caller is in."""
        error = sys.exc_info()[1]
        return [] if error is None else [each for each in list(self.failures.values()) if contains(error, each.error)]

    def handle(self, failure: Failure) -> None:
        """Makes a failure final, before the next function starts."""
        if self.is_open(failure):
            del self.failures[failure.name]
            self.journal.enqueue(failure.records, failure.error)

    def final(self, error: Exception) -> Exception:
        """Notes an error that every later run would raise too."""
        self.journal.final_errors.append(error)
        return error

    def final_code(self, error: BaseException) -> str | None:
        """Returns the failure code if the handler's exception is such an error."""
        return next((step_errors.code_of(each) for each in self.journal.final_errors if contains(error, each)), None)

    def send(self, records: Sequence[proto.StepRecord]) -> Reply:
        """Commits records in one request. Pass the result to `confirm`."""
        delivery = self.delivery
        if delivery._has_failed:  # A step with an order would earn attempts.
            for record in records:
                record.order = 0
        try:
            if delivery._cancel_reason is not None:  # The function may have stopped early, while the lease lives on.
                raise self._lease_lost()
            if len(records) == 1:
                sent = delivery._store(_frames.RECORD, delivery.fence, records[0].SerializeToString())
            else:
                body = proto.RecordStepsRequest(records=records).SerializeToString()
                sent = delivery._store(_frames.RECORDS, delivery.fence, body)
            self.has_progressed |= any(map(self._may_complete, records))
            return sent
        except Exception as error:
            return Reply().resolve(error)

    def _may_complete(self, record: proto.StepRecord) -> bool:
        if record.status:
            return record.status == proto.Step.COMPLETED
        return not record.observation.undo and record.name not in self.history.steps

    def confirm(self, name: str, sent: Reply) -> None:
        """Ends the run if a record was refused. The handler must not mistake that for a failure of the step."""
        try:
            if isinstance(news := sent.result(), News):
                self.history.news = news
                self.history.cancelling |= news.cancelling
            else:
                self.history.news = None
        except Exception as error:
            if isinstance(error, Error) and error.reason in PERMANENT_REASONS:
                self.halt(PermanentFailure(f"step {name!r} cannot be recorded: {error.message}", code=error.reason))
            # Without a reason, the error is not the cluster's: gRPC uses the same code for a message that is too large.
            elif not (isinstance(error, ResourceExhausted) and error.reason):
                self.halt(error)
            elif self.is_active or isinstance(self.ending, proto.StartRollbackRequest):
                # This spends no attempt, and gives the slot to packages that can free capacity.
                details = (self.delivery.queue, self.delivery.id, name, CAPACITY_SNOOZE_SECONDS, error)
                log.warning("package %s/%s: step %r cannot be recorded; snoozing for %ds: %s", *details)
                self.end(proto.SuspendPackageRequest(snooze={"seconds": CAPACITY_SNOOZE_SECONDS}))

    def fail(self, code: str, message: str) -> NoReturn:
        """Fails the package permanently."""
        raise self.halt(PermanentFailure(message, code=code))

    def halt(self, error: BaseException) -> BaseException:
        """Fails the attempt. Returns the first error that has done so."""
        with self.lock:
            if self.fatal is None:
                self.fatal = error
            self._interrupt(self.fatal)
            return self.fatal

    def halt_cancelled(self) -> None:
        self.halt(self._lease_lost())

    def suspend(self, calls: Sequence[Call]) -> None:
        """The next run starts the waits that do not fit into this request."""
        waits: list[tuple[proto.Wait, int]] = []
        for number, call in enumerate(calls, 1):
            own = call.waits or [proto.Wait(name=call.name, resume=True)]
            waits += [(wait, number if len(own) > 1 else 0) for wait in own]
        request, size = proto.SuspendPackageRequest(wake_on_any=True, no_progress=self.delivery._has_failed), 0
        for wait, group in sorted(waits, key=lambda each: each[0].HasField("child"))[:MAX_WAITS]:
            if (size := size + wait.ByteSize()) <= MAX_REQUEST_BYTES:
                wait.group = group
                request.waits.append(wait)
        self.end(request)

    def leave(self, request: Ending) -> NoReturn:
        """Snoozes, pauses or continues. A step that has just failed stays unfinished, so the next run repeats it.

        In a rollback, only an undo can do that. Any other caller is only unwound, and so is the loser of a race.
        """
        with self.lock:
            self.check_active()
            has_lost = (branch := current_branch.get()) is not None and branch.is_passed_over()
            if inside.get() is not None or (self.history.rollback is None and not has_lost):
                self.end(request)
        raise Suspended

    def start_rollback(self, cause: str) -> None:
        if not isinstance(self.ending, proto.StartRollbackRequest):
            self.end(proto.StartRollbackRequest(cause=cause[:MAX_CAUSE_CHARACTERS].encode(errors="replace").decode()))

    def continue_as(self, payload: object) -> NoReturn:
        self.check_active()
        self.check_not_nested("continue_as")
        if self.history.rollback is not None:
            raise Suspended
        if self.delivery._children:
            self.fail("STEP_INVALID", "continue_as would discard the children of add_child; submit them in a step")
        self.check_no_transaction("continue_as")
        request = proto.ContinuePackageRequest(read_signals=sorted(self.history.read_signals))
        try:
            request.payload, request.content_type = _encoding.encode(payload)
        except (TypeError, ValueError, RecursionError) as error:
            self.fail("STEP_INVALID", f"the payload of continue_as is not bytes, text or JSON: {error}")
        if (size := request.ByteSize()) > MAX_REQUEST_BYTES:
            limit = f"the limit is {MAX_REQUEST_BYTES:,}"
            self.fail("STEP_LIMIT", f"the payload of continue_as has {size:,} bytes; {limit}")
        self.leave(request)

    @property
    def is_waiting(self) -> bool:
        return isinstance(self.ending, proto.SuspendPackageRequest) and bool(self.ending.waits)

    def end(self, request: Ending) -> None:
        with self.lock:
            self.ending = request
            self._interrupt(None)

    def _lease_lost(self) -> LeaseLost:
        return LeaseLost(f"the attempt was cancelled: {self.delivery._cancel_reason}")
