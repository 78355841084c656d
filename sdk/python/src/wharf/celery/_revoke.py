"""Applies Celery's revoke commands to the stored packages. Workers remember a revocation only until they restart.

First, every package gets a Wharf signal that revokes its later deliveries. That needs no payload, so it is quick.

Then each waiting package is replaced by a notice with the same payload, for which a worker stores the state REVOKED,
sends Celery's signal and event, and ends the task's chord. That is one atomic call. If the cluster
refuses it, as in a sealed queue, the package is cancelled first and the notice follows.

A leased package may be running, so it only gets a checkpoint. That has the signal's effect, and needs no `manage`.
Its worker may have started after the broadcast, so the workers are then notified once more.

A task that is sent after the broadcast depends on the workers' memory, as on any broker. See also `_follow_ups`.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from kombu.exceptions import DecodeError, SerializerNotInstalled
from kombu.serialization import dumps, registry
from kombu.utils.functional import maybe_list

from .. import proto
from .._transport import status
from ..errors import (
    AlreadyFinished,
    Error,
    InvalidArgument,
    LeaseLost,
    NotFound,
    PermissionDenied,
    RevisionMismatch,
    ValidationFailed,
)
from . import _calls
from ._broker import CANCELLED, LEASED, READY, SCHEDULED, Broker
from ._message import MAX_PRIORITY, REVOKED, TASK_ID, Outgoing, from_call, id_label, stamp_labels, task_id

MAX_SEARCHES = 20
"""For more labels, it is faster to read the whole queue once."""
MAX_RACES = 10
_DEAD_LETTER = "wharf.attempts"
_UNFINISHED = [SCHEDULED, READY, LEASED]
_CHANGED = (AlreadyFinished, NotFound, RevisionMismatch)

Label = tuple[str, str]
log = logging.getLogger("wharf")


def apply(broker: Broker, command: Mapping[str, Any]) -> bool:
    """Takes any remote control command. Returns whether a worker holds a task that it revokes."""
    return revoke_packages(broker, revoked_labels(command))


def revoke_packages(broker: Broker, labels: set[Label], wanted: Callable[[proto.Package], bool] | None = None) -> bool:
    """Revokes the tasks that have any of the labels. Returns whether a worker holds one."""
    if not labels:
        return False
    is_held = False
    try:
        found = filter(wanted, find(broker, _queues(broker), labels, _UNFINISHED))
        tasks = (each for each in found if _DEAD_LETTER not in each.labels and REVOKED not in each.labels)
        packages = [(each, _signal(broker, each)) for each in tasks]
        for package, is_signalled in packages:
            try:
                is_held |= _revoke(broker, package)
            except Error as error:
                if is_signalled and not status.is_transient(error):
                    outcome = "is revoked, but may stay queued until a worker receives it"
                elif isinstance(error, PermissionDenied):
                    outcome = "is not cancelled, so its revocation lasts only until the workers restart"
                else:
                    raise  # kombu repeats the command after an outage.
                log.warning("task %s %s: %s", package.id, outcome, error)
    except PermissionDenied as error:
        log.warning("the revocation lasts only until the workers restart, because no package was cancelled: %s", error)
    return is_held


def reminder(message: Outgoing) -> Outgoing:
    """Makes the workers remember a revocation. Unlike a repeat, it stores no result and terminates nothing."""
    command = {key: value for key, value in message.decoded().items() if key not in ("reply_to", "ticket")}
    if ids := maybe_list(command["arguments"].get("task_id")):  # Workers exchange their revoked ids in this way.
        command.update(method="hello", arguments={"from_node": "revoke", "revoked": [*{*ids, *map(str, ids)}]})
    else:
        command["arguments"]["terminate"] = False
    for name in (name for name, type in registry.name_to_type.items() if type == message.content_type):
        with suppress(SerializerNotInstalled):  # It only decodes.
            content_type, encoding, body = dumps(command, name)
            return Outgoing(body, message.priority, content_type, encoding, {}, {})
    raise SerializerNotInstalled(f"no encoder is installed for {message.content_type}")


def find(broker: Broker, queues: Iterable[str], labels: set[Label], states: list[Any]) -> Iterator[proto.Package]:
    """Yields the packages that have any of the labels."""
    searches = [dict([label]) for label in labels] if len(labels) <= MAX_SEARCHES else [{}]
    for queue in queues:
        with suppress(NotFound):
            for search in searches:
                found = broker.packages(queue, labels=search, states=states)
                yield from (each for each in found if not labels.isdisjoint(_labels(each)))
                if TASK_ID in search:
                    yield from _find_call(broker, queue, search[TASK_ID], states)


def _labels(package: proto.Package) -> list[tuple[str, str | None]]:
    return [*package.labels.items(), (TASK_ID, task_id(package))]


def _find_call(broker: Broker, queue: str, id: str, states: list[Any]) -> Iterator[proto.Package]:
    """A search by label does not find a call."""
    with suppress(InvalidArgument, NotFound):
        package = broker.read(proto.GetPackageRequest(queue=queue, id=id), proto.GetPackageResponse).package
        if _calls.is_call(package) and package.state in states:
            yield package


def id_labels(ids: object) -> set[Label]:
    return {(TASK_ID, id_label(id)) for id in maybe_list(ids) or ()}


def stamp_set(stamps: Mapping[str, Any]) -> set[Label]:
    return {(label, "true") for label in stamp_labels(stamps)}


def mark(broker: Broker, held: proto.Held | proto.Package) -> None:
    extension = proto.Extension(queue=held.queue, id=held.id, fence=held.fence, checkpoint=REVOKED.encode())
    broker.write(proto.ExtendPackageRequest(extension=extension), proto.ExtendPackageResponse)


def revoked_labels(command: Mapping[str, Any]) -> set[Label]:
    method, arguments = command.get("method"), command.get("arguments") or {}
    if method in ("revoke", "terminate"):
        return id_labels(arguments.get("task_id"))
    if method != "revoke_by_stamped_headers":
        return set()
    headers = arguments.get("headers") or {}
    if not isinstance(headers, dict):  # From the command line.
        headers = dict(header.partition("=")[::2] for header in headers)
    return stamp_set(headers)


def _queues(broker: Broker) -> Iterator[str]:
    namespace = broker.settings.namespace
    pages = broker.pages(proto.ListQueuesRequest(prefix=namespace and f"{namespace}/"), proto.ListQueuesResponse)
    queues = [queue for page in pages for queue in page.queues if queue.name.rpartition("/")[0] == namespace]
    if not queues and broker.read(proto.GetAuthRequest(), proto.GetAuthResponse).enabled:
        raise PermissionDenied("there is no queue that the token may read")
    yield from (queue.name for queue in queues if queue.stats.scheduled or queue.stats.ready or queue.stats.leased)


def _signal(broker: Broker, package: proto.Package) -> bool:
    """Returns whether it was accepted. Cancelling can work where this fails, as on a full disk."""
    request = proto.SignalPackageRequest(queue=package.queue, id=package.id, name=REVOKED)
    try:
        broker.write(request, proto.SignalPackageResponse)
    except Error as error:
        if status.is_transient(error):
            raise
        return False
    return True


def _revoke(broker: Broker, package: proto.Package) -> bool:
    """Returns whether a worker holds the package."""
    with suppress(NotFound):
        for races in range(MAX_RACES):
            if races or package.state != LEASED:
                package = broker.with_payload(package)
            with suppress(AlreadyFinished, LeaseLost, RevisionMismatch):
                if package.state == LEASED:
                    with suppress(PermissionDenied):  # The lease is another principal's, whose worker marks it.
                        mark(broker, package)
                elif package.state in _UNFINISHED:
                    if package.redacted:
                        raise PermissionDenied(f"the token lacks the permission read-payload on {package.queue}")
                    _replace(broker, package)
                return bool(package.state == LEASED)
    return False


def _replace(broker: Broker, package: proto.Package) -> None:
    def replace(notice: proto.NewPackage) -> None:
        request = proto.ReplacePackageRequest(
            queue=package.queue, id=package.id, reason="revoked", if_revision=package.revision, replacement=notice
        )
        broker.transfer(request, proto.ReplacePackageResponse)

    try:
        _send_notice(package, replace)
    except Error as error:
        if isinstance(error, _CHANGED) or status.is_transient(error):
            raise
        _cancel_and_notify(broker, package)


def _cancel_and_notify(broker: Broker, package: proto.Package) -> None:
    request = proto.CancelPackageRequest(
        queue=package.queue, id=package.id, reason="revoked", if_revision=package.revision
    )
    try:
        broker.write(request, proto.CancelPackageResponse)
    except _CHANGED as error:
        if not (error.outcome_unknown and _may_be_cancelled(broker, package)):
            raise
    try:
        _send_notice(
            package,
            lambda notice: broker.transfer(proto.SubmitRequest(packages=[notice]), proto.SubmitResponse),
        )
    except Error as error:
        log.warning("task %s is cancelled, but its result may not become REVOKED: %s", package.id, error)


def _may_be_cancelled(broker: Broker, package: proto.Package) -> bool:
    with suppress(NotFound):
        return bool(broker.with_payload(package).state == CANCELLED)
    return True


def _send_notice(package: proto.Package, send: Callable[[proto.NewPackage], object]) -> None:
    with suppress(DecodeError):  # The notice has another kind and id, so a call's must be in the payload.
        package = from_call(package)
    notice = proto.NewPackage(
        queue=package.queue,
        id=f"{package.id[:200]}.{package.revision}.revoked",  # A task's id can be used again.
        kind=REVOKED,
        payload=package.payload,
        content_type=package.content_type,
        priority=MAX_PRIORITY,
        continuation=True,
    )
    try:
        send(notice)
    except ValidationFailed:  # The queue requires the kinds or labels of its tasks.
        notice.labels.update({key: value for key, value in package.labels.items() if not key.startswith("wharf.")})
        notice.kind, notice.labels[REVOKED] = package.kind, "true"
        send(notice)
