"""Cancels the tasks with a countdown that are sent after their revocation.

On other brokers, a worker receives such a task at once, and compares it with the revocations that it remembers. Wharf
delivers it when it is due, by when the worker may have restarted. So the worker reads the new countdowns in its queues.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress

from celery.worker import state

from .. import proto
from .._api.messages import MAX_PAGE
from .._clock import monotonic
from ..errors import Error, NotFound
from . import _revoke
from ._broker import SCHEDULED, Broker

FIRST_PAGE_SIZE = 100


class Sweeper:
    def __init__(self) -> None:
        self._swept: dict[str, float] = {}
        """By queue: no task that was created up to this revision needs to be read again."""
        self._rewinds: deque[int] = deque()

    def rewind(self, revision: int) -> None:
        """Any thread may call this, once the worker remembers a revocation that was broadcast at that revision."""
        self._rewinds.append(revision)

    def sweep(self, broker: Broker, queues: Iterable[str]) -> float:
        """Returns the seconds spent on searching. A queue that the last sweep did not have is read in full."""
        rewound = min((self._rewinds.popleft() for _ in range(len(self._rewinds))), default=math.inf)
        if not (state.revoked or state.revoked_stamps):
            self._swept = dict.fromkeys(queues, math.inf)
            return 0
        self._swept = {queue: min(self._swept.get(queue, 0), rewound) for queue in queues}
        seconds, errors = 0.0, []
        for queue in self._swept:
            try:
                with suppress(NotFound):
                    seconds += self._sweep_queue(broker, queue)
            except Error as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return seconds

    def _sweep_queue(self, broker: Broker, queue: str) -> float:
        read, seconds = broker.read(proto.GetQueueRequest(name=queue), proto.GetQueueResponse), 0.0
        if read.queue.stats.scheduled and read.revision > self._swept[queue]:
            started = monotonic()
            revoked = list(_revoked(_scheduled_after(broker, read.queue, self._swept[queue])))
            seconds = monotonic() - started
            _revoke.revoke_found(broker, revoked)
        self._swept[queue] = read.revision
        return seconds


def _scheduled_after(broker: Broker, queue: proto.Queue, revision: float) -> Iterator[proto.Package]:
    request = proto.SearchPackagesRequest(
        filter=proto.PackageFilter(queue=queue.name, states=[SCHEDULED]),
        newest_first=True,
        page_size=min(queue.stats.scheduled, FIRST_PAGE_SIZE),  # The server reads the queue until the page is full.
    )
    for page in broker.pages(request, proto.SearchPackagesResponse):
        for found in page.packages:
            if found.package.create_revision <= revision:
                return
            yield found.package
        request.page_size = MAX_PAGE


def _revoked(packages: Iterable[proto.Package]) -> Iterator[proto.Package]:
    labels: set[_revoke.Label] = set()
    for package in packages:
        labels = labels or _revoke.id_labels(list(state.revoked)) | _revoke.stamp_set(dict(state.revoked_stamps))
        if not labels.isdisjoint(package.labels.items()):
            yield package
