"""The server's part in durable steps, for handlers that a test calls directly."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from . import _encoding, proto
from ._api.messages import new_id
from ._worker import step_errors
from ._worker.exceptions import PermanentFailure
from ._worker.waits import MAX_STEPS


class OfflineSteps:
    def __init__(self, steps: Mapping[str, object], signals: Mapping[str, object], calls: Mapping[str, object]) -> None:
        self.children: list[proto.NewPackage] = []
        self._steps = {name: _finished(name, proto.Step.RUN, value) for name, value in steps.items()}
        self._signals = [_finished(name, proto.Step.SIGNAL, value) for name, value in signals.items()]
        self._calls = calls

    def entries(self) -> list[proto.Step]:
        return [*self._signals, *self._steps.values()]

    def values(self) -> dict[str, Any]:
        completed = [step for step in self._steps.values() if step.status == proto.Step.COMPLETED]
        return {step.name: _encoding.decode(step.value, step.content_type) for step in completed}

    def record(self, record: proto.StepRecord) -> None:
        self._add(_to_step(record, proto.Step.RUN))

    def finish(self, waits: Iterable[proto.Wait]) -> list[str]:
        """Returns the names of the waits that cannot finish."""
        unfinished = []
        for wait in waits:
            if (step := self._outcome(wait)) is None:
                unfinished.append(wait.name)
            else:
                self._add(step)
        return unfinished

    def _add(self, step: proto.Step) -> None:
        """The limit also ends a handler that sleeps in an endless loop."""
        self._steps[step.name] = step
        if len(self._steps) + len(self._signals) > MAX_STEPS:
            raise PermanentFailure(f"step {step.name!r} exceeds the limit of {MAX_STEPS:,} steps", code="STEP_LIMIT")

    def _outcome(self, wait: proto.Wait) -> proto.Step | None:
        if wait.HasField("signal"):
            return _finished(wait.name, proto.Step.WAIT, TimeoutError()) if wait.HasField("timeout") else None
        if not wait.HasField("child"):
            return _finished(wait.name, proto.Step.SLEEP, None)
        wait.child.id = wait.child.id or new_id()
        self.children.append(wait.child)
        if wait.name not in self._calls:
            return None
        step = _finished(wait.name, proto.Step.CALL, self._calls[wait.name])
        step.child.queue, step.child.id = wait.child.queue, wait.child.id
        return step


def _finished(name: str, type: int, outcome: object) -> proto.Step:
    if isinstance(outcome, Exception):
        return _to_step(step_errors.failed(name, outcome), type)
    value, content_type = _encoding.encode(outcome)
    return proto.Step(name=name, type=type, status=proto.Step.COMPLETED, value=value, content_type=content_type)


def _to_step(record: proto.StepRecord, type: int) -> proto.Step:
    return proto.Step(type=type, **{field.name: value for field, value in record.ListFields()})
