"""The steps that the cluster finishes: sleeps, signals, messages and children."""

from collections.abc import Iterable, Mapping
from typing import Any

from ... import _encoding, _tracing, proto
from ..._api.messages import build, fill_package
from ..._convert import Duration, seconds
from ...errors import UsageError
from ...types import NewPackage, PackageOptions
from ..exceptions import CANCEL_REQUESTED, Cancelled, ChildFailed, ChildTimeout, MessageTimeout, SignalTimeout
from .calls import Call
from .history import Arrival
from .state import MAX_REQUEST_BYTES, RunState

MAX_STEPS = 2048


def length(duration: Duration) -> float:
    """A duration that has been computed from a past time counts as zero."""
    return max(float(seconds(duration, "duration")), 0)


def _wait(name: str, timeout: Duration | None, **target: object) -> proto.Wait:
    return build(proto.Wait, name=name, timeout=None if timeout is None else length(timeout), **target)


class _Wait(Call):
    """A call that has an outcome once all of its steps have finished. Only `call_all` has several."""

    def __init__(self, run: RunState, names: list[str], type: int) -> None:
        self.run, self.history, self.name = run, run.history, names[0]
        recorded = [step for name in names if (step := run.claim(name, type)) is not None]
        self._pending = [step for step in recorded if step.status == proto.Step.PENDING]
        self._finished = [step for step in recorded if step.status != proto.Step.PENDING]
        self._failed = [step for step in recorded if step.status == proto.Step.FAILED]
        self._has_finished = len(self._finished) == len(names)
        for step in recorded:
            self.won_races |= step.won_races
        if self._has_finished:
            self.order, self.needs_order = max(step.order for step in recorded), bool(self._failed)

    def arrival(self) -> Arrival | None:
        return max(map(self.history.arrival, self._finished)) if self._has_finished else None

    def observe(self) -> list[proto.StepRecord]:
        return [self._observation(step.name, seen=True) for step in self._failed or self._finished[-1:]]

    def _arrival_in_time(self, entry: proto.Step) -> Arrival | None:
        """A rollback reads no further signal or message."""
        arrival = self.history.arrival(entry)
        if self._has_finished:
            return arrival
        late = any(step.HasField("due_time") and arrival.time > step.due_time.ToNanoseconds() for step in self._pending)
        return None if late or self.history.rollback else arrival._replace(is_unawaited=not self._pending)

    def _check_cancellation(self) -> None:
        if any(step.error_code == CANCEL_REQUESTED for step in self._failed):
            raise self._fail(self.cancellation())

    def _fail(self, error: Exception) -> Exception:
        records = [self._observation(step.name, handled=True) for step in self._failed if not step.handled]
        return self.run.report(self, self.run.final(error), records, of_function=False)


class Sleep(_Wait):
    def __init__(self, run: RunState, name: str, **target: object) -> None:
        super().__init__(run, [name], proto.Step.SLEEP)
        if not self._has_finished:
            self.waits = [_wait(name, None, **target)]

    def result(self) -> None:
        self._check_cancellation()


class Signal(_Wait):
    def __init__(self, run: RunState, signal: str, timeout: Duration | None, name: str | None) -> None:
        super().__init__(run, [signal if name is None else name], proto.Step.WAIT)
        run.check_name(signal, "signal")
        self._signal = self._finished[0].signal if self._has_finished else signal
        if not self._has_finished:
            self.waits = [_wait(self.name, timeout, signal=signal)]
            self.needs_order = bool(self._pending)  # Its timer could otherwise still fail the step.

    def arrival(self) -> Arrival | None:
        entry = self.history.signals.get(self._signal)
        return super().arrival() if entry is None or self._failed else self._arrival_in_time(entry)

    def observe(self) -> list[proto.StepRecord]:
        return super().observe() if self._has_finished else [self._observation(self.name, signal=self._signal)]

    def unrecorded(self) -> list[proto.StepRecord]:
        return [] if self._has_finished else self.observe()

    def has_news(self) -> bool:
        history = self.history
        return history.news is not None and self._signal in history.news.signals and self._signal not in history.signals

    def result(self) -> Any:
        self._check_cancellation()
        if self._failed:
            raise self._fail(SignalTimeout(f"signal {self._signal!r} did not arrive in time", signal=self._signal))
        self.history.read_signals.add(self._signal)
        entry = self.history.signals[self._signal]
        return _encoding.decode(entry.value, entry.content_type)


class Receive(_Wait):
    def __init__(self, run: RunState, name: str, message: str, timeout: Duration | None) -> None:
        super().__init__(run, [name], proto.Step.RECEIVE)
        run.check_name(message, "message")
        self._message = message
        if not self._has_finished:
            self.waits = [_wait(name, timeout, message=message)]
            self.needs_order = self.takes_message = True

    def arrival(self) -> Arrival | None:
        if self._has_finished:
            return super().arrival()
        unread = self.history.messages.get(self._message)
        return self._arrival_in_time(unread[0]) if unread and not self.history.cancelling else None

    def observe(self) -> list[proto.StepRecord]:
        if self._has_finished:
            return super().observe()
        self._finished = [self.history.messages[self._message].popleft()]
        return [self._observation(self.name, message=self._message)]

    def has_news(self) -> bool:
        history = self.history
        is_reported = history.news is not None and self._message in history.news.messages
        return is_reported and not (self._finished or history.messages.get(self._message))

    def result(self) -> Any:
        self._check_cancellation()
        if self._failed:
            raise self._fail(MessageTimeout(f"no message {self._message!r} arrived in time", name=self._message))
        return _encoding.decode(self._finished[0].value, self._finished[0].content_type)


class Children(_Wait):
    def __init__(
        self, run: RunState, packages: Mapping[str, NewPackage], timeout: Duration | None, return_exceptions: bool
    ) -> None:
        super().__init__(run, list(packages), proto.Step.CALL)
        if len(packages) > MAX_STEPS:
            run.fail("STEP_LIMIT", f"{len(packages):,} children exceed the limit of {MAX_STEPS:,} steps; use a batch")
        self._packages, self._return_exceptions = packages, return_exceptions
        self.has_child_results = len(self._finished) > len(self._failed)
        finished = {step.name for step in self._finished}
        self.waits = [self._start(name, each, timeout) for name, each in packages.items() if name not in finished]

    def abandonment(self) -> list[proto.StepRecord]:
        return [self._observation(step.name, abandoned=True) for step in (*self._pending, *self._failed)]

    def cancellation(self, reason: str = "") -> Cancelled:
        error = super().cancellation(reason)
        completed = {step.name: step for step in self._finished if step.status == proto.Step.COMPLETED}
        error.results = [self._result(completed[name]) if name in completed else None for name in self._packages]
        return error

    def result(self) -> list[Any]:
        self._check_cancellation()
        results = [self._result(step) for step in self._finished]
        if self._failed:
            error = next(each for each in results if isinstance(each, ChildFailed))
            self._fail(error)
            if not self._return_exceptions:
                error.results = [None if isinstance(each, ChildFailed) else each for each in results]
                raise error
        return results

    def _start(self, name: str, package: NewPackage, timeout: Duration | None) -> proto.Wait:
        if not isinstance(package, NewPackage):
            raise UsageError(
                f"a {type(package).__name__} is not a package; use wharf.NewPackage(...) or task.package(...)"
            )
        wait, package = _wait(name, timeout), package._as_child()
        try:
            fill_package(wait.child, package.queue, package.payload, package.options, _tracing.current_labels())
        except (TypeError, ValueError, RecursionError) as error:
            self.run.fail("STEP_INVALID", f"the child of step {name!r} is invalid: {error}")
        if (size := wait.ByteSize()) > MAX_REQUEST_BYTES:
            limit = f"the limit is {MAX_REQUEST_BYTES:,}"
            self.run.fail("STEP_LIMIT", f"the child of step {name!r} has {size:,} bytes; {limit}")
        return wait

    def _result(self, step: proto.Step) -> Any:
        if step.status == proto.Step.COMPLETED:
            return self._packages[step.name]._decode_result(step.value, step.content_type)
        if step.error_code == "STEP_LIMIT":
            self.run.fail("STEP_LIMIT", f"the result of step {step.name!r} cannot be recorded: {step.error}")
        cls = ChildTimeout if step.error_code == "CHILD_TIMEOUT" else ChildFailed
        return self.run.final(cls(step.error, queue=step.child.queue, id=step.child.id, child_code=step.child_code))


def call(
    run: RunState,
    name: str,
    target: str | NewPackage,
    payload: object,
    timeout: Duration | None,
    options: PackageOptions,
) -> Children:
    if isinstance(target, str):
        target = NewPackage(target, payload, **options)
    elif isinstance(target, NewPackage) and (payload is not None or options):
        raise UsageError("call takes either a package, or a queue with a payload and options")
    return Children(run, {name: target}, timeout, return_exceptions=False)


def call_all(
    run: RunState, name: str, packages: Iterable[NewPackage], timeout: Duration | None, return_exceptions: bool
) -> Children | None:
    """Returns None if there is nothing to wait for."""
    run.check_name(name, "step")
    named = {f"{name}/{index}": each for index, each in enumerate(packages)}
    return Children(run, named, timeout, return_exceptions) if named else None
