"""A child of the process pool. It runs one handler at a time, in its main thread."""

import asyncio
import ctypes
import os
import pickle
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from .. import _failure_log, _tracing, proto
from ..errors import LeaseLost
from . import attempt
from .batch import BatchDelivery
from .delivery import AsyncDelivery, BaseDelivery, Delivery
from .endings import Ending, InThread
from .handlers import Handlers
from .reply import Reply
from .retry import Retry
from .run_log import RunLog

PROGRESS_SECONDS = 0.25
_PR_SET_PDEATHSIG = 1


def main(pipe: Connection, initializer: bytes, handlers: bytes, max_memory: int | None) -> None:
    """The functions arrive pickled, because importing the handlers' modules may depend on the initializer."""
    os.setsid()  # The programs that a handler starts join this process group, and are killed with it.
    os.set_inheritable(pipe.fileno(), False)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, partial(_ignore_signal, os.getpid()))
    if sys.platform == "linux":
        # This also covers the time before the connection process runs, which kills the group if the parent dies.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if (initialize := pickle.loads(initializer)) is not None:
        initialize()
    Child(pipe, pickle.loads(handlers).prepared(), max_memory).run()


def _ignore_signal(pid: int, number: int, _frame: object) -> None:
    """Service managers signal every process, but the parent decides when a handler stops.

    Unlike SIG_IGN, this does not affect the processes that a handler starts or forks.
    """
    if os.getpid() != pid:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _refuse(_kind: int, _fence: int, _data: bytes) -> Reply:
    return Reply().resolve(LeaseLost("the lease has ended"))


def _resident_bytes() -> int:
    """The resident set size, or its peak on systems without /proc."""
    import resource  # Windows lacks it, and can still use the client.

    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


class _ForwardedLog(RunLog):
    """Sends all output to the parent at once, so that the log survives a crash or a timeout."""

    def __init__(self, send: Callable[[str, object], None], fence: int) -> None:
        super().__init__()
        self._send, self._fence = send, fence

    def add(self, data: bytes, dropped: int = 0, task_id: int | None = None) -> None:
        if self.is_open:
            self._send("log", (self._fence, data, dropped, task_id))

    def resolve(self, task_id: int, keep: bool) -> None:
        self._send("log task", (self._fence, task_id, keep))


class Child:
    def __init__(self, pipe: Connection, handlers: Handlers, max_memory: int | None) -> None:
        self._max_memory = max_memory
        self._pipe = pipe
        self._handlers = handlers
        self._send_lock = threading.RLock()  # A finalizer can log in a thread that holds it.
        self._deliveries: queue.SimpleQueue[BaseDelivery | Ending | None] = queue.SimpleQueue()
        self._requests: queue.SimpleQueue[Reply] = queue.SimpleQueue()
        self._current: BaseDelivery | None = None
        self._tracer = _tracing.tracer()

    def run(self) -> None:
        threading.Thread(target=self._read, name="wharf-parent", daemon=True).start()
        threading.Thread(target=self._report, name="wharf-progress", daemon=True).start()
        loop = asyncio.new_event_loop()
        with self._handlers.hooks.running(loop):
            self._serve(loop)
        loop.close()

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        _failure_log.enable()
        self._send("ready", None)
        for delivery in iter(self._deliveries.get, None):
            if isinstance(delivery, Ending):
                InThread(self._handlers).report(delivery)
                self._send("reported", None)
                continue
            self._current = delivery
            handler = self._handlers.find(delivery.queue, delivery.kind)
            if handler.is_async:
                settlement = loop.run_until_complete(self._run_async(delivery))
            else:
                delivery._loop, delivery._on_retry = loop if handler.uses_loop else None, self._report_backoff
                settlement = attempt.run(handler, delivery, self._tracer)
            if delivery._log is not None:
                delivery._log.close()
            too_large = self._max_memory is not None and _resident_bytes() > self._max_memory
            self._current = None
            self._send("settle", (settlement, too_large, delivery._progress, delivery._started, delivery._ended))

    async def _run_async(self, delivery: BaseDelivery) -> attempt.Outcome:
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

    def _report_backoff(self, retry: Retry) -> None:
        """The parent fails the attempt after a timeout or a crash."""
        if retry.backoff is not None:
            self._send("backoff", retry.backoff)

    def _store(self, kind: int, fence: int, data: bytes) -> Reply:
        reply = Reply()
        with self._send_lock:
            self._requests.put(reply)
            self._pipe.send(("store", (kind, fence, data)))
        return reply

    def _report(self) -> None:
        with suppress(OSError):
            while True:
                time.sleep(PROGRESS_SECONDS)
                with self._send_lock:
                    if (delivery := self._current) is not None and delivery._progress is not None:
                        self._pipe.send(("progress", delivery._progress))

    def _read(self) -> None:
        delivery: BaseDelivery | None = None
        with suppress(EOFError, OSError):
            while True:
                if "gevent" in sys.modules:  # This thread may be a greenlet, and `recv` does not yield.
                    self._pipe.poll(None)
                kind, value = self._pipe.recv()
                if kind == "run":
                    message = proto.Delivery.FromString(value)
                    handler = self._handlers.find(message.package.queue, message.package.kind)
                    delivery = (AsyncDelivery if handler.is_async else Delivery)(message, self._store)
                    if message.capture_log:
                        delivery._log = _ForwardedLog(self._send, message.fence)
                    self._deliveries.put(delivery)
                elif kind == "report":
                    self._deliveries.put(Ending(Delivery(proto.Delivery.FromString(value[0]), _refuse), *value[1:]))
                elif kind == "run batch":
                    messages = list(map(proto.Delivery.FromString, value))
                    handler = self._handlers.find(messages[0].package.queue, messages[0].package.kind)
                    self._deliveries.put(delivery := BatchDelivery(messages, handler.is_async))
                elif kind == "cancel members" and isinstance(delivery, BatchDelivery):
                    for index, reason in value:
                        delivery.members[index]._cancel(reason)
                elif kind == "cancel" and delivery is not None:
                    delivery._cancel(value)
                elif kind == "cut off" and delivery is not None:
                    delivery._set_cut_off(value)
                elif kind == "stored":
                    self._requests.get().resolve(value)
                elif kind == "exit":
                    self._deliveries.put(None)
        os.killpg(os.getpid(), signal.SIGKILL)
