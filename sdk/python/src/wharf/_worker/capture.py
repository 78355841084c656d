"""Copies what a handler prints to the log of its run, which the current context identifies.

The application's own levels, formats and redaction have then been applied, whichever library it logs with. Loggers keep
references to the standard streams, so this wraps `write` on those objects and does not replace them. Nothing is wrapped
until a queue asks for a log.

The context alone is not proof, because something that several jobs share can print in the context of one of them. The
output of these goes to no job:

- An asyncio task that outlives the run, or a callback. It has the context of whichever job has created it.
- A thread that runs in the context that it has inherited, such as that of a `QueueListener` that a job has started.
- The `flush` of a logging handler, which writes the records that it has buffered for any job.

Bytes written to a stream's `buffer` are not copied. The stream itself writes there, later, the text of any job.
"""

import asyncio
import io
import logging
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType
from typing import Any, Literal

from .run_log import RunLog, Task

current: ContextVar[RunLog | None] = ContextVar("wharf.log", default=None)
_owner: ContextVar[Task | None] = ContextVar("wharf.log_owner", default=None)
"""The nearest task that is known to work only for the job."""
_probe: ContextVar[bool] = ContextVar("wharf.log_probe")
_thread = threading.local()
_wrap_lock = threading.Lock()


class JobLog(io.TextIOBase):
    """A text stream that adds to the running job's log, and prints nothing. Outside a job, it discards the text.

    What a handler prints is captured anyway. Use `wharf.job_log` if your logger writes to a file, through a buffer
    or from another thread, as in `logging.StreamHandler(wharf.job_log)`.
    """

    def writable(self) -> bool:
        return True

    def write(self, text: str, /) -> int:
        if (log := current.get()) is not None:
            _copy(text, log)
        return len(text)


job_log = JobLog()


def enter(log: RunLog | None) -> None:
    """Sends the output of the current context to this log."""
    current.set(log)
    if log is not None:
        with _wrap_lock:
            for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
                _wrap(stream)


def claim_task() -> None:
    """Declares that the current task works only for the job, even if it outlives the run."""
    if current.get() is not None:
        _owner.set(asyncio.current_task())


def for_thread[T](function: Callable[[], T]) -> Callable[[], T]:
    """Wraps a call for an executor, so that its output counts as that of the caller."""
    if current.get() is None or (source := _source()) == "job":
        return function

    def call() -> T:
        _thread.source = source
        try:
            return function()
        finally:
            del _thread.source

    return call


def _copy(text: str, log: RunLog) -> None:
    if (source := _source()) != "callback" and not (_is_shared_thread() or _is_flushing()):
        log.write(text, None if isinstance(source, str) else source)


def _source() -> Task | Literal["job", "callback"]:
    """Returns the current task if it may serve other jobs too, which it can only on the handler's own event loop."""
    if (owner := _owner.get()) is None or asyncio._get_running_loop() is not owner.get_loop():
        return getattr(_thread, "source", "job")
    task = asyncio.current_task()
    return "job" if task is owner else task or "callback"


def _is_shared_thread() -> bool:
    if not sys.flags.thread_inherit_context:
        return False
    with _probe.set(True):  # Python has no function that returns the current context itself.
        return _probe in (getattr(threading.current_thread(), "_context", None) or ())


def _is_flushing() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "flush" and isinstance(frame.f_locals.get("self"), logging.Handler):
            return True
        frame = frame.f_back
    return False


def _wrap(stream: Any) -> None:
    """Skips a stream that is closed, that only collects text in memory, or whose methods cannot be replaced."""
    with suppress(AttributeError, OSError, ValueError):
        if not isinstance(stream.write, _Write):
            stream.fileno()
            stream.write = _Write(stream.write)


class _Write:
    def __init__(self, original: Callable[[str], object]) -> None:
        self._original = original

    def __call__(self, text: str) -> object:
        if (log := current.get()) is None:
            return self._original(text)
        token = current.set(None)  # The stream may pass the text on to another that is wrapped.
        try:
            written = self._original(text)
            if isinstance(text, str):
                _copy(text, log)
            return written
        finally:
            current.reset(token)


if hasattr(os, "register_at_fork"):  # A process that a handler forks must not use the log's lock or pipe.
    os.register_at_fork(after_in_child=lambda: enter(None))
