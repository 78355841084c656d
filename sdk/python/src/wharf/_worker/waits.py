"""The steps that the cluster finishes. Each function returns what is still to be waited for, or else the outcome."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from .. import _encoding, _tracing, proto
from .._api.messages import build, fill_package
from .._convert import Duration, seconds
from ..errors import UsageError
from ..types import NewPackage, PackageOptions
from .exceptions import ChildFailed, SignalTimeout
from .steps import MAX_SUSPENSION_BYTES, Run

MAX_STEPS = 2048

Waiting = tuple[list[proto.Wait], Any]


def length(duration: Duration) -> float:
    """A duration that has been computed from a past time counts as zero."""
    if not isinstance(value := seconds(duration), (int, float)):
        raise UsageError(f"{duration!r} is not a duration; use a number of seconds or a timedelta")
    return max(value, 0)


def sleep(run: Run, name: str, duration: Duration) -> Waiting:
    return _timer(run, name, sleep=length(duration))


def sleep_until(run: Run, name: str, time: datetime) -> Waiting:
    return _timer(run, name, sleep_until=time)


def _timer(run: Run, name: str, **target: object) -> Waiting:
    finished = run.claim(name, proto.Step.SLEEP) is not None
    return [] if finished else [build(proto.Wait, name=name, **target)], None


def signal(run: Run, name: str, timeout: Duration | None, step_name: str | None) -> Waiting:
    step_name = name if step_name is None else step_name
    step = run.claim(step_name, proto.Step.WAIT)
    run.check_name(name, "signal")
    if step is not None and step.status == proto.Step.FAILED:
        raise run.final(SignalTimeout(f"signal {name!r} did not arrive in time", signal=name))
    if (received := run.signals.get(name if step is None else step.signal)) is not None:
        return [], _encoding.decode(received.value, received.content_type)
    return [build(proto.Wait, name=step_name, signal=name, timeout=None if timeout is None else length(timeout))], None


def call(run: Run, name: str, target: str | NewPackage, payload: object, options: PackageOptions) -> Waiting:
    if isinstance(target, str):
        target = NewPackage(target, payload, **options)
    elif isinstance(target, NewPackage) and (payload is not None or options):
        raise UsageError("call takes either a package, or a queue with a payload and options")
    waits, results = _children(run, {name: target}, return_exceptions=False)
    return waits, None if waits else results[0]


def call_all(run: Run, name: str, packages: Iterable[NewPackage], return_exceptions: bool) -> Waiting:
    run.check_name(name, "step")
    return _children(run, {f"{name}/{index}": each for index, each in enumerate(packages)}, return_exceptions)


def _children(run: Run, packages: Mapping[str, NewPackage], return_exceptions: bool) -> Waiting:
    finished = {name: step for name in packages if (step := run.claim(name, proto.Step.CALL)) is not None}
    if len(packages) > MAX_STEPS:
        run.fail("STEP_LIMIT", f"{len(packages):,} children exceed the limit of {MAX_STEPS:,} steps; use a batch")
    if waits := [_start(run, name, package) for name, package in packages.items() if name not in finished]:
        return waits, None
    results = [_result(run, finished[name], package) for name, package in packages.items()]
    for result in results:
        if isinstance(result, ChildFailed) and not return_exceptions:
            raise result
    return [], results


def _start(run: Run, name: str, package: NewPackage) -> proto.Wait:
    if not isinstance(package, NewPackage):
        raise UsageError(f"{package!r} is not a package; use wharf.NewPackage(...) or task.package(...)")
    wait, package = proto.Wait(name=name), package._as_child()
    try:
        fill_package(wait.child, package.queue, package.payload, package.options, _tracing.current_labels())
    except (TypeError, ValueError, RecursionError) as error:
        run.fail("STEP_INVALID", f"the child of step {name!r} is invalid: {error}")
    if (size := wait.ByteSize()) > MAX_SUSPENSION_BYTES:
        run.fail("STEP_LIMIT", f"the child of step {name!r} has {size:,} bytes; the limit is {MAX_SUSPENSION_BYTES:,}")
    return wait


def _result(run: Run, step: proto.Step, package: NewPackage) -> Any:
    if step.status == proto.Step.COMPLETED:
        return package._load_result(_encoding.decode(step.value, step.content_type))
    if step.error_code == "STEP_LIMIT":
        run.fail("STEP_LIMIT", f"the result of step {step.name!r} cannot be recorded: {step.error}")
    return run.final(ChildFailed(step.error, queue=step.child.queue, id=step.child.id))
