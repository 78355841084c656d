"""Chooses among the seeds by asking for their status, so that no user's call finds out that one is silent."""

import weakref
from collections.abc import Callable
from typing import Any

import grpc

from .. import proto
from .._clock import monotonic
from .node import Node
from .operation import Signal

STAGGER = 0.25
"""Seconds after which the next address is tried too."""
LAST_WAIT = 1.0
CONNECTIONS = 4
"""With few addresses, one that leads to a node without a leader is tried again, on a new connection."""
POLL = 0.05
"""How often callers must call `advance`, besides whenever their signal is set."""


class Search:
    """One round through the addresses. It has no thread, so its callers advance it. Not thread-safe."""

    def __init__(
        self, addresses: list[str], stagger: float, ask: Callable[[str, float, bool], tuple[Node, Any]]
    ) -> None:
        """`ask` starts a status call with a timeout, on a new connection if its last argument is true."""
        self.probes: list[tuple[Node, Any]] = []
        self._untried, self._stagger, self._ask = list(addresses), stagger, ask
        self._repeats = dict.fromkeys(addresses, CONNECTIONS // len(addresses) - 1)
        self._asked_at = 0.0
        self._waiting: weakref.WeakSet[Signal] = weakref.WeakSet()
        self._waiters: list[weakref.ref[Signal]] = []

    def advance(self, signal: Signal) -> Node | None:
        """Returns the first node that knows a leader, or else the most promising one. None means not yet."""
        if signal not in self._waiting:
            self._waiting.add(signal)
            self._waiters.append(weakref.ref(signal))
        for node, call in list(self.probes):
            if lacks_leader(call) and self._repeats[node.address] > 0 and not has_own_address(node, call):
                self._repeats[node.address] -= 1
                self.probes.remove((node, call))
                self._start(node.address, True)
        ended = [(node, call) for node, call in self.probes if call.done()]
        found = [node for node, call in ended if has_answered(call) and "wharf-leader" in _metadata(call)]
        is_idle, waited = len(ended) == len(self.probes), monotonic() - self._asked_at
        if not found and self._untried and (is_idle or waited >= self._stagger):
            self._start(self._untried.pop(0), False)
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

    def _start(self, address: str, reconnect: bool) -> None:
        self.probes.append(self._ask(address, (len(self._untried) + 1) * self._stagger + LAST_WAIT, reconnect))
        self._asked_at = monotonic()
        self.probes[-1][1].add_done_callback(self._wake)

    def _wake(self, _call: object) -> None:
        for waiter in list(self._waiters):
            if signal := waiter():
                signal.set()


def has_answered(call: Any) -> bool:
    silent = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
    return call.done() and call.code() not in silent


def lacks_leader(call: Any) -> bool:
    """Whether a status call has found a node that knows no leader."""
    return (
        call.done()
        and call.code() is grpc.StatusCode.OK
        and not proto.GetStatusResponse.FromString(call.result()).leader
    )


def has_own_address(node: Node, call: Any) -> bool:
    """Whether a status call has found the only node that advertises the address. A balancer has none, or several."""
    if not call.done() or call.code() is not grpc.StatusCode.OK:
        return False
    status = proto.GetStatusResponse.FromString(call.result())
    return [member.node for member in status.members if member.client_addr == node.address] == [status.node]


def _metadata(call: Any) -> dict[str, str]:
    return dict(call.initial_metadata() or ())
