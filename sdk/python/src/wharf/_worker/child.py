"""A child of the process pool. It runs one handler at a time, in its main thread."""

from __future__ import annotations

import asyncio
import ctypes
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing.connection import Connection

from .. import _tracing, proto
from . import attempt
from .delivery import AsyncDelivery, BaseDelivery, Delivery
from .handlers import Handlers

_PR_SET_PDEATHSIG = 1


def main(pipe: Connection, handlers: Handlers, initializer: Callable[[], object] | None) -> None:
    # Ctrl-C and service managers signal the whole group, but the parent decides when a handler stops. Unlike SIG_IGN,
    # a handler function is not inherited by the programs that a handler starts.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    if sys.platform == "linux":
        # Reading the pipe also detects the parent's death, but not while a handler holds the GIL.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if initializer is not None:
        initializer()
    Child(pipe, handlers).run()


class Child:
    def __init__(self, pipe: Connection, handlers: Handlers) -> None:
        self._pipe = pipe
        self._handlers = handlers
        self._send_lock = threading.Lock()
        self._deliveries: queue.SimpleQueue[BaseDelivery | None] = queue.SimpleQueue()
        self._checkpoints: queue.SimpleQueue[Future[None]] = queue.SimpleQueue()
        self._tracer = _tracing.tracer()

    def run(self) -> None:
        threading.Thread(target=self._read, name="wharf-parent", daemon=True).start()
        loop = asyncio.new_event_loop()
        self._send("ready", None)
        for delivery in iter(self._deliveries.get, None):
            handler = self._handlers.find(delivery.queue, delivery.kind)
            if handler.is_async:
                settlement = loop.run_until_complete(self._run_async(delivery))
            else:
                settlement = attempt.run(handler, delivery, self._tracer)
            self._send("settle", settlement)
        loop.close()

    async def _run_async(self, delivery: BaseDelivery) -> attempt.Settlement:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        delivery._on_cancel = lambda: loop.call_soon_threadsafe(task.cancel)
        try:
            return await attempt.run_async(self._handlers.find(delivery.queue, delivery.kind), delivery, self._tracer)
        finally:
            delivery._on_cancel = None

    def _send(self, kind: str, value: object) -> None:
        with self._send_lock:
            self._pipe.send((kind, value))

    def _save_checkpoint(self, fence: int, data: bytes) -> Future[None]:
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        with self._send_lock:
            self._checkpoints.put(future)
            self._pipe.send(("checkpoint", (fence, data)))
        return future

    def _read(self) -> None:
        delivery: BaseDelivery | None = None
        with suppress(EOFError, OSError):
            while True:
                kind, value = self._pipe.recv()
                if kind == "run":
                    message = proto.Delivery.FromString(value)
                    handler = self._handlers.find(message.package.queue, message.package.kind)
                    delivery = (AsyncDelivery if handler.is_async else Delivery)(message, self._save_checkpoint)
                    self._deliveries.put(delivery)
                elif kind == "cancel" and delivery is not None:
                    delivery._cancel(value)
                elif kind == "checkpointed" and value is None:
                    self._checkpoints.get().set_result(None)
                elif kind == "checkpointed":
                    self._checkpoints.get().set_exception(value)
                elif kind == "exit":
                    self._deliveries.put(None)
        os._exit(1)
