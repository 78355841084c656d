"""Collects the packages of one batch handler, and decides who is charged for a batch's failure.

The cluster charges every lease that reaches `max_run`, so a package is released once it has waited, or shared a call,
for a third of that.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from .. import _frames, proto
from .attempt import Outcome, Settlement
from .handlers import Handler

QUEUE_POLL_SECONDS = 1.0
MAX_REMEMBERED = 10_000
"""Bounds the batch sizes kept for released packages, which may go to other workers."""


@dataclass
class Half:
    """Part of a batch that failed or took too long. `since` is when its oldest package arrived."""

    messages: list[proto.Delivery]
    since: float
    size: int


class Batcher:
    """The runtime's lock protects it."""

    def __init__(self, session: int, handler: Handler) -> None:
        assert handler.batching is not None
        self.session, self.handler = session, handler
        self.size, self._wait = handler.batching.size, handler.batching.wait
        self.limit = math.inf
        """A third of the queue's `max_run`."""
        self._filling: list[tuple[float, proto.Delivery]] = []
        self._halves: deque[Half] = deque()
        self._sizes: dict[str, int] = {}
        self._poll_at = 0.0
        self._is_sealed = self._has_redelivery = False

    def add(self, messages: list[proto.Delivery], now: float) -> None:
        for message in messages:
            if not (size := message.redeliveries and self._sizes.pop(message.package.id, 0)):
                self._filling.append((now, message))
                self._has_redelivery |= message.redeliveries > 0
            elif self._halves and len((last := self._halves[-1]).messages) < last.size == size:
                last.messages.append(message)
            else:
                self._halves.append(Half([message], now, size))

    def due(self) -> float:
        """When the next batch can run."""
        # Redeliveries do not wait. After a crash, the cluster delivers the suspects one at a time.
        if self._halves or self._has_redelivery or len(self._filling) >= self.size:
            return 0
        if not self._filling:
            return math.inf
        if self.limit <= self._wait and self.limit != math.inf:
            return 0
        # A sealed queue cannot end while a partial batch is leased.
        return self._filling[0][0] + min(self._wait, QUEUE_POLL_SECONDS if self._is_sealed else math.inf)

    def waiting(self) -> int:
        return len(self._filling) + sum(len(half.messages) for half in self._halves)

    def next_fence(self) -> int:
        return (self._halves[0].messages[0] if self._halves else self._filling[0][1]).fence

    def take(self) -> tuple[list[proto.Delivery], float]:
        """Returns a batch, and when its oldest package arrived."""
        if self._halves:
            half = self._halves.popleft()
            return half.messages, half.since
        taken = self._filling[: self.size]
        self._keep(self._filling[self.size :])
        return [message for _, message in taken], taken[0][0]

    def stop_waiting(self) -> None:
        self._wait = 0

    def start_poll(self, now: float) -> bool:
        """Whether to read the queue's settings."""
        if is_due := now >= self._poll_at:
            self._poll_at = math.inf
        return is_due

    def polled(self, is_sealed: bool, max_run: float, now: float) -> None:
        self._poll_at = now + QUEUE_POLL_SECONDS
        if not math.isnan(max_run):
            self._is_sealed, self.limit = is_sealed, max_run / 3

    def remember(self, ids: list[str], size: int) -> None:
        """Sets the batch size for the next delivery of these packages."""
        if len(self._sizes) + len(ids) > MAX_REMEMBERED:
            self._sizes.clear()
        self._sizes.update(dict.fromkeys(ids, size))

    def expire(self, now: float) -> list[int]:
        """Removes the packages that have waited too long, and returns their fences."""
        fences = {message.fence for since, message in self._filling if now - since >= self.limit}
        for half in self._halves:
            if now - half.since >= self.limit:
                self.remember([message.package.id for message in half.messages], half.size)
                fences.update(message.fence for message in half.messages)
        return self.remove(lambda message: message.fence in fences) if fences else []

    def remove(self, matches: Callable[[proto.Delivery], bool]) -> list[int]:
        """Returns the fences of the removed packages."""
        parts = [*(half.messages for half in self._halves), [message for _, message in self._filling]]
        if fences := {message.fence for part in parts for message in part if matches(message)}:
            for half in self._halves:
                half.messages = [message for message in half.messages if message.fence not in fences]
            self._halves = deque(half for half in self._halves if half.messages)
            self._keep([entry for entry in self._filling if entry[1].fence not in fences])
        return sorted(fences)

    def recall(self, count: int) -> list[int]:
        """Removes the newest packages. Halves stay, or the search for a poison package would start again."""
        kept = max(0, len(self._filling) - count)
        fences = [message.fence for _, message in self._filling[kept:]]
        self._keep(self._filling[:kept])
        return fences

    def finish(
        self, messages: list[proto.Delivery], since: float, outcome: Outcome, held: set[int]
    ) -> list[tuple[proto.Delivery, Settlement]]:
        """Returns the settlements of the leases that are still held. The packages without one run again."""
        if isinstance(outcome, list):
            return [pair for pair in zip(messages, outcome, strict=True) if pair[0].fence in held]
        is_doubtful = outcome[0] == _frames.FAIL and len(messages) > 1
        permanent = is_doubtful and proto.Failed.FromString(outcome[2]).permanent
        settled, again = [], []
        for message in messages:
            if message.fence not in held:
                continue
            if is_doubtful and (permanent or message.attempt > 1 or message.package.max_attempts == 1):
                again.append(message)
            else:
                settled.append((message, outcome))
        halves = again[: len(again) // 2], again[len(again) // 2 :]
        self._halves.extend(Half(half, since, len(half)) for half in halves if half)
        return settled

    def _keep(self, filling: list[tuple[float, proto.Delivery]]) -> None:
        self._filling, self._has_redelivery = filling, any(message.redeliveries for _, message in filling)
