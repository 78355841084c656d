"""The steps whose functions the worker runs."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from ... import _encoding, proto
from .. import results, step_errors
from ..exceptions import CANCEL_REQUESTED, MAX_RETRY_DELAY, PermanentFailure, RollBack, pause_request, retry_delay
from .calls import Call
from .history import Arrival
from .state import RunState

MAX_VALUE_BYTES = 2 << 20
ANNOTATED_JSON = f"{_encoding.JSON}; annotated=true"
"""The content type of a result that its function's annotation restores. Other readers see JSON."""
_MAX_DOUBLINGS = 64
_RUN, _PENDING, _COMPLETED, _FAILED = proto.Step.RUN, proto.Step.PENDING, proto.Step.COMPLETED, proto.Step.FAILED


@dataclass(frozen=True)
class RetryPolicy:
    max_attempts: int
    backoff: float
    max_backoff: float

    def delay(self, attempts: int, error: Exception) -> timedelta | None:
        """Returns None if this failure is the last."""
        if attempts >= self.max_attempts or isinstance(error, PermanentFailure | RollBack):
            return None
        if (wanted := retry_delay(error)) is not None:
            return wanted
        doubled = min(self.backoff * 2 ** min(attempts - 1, _MAX_DOUBLINGS), self.max_backoff)
        return timedelta(seconds=min(doubled, MAX_RETRY_DELAY.total_seconds()))


class FunctionCall(Call):
    pause: float | None = None
    """Set if an earlier run cancelled the function after this many seconds, and went on without it."""
    has_run = False
    _outcome: proto.Step | proto.StepRecord | None = None
    _arrival: Arrival | None = None
    _error: Exception | None = None
    _attempts = 0

    def __init__(self, run: RunState, name: str, function: Callable[[], object], policy: RetryPolicy | None) -> None:
        self.run, self.history = run, run.history
        self.name, self.function, self._policy = name, function, policy
        self.is_repeat = run.reopen(name) if run.failures else False
        step = run.claim(name, _RUN)
        if step is not None and step.status != _PENDING:
            self._load_finished(step)
        elif (last := run.last_tries.get(name, None if step is None or step.undo else step)) is not None:
            self._load_pending(last)
        else:
            self.startable = True

    def _load_finished(self, step: proto.Step) -> None:
        self._outcome, self.order, self.needs_order = step, step.order, step.status == _FAILED
        self.won_races = step.won_races
        if step.status == _FAILED and step.error_code == CANCEL_REQUESTED:
            self._error = self.cancellation()
        elif step.status == _FAILED:
            self._error = step_errors.restore(step)
        if isinstance(self._error, step_errors.StepCancelled) and self.run.delivery._is_async:
            self.pause, self.order, self.startable = self._error.seconds, 0, True
        elif not self.order:
            self._arrival = self.history.arrival(step)

    def _load_pending(self, last: proto.Step | proto.StepRecord) -> None:
        self._attempts = last.attempts
        if last.order and not self.is_repeat:
            self._outcome, self.order = last, last.order
        elif self._is_exhausted():
            self._outcome, self._arrival, self.needs_order = last, Arrival(False, 0, 0), True
        else:
            self.startable = not (last.HasField("due_time" if isinstance(last, proto.Step) else "backoff"))

    def _is_exhausted(self) -> bool:
        return self._policy is not None and self._attempts >= self._policy.max_attempts

    def returned(self, value: object) -> proto.StepRecord:
        name, fail = self.name, self.run.fail
        try:
            data, content_type = self._encode(value)
        except (TypeError, ValueError, RecursionError) as error:
            self._check_finished(value)
            fail("STEP_INVALID", f"the result of step {name!r} is not bytes, text or JSON: {error}")
        if len(data) > MAX_VALUE_BYTES:
            limit = f"the limit for all steps is {MAX_VALUE_BYTES:,}"
            fail("STEP_LIMIT", f"the result of step {name!r} has {len(data):,} bytes; {limit}")
        record = self._outcome = proto.StepRecord(name=name, status=_COMPLETED, value=data, content_type=content_type)
        if self._attempts:
            record.attempts = self._attempts
        self.has_run = True
        return record

    def _check_finished(self, value: object) -> None:
        if problem := results.unfinished(value):
            self.run.fail("STEP_INVALID", f"step {self.name!r} {problem}")

    def _encode(self, value: object) -> tuple[bytes, str]:
        try:
            return _encoding.encode(value)
        except TypeError, ValueError:
            if (codec := self.run.delivery._result_codec) is None:
                raise
        return codec(self.name, self.function).dump(value), ANNOTATED_JSON

    def _decode(self, data: bytes, content_type: str) -> object:
        plain = _encoding.decode(data, content_type)
        if content_type != ANNOTATED_JSON or (codec := self.run.delivery._result_codec) is None:
            return plain
        try:
            return codec(self.name, self.function).load(plain, data)
        except (TypeError, ValueError) as error:
            self.run.fail("STEP_INVALID", f"the result of step {self.name!r} does not fit its annotation: {error}")

    def raised(self, error: Exception) -> proto.StepRecord:
        if (request := pause_request(error)) is not None:
            self.run.leave(request)
        record = self.run.last_tries[self.name] = step_errors.record(self.name, _PENDING, error)
        if self._policy is not None:
            record.attempts = self._attempts = self._attempts + 1
            delay, retry = self._policy.delay(self._attempts, error), self.run.delivery._retry
            if delay is not None and not (retry and retry.forbids(error)):
                record.backoff.FromTimedelta(delay)
                return record
        self._outcome, self._error, self.has_run = record, error, True
        return record

    def cancelled(self, seconds: float) -> None:
        """Counts as a failure, because a local timer that has cancelled the step might not do so in a later run."""
        if not self.has_run:
            error = step_errors.StepCancelled(self.name, seconds)
            records = [step_errors.record(self.name, _FAILED, error)] if self._outcome is None else []
            self.run.report(self, error, records, of_function=True)

    def arrival(self) -> Arrival | None:
        return self._arrival

    def observe(self) -> list[proto.StepRecord]:
        assert self._outcome is not None
        return [
            self._restated(_PENDING) if self._outcome.status == _PENDING else self._observation(self.name, seen=True)
        ]

    def result(self) -> Any:
        outcome = self._outcome
        assert outcome is not None
        if outcome.status == _COMPLETED:
            return self._decode(outcome.value, outcome.content_type)
        error = step_errors.restore(outcome) if self._error is None else self._error
        if outcome.status == _FAILED or self._is_exhausted():
            self.run.final(error)
        records = [self._restated(_FAILED)] if outcome.status == _PENDING else []
        raise self.run.report(self, error, records, of_function=True)

    def _restated(self, status: int) -> proto.StepRecord:
        kept = {
            key: getattr(self._outcome, key) for key in ("value", "content_type", "error", "error_code", "attempts")
        }
        return proto.StepRecord(name=self.name, status=status, order=self.order, **kept)
