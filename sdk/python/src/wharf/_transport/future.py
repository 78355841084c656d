"""A unary call through grpcio."""

import math
from collections import deque
from collections.abc import Callable
from typing import Any

import grpc

from .attempt import Attempt, Metadata
from .interrupts import shielded
from .operation import Signal


class Future(Attempt):
    """Copies the outcome from grpcio's future, whose methods the main thread must not call. See `interrupts`."""

    def __init__(self) -> None:
        super().__init__(math.inf)  # grpcio enforces the deadline.
        self._call: Any = None
        self._signal = Signal()
        self._callbacks: deque[Callable[[Future], object]] = deque()

    def start(self, channel: Any, method: str, request: bytes, timeout: float | None, metadata: Metadata) -> None:
        call = self._call = channel.unary_unary(method).future(request, timeout=timeout, metadata=metadata)
        call.add_done_callback(self._finished)

    def add_done_callback(self, callback: Callable[[Future], object]) -> None:
        self._callbacks.append(callback)
        if self.done():
            self._run_callbacks()

    def wait(self, timeout: float) -> None:
        self._signal.wait(timeout)

    async def wait_async(self, timeout: float) -> None:
        await self._signal.wait_async(timeout)

    def cancel(self) -> None:
        if not self.done():
            shielded(self._cancel)

    def _cancel(self) -> None:
        if (call := self._call) is not None and call.cancel():
            self.fail(grpc.StatusCode.CANCELLED, call.details())

    def _finished(self, call: Any) -> None:
        self._call, self._initial = None, call.initial_metadata() or ()
        if (code := call.code()) is grpc.StatusCode.OK:
            self._trailing = call.trailing_metadata() or ()
            self.succeed(call.result(), self._initial)
        else:
            self.fail(code, call.details(), call.trailing_metadata() or ())
        self._signal.set()
        self._run_callbacks()

    def _run_callbacks(self) -> None:
        """Two threads can be here at once, and each callback runs in one of them."""
        while self._callbacks:
            try:
                callback = self._callbacks.popleft()
            except IndexError:
                return
            callback(self)
