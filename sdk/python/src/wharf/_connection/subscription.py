"""The queues and kinds of a session, and which of those queues have ended or been deleted.

`EndOfWork` does not say whether a queue was sealed or deleted, and a deleted queue leaves the session for good. The
session therefore says `Hello` again, which fails if the queue is missing, and then polls for the queue's return.
"""

from .. import proto
from .._worker.handlers import MAX_SUBSCRIPTION

PROBE_FENCE = 2**63 - 1
"""No lease has this fence. Extending it shows whether a queue exists, and needs only the permission `work`."""

Kinds = dict[str, list[str]]
"""The sorted kinds of each queue. An empty list means all kinds."""


def plan(kinds: Kinds) -> list[Kinds]:
    """Returns the subscription of each session. There is only one unless it would exceed the limit."""
    if sum(len(each) or 1 for each in kinds.values()) <= MAX_SUBSCRIPTION:
        return [kinds]
    queues_of: dict[tuple[str, ...], list[str]] = {}
    for queue, named in kinds.items():
        for group in _chunks(named, MAX_SUBSCRIPTION) or [[]]:
            queues_of.setdefault(tuple(group), []).append(queue)
    return [
        {queue: list(group) for queue in some}
        for group, queues in queues_of.items()
        for some in _chunks(queues, MAX_SUBSCRIPTION // (len(group) or 1))
    ]


def _chunks(items: list[str], size: int) -> list[list[str]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


class Subscription:
    def __init__(self, kinds: Kinds) -> None:
        self.kinds = kinds
        self.ended: set[str] = set()
        self.missing: list[str] = []
        self.seen: set[str] = set()
        """Queues that have existed. Only these count as ended while they are missing."""
        self.repeats: set[str] = set()
        """Queues whose end the server reports again, directly after a `Welcome`, if they are still sealed."""
        self.outdated = False
        """Whether the session must say `Hello` again."""

    def queues(self) -> list[str]:
        """The queues to ask for. If all are missing, they take turns."""
        return [queue for queue in self.kinds if queue not in self.missing] or self.missing[:1]

    def fill(self, hello: proto.Hello) -> None:
        hello.subscriptions.extend(proto.QueueKinds(queue=queue, kinds=self.kinds[queue]) for queue in self.queues())

    def welcomed(self) -> None:
        queues = self.queues()
        self.repeats = self.ended.difference(self.missing)
        self.missing = [queue for queue in self.missing if queue not in queues]
        self.seen.update(queues)
        self.ended, self.outdated = self.seen.intersection(self.missing), False

    def end(self, queue: str) -> None:
        self.outdated |= queue not in self.repeats
        self.repeats.discard(queue)
        self.ended.add(queue)

    def not_found(self, queue: str) -> None:
        self.missing = [*(other for other in self.missing if other != queue), queue]
        if queue in self.seen:
            self.ended.add(queue)

    def found(self, queue: str) -> None:
        if queue in self.missing:
            self.missing.remove(queue)
            self.ended.discard(queue)
            self.outdated = True

    def probe(self) -> proto.WorkRequest:
        extensions = [proto.Extension(queue=queue, id="probe", fence=PROBE_FENCE) for queue in self.missing]
        return proto.WorkRequest(extend=proto.Extend(extensions=extensions))
