"""One streaming call, read by a background thread so that its owner can wait for it like for any other signal."""

import os
import queue
import threading
from collections import deque
from typing import Any

import grpc

from .._clock import monotonic
from ..errors import Error
from . import status
from .interrupts import shielded
from .node import Node
from .nodes import Nodes
from .operation import Signal

MAX_BUFFERED = 64
"""Responses that are read ahead. Beyond that, HTTP/2 flow control holds the server back."""
RECHECK_SECONDS = 0.5
"""How often a reader with a full buffer looks for space, in case its owner was interrupted before notifying it."""
FORK_WAIT = 1.0
"""Seconds that a fork waits for the reader of a closed stream."""


class _Reader(threading.Thread):
    closed = False


def _join_closed_readers() -> None:
    """A child that is forked while a thread is inside gRPC can crash or hang in its first call."""
    for thread in threading.enumerate():
        if isinstance(thread, _Reader) and thread.closed and thread is not threading.current_thread():
            thread.join(FORK_WAIT)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_join_closed_readers)


class Stream:
    """Messages are bytes in both directions. The owner limits how many requests it leaves unanswered."""

    def __init__(self, nodes: Nodes, node: Node, method: str, signal: Signal) -> None:
        self.node = node = nodes.for_long_call(node, self)
        self.signal = signal
        self.last_heard = monotonic()
        self._nodes = nodes
        self._established = False
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._responses: deque[bytes | Error] = deque()
        self._taken = Signal()
        self._reader = _Reader(target=self._read, name="wharf-stream", daemon=True)
        self._call: Any = None
        try:
            shielded(self._open, method)
        except BaseException:
            self.close()
            raise

    def send(self, request: bytes) -> None:
        self._requests.put(request)

    def end_requests(self) -> None:
        self._requests.put(None)

    def receive(self, response_due: bool = False) -> bytes | None:
        """Returns the next response, or None if there is none yet. Raises an error once the stream has ended."""
        if not self._responses:
            if self._nodes.is_unresponsive(self.node, self.last_heard, response_due):
                raise self.timed_out()
            return None
        if isinstance(response := self._responses[0], Error):
            raise response
        self._responses.popleft()
        self._taken.set()
        return response

    def has_response(self) -> bool:
        return bool(self._responses)

    def is_established(self) -> bool:
        """Whether the server had accepted the stream, so that it may have applied requests without answering them."""
        return self._established

    def timed_out(self) -> Error:
        """Moves on to another node, and returns the error to raise."""
        self._nodes.timed_out(self.node, self.last_heard)
        return status.unresponsive(self.node.address)

    def close(self) -> None:
        shielded(self._close)

    def _open(self, method: str) -> None:
        start: Any = self.node.channel.stream_stream(method)
        self._call = start(iter(self._requests.get, None), metadata=self._nodes.metadata(self.node))
        self._reader.start()

    def _close(self) -> None:
        self._reader.closed = True
        if (call := self._call) is not None:
            call.cancel()
        self.node.long_calls.discard(self)
        self.end_requests()
        self._taken.set()

    def _read(self) -> None:
        end: Error = StreamEnded(f"{self.node.address} ended the stream")
        try:
            for number, response in enumerate(self._call):
                if number == 0:
                    self._established = True
                    self._nodes.succeeded(self.node, self._call)
                self.last_heard = monotonic()
                self._responses.append(response)
                self.signal.set()
                while len(self._responses) > MAX_BUFFERED and not self._reader.closed:
                    self._taken.wait(RECHECK_SECONDS)
        except grpc.RpcError as error:
            error.__traceback__ = None  # The error is the call itself, so this is a reference cycle.
            if not self._reader.closed:
                self._established |= bool(self._call.initial_metadata())
                end = self._nodes.failed(self.node, self._call)
        finally:
            self._call = None  # Its finalizer takes grpcio's locks, so it must not run on the main thread.
            self._responses.append(end)
            self.signal.set()


class StreamEnded(Error):
    """The server ended the stream with the status OK."""

    code = "UNAVAILABLE"
