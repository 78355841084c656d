"""The process pool. Each slot is a thread that owns one child, so a crash or timeout fails exactly one package."""

from __future__ import annotations

import multiprocessing
import pickle
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from ..errors import Error, UsageError
from . import attempt, child
from .handlers import Handlers
from .runtime import CANCEL_GRACE_SECONDS, Attempt, Runtime

POLL_SECONDS = 0.05

# Forking a process that has threads can deadlock the child.
_context = multiprocessing.get_context("spawn")


def check_importable(handlers: Handlers, initializer: Callable[[], object] | None) -> None:
    """Children find the functions by module and name."""
    for function in (*(handler.function for handler in handlers.by_key.values()), initializer):
        try:
            pickle.dumps(function)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise UsageError(f'with pool="process", define {function!r} at the top level of a module') from error


class Slot:
    def __init__(self, runtime: Runtime, handlers: Handlers, initializer: Callable[[], object] | None) -> None:
        self.started = threading.Event()
        """Set once the first child is ready or has failed to start."""
        self._runtime, self._handlers, self._initializer = runtime, handlers, initializer

    def serve(self) -> None:
        try:
            self._spawn()
        except BaseException as error:
            self._runtime.fail(error)
            return
        finally:
            self.started.set()
        try:
            while (running := self._runtime.take(wait=True)) is not None:
                if not self._process.is_alive():  # It died while idle, which is not this package's fault.
                    self._replace()
                self._runtime.finish(running, self._run(running))
                if not self._process.is_alive() and not self._runtime.done.is_set():
                    self._replace()
        finally:
            with suppress(OSError):
                self._pipe.send(("exit", None))
            self._reap(CANCEL_GRACE_SECONDS)

    def _spawn(self) -> None:
        self._pipe, theirs = _context.Pipe()
        with theirs:
            self._process = _context.Process(target=child.main, args=(theirs, self._handlers, self._initializer))
            self._process.start()
        try:
            while not self._pipe.poll(POLL_SECONDS):
                if self._runtime.done.is_set():
                    self._reap(0)
                    return
            self._pipe.recv()
        except (EOFError, OSError):
            status = self._reap(CANCEL_GRACE_SECONDS)
            raise Error(f"a pool process exited with status {status} while starting; see its error output") from None

    def _replace(self) -> None:
        self._reap(0)
        self._spawn()

    def _reap(self, patience: float) -> int:
        self._process.join(patience)
        self._process.kill()
        self._process.join()
        self._pipe.close()
        return self._process.exitcode or 0

    def _run(self, running: Attempt) -> attempt.Settlement:
        delivery, notified = running.delivery, False
        with suppress(EOFError, OSError):
            self._pipe.send(("run", delivery._message.SerializeToString()))
            while True:
                if self._pipe.poll(POLL_SECONDS):
                    kind, value = self._pipe.recv()
                    if kind == "settle":
                        settlement: attempt.Settlement = value
                        return settlement
                    self._pipe.send(("checkpointed", self._runtime.save_checkpoint(*value).exception()))
                elif not self._process.is_alive():
                    break
                if reason := delivery._cancel_reason:
                    if reason == "timeout" or time.monotonic() - running.cancelled_at > CANCEL_GRACE_SECONDS:
                        self._reap(0)
                        return attempt.DISCARDED
                    if not notified:
                        self._pipe.send(("cancel", reason))
                        notified = True
        status = self._reap(CANCEL_GRACE_SECONDS)
        if status >= 0:
            return attempt.failure(delivery, f"exit:{status}", f"the pool process exited with status {status}")
        message = f"the pool process was killed by signal {-status} ({signal.strsignal(-status)})"
        return attempt.failure(delivery, f"signal:{-status}", message)
