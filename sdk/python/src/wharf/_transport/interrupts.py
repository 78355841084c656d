"""Keeps the client usable when a signal handler raises an exception, such as `KeyboardInterrupt` or a time limit.

Python runs a handler on the main thread, at the start of any function and after any call of C code. grpcio does not
survive an exception there: it can leave a `threading.Condition` locked, or count a call whose thread it never started,
and every later call on the channel then hangs. The main thread therefore hands its work with grpcio to a helper thread.

The rest of the transport can be interrupted anywhere. `with` is safe for a `Lock` and an `RLock`. It is not for a
`Condition`, so the main thread must also avoid `Event`, `Semaphore` and `Thread.start`.
"""

import _thread
import contextvars
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from queue import Empty, SimpleQueue
from typing import Any

from . import green

IDLE_SECONDS = 0.2
"""The helper thread ends after this long without work, because scripts often wait for all other threads."""


def is_from_handler(error: BaseException) -> bool:
    """Whether a signal handler has raised an error that was caught directly around a call of C code.

    C code adds no frame to the traceback, whereas a handler adds its own. gevent replaces locks and sockets with
    Python code, so its errors cannot be told from a handler's.
    """
    return error.__traceback__ is not None and error.__traceback__.tb_next is not None and not green.is_patched()


def is_main_thread() -> bool:
    return threading.get_ident() == threading.main_thread().ident


def shielded[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function where no signal handler can interrupt it. A handler's exception is raised before or after it.

    The function must not wait for the network, or for a lock that the caller may hold.
    """
    # No other thread runs while the interpreter exits, and greenlets all run on the main thread.
    if sys.is_finalizing() or not is_main_thread() or green.is_patched():
        return function(*args, **kwargs)
    job = _Job(lambda: function(*args, **kwargs))
    try:
        _helper(os.getpid()).submit(job)
        with job.unfinished:
            pass
    except BaseException:
        with job.running:  # The job may not have begun.
            job.is_wanted = False
            raise
    if job.errors:
        raise job.errors.pop()
    return job.result


class _Job[T]:
    result: T

    def __init__(self, function: Callable[[], T]) -> None:
        self.errors: list[BaseException] = []
        self.is_wanted = True
        self.running, self.unfinished = threading.Lock(), threading.Lock()
        self.unfinished.acquire()
        self._function, self._context = function, contextvars.copy_context()

    def run(self) -> None:
        try:
            with self.running:
                if self.is_wanted:
                    self.result = self._context.run(self._function)
        except BaseException as error:
            self.errors.append(error)
        finally:
            self.unfinished.release()


class _Helper:
    def __init__(self) -> None:
        self._jobs: SimpleQueue[_Job[Any]] = SimpleQueue()
        self._serving = threading.Lock()

    def submit(self, job: _Job[Any]) -> None:
        self._jobs.put(job)
        if not self._serving.locked():
            _thread.start_new_thread(self._start, ())

    def _start(self) -> None:
        """`Thread.start` must not be interrupted either. Only a `Thread` can be joined by a script that finds it."""
        try:
            threading.Thread(target=self._serve, name="wharf-grpcio", daemon=True).start()
        except RuntimeError:  # The process is at its limit of threads.
            self._serve()

    def _serve(self) -> None:
        while not self._jobs.empty() and self._serving.acquire(blocking=False):
            with suppress(Empty):
                while True:
                    self._jobs.get(timeout=IDLE_SECONDS).run()
            self._serving.release()


@lru_cache(maxsize=1)
def _helper(_pid: int) -> _Helper:
    """A forked child gets a new one."""
    return _Helper()
