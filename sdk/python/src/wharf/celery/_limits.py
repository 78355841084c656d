"""Warns of concurrency limits that have no effect: without `acks_late`, Wharf sees a task end before it starts."""

from __future__ import annotations

import logging
import math
from functools import cache

from .. import proto
from .._clock import monotonic
from ..errors import Error, PermissionDenied
from ._broker import Broker

SETTINGS_SECONDS = 60.0
"""How long a queue's settings are cached. An operator usually adds a limit while the workers run."""
READ_SECONDS = 1.0
"""The read blocks the worker's event loop."""

log = logging.getLogger("wharf")
_cached: dict[str, tuple[float, proto.QueueSettings]] = {}


def check(broker: Broker, package: proto.Package, task: str) -> None:
    """Takes the package of a task that is acknowledged early."""
    settings = _settings(broker, package.queue)
    if package.kind in settings.kind_concurrency.limits:
        _warn(task, package.queue, "kind_concurrency")
    if settings.max_in_flight:
        _warn(task, package.queue, "max_in_flight")
    if package.group_key and _group_concurrency(settings, package.group_key):
        _warn(task, package.queue, "group_concurrency")


def _group_concurrency(settings: proto.QueueSettings, group: str) -> int:
    if group in settings.groups.limits and (own := settings.groups.limits[group]).HasField("concurrency"):
        return own.concurrency
    return settings.group_concurrency if settings.HasField("group_concurrency") else 1


def _settings(broker: Broker, queue: str) -> proto.QueueSettings:
    until, settings = _cached.get(queue) or (-math.inf, proto.QueueSettings())
    if (now := monotonic()) >= until:
        until = now + SETTINGS_SECONDS
        try:
            request = proto.GetQueueRequest(name=queue)
            settings = broker.read(request, proto.GetQueueResponse, READ_SECONDS).queue.settings
        except PermissionDenied:  # Repeated denials would raise an alert.
            until = math.inf
        except Error as error:
            log.debug("cannot read the limits of queue %s: %s", queue, error)
        _cached[queue] = until, settings
    return settings


@cache
def _warn(task: str, queue: str, limit: str) -> None:
    problem = f"task {task} runs without acks_late, so the {limit} of queue {queue} does not limit it"
    log.warning("%s; set acks_late on the task, or task_acks_late", problem)
