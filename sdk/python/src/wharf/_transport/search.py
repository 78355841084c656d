"""Chooses among the seeds by asking for their status, so that no user's call finds out that one is silent."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import grpc

from .._clock import monotonic
from .node import Node
from .operation import Signal

STAGGER = 0.25
"""Seconds after which the next address is tried too."""
LAST_WAIT = 1.0
POLL = 0.05
"""How often callers must call `advance`, besides whenever their signal is set."""


class Search:
    """One round through the addresses. It has no thread, so its callers advance it. Not thread-safe."""

    def __init__(self, addresses: list[str], stagger: float, ask: Callable[[str, float], tuple[Node, Any]]) -> None:
        """`ask` starts a status call with a timeout."""
        self.probes: list[tuple[Node, Any]] = []
        self._untried, self._stagger, self._ask = list(addresses), stagger, ask
        self._asked_at = 0.0
        self._waiting: weakref.WeakSet[Signal] = weakref.WeakSet()
        self._waiters: list[weakref.ref[Signal]] = []

    def advance(self, signal: Signal) -> Node | None:
        """Returns the first node that knows a leader, or else the most promising one. None means not yet."""
        if signal not in self._waiting:
            self._waiting.add(signal)
            self._waiters.append(weakref.ref(signal))
        ended = [(node, call) for node, call in self.probes if call.done()]
        found = [node for node, call in ended if has_answered(call) and "wharf-leader" in _metadata(call)]
        is_idle, waited = len(ended) == len(self.probes), monotonic() - self._asked_at
        if not found and self._untried and (is_idle or waited >= self._stagger):
            timeout = len(self._untried) * self._stagger + LAST_WAIT
            self.probes.append(self._ask(self._untried.pop(0), timeout))
            self._asked_at = monotonic()
            self.probes[-1][1].add_done_callback(self._wake)
        elif not found and not self._untried:
            if is_idle or waited >= self._stagger:  # An election is probably in progress.
                found = [node for node, call in ended if has_answered(call)]
            if is_idle or waited >= self._stagger + LAST_WAIT:  # The caller's own attempt gets the error.
                found += [node for node, call in ended if call.code() is grpc.StatusCode.UNAVAILABLE]
                found += [node for node, _ in self.probes]
        return found[0] if found else None

    def end(self) -> None:
        for _, call in self.probes:
            call.cancel()
        self._wake(None)

    def _wake(self, _call: object) -> None:
        for waiter in list(self._waiters):
            if signal := waiter():
                signal.set()


def has_answered(call: Any) -> bool:
    silent = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
    return call.done() and call.code() not in silent


def _metadata(call: Any) -> dict[str, str]:
    return dict(call.initial_metadata() or ())
