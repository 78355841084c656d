"""Builds the protobuf messages that several calls share, and converts responses to the public types."""

import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from google.protobuf.message import Message

from .. import _encoding, _tracing, proto
from .._convert import WrongType, fill, to_dict
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..errors import NotFound, UsageError
from ..types import Failure, Input, NewPackage, Package, PackageOptions, Progress, Receipt, State, _build

MAX_PAGE = 1000

# Package options whose name or form differs from that of their field.
_RENAMED = frozenset(("group", "debounce", "debounce_max_wait", "after"))

log = logging.getLogger("wharf")


def new_id() -> str:
    """A version 7 UUID, which sorts by creation time."""
    stamp, random = f"{time.time_ns() // 1_000_000:012x}", os.urandom(10).hex()
    return f"{stamp[:8]}-{stamp[8:]}-7{random[:3]}-{'89ab'[int(random[3], 16) & 3]}{random[4:7]}-{random[8:]}"


def build[M: Message](cls: type[M], **values: object) -> M:
    message = cls()
    fill(message, values)
    return message


def log_warnings(warnings: Iterable[str]) -> None:
    """Reports the values that the server has accepted, but considers mistaken."""
    for warning in warnings:
        log.warning("%s", warning)


def as_package(target: str | NewPackage, payload: object, options: PackageOptions) -> NewPackage:
    if not isinstance(target, NewPackage):
        return NewPackage(target, payload, **options)
    if payload is not None or options:
        raise UsageError("give either a package, or a queue with a payload and options")
    return target


def fill_package(
    package: proto.NewPackage, queue: str, payload: object, options: Mapping[str, object], trace: Mapping[str, str]
) -> None:
    package.queue = queue
    package.payload, package.content_type = _encoding.encode(payload)
    if options:
        for first, second in (("delay", "not_before"), ("ttl", "expire_time")):
            if options.get(first) is not None and options.get(second) is not None:
                raise UsageError(f"{first} and {second} cannot both be set")
        fill(package, options if _RENAMED.isdisjoint(options) else _to_fields(options))
    if trace:
        _tracing.add_labels(package, trace)


def _to_fields(options: Mapping[str, Any]) -> dict[str, object]:
    fields = {name: value for name, value in options.items() if name not in _RENAMED}
    if "group" in options:
        fields["group_key"] = options["group"]
    if options.get("debounce") is not None:
        fields["debounce"] = {"delay": options["debounce"], "max_wait": options.get("debounce_max_wait")}
    elif options.get("debounce_max_wait") is not None:
        raise UsageError("debounce_max_wait needs debounce")
    if (after := options.get("after")) is not None:
        single = isinstance(after, str) or not isinstance(after, Iterable)
        fields["after"] = [_to_reference(each) for each in ([after] if single else after)]
    return fields


def _to_reference(dependency: object) -> proto.PackageRef:
    match dependency:
        case str(id):
            return proto.PackageRef(id=id)
        case (str(queue), str(id)) | Receipt(queue=queue, id=id) | Package(queue=queue, id=id):
            return proto.PackageRef(queue=queue, id=id)
    raise WrongType(f"invalid after: {dependency!r} is not a handle, an id or a (queue, id) pair")


def to_receipt(result: proto.SubmitResult) -> Receipt:
    state = State(to_dict(result)["state"]) if result.state else None
    return Receipt(result.queue, result.id, result.duplicate, state=state)


def to_inputs(package: proto.Package) -> list[Input]:
    return [
        _build(Input, to_dict(each), result_bytes=each.result, redacted=package.redacted) for each in package.inputs
    ]


def to_package(message: proto.Package, values: dict[str, Any] | None = None) -> Package:
    """A caller that already has the message's `to_dict` passes it as `values`."""
    values = values or to_dict(message)
    failure = values["last_failure"] and _build(Failure, values["last_failure"])
    progress = values["progress"] and _build(Progress, values["progress"])
    values.update(group=message.group_key, inputs=to_inputs(message), progress=progress)
    return _build(Package, values, state=State(values["state"]), result_bytes=message.result, last_failure=failure)


def list_all[R: Message, T](
    context: Context, request: Any, response: type[R], items: Callable[[R], Iterable[T]], limit: int | None = None
) -> Operation[list[T]]:
    """Reads every page of a list, or as many as it takes to get `limit` items."""
    found: list[T] = []
    while limit is None or len(found) < limit:
        request.page_size = MAX_PAGE if limit is None else min(MAX_PAGE, limit - len(found))
        page: Any = yield from invoke(context, request, response, Repeat.READ)
        found += items(page)
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    return found


def delete(context: Context, request: Message, response: type[Message], repeat: Repeat) -> Operation[None]:
    try:
        yield from invoke(context, request, response, repeat)
    except NotFound as error:
        # An earlier attempt of this call may have deleted it.
        if not error.outcome_unknown:
            raise
