"""Cancels the tasks with a countdown that are sent after their revocation.

On other brokers, a worker receives such a task at once, and compares it with the revocations that it remembers. Wharf
delivers it when it is due, by when the worker may have restarted. So the worker reads the new countdowns in its queues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import takewhile

from celery.worker import state

from .. import proto
from .._clock import monotonic
from ..errors import NotFound
from . import _revoke
from ._broker import SCHEDULED, Broker

PAGE_SIZE = 100


class Sweeper:
    def __init__(self) -> None:
        self._starts: deque[int] = deque()
        """The next sweep reads the tasks that were created after the lowest of these revisions."""

    def rewind(self, revision: int) -> None:
        """Any thread may call this, once the worker remembers a revocation that was broadcast at that revision."""
        self._starts.append(revision)

    def sweep(self, broker: Broker, queues: Iterable[str]) -> float:
        """Returns the seconds spent on searching. After an error, the next sweep reads the same tasks."""
        since = min((self._starts.popleft() for _ in range(len(self._starts))), default=None)
        if not (state.revoked or state.revoked_stamps):
            return 0
        try:
            reads = list(_read_queues(broker, queues))
            started = monotonic()
            revoked = [] if since is None else list(_revoked(_scheduled_after(broker, reads, since)))
            seconds = monotonic() - started
            _revoke.revoke_found(broker, revoked)
            since = reads[0].revision if reads else since
            return seconds
        finally:
            if since is not None:
                self.rewind(since)


def _read_queues(broker: Broker, queues: Iterable[str]) -> Iterator[proto.GetQueueResponse]:
    for queue in queues:
        with suppress(NotFound):
            yield broker.read(proto.GetQueueRequest(name=queue), proto.GetQueueResponse)


def _scheduled_after(broker: Broker, reads: list[proto.GetQueueResponse], revision: int) -> Iterator[proto.Package]:
    for queue in (read.queue for read in reads if read.queue.stats.scheduled and read.revision > revision):
        request = proto.SearchPackagesRequest(
            filter=proto.PackageFilter(queue=queue.name, states=[SCHEDULED]),
            newest_first=True,
            page_size=min(queue.stats.scheduled, PAGE_SIZE),  # The server reads the queue until the page is full.
        )
        found = (each.package for page in broker.pages(request, proto.SearchPackagesResponse) for each in page.packages)
        yield from takewhile(lambda package: package.create_revision > revision, found)


def _revoked(packages: Iterable[proto.Package]) -> Iterator[proto.Package]:
    labels: set[_revoke.Label] = set()
    for package in packages:
        labels = labels or _revoke.id_labels(list(state.revoked)) | _revoke.stamp_set(dict(state.revoked_stamps))
        if not labels.isdisjoint(package.labels.items()):
            yield package
