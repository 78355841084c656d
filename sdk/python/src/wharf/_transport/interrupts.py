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
from functools import lru_cache
from queue import SimpleQueue
from typing import Any

from . import green


def is_from_handler(error: BaseException) -> bool:
    """Whether a signal handler has raised an error that was caught directly around a call of C code.

    C code adds no frame to the traceback, whereas a handler adds its own. gevent replaces locks and sockets with
    Python code, so its errors cannot be told from a handler's.
    """
    return error.__traceback__ is not None and error.__traceback__.tb_next is not None and not green.is_patched()


def is_main_thread() -> bool:
    return threading.get_ident() == threading.main_thread().ident


def shielded[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function where no signal handler can interrupt it. A handler's exception is raised when it has returned.

    The function must not wait for the network, or for a lock that the caller may hold.
    """
    # No other thread runs while the interpreter exits, and greenlets all run on the main thread.
    if sys.is_finalizing() or not is_main_thread() or green.is_patched():
        return function(*args, **kwargs)
    job, jobs = _Job(lambda: function(*args, **kwargs)), _helper(os.getpid())
    try:
        jobs.put(job)
        with job.running:
            pass
    except BaseException:
        with job.running:
            raise
    if job.errors:
        raise job.errors.pop()
    return job.result


class _Job[T]:
    result: T

    def __init__(self, function: Callable[[], T]) -> None:
        self.errors: list[BaseException] = []
        self.running = threading.Lock()
        self.running.acquire()
        self._function, self._context = function, contextvars.copy_context()

    def run(self) -> None:
        try:
            self.result = self._context.run(self._function)
        except BaseException as error:
            self.errors.append(error)
        finally:
            self.running.release()


@lru_cache(maxsize=1)
def _helper(_pid: int) -> SimpleQueue[_Job[Any]]:
    """Starts the thread, again in a forked child."""
    jobs: SimpleQueue[_Job[Any]] = SimpleQueue()
    _thread.start_new_thread(_serve, (jobs,))
    return jobs


def _serve(jobs: SimpleQueue[_Job[Any]]) -> None:
    threading.current_thread().name = "wharf-grpcio"
    while True:
        jobs.get().run()
