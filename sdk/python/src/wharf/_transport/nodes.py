"""Chooses the node for each call: the leader if it is known, or else the configured addresses (seeds) in turn.

Only the seeds are trusted to be the right cluster. Behind a tunnel, the leader's advertised address can be unreachable
or belong to another cluster. It is therefore verified before use, and every request to it names the cluster's id.

After a leader change, a node can have thousands of TLS handshakes queued. A call that times out moves to another node,
but the connection stays open unless it is broken, because a new one would start at the end of that queue.
"""

from __future__ import annotations

import os
import threading
import weakref
from typing import Any

import grpc
from google.protobuf.message import Message

from .. import proto
from .._clock import monotonic, wall_clock_lag
from .._config import Config
from ..errors import Error, Unavailable, UsageError
from . import status
from .credentials import CredentialFiles
from .node import Lane, Node

PROBE_AFTER = 1.0
"""Seconds of silence after which a caller asks whether the node is alive."""
PROBE_TIMEOUT = 1.5
MAX_PROBE_TIMEOUT = 12.0
WIDEN_PROBE_AFTER = 0.25
VERIFY_TIMEOUT = 20.0
"""Covers a queued handshake and a slow response. Calls use the seeds meanwhile."""
AVOID_SEED = 1.0
AVOID_HINT = 30.0
_GET_STATUS = proto.METHODS["wharf.v1.GetStatusRequest"]

# A forked child must neither use nor close its parent's channels, and dropping the last reference would close them.
_inherited: list[object] = []


def method_of(request: Message) -> str:
    try:
        return proto.METHODS[request.DESCRIPTOR.full_name]
    except KeyError:
        raise UsageError(f"{type(request).__name__} is not the request of a Wharf RPC") from None


class Nodes:
    """Safe to use from several threads, and across `fork`."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._credentials = CredentialFiles(config)
        self._cursor = 0
        self._cluster: str | None = None
        self._leader: str | None = None
        self._latest_hint = ""
        self._avoided_until: dict[str, float] = {}
        self._probe_timeouts: dict[str, float] = {}
        self._closed = False
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._open: dict[tuple[str, Lane], Node] = {}
        self._all: weakref.WeakSet[Node] = weakref.WeakSet()
        self._probes: weakref.WeakKeyDictionary[Node, _Probe] = weakref.WeakKeyDictionary()
        self.verifying: set[str] = set()
        self._pid = os.getpid()

    def _check_fork(self) -> None:
        if self._pid != os.getpid():
            _inherited.append((list(self._all), self._probes))
            self._reset()

    def pick(self, lane: Lane = Lane.CALLS) -> Node:
        return self.node(self._leader or self.config.addresses[self._cursor], lane)

    def node(self, address: str, lane: Lane = Lane.CALLS) -> Node:
        self._check_fork()
        with self._lock:
            if self._closed:
                raise UsageError("the client is closed")
            credentials = self._credentials.get()
            if (node := self._open.get((address, lane))) is None or node.credentials is not credentials:
                node = self._open[address, lane] = Node(self.config, credentials, address, lane)
                self._all.add(node)
            return node

    def close(self) -> None:
        self._check_fork()
        with self._lock:
            self._closed = True
            nodes, self._open = list(self._all), {}
        for node in nodes:
            node.channel.close()

    def metadata(self, node: Node, with_token: bool = True) -> tuple[tuple[str, str], ...]:
        pairs = []
        if with_token and (token := node.credentials.token):
            pairs.append(("authorization", f"Bearer {token}"))
        if self._cluster and node.address not in self.config.addresses:
            pairs.append(("wharf-cluster", self._cluster))
        return tuple(pairs)

    def start(self, node: Node, method: str, request: bytes, timeout: float | None, with_token: bool = True) -> Any:
        """Starts one attempt of a unary call, and returns its gRPC future."""
        if timeout is not None:
            timeout += wall_clock_lag()  # grpcio adds it to `time.time()`, and compares that with the system's clock.
        try:
            call: Any = node.channel.unary_unary(method)
            return call.future(request, timeout=timeout, metadata=self.metadata(node, with_token))
        except ValueError:
            if self._closed:
                raise UsageError("the client is closed") from None
            raise

    def succeeded(self, node: Node, call: Any) -> None:
        self._probe_timeouts.pop(node.address, None)
        self._learn(node, dict(call.initial_metadata() or ()))

    def failed(self, node: Node, call: Any) -> Error:
        """Returns the error of a failed call, and moves on to another node if this one cannot help."""
        error = status.from_call(call, node.address)
        self.report(node, error)
        if not status.is_transport(error):
            self._learn(node, dict(call.trailing_metadata() or ()))
        return self.unless_renewed(node, error)

    def unless_renewed(self, node: Node, error: Error) -> Error:
        """Makes a refusal of credentials transient if their files have changed since the connection was opened."""
        with self._lock:
            if error.code != "UNAUTHENTICATED" or node.credentials is self._credentials.get():
                return error
        renewed = Unavailable(f"reconnecting with the renewed credentials: {error.message}")
        renewed.reason = error.reason
        return renewed

    def report(self, node: Node, error: Error) -> None:
        with self._lock:
            if status.is_transport(error):
                # A late report about an earlier connection must not affect its replacement.
                if self._open.get((node.address, node.lane)) is node:
                    self._disconnect(node.address)
                    self._avoid(node.address, briefly=error.reason != "WRONG_CLUSTER")
                    self._leave(node.address)
            elif error.code == "UNAVAILABLE":
                self._leave(node.address)

    def timed_out(self, node: Node, silent_since: float) -> None:
        """Moves on to another node, and closes the connection to this one unless it is only slow."""
        address = node.address
        with self._lock:
            if self._open.get((address, node.lane)) is not node:
                return
            if not self.is_only_slow(node, silent_since):
                self._disconnect(address)
                timeout = self._probe_timeouts.get(address, PROBE_TIMEOUT)
                self._probe_timeouts[address] = min(2 * timeout, MAX_PROBE_TIMEOUT)
            self._avoid(address, briefly=True)
            self._leave(address)

    def follow(self, address: str) -> None:
        """Takes a hint about the leader's address."""
        self._latest_hint = address or self._latest_hint
        if address == self._leader or not address or not self.config.follow_leader:
            return
        with self._lock:
            if self._closed or self._is_avoided(address) or self._is_connecting(address):
                return
            if address in self.config.addresses:
                self._set_leader(address)
            elif self._cluster and address not in self.verifying and self.config.may_connect(address):
                node = self.node(address)
                call = self.start(node, _GET_STATUS, b"", VERIFY_TIMEOUT, with_token=False)
                self.verifying.add(address)
                call.add_done_callback(lambda call: self._verified(node, call))

    def is_unresponsive(self, node: Node, silent_since: float, response_due: bool = False) -> bool:
        """Whether a silent node has failed a probe that another node passed. Call it repeatedly while waiting.

        Silence alone proves nothing: the response may be large and the link slow, or the call may be a long wait.
        With `response_due`, even the only node is probed, so that `timed_out` knows whether its connection works.
        """
        now = monotonic()
        others = [address for address in self.config.addresses if address != node.address]
        if now - silent_since < PROBE_AFTER or not (others or response_due):
            return False
        with self._lock:
            probe = self._probes.get(node)
            if probe and probe.started >= silent_since:
                if others and now - probe.started >= WIDEN_PROBE_AFTER:
                    probe.widen(self, node.address, others)
                if probe.node_is_dead():
                    return True
            if probe is None or (probe.done() and now - probe.started >= PROBE_AFTER):
                timeout = self._probe_timeouts.get(node.address, PROBE_TIMEOUT)
                self._probes[node] = _Probe(self, node, timeout, self.is_only_slow(node, silent_since))
        return False

    def is_only_slow(self, node: Node, silent_since: float) -> bool:
        """Whether a silent connection is still being established, or answers probes."""
        probe = self._probes.get(node)
        return node.is_connecting() or bool(probe and probe.started >= silent_since and probe.connection_is_usable())

    def _verified(self, node: Node, call: Any) -> None:
        metadata = dict((*(call.initial_metadata() or ()), *(call.trailing_metadata() or ())))
        # The request had no token, because the node was not trusted yet. A node of another cluster rejects the
        # cluster id before it asks for credentials.
        if call.code() is grpc.StatusCode.OK:
            trusted = metadata.get("wharf-cluster") == self._cluster
        else:
            trusted = status.from_call(call, node.address).reason == "UNAUTHENTICATED"
        with self._lock:
            if not trusted:
                self._open.pop((node.address, node.lane), None)
                self._avoid(node.address, briefly=False)
            elif node.address == self._latest_hint:
                self._set_leader(node.address)
            self.verifying.discard(node.address)

    def _learn(self, node: Node, metadata: dict[str, str]) -> None:
        if node.address in self.config.addresses:
            self._cluster = metadata.get("wharf-cluster", self._cluster)
        self.follow(metadata.get("wharf-leader", ""))

    def _set_leader(self, address: str) -> None:
        self._leader = address
        wanted = {address, *self.config.addresses, *self.verifying}
        self._open = {key: node for key, node in self._open.items() if node.address in wanted}

    def _leave(self, address: str) -> None:
        if self._leader == address:
            self._leader = None
        seeds = self.config.addresses
        if seeds[self._cursor] == address:
            # Each attempt at a dead node would build a new channel and its TLS context.
            turns = [(self._cursor + step + 1) % len(seeds) for step in range(len(seeds))]
            self._cursor = next((turn for turn in turns if not self._is_avoided(seeds[turn])), turns[0])

    def _is_avoided(self, address: str) -> bool:
        return monotonic() < self._avoided_until.get(address, 0)

    def _is_connecting(self, address: str) -> bool:
        nodes = (self._open.get((address, lane)) for lane in (Lane.CALLS, Lane.UPLOADS))
        return any(node and node.is_connecting() for node in nodes)

    def _avoid(self, address: str, briefly: bool) -> None:
        now = monotonic()
        self._avoided_until = {other: until for other, until in self._avoided_until.items() if until > now}
        self._avoided_until[address] = now + (AVOID_SEED if briefly else AVOID_HINT)

    def _disconnect(self, address: str) -> None:
        for lane in Lane:
            self._open.pop((address, lane), None)


class _Probe:
    """Asks a silent node for its status on the silent connection itself, which usually settles the question."""

    def __init__(self, nodes: Nodes, node: Node, timeout: float, was_usable: bool) -> None:
        self.started = monotonic()
        self._was_usable = was_usable
        self._connecting = node.is_connecting()
        # Leaving a node during the handshake wastes nothing, so that timeout does not grow.
        self._timeout = PROBE_TIMEOUT if self._connecting else timeout
        self._calls = [nodes.start(node, _GET_STATUS, b"", self._timeout)]
        self._others: list[Any] = []

    def widen(self, nodes: Nodes, address: str, others: list[str]) -> None:
        """Also asks the other seeds, and the node on a second connection in case a large message fills the first."""
        if self._others or _answered(self._calls[0]):
            return
        if not self._connecting:
            left = max(self.started + self._timeout - monotonic(), PROBE_TIMEOUT / 2)
            self._calls.append(nodes.start(nodes.node(address, Lane.PROBES), _GET_STATUS, b"", left))
        # The others get less time, so that a congested link cannot pass for a dead node.
        self._others = [nodes.start(nodes.node(other), _GET_STATUS, b"", PROBE_TIMEOUT / 3) for other in others]

    def done(self) -> bool:
        return all(call.done() for call in self._calls + self._others)

    def connection_is_usable(self) -> bool:
        call = self._calls[0]
        return self._connecting or (_answered(call) if call.done() else self._was_usable)

    def node_is_dead(self) -> bool:
        return self.done() and not any(map(_answered, self._calls)) and any(map(_answered, self._others))


def _answered(call: Any) -> bool:
    return call.done() and call.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
