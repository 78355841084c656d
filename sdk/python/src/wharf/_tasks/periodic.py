"""Keeps the schedules of periodic tasks in line with the code that is running.

A schedule carries its application's name and a digest of its declaration. A worker lists the digests of its own
declarations in the labels of its session. One rule then covers deployments and rollbacks, without knowing which release
is newer: a schedule is neither changed nor deleted while a connected worker declares it.

The TypeScript SDK uses the same names and labels.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cache, partial

from .. import proto
from .._api.messages import fill_package, log_warnings
from .._client import Client
from .._transport import status
from ..errors import BadField, Error, NotFound, PermissionDenied, RevisionMismatch, ScheduleExists, UsageError
from ..types import NewPackage, Schedule

SCHEDULE_LABEL = "wharf.schedule"
APP_LABEL = "task.app"
DIGEST_LABEL = "task.declaration"
DIGESTS_PER_LABEL = 64
MAX_NAME_BYTES = 200

Periodic = tuple[proto.Schedule, NewPackage]
"""The timing of a task, and its package."""
Live = Callable[[str], set[str]]
"""Returns the digests that the workers of a queue declare."""

log = logging.getLogger("wharf")


class InvalidSchedule(UsageError):
    """The cluster has rejected a declaration, for example for its cron expression."""


class Schedules:
    def __init__(
        self, app: str, named: bool, tasks: Iterable[Periodic], known: Collection[str], served: Collection[str]
    ) -> None:
        """`known` are all queues of the application, and `served` those of this worker."""
        self._app, self._named, self._known = app, named, known
        self._declared = {each.name: each for each in (_declare(app, *task) for task in tasks)}
        self._own = [each for each in self._declared.values() if each.package.queue in served]
        self._prefixes = set(map(_prefix, known))
        self._validated: set[str] = set()
        self._reported: set[str] = set()

    def labels(self) -> dict[str, str]:
        digests = [each.package.labels[DIGEST_LABEL] for each in self._own]
        starts = range(0, len(digests), DIGESTS_PER_LABEL)
        return {f"{DIGEST_LABEL}.{at}": ",".join(digests[at : at + DIGESTS_PER_LABEL]) for at in starts}

    def reconcile(self, client: Client) -> None:
        """Raises `InvalidSchedule` and transient errors. It logs the others once."""
        # Schedules are read before workers, and written only by connected ones, so a new one never looks abandoned.
        stored: dict[str, Schedule] = {}
        for prefix in self._prefixes:
            try:
                stored.update((each.name, each) for each in client.list_schedules(prefix))
            except PermissionDenied:
                if not self._own:  # Repeated denials would fill the audit log and raise an alert.
                    self._prefixes = self._prefixes - {prefix}
        live = cache(partial(_live_digests, client))
        steps = {each.name: partial(self._put, client, live, each, stored.get(each.name)) for each in self._own}
        for name in sorted(stored.keys() - self._declared.keys()):
            steps[name] = partial(self._remove, client, live, stored[name])
        for name, step in steps.items():
            try:
                step()
            except BadField as error:
                raise InvalidSchedule(f"schedule {name} is invalid: {error}") from None
            except (NotFound, RevisionMismatch, ScheduleExists):
                pass  # Its queue does not exist yet, or another worker was faster.
            except Error as error:
                if status.is_transient(error):
                    raise
                self._report(logging.ERROR, f"cannot update schedule {name}: {error}")

    def _put(self, client: Client, live: Live, wanted: proto.Schedule, stored: Schedule | None) -> None:
        name, package = wanted.name, wanted.package
        digest = package.labels[DIGEST_LABEL]
        if (stored and stored.labels.get(DIGEST_LABEL) == digest) or digest not in live(package.queue):
            return
        if stored and not self._owns(stored) and (stored.queue, stored.kind) != (package.queue, package.kind):
            remedy = "rename the task, or delete that schedule"
            self._report(logging.ERROR, f"cannot create schedule {name}: it exists for queue {stored.queue}; {remedy}")
        elif stored and stored.labels.get(DIGEST_LABEL) in live(stored.queue):
            if name not in self._validated:  # A mistake should stop the deployment while the old workers still run.
                with suppress(ScheduleExists):
                    _create(client, wanted, replace=False)
                self._validated.add(name)
            self._report(logging.INFO, f"schedule {name} will be updated once no worker has its current definition")
        else:
            _cancel_stranded(client, stored, package.queue)  # After the update, a failure would not be retried.
            _create(client, wanted, replace=stored is not None)
            log.info("%s schedule %s", "updated" if stored else "created", name)
            _cancel_stranded(client, stored, package.queue)  # It may have fired in between.

    def _remove(self, client: Client, live: Live, stored: Schedule) -> None:
        """A paused schedule stays, so that a rollback does not resume it."""
        if self._owns(stored) and not stored.paused and stored.labels.get(DIGEST_LABEL) not in live(stored.queue):
            client.delete_schedule(stored.name, if_revision=stored.revision)
            log.info("deleted schedule %s, which no worker declares", stored.name)

    def _owns(self, stored: Schedule) -> bool:
        """A default name, such as `tasks`, may also be that of an application with other queues."""
        return stored.labels.get(APP_LABEL) == self._app and (self._named or stored.queue in self._known)

    def _report(self, level: int, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            log.log(level, "%s", message)


def _declare(app: str, timing: proto.Schedule, package: NewPackage) -> proto.Schedule:
    schedule = proto.Schedule()
    schedule.CopyFrom(timing)
    queue = package.queue.removeprefix("default/")
    fill_package(schedule.package, queue, package.payload, package.options, {})
    prefix, task = _prefix(queue), schedule.package.kind
    schedule.name = prefix + re.sub(r"[^A-Za-z0-9._-]+", "-", task)
    if schedule.name != prefix + task or len(schedule.name) > MAX_NAME_BYTES:
        suffix = f"-{_digest(task.encode())}"
        schedule.name = schedule.name[: MAX_NAME_BYTES - len(suffix)] + suffix
    schedule.package.labels[APP_LABEL] = app
    schedule.package.labels[DIGEST_LABEL] = _digest(schedule.SerializeToString(deterministic=True))
    return schedule


def _prefix(queue: str) -> str:
    """A schedule is in the namespace of its queue."""
    return queue[: queue.find("/") + 1] + "task."


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


def _live_digests(client: Client, queue: str) -> set[str]:
    client.get_queue(queue)  # Without the permission, the list would merely be empty.
    labels = (label for worker in client.list_workers(queue) for label in worker.labels.items())
    return {digest for key, value in labels if key.startswith(DIGEST_LABEL) for digest in value.split(",")}


def _cancel_stranded(client: Client, old: Schedule | None, queue: str) -> None:
    """An occurrence that waits in the task's former queue has no worker left to run it."""
    if old is None or old.queue == queue:
        return
    for each in client.list_packages(old.queue, states=["READY", "SCHEDULED"], labels={SCHEDULE_LABEL: old.name}):
        client.cancel(old.queue, each.id, reason="the task has moved to another queue")
        log.warning("cancelled package %s/%s, because its task has moved to another queue", old.queue, each.id)


def _create(client: Client, schedule: proto.Schedule, replace: bool) -> None:
    request = proto.CreateScheduleRequest(schedule=schedule, replace=replace)
    log_warnings(client.rpc(request, proto.CreateScheduleResponse, idempotent=True).warnings)
