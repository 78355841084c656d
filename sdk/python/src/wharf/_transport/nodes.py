"""Chooses the node for each call, by the rules of docs/reference/client-protocol.md.

Calls go to the current address. If there is none, they wait for a search among the configured addresses (seeds). When a
response names another leader, that becomes the current address once it has answered.

Only the seeds are trusted to be the right cluster. Behind a tunnel, the leader's advertised address can be unreachable
or belong to another cluster. It is therefore verified before use, and every request to it names the cluster's id.

After a leader change, a node can have thousands of TLS handshakes queued. A call that times out moves to another node,
but the connection stays open unless it is broken, because a new one would start at the end of that queue.
"""

import os
import threading
import weakref
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import Message

from .. import proto
from .._clock import monotonic, wall_clock_lag
from .._config import Config
from ..errors import Error, Unavailable, UsageError
from . import direct, status
from .credentials import CredentialFiles, Credentials, accepted_files
from .future import Future
from .http2 import Call
from .interrupts import shielded
from .node import HANDSHAKE_SECONDS, LONGEST_HANDSHAKE_SECONDS, MAX_LONG_CALLS, Lane, Node
from .operation import Signal
from .probe import PROBE_TIMEOUT, Probe
from .search import STAGGER, Search, has_answered, has_own_address

PROBE_AFTER = 1.0
"""Seconds of silence after which a caller asks whether the node is alive."""
MAX_PROBE_TIMEOUT = 12.0
WIDEN_PROBE_AFTER = 0.25
VERIFY_TIMEOUT = 20.0
"""Covers a queued handshake and a slow response. Calls use the seeds meanwhile."""
FIRST_RETRY = 1.0
LONGEST_RETRY = 30.0
"""The pause before a leader that has failed is tried again doubles up to this."""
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

    def __init__(self, config: Config, shields_calls: bool = True) -> None:
        """Without `shields_calls`, a unary call saves a thread switch, but a signal handler must not interrupt it."""
        self.config = config
        self._shields_calls = shields_calls
        self._credentials = CredentialFiles(config)
        self._cursor = 0
        self._cluster: str | None = None
        self._current: str | None = None
        self._leader = ""  # The latest hint.
        self._maybe_cut_off = False  # If so, even the only address needs a search.
        self._following_since: float | None = None
        self._failed_leader, self._retry_pause, self._retry_at = "", 0.0, 0.0
        self.fleet_window = 0.0
        """The time over which a large fleet spreads its reconnects. Its searches are slower."""
        self.has_had_session = False
        """The cluster has accepted this worker, so its address and credentials are not a mistake."""
        self._was_accepted = False
        self._probe_timeouts: dict[str, float] = {}
        self._handshake_limits: dict[tuple[str, Lane], int] = {}
        self._closed = False
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._open: dict[tuple[str, Lane], Node] = {}
        self._all: weakref.WeakSet[Node] = weakref.WeakSet()
        self._probes: weakref.WeakKeyDictionary[Node, Probe] = weakref.WeakKeyDictionary()
        self._search: Search | None = None
        self.verifying: set[str] = set()
        self._pid = os.getpid()

    def _check_fork(self) -> None:
        if self._pid != os.getpid():
            _inherited.append((list(self._all), self._probes, self._search))
            self._reset()

    def pick(self, lane: Lane = Lane.CALLS) -> Node:
        """Returns the best node that is known now. Callers that can wait use `find`."""
        self._check_fork()
        with self._lock:
            self._approach_leader(lane)
            return self.node(self._current or self._candidates()[0], lane)

    def needs_search(self) -> bool:
        return self._current is None and (len(self.config.addresses) > 1 or self._maybe_cut_off)

    def find(self, lane: Lane, signal: Signal) -> Node | None:
        """Returns None during a search. Call it again when the signal is set, or after `search.POLL`."""
        self._check_fork()
        with self._lock:
            if self.needs_search():

                def ask(address: str, timeout: float, reconnect: bool) -> tuple[Node, Any]:
                    if reconnect:
                        self._disconnect(address)
                    return (node := self.node(address, lane)), self.ask_status(node, timeout)

                # A search that a signal handler interrupts is dropped, because it may have lost track of an address.
                search, self._search = self._search or Search(self._candidates(), self._stagger(), ask), None
                if (found := search.advance(signal)) is None:
                    self._search = search
                    return None
                self._conclude(search, found)
            return self.pick(lane)

    def for_long_call(self, node: Node, call: object) -> Node:
        """Returns a connection to the same address with capacity for `call`, and adds that to its `long_calls`."""
        with self._lock:
            carrier = next((each for each in (node, *node.extras) if len(each.long_calls) < MAX_LONG_CALLS), None)
            if carrier is None:
                limit = node.handshake_seconds
                carrier = shielded(Node, self.config, node.credentials, node.address, node.lane, limit, extra_of=node)
                self._all.add(carrier)
                node.extras.add(carrier)
            carrier.long_calls.add(call)
            return carrier

    def other_leads(self, node: Node) -> bool:
        """Whether the leader has answered at another address."""
        with self._lock:
            self._approach_leader(node.lane)
            return self._current == self._leader != node.address

    def leader_is_due(self) -> bool:
        """Whether a stream that is costly to move should wait, because the leader will probably answer soon."""
        since = self._following_since
        return since is not None and monotonic() - since < self._stagger()

    def node(self, address: str, lane: Lane = Lane.CALLS) -> Node:
        self._check_fork()
        with self._lock:
            if self._closed:
                raise UsageError("the client is closed")
            credentials = self._credentials.get()
            if (node := self._open.get((address, lane))) is None or node.credentials is not credentials:
                limit = self._handshake_limits.get((address, lane), HANDSHAKE_SECONDS)
                node = shielded(Node, self.config, credentials, address, lane, limit)
                self._all.add(node)
                self._open[address, lane] = node
            return node

    def close(self) -> None:
        self._check_fork()
        with self._lock:
            self._closed, self._search = True, None
            nodes, self._open = list(self._all), {}
        for node in nodes:
            shielded(node.close)

    def metadata(self, node: Node, with_token: bool = True) -> tuple[tuple[str, str], ...]:
        pairs = []
        if with_token and (token := node.credentials.token):
            pairs.append(("authorization", f"Bearer {token}"))
        if self._cluster and node.address not in self.config.addresses:
            pairs.append(("wharf-cluster", self._cluster))
        return tuple(pairs)

    def start(self, node: Node, method: str, request: bytes, timeout: float | None, with_token: bool = True) -> Future:
        """Starts one attempt of a unary call through grpcio."""
        if timeout is not None:
            timeout += wall_clock_lag()  # grpcio adds it to `time.time()`, and compares that with the system's clock.
        call = Future()
        start = partial(call.start, node.channel, method, request, timeout, self.metadata(node, with_token))
        try:
            if self._shields_calls:
                shielded(start)
            else:
                start()
        except BaseException as error:
            call.cancel()
            if self._closed and isinstance(error, ValueError):
                raise UsageError("the client is closed") from None
            raise
        return call

    def start_directly(self, node: Node, method: str, request: bytes, timeout: float, holder: object) -> Call | None:
        """Starts an attempt that blocks its caller. Returns None if the direct connection cannot take it now."""
        # A script that submits only once would pay for a second handshake in vain.
        is_first, node.has_had_submit = not node.has_had_submit, True
        if is_first or not node.has_served or not direct.is_supported():
            return None
        metadata = self.metadata(node)
        call = node.direct.start(method, metadata, request, timeout, holder)
        if call is None and self._following_since is None:  # A node that is about to be left is not worth a handshake.
            node.direct.open(metadata)
        return call

    def ask_status(self, node: Node, timeout: float, with_token: bool = True) -> Future:
        return self.start(node, _GET_STATUS, b"", timeout, with_token)

    def succeeded(self, node: Node, call: Any) -> None:
        if not node.has_served:
            self._handshake_limits.pop((node.address, node.lane), None)
        self._was_accepted = node.has_served = True
        if self._current is None:
            with self._lock:
                if self._search is None and self._is_open(node):
                    self._current, self._maybe_cut_off = self._current or node.address, False
        self._probe_timeouts.pop(node.address, None)
        self._learn(node, dict(call.initial_metadata() or ()))

    def failed(self, node: Node, call: Any) -> Error:
        """Returns the error of a failed call, and moves on to another node if this one cannot help."""
        error = status.from_call(call, node.address)
        if self.has_had_session and status.is_proxy_page(error) and error.reason != "MESSAGE_TOO_LARGE":
            error = Unavailable(error.message, outcome_unknown=True)
        self.report(node, error)
        if not status.is_transport(error):
            self._learn(node, dict(call.trailing_metadata() or ()))
        return self.unless_renewed(node, error)

    def credentials(self) -> Credentials:
        """Returns the same object until a file changes."""
        self._check_fork()
        with self._lock:
            return self._credentials.get()

    def unless_renewed(self, node: Node, error: Error) -> Error:
        """Makes a refusal of credentials transient if their files have changed since the connection was opened."""
        with self._lock:
            if error.code != "UNAUTHENTICATED" or node.credentials is self._credentials.get():
                return error
        renewed = Unavailable(f"reconnecting with the renewed credentials: {error.message}")
        renewed.reason = error.reason
        return renewed

    def awaits_renewal(self, error: Error) -> bool:
        """Whether a credential that has worked has expired, and its file may be renewed late."""
        file = self.config.credential_file
        return error.reason == "TOKEN_EXPIRED" and bool(file) and (self._was_accepted or file in accepted_files)

    def report(self, node: Node, error: Error) -> None:
        with self._lock:
            self._adapt_handshake_limit(node, error)
            # A node without a leader may be cut off, and the same address may lead to another one next time.
            may_reach_another = error.reason == "NO_LEADER" and not (node.extra_of or node).has_own_address
            if status.is_transport(error) or may_reach_another:
                if self._is_open(node):
                    self._maybe_cut_off = error.reason == "NO_LEADER"
                    self._disconnect(node.address)
                    self._postpone(node.address)
                    self._leave(node.address)
            elif error.code == "UNAVAILABLE":
                self._leave(node.address)

    def abandoned(self, node: Node) -> None:
        """A caller has stopped waiting for a response. The next call first checks that the node can serve it."""
        with self._lock:
            if self._current in (node.address, None):
                self._current, self._maybe_cut_off = None, True

    def timed_out(self, node: Node, silent_since: float) -> None:
        """Moves on to another node, and closes the connection to this one unless it is only slow."""
        address = node.address
        with self._lock:
            if not self._is_open(node):
                return
            self._maybe_cut_off = self.is_only_slow(node, silent_since)
            if not self._maybe_cut_off:
                self._disconnect(address)
                timeout = self._probe_timeouts.get(address, PROBE_TIMEOUT)
                self._probe_timeouts[address] = min(2 * timeout, MAX_PROBE_TIMEOUT)
            self._postpone(address)
            self._leave(address)

    def follow(self, address: str, lane: Lane = Lane.CALLS) -> None:
        """Takes a hint about the leader's address."""
        if address and address != self._leader and self.config.follow_leader:
            with self._lock:
                self._leader, self._following_since = address, None
                wanted = {self._current, address, *self.config.addresses}
                self._open = {key: node for key, node in self._open.items() if node.address in wanted}
                self._approach_leader(lane)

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
                self._probes[node] = Probe(self, node, timeout, self.is_only_slow(node, silent_since))
        return False

    def is_only_slow(self, node: Node, silent_since: float) -> bool:
        """Whether a silent connection is still being established, or answers probes."""
        probe = self._probes.get(node)
        return node.is_connecting() or bool(probe and probe.started >= silent_since and probe.connection_is_usable())

    def _stagger(self) -> float:
        return STAGGER + 3 * self.fleet_window

    def _leader_to_try(self) -> str:
        is_postponed = self._leader == self._failed_leader and monotonic() < self._retry_at
        return "" if self._leader == self._current or is_postponed else self._leader

    def _candidates(self) -> list[str]:
        seeds, leader = list(self.config.addresses), self._leader_to_try()
        return sorted(seeds[self._cursor :] + seeds[: self._cursor], key=lambda seed: seed != leader)

    def _conclude(self, search: Search, found: Node) -> None:
        self._current, self._maybe_cut_off = found.address, False
        is_healthy = any(has_answered(call) for _, call in search.probes)
        for node, call in search.probes:
            node.has_own_address |= has_own_address(node, call)
            if node.address == found.address or has_answered(call) or node.is_connecting() or not is_healthy:
                continue
            # gRPC would keep reconnecting a failed channel, and would report a silent one as ready.
            if call.done() or node.address == self._leader:
                self._disconnect(node.address)
                self._postpone(node.address)
        answer = next(call for node, call in search.probes if node is found)
        if has_answered(answer):
            self._learn(found, dict(answer.initial_metadata() or ()))
        search.end()

    def _approach_leader(self, lane: Lane) -> None:
        """Connects to the leader in the background, and makes it the current address once it has answered."""
        if self._closed or not (leader := self._leader_to_try()) or leader in self.verifying:
            return
        if leader not in self.config.addresses:
            if self._cluster and self.config.may_connect(leader):
                node, self._following_since = self.node(leader), monotonic()
                try:
                    self.verifying.add(leader)
                    call = self.ask_status(node, VERIFY_TIMEOUT, with_token=False)
                    call.add_done_callback(lambda call: self._verified(node, call))
                except BaseException:
                    self.verifying.discard(leader)
                    raise
        elif self._current is not None:
            # A call would need a thread, which makes `fork` unsafe. gRPC keeps trying to connect by itself.
            self._following_since = self._following_since or monotonic()
            if self.node(leader, lane).connect():
                self._move_to_leader()

    def _verified(self, node: Node, call: Any) -> None:
        metadata = dict((*(call.initial_metadata() or ()), *(call.trailing_metadata() or ())))
        # The request had no token, because the node was not trusted yet. A node of another cluster rejects the
        # cluster id before it asks for credentials.
        if call.code() is grpc.StatusCode.OK:
            trusted = metadata.get("wharf-cluster") == self._cluster
        else:
            error = status.from_call(call, node.address)
            trusted = error.reason == "UNAUTHENTICATED"
            self._adapt_handshake_limit(node, error)
        with self._lock:
            if trusted and node.address == self._leader:
                self._move_to_leader()
            else:
                self._disconnect(node.address)
                self._postpone(node.address)
            self.verifying.discard(node.address)

    def _adapt_handshake_limit(self, node: Node, error: Error) -> None:
        if status.is_handshake_timeout(error):
            self._handshake_limits[node.address, node.lane] = min(2 * node.handshake_seconds, LONGEST_HANDSHAKE_SECONDS)

    def _learn(self, node: Node, metadata: dict[str, str]) -> None:
        if node.address in self.config.addresses:
            self._cluster = metadata.get("wharf-cluster", self._cluster)
        self.follow(metadata.get("wharf-leader", ""), node.lane)

    def _move_to_leader(self) -> None:
        """Closes the other connections, which could go silent unnoticed."""
        if self._search is not None:
            self._search.end()
        self._current, self._following_since, self._search = self._leader, None, None
        self._open = {key: node for key, node in self._open.items() if node.address == self._leader}

    def _leave(self, address: str) -> None:
        seeds = self.config.addresses
        if self._current in (address, None):
            self._current = None
            if address in seeds:
                self._cursor = (seeds.index(address) + 1) % len(seeds)
            if self._leader_to_try() == address:  # Otherwise it is tried again later.
                self._leader = ""

    def _postpone(self, address: str) -> None:
        """Doubles the pause before the next attempt, if this is the leader."""
        if address != self._leader:
            return
        self._following_since = None
        if address != self._failed_leader or monotonic() >= self._retry_at:
            pause = min(2 * self._retry_pause, LONGEST_RETRY) if address == self._failed_leader else FIRST_RETRY
            self._failed_leader, self._retry_pause, self._retry_at = address, pause, monotonic() + pause

    def _is_open(self, node: Node) -> bool:
        """A late report about an earlier connection must not affect its replacement."""
        return self._open.get((node.address, node.lane)) is (node.extra_of or node)

    def _disconnect(self, address: str) -> None:
        for lane in Lane:
            self._open.pop((address, lane), None)
