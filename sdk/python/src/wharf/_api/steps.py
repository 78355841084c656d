"""Signals, messages, and the durable steps of a package."""

from .. import _encoding, proto
from .._convert import Duration, to_dict
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..errors import Error, UsageError
from ..types import NewMessage, Step, _build
from .messages import new_id


def signal(
    context: Context, queue: str, id: str, name: str, value: object = None, *, content_type: str | None = None
) -> Operation[None]:
    """Stores a signal for the handler's `wait_signal`, which may start later. The value is encoded like a payload.

    A name is written once. A repeat with the same value succeeds, and any other raises `StepConflict`.
    """
    request = proto.SignalPackageRequest(queue=queue, id=id, name=name, key=new_id())
    request.value, inferred = _encoding.encode(value)
    request.content_type = inferred if content_type is None else content_type
    yield from invoke(context, request, proto.SignalPackageResponse, Repeat.IDEMPOTENT)


def send(
    context: Context,
    queue: str,
    id: str,
    name: str,
    value: object = None,
    key: str | None = None,
    *,
    content_type: str | None = None,
) -> Operation[None]:
    """Appends a message to a package's mailbox, for the handler's `receive`. The value is encoded like a payload.

    A repeat with the same `key` has no effect. By default a key is generated, and an error has it in `metadata["key"]`.
    Raises `MailboxFull`. To start the package if it is absent, use `submit` with `message`.
    """
    request = proto.SendMessageRequest(queue=queue, id=id)
    yield from send_message(context, request, NewMessage(name, value, key, content_type), None)


def send_message(
    context: Context, request: proto.SendMessageRequest, message: NewMessage, timeout: Duration | None
) -> Operation[proto.SendMessageResponse]:
    if not isinstance(message, NewMessage):
        raise UsageError(f"message must be a wharf.NewMessage, not {type(message).__name__}")
    request.name, request.key = message.name, message.key or new_id()
    request.value, inferred = _encoding.encode(message.value)
    request.content_type = inferred if message.content_type is None else message.content_type
    try:
        return (yield from invoke(context, request, proto.SendMessageResponse, Repeat.IDEMPOTENT, timeout))
    except Error as error:
        error.metadata.setdefault("key", request.key)
        raise


def end_sleep(context: Context, queue: str, id: str, step: str) -> Operation[bool]:
    """Ends a sleep, or the backoff of a step. Returns False if it had already ended."""
    request = proto.EndSleepRequest(queue=queue, id=id, step=step)
    return (yield from invoke(context, request, proto.EndSleepResponse, Repeat.IDEMPOTENT)).ended


def wake(context: Context, queue: str, id: str) -> Operation[bool]:
    """Runs the handler of a suspended package again, so that new code can change what it waits for.

    Its timers and children keep running. Returns False if it is not suspended.
    """
    request = proto.ChangePackagesRequest(filter={"queue": queue, "ids": [id]}, action="WAKE")
    return (yield from invoke(context, request, proto.ChangePackagesResponse, Repeat.IDEMPOTENT)).count > 0


def steps(context: Context, queue: str, id: str) -> Operation[list[Step]]:
    """Returns a package's steps, signals and unread messages, oldest first. A completion discards steps' values."""
    request = proto.ListStepsRequest(queue=queue, id=id, with_values=True)
    response = yield from invoke(context, request, proto.ListStepsResponse, Repeat.READ)
    return [_to_step(step, response.redacted) for step in response.steps]


def _to_step(step: proto.Step, redacted: bool) -> Step:
    child = (step.child.queue, step.child.id) if step.child.id else None
    return _build(Step, to_dict(step), value_bytes=step.value, child=child, redacted=redacted)
