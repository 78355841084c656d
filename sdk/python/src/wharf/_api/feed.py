"""Watches and subscriptions: server streams that reconnect by themselves.

A subscription cannot resume, and the node ends it when its token expires. So when the credentials change, a second
stream is opened. That successor has every publish after the revision of its first heartbeat. The old stream is read
until it passes that revision or ends, and then the successor takes its place.
"""

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from .._transport import search
from .._transport.call import POLL_SECONDS, Context, Repeat, Retries
from .._transport.credentials import Credentials
from .._transport.node import Lane, Node
from .._transport.nodes import method_of
from .._transport.operation import Operation, Signal
from .._transport.stream import Stream
from ..errors import DeadlineExceeded, Error, RevisionCompacted

RECONNECT_SECONDS = 600.0
"""An established feed fails after the cluster has been unavailable for this long."""


class Feed[T]:
    """If the request has a `start_revision`, a new stream resumes after the last revision received."""

    # `__del__` reads these even if a signal handler has interrupted `__init__`.
    _stream: Stream | None = None
    _successor: Stream | None = None

    def __init__(
        self, context: Context, request: Any, response: type[Message], convert: Callable[[Any], T | None]
    ) -> None:
        self._credentials: Credentials | None = None  # Those of the newest stream.
        self._revision: int | None = None  # The highest that the current stream has reported.
        self._boundary: int | None = None  # The successor returns the items after this revision.
        self._skip_through = 0  # The previous stream has returned the items up to this revision.
        self._context = context
        self._request = request
        self._response = response
        self._convert = convert
        self._signal = Signal()
        self._item: T | None = None
        self._retries: Retries | None = None
        # After REVISION_COMPACTED: the other seeds, which may have older changes.
        self._untried: list[str] | None = None
        self.closed = False

    def open(self) -> Operation[Feed[T]]:
        """Returns once the server has confirmed the stream, so that no later change is missed."""
        retries = self._retries = Retries(self._context.nodes, self._context.timeout, Repeat.READ)
        try:
            while not (yield from self._poll(POLL_SECONDS)):
                if retries.left() <= 0:
                    raise DeadlineExceeded(f"the stream did not open within {self._context.timeout:g}s")
        except BaseException:
            self.close()
            raise
        return self

    def next(self, timeout: float) -> Operation[T | None]:
        """Returns the next item, or None if the feed is closed."""
        waiting = Retries(self._context.nodes, timeout, Repeat.READ)
        while self._item is None and not self.closed:
            heard = yield from self._poll(max(0, min(POLL_SECONDS, waiting.left())))
            if not heard and not self.closed and waiting.left() <= 0:
                raise DeadlineExceeded(f"nothing arrived within {timeout:g}s")
        item, self._item = self._item, None
        return item

    def close(self) -> None:
        self.closed = True
        self._disconnect()

    def __del__(self) -> None:
        self._disconnect()

    def _disconnect(self) -> None:
        streams, self._stream, self._successor = (self._stream, self._successor), None, None
        self._revision, self._boundary, self._skip_through = None, None, 0
        for stream in filter(None, streams):
            stream.close()

    def _start(self, node: Node) -> Stream:
        self._credentials = node.credentials
        stream = Stream(self._context.nodes, node, method_of(self._request), self._signal)
        stream.send(self._request.SerializeToString())
        stream.end_requests()
        return stream

    def _awaits_successor(self, address: str) -> bool:
        """Opens a successor once for each renewal, and returns True until it has confirmed or failed."""
        nodes = self._context.nodes
        if self._revision is None or self._boundary is not None or hasattr(self._request, "start_revision"):
            return False
        if (successor := self._successor) is None:
            if nodes.credentials() is self._credentials:
                return False
            successor = self._successor = self._start(nodes.node(address))
        try:
            if (data := successor.receive()) is None:
                return True
            heartbeat: Any = self._response.FromString(data)
            # Behind a load balancer, the successor can be on a node that lags.
            self._boundary = max(heartbeat.revision, self._revision or 0)
        except Error:
            self._successor = None
            successor.close()
        return False

    def _hand_over(self, boundary: int) -> None:
        successor, self._successor = self._successor, None
        self._disconnect()
        self._stream, self._revision, self._skip_through = successor, boundary, boundary
        if self.closed:  # By another thread, meanwhile.
            self._disconnect()

    def _poll(self, wait: float) -> Operation[bool]:
        """Handles one response and returns True, or waits for a while and returns False."""
        nodes = self._context.nodes
        if (stream := self._stream) is None:
            node = nodes.node(self._untried.pop()) if self._untried else nodes.find(Lane.CALLS, self._signal)
            if node is None:
                yield self._signal, min(wait, search.POLL)
                return False
            stream = self._stream = self._start(node)
        try:
            data = None if self._awaits_successor(stream.node.address) else stream.receive()
        except Error as error:
            if self._boundary is not None:
                self._hand_over(self._boundary)
                return False
            self._disconnect()
            if not self.closed:
                yield from self._recover(stream.node.address, error)
            return False
        if data is None:
            yield self._signal, wait
            return False
        self._accept(self._response.FromString(data))
        return True

    def _accept(self, response: Any) -> None:
        self._retries = self._untried = None
        if hasattr(self._request, "start_revision"):
            if response.revision < self._request.start_revision:
                return
            self._request.start_revision = response.revision + 1
        elif self._boundary is not None and response.revision > self._boundary and response.HasField("package"):
            self._hand_over(self._boundary)
            return
        elif self._revision is not None and response.revision <= self._skip_through:
            return
        self._revision = max(response.revision, self._revision or 0)
        self._item = self._convert(response)

    def _recover(self, address: str, error: Error) -> Operation[None]:
        nodes = self._context.nodes
        if isinstance(error, RevisionCompacted):
            if self._untried is None:
                self._untried = [seed for seed in nodes.config.addresses if seed != address]
            if self._untried:
                return
        # A watch resumes without loss. A subscriber must learn that it was too slow and has missed packages.
        if error.reason == "READER_TOO_SLOW" and hasattr(self._request, "start_revision"):
            return
        self._retries = self._retries or Retries(nodes, RECONNECT_SECONDS, Repeat.READ)
        try:
            yield from self._retries.pause(error)
        except Error:
            self.close()
            raise
