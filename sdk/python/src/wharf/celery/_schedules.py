"""Replaces beat. With the broker option `schedules`, workers declare `beat_schedule` as typed tasks declare theirs.

Every worker lists all entries in its session's labels. The reconciler writes a schedule only while a session on its
queue lists it, so this follows `-Q` and `add_consumer` without knowing the worker's queues.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any

from celery import bootsteps
from celery.platforms import EX_FAILURE
from celery.worker import state
from celery.worker.components import Pool
from google.protobuf.message import Message

from .. import proto
from .._client import Client
from .._consumer.calls import response_type
from .._tasks.periodic import APP_LABEL, InvalidSchedule, Schedules
from .._tasks.worker import FIRST_RECONCILE_PAUSE, MAX_RECONCILE_PAUSE
from .._transport.call import Context, Repeat
from ..errors import Error, PermissionDenied, UsageError
from ..types import NewPackage, Schedule
from . import _entries, _settings
from ._broker import Broker
from ._connection import Connection

MAX_REMEMBERED_WARNINGS = 256
_FRAMEWORK = "celery:"

log = logging.getLogger("wharf")
_is_declaring = False


class Declare(bootsteps.StartStopStep):
    """A step of the worker. It has a thread, because the event loop must not wait for the cluster."""

    requires = (Pool,)

    def __init__(self, worker: Any, beat: bool = False, **options: Any) -> None:
        global _is_declaring
        super().__init__(worker, **options)
        with worker.app.connection_for_read() as connection:
            if beat:
                connection.transport.check_beat()
            self._broker = broker = Broker(_settings.read(connection))
        try:
            entries = [(timing, _swapped(call)) for timing, call in _entries.translate(worker.app, broker.settings)]
        except UsageError as error:
            raise SystemExit(str(error)) from None
        self._packages = [package for _, package in entries]
        served = {package.queue for package in self._packages}
        known = served | set(map(broker.queue, worker.app.amqp.queues))
        self._schedules = Schedules({f"{_FRAMEWORK}{broker.settings.schedules}": entries}, (), known, served)
        self._stopped = threading.Event()
        Connection.labels, _is_declaring = self._schedules.labels(), True

    def start(self, worker: Any) -> None:
        consumed = set(map(self._broker.queue, worker.app.amqp.queues.consume_from))
        others = [package for package in self._packages if package.queue not in consumed]
        threading.Thread(target=self._maintain, args=(others,), name="wharf-schedules", daemon=True).start()

    def close(self, worker: Any) -> None:
        self._stopped.set()

    def _maintain(self, others: list[NewPackage]) -> None:
        """`others` are the entries that this worker leaves to the workers of other queues."""
        client, pause = _Client(self._broker), FIRST_RECONCILE_PAUSE
        while not self._stopped.wait(pause):
            try:
                self._schedules.reconcile(client)
                if others:
                    _warn_unscheduled(client, self._broker.settings.namespace, others)
                    others = []
            except InvalidSchedule as error:
                log.critical("%s; shutting down", error)
                state.should_stop = EX_FAILURE
                return
            except Error as error:  # The worker's session reports an outage or an invalid token.
                log.debug("cannot update the schedules: %s", error)
            pause = min(1.5 * pause, MAX_RECONCILE_PAUSE)


def _warn_unscheduled(client: Client, namespace: str, packages: list[NewPackage]) -> None:
    """Beat could send to the queue of another service, whose workers do not declare this application's entries."""
    stored = set()
    with suppress(PermissionDenied):
        stored = {(each.queue, each.kind) for each in client.list_schedules(namespace and f"{namespace}/")}
    for package in packages:
        if (package.queue, key := package.options["kind"]) not in stored:
            problem = f"found no schedule for the entry {key!r} of beat_schedule"
            remedy = "it will not run until a worker with this entry and the option schedules consumes"
            log.warning("%s; %s queue %s", problem, remedy, package.queue)


def _swapped(package: NewPackage) -> NewPackage:
    """The reconciler identifies a schedule by its kind, but entries can share a task. So the key becomes the kind."""
    options = package.options
    options["kind"], options["labels"] = (options["labels"] or {})[_entries.KEY], {_entries.KEY: options["kind"] or ""}
    return package


class _Client(Client):
    """Undoes `_swapped` in what the reconciler writes, and applies it to what it reads. Its calls are the broker's."""

    def __init__(self, broker: Broker) -> None:
        self._calls = broker.calls
        self._context = Context(broker.calls.nodes, broker.settings.timeout, relay=self._relay)

    def list_schedules(self, /, prefix: str = "") -> list[Schedule]:
        stored = super().list_schedules(prefix)
        return [replace(each, kind=each.labels.get(_entries.KEY, each.kind)) for each in stored]

    def _relay(self, request: Message, repeat: Repeat, timeout: float) -> bytes:
        if isinstance(request, proto.CreateScheduleRequest):  # It has its own copy of the schedule.
            package = request.schedule.package
            package.kind, package.labels[_entries.KEY] = package.labels[_entries.KEY], package.kind
        response: Message = self._calls.call(request, response_type(request), repeat, timeout)
        return response.SerializeToString()


def check_occurrence(package: proto.Package) -> None:
    """Schedules outlive the option, as after a rollback to beat."""
    if not _is_declaring and package.labels.get(APP_LABEL, "").startswith(_FRAMEWORK):
        _warn_undeclared(package.labels.get("wharf.schedule", ""))


@lru_cache(MAX_REMEMBERED_WARNINGS)
def _warn_undeclared(name: str) -> None:
    problem = f"the cluster runs schedule {name}, but this worker lacks the broker option schedules"
    log.warning("%s; if beat runs that entry too, stop beat or run `wharf schedule delete %s`", problem, name)
