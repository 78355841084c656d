"""Finds out whether a silent node is dead or cut off from the others, or only slow."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .._clock import monotonic
from .node import Lane, Node
from .search import has_answered, lacks_leader

if TYPE_CHECKING:
    from .nodes import Nodes

PROBE_TIMEOUT = 1.5


class Probe:
    """Asks a silent node for its status on the silent connection itself, which usually settles the question."""

    def __init__(self, nodes: Nodes, node: Node, timeout: float, was_usable: bool) -> None:
        self.started = monotonic()
        self._was_usable = was_usable
        self._connecting = node.is_connecting()
        # Leaving a node during the handshake wastes nothing, so that timeout does not grow.
        self._timeout = PROBE_TIMEOUT if self._connecting else timeout
        self._calls = [nodes.ask_status(node, self._timeout)]
        self._others: list[Any] = []

    def widen(self, nodes: Nodes, address: str, others: list[str]) -> None:
        """Also asks the other seeds, and the node on a second connection in case a large message fills the first."""
        if self._others or _can_serve(self._calls[0]):
            return
        if not self._connecting and not has_answered(self._calls[0]):
            left = max(self.started + self._timeout - monotonic(), PROBE_TIMEOUT / 2)
            self._calls.append(nodes.ask_status(nodes.node(address, Lane.PROBES), left))
        # The others get less time, so that a congested link cannot pass for a dead node.
        self._others = [nodes.ask_status(nodes.node(other), PROBE_TIMEOUT / 3) for other in others]

    def done(self) -> bool:
        return all(call.done() for call in self._calls + self._others)

    def connection_is_usable(self) -> bool:
        call = self._calls[0]
        return self._connecting or (has_answered(call) if call.done() else self._was_usable)

    def node_is_dead(self) -> bool:
        return self.done() and not any(map(_can_serve, self._calls)) and any(map(_can_serve, self._others))


def _can_serve(call: Any) -> bool:
    return has_answered(call) and not lacks_leader(call)
