"""Lets concurrent submits share a request.

A submit that finds others in progress opens a request, and lets the other runnable tasks or threads take a turn. Those
that submit meanwhile add their packages. The request is sent after the first turn in which nobody has joined, so no
caller waits for a timer or for the response to another request.

Each caller keeps its own retry loop, in which its `Share` is one attempt. The refusal of a whole request can be
due to another package, so each caller then sends its package again alone. The refusal of one package is final, because
it has already counted against submit rates.
"""

import asyncio
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any

import grpc

from .. import proto
from .._clock import monotonic
from ..errors import Error, UsageError
from . import status
from .attempt import Attempt
from .operation import Operation, Signal, Turn

MAX_PACKAGES = 1000
"""The server's limit for one request."""

type Send = Callable[[bytes, float], Any]
"""Starts a `Submit` with a timeout, and returns its `Future`."""


class Share(Attempt):
    """One caller's part of a request."""

    def __init__(self, request: _Request, data: bytes, timeout: float, signal: Signal) -> None:
        super().__init__(timeout)
        self.data, self.signal = data, signal
        self._request = request

    def wait(self, timeout: float) -> None:
        self.signal.wait(self.within_deadline(timeout))

    async def wait_async(self, timeout: float) -> None:
        await self.signal.wait_async(self.within_deadline(timeout))

    def cancel(self) -> None:
        self._request.leave(self)


class Sharing:
    """The submits in progress on one connection. Safe to use from several threads."""

    def __init__(self, max_bytes: int) -> None:
        self.callers: set[Signal] = set()
        self._max_bytes = max_bytes
        self._open: dict[Hashable, _Request] = {}
        self._lock = threading.RLock()

    def join(
        self,
        data: bytes,
        timeout: float,
        signal: Signal,
        send: Send,
        loop: asyncio.AbstractEventLoop | None,
        key: float,
    ) -> Operation[Share | None]:
        """Takes a serialized `SubmitRequest` with one package. Returns None if no other caller has joined it.

        Only callers with the same `key` and event loop share a request.
        """
        with self._lock:
            request = self._open.get((loop, key))
            if request is not None and request.has_space(len(data), self._max_bytes):
                return request.add(data, timeout, signal)
            request = self._open[loop, key] = _Request(self._lock, send, loop)
            share = request.add(data, timeout, signal)
        try:
            seen = 0
            while len(request.shares) > seen:
                seen = len(request.shares)
                yield Turn(), 0
            with self._lock:
                if request.is_open and len(request.shares) == 1:
                    request.leave(share)
                    return None
        except BaseException:
            request.leave(share)
            raise
        finally:
            with self._lock:
                if self._open.get((loop, key)) is request:
                    del self._open[loop, key]
            request.send()
        return share


class _Request:
    def __init__(self, lock: threading.RLock, send: Send, loop: asyncio.AbstractEventLoop | None) -> None:
        self.shares: dict[Share, None] = {}
        """Those whose callers still wait, in order."""
        self.is_open = True
        self._lock, self._send, self._loop = lock, send, loop
        self._bytes = 0
        self._call: Any = None

    def has_space(self, size: int, max_bytes: int) -> bool:
        return self.is_open and len(self.shares) < MAX_PACKAGES and self._bytes + size <= max_bytes

    def add(self, data: bytes, timeout: float, signal: Signal) -> Share:
        share = Share(self, data, timeout, signal)
        self.shares[share] = None
        self._bytes += len(data)
        return share

    def leave(self, share: Share) -> None:
        """Withdraws the package if it has not been sent. The last caller to leave cancels the request."""
        with self._lock:
            self.shares.pop(share, None)
            if self.shares:
                return
            self.is_open, call, self._call = False, self._call, None
        if call is not None:
            call.cancel()

    def send(self) -> None:
        """Does nothing the second time."""
        if not self.is_open:
            return
        with self._lock:
            shares, self.is_open = list(self.shares) if self.is_open else [], False
        if not shares:
            return
        try:
            # Concatenated protobuf messages are one message with all their packages.
            data, deadline = b"".join(each.data for each in shares), max(each.deadline for each in shares)
            self._call = self._send(data, deadline - monotonic())
            self._call.add_done_callback(lambda call: self._finished(call, shares))
        except UsageError:  # The client is closed, which each caller's next attempt reports.
            _end(shares, Share.void)
        except BaseException:
            _end(shares, lambda share: share.fail(grpc.StatusCode.CANCELLED, "the sending thread was interrupted"))
            raise

    def _finished(self, call: Any, shares: list[Share]) -> None:
        if self._loop is None:
            _distribute(call, shares)
            return
        with suppress(RuntimeError):  # The event loop has closed.
            self._loop.call_soon_threadsafe(_distribute, call, shares)


def _distribute(call: Any, shares: list[Share]) -> None:
    if (code := call.code()) is grpc.StatusCode.OK:
        metadata, results = call.initial_metadata(), proto.SubmitResponse.FromString(call.result()).results
        for index, (share, result) in enumerate(zip(shares, results, strict=True)):
            if result.error.code:
                status.rename_field(result.error, f"packages[{index}]", "packages[0]")
            share.succeed(proto.SubmitResponse(results=[result]).SerializeToString(), metadata)
            share.signal.set()
    elif _is_refusal(status.from_call(call, "")):
        _end(shares, Share.void)
    else:
        _end(shares, lambda share: share.fail(code, call.details(), call.trailing_metadata()))


def _is_refusal(error: Error) -> bool:
    """After any other error, each caller pauses and tries again alone."""
    return not error.outcome_unknown and not status.is_transient(error)


def _end(shares: list[Share], end: Callable[[Share], None]) -> None:
    for share in shares:
        end(share)
        share.signal.set()
