"""The cluster that a handler's package came from, which also gets its children."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextvars import ContextVar

from .._config import addresses

current: ContextVar[Cluster | None] = ContextVar("wharf.cluster", default=None)

log = logging.getLogger("wharf")


class Cluster:
    def __init__(self, addr: str | Sequence[str] | None) -> None:
        self._addresses = set(addresses(addr))
        self._reported: set[object] = set()

    def check_child(self, task: object, addr: str | Sequence[str] | None) -> None:
        """One cluster can have many addresses, and the worker may not reach them all, so this only warns."""
        if self._addresses.isdisjoint(other := addresses(addr)) and task not in self._reported:
            self._reported.add(task)
            problem = f"task {task} is created on its parent's cluster, but its application uses {','.join(other)}"
            log.warning("%s; if that is another cluster, submit the task with delay", problem)
