"""Watches and subscriptions: server streams that reconnect by themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from .._transport import search
from .._transport.call import POLL_SECONDS, Context, Repeat, Retries
from .._transport.node import Lane
from .._transport.nodes import method_of
from .._transport.operation import Operation, Signal
from .._transport.stream import Stream
from ..errors import DeadlineExceeded, Error, RevisionCompacted

RECONNECT_SECONDS = 600.0
"""An established feed fails after the cluster has been unavailable for this long."""

T = TypeVar("T")


class Feed(Generic[T]):
    """If the request has a `start_revision`, a new stream resumes after the last revision received."""

    def __init__(
        self, context: Context, request: Any, response: type[Message], convert: Callable[[Any], T | None]
    ) -> None:
        self._stream: Stream | None = None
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
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def _poll(self, wait: float) -> Operation[bool]:
        """Handles one response and returns True, or waits for a while and returns False."""
        nodes = self._context.nodes
        if (stream := self._stream) is None:
            node = nodes.node(self._untried.pop()) if self._untried else nodes.find(Lane.CALLS, self._signal)
            if node is None:
                yield self._signal, min(wait, search.POLL)
                return False
            stream = self._stream = Stream(nodes, node, method_of(self._request), self._signal)
            stream.send(self._request.SerializeToString())
            stream.end_requests()
        try:
            data = stream.receive()
        except Error as error:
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
