"""Signals, and the durable steps of a package."""

from __future__ import annotations

from .. import _encoding, proto
from .._convert import to_dict
from .._transport import status
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..types import Step, _build


def signal(
    context: Context, queue: str, id: str, name: str, value: object = None, *, content_type: str | None = None
) -> Operation[None]:
    """Stores a signal for the handler's `wait_signal`, which may start later. The value is encoded like a payload.

    A name is written once. A repeat with the same value succeeds, and any other raises `StepConflict`.
    """
    request = proto.SignalPackageRequest(queue=queue, id=id, name=name)
    request.value, inferred = _encoding.encode(value)
    request.content_type = inferred if content_type is None else content_type
    with status.requiring("signals"):
        yield from invoke(context, request, proto.SignalPackageResponse, Repeat.IDEMPOTENT)


def steps(context: Context, queue: str, id: str) -> Operation[list[Step]]:
    """Returns a package's steps and signals, oldest first. Their values are discarded together with its payload."""
    request = proto.ListStepsRequest(queue=queue, id=id, with_values=True)
    with status.requiring("durable steps"):
        response = yield from invoke(context, request, proto.ListStepsResponse, Repeat.READ)
    return [_to_step(step, response.redacted) for step in response.steps]


def _to_step(step: proto.Step, redacted: bool) -> Step:
    child = (step.child.queue, step.child.id) if step.child.id else None
    return _build(Step, to_dict(step), value_bytes=step.value, child=child, redacted=redacted)
