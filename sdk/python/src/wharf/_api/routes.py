"""Publish/subscribe and routes."""

from collections.abc import Mapping, Sequence
from typing import Unpack

from .. import _tracing, proto
from .._convert import Duration, to_dict
from .._middleware import submitting
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from .._transport.submit import invoke_submit
from ..errors import Error, UsageError
from ..types import Message, NewPackage, PackageOptions, Receipt, Route, _build
from .feed import Feed
from .messages import build, delete, fill_package, list_all, log_warnings, new_id


def publish(
    context: Context,
    subject: str,
    payload: object = None,
    *,
    queues: Sequence[str] = (),
    unrouted_ok: bool = False,
    timeout: Duration | None = None,
    **options: Unpack[PackageOptions],
) -> Operation[list[Receipt]]:
    """Atomically copies a package to `queues` and the queues of matching routes, and sends it to subscribers.

    Returns a handle for each copy. Raises `Unroutable` if nothing matches, unless `unrouted_ok` is set.
    """
    with submitting(context.middleware, [NewPackage(subject, payload, **options)]) as (package,):
        id = package.options.get("id") or new_id()
        with _tracing.producing(package.queue, id) as trace:
            request = build(proto.PublishRequest, subject=package.queue, queues=queues, unrouted_ok=unrouted_ok)
            fill_package(request.package, "", package.payload, package.options, trace)
            request.package.id = id
            try:
                response = yield from invoke_submit(context, request, proto.PublishResponse, timeout)
            except Error as error:
                error.metadata.setdefault("id", id)
                raise
            return [Receipt(result.queue, result.id, result.duplicate) for result in response.results]


def subscribe(
    context: Context,
    glob: str | None = None,
    *,
    regex: str | None = None,
    kinds: Sequence[str] = (),
    labels: Mapping[str, str] | None = None,
) -> Operation[Feed[Message]]:
    """Streams what is published from now on under matching subjects, such as `orders.*.created` or `orders.>`.

    Delivery is at most once: the stream reconnects by itself, but misses what is published meanwhile.
    """
    request = build(proto.SubscribeRequest, kinds=kinds, labels=labels, **_pattern(glob, regex))
    reported: set[str] = set()

    def convert(response: proto.SubscribeResponse) -> Message | None:
        if response.warnings:  # Every reconnect repeats them.
            log_warnings(warning for warning in response.warnings if warning not in reported)
            reported.update(response.warnings)
        return _to_message(response)

    return Feed(context, request, proto.SubscribeResponse, convert).open()


def create_route(
    context: Context,
    name: str,
    queue: str,
    glob: str | None = None,
    *,
    regex: str | None = None,
    kinds: Sequence[str] = (),
    labels: Mapping[str, str] | None = None,
    priority: int | None = None,
    ttl: Duration | None = None,
    alternate: bool = False,
) -> Operation[Route]:
    """Creates a route from the subjects that match `glob` or `regex` to a queue, or returns an identical one."""
    filters = {"kinds": kinds, "labels": labels, **_pattern(glob, regex)}
    route = build(proto.Route, name=name, queue=queue, priority=priority, ttl=ttl, alternate=alternate, **filters)
    request = proto.CreateRouteRequest(route=route)
    response = yield from invoke(context, request, proto.CreateRouteResponse, Repeat.IDEMPOTENT)
    log_warnings(response.warnings)
    return _to_route(response.route)


def list_routes(context: Context, prefix: str = "") -> Operation[list[Route]]:
    """Returns the routes whose names start with `prefix`, in name order."""
    request = proto.ListRoutesRequest(prefix=prefix)
    return list_all(context, request, proto.ListRoutesResponse, lambda page: map(_to_route, page.routes))


def delete_route(context: Context, name: str) -> Operation[None]:
    """Deletes a route. Packages that it has already routed are not affected."""
    return delete(context, proto.DeleteRouteRequest(name=name), proto.DeleteRouteResponse, Repeat.IDEMPOTENT)


def _pattern(glob: str | None, regex: str | None) -> dict[str, str | None]:
    if (glob is None) == (regex is None):
        raise UsageError("give either glob or regex")
    return {"glob": glob, "regex": regex}


def _to_route(message: proto.Route) -> Route:
    return _build(Route, to_dict(message))


def _to_message(response: proto.SubscribeResponse) -> Message | None:
    if not response.HasField("package"):
        return None
    package = response.package
    return Message(
        response.subject, package.id, package.kind, package.payload, package.content_type, dict(package.labels)
    )
