"""Captures what is printed while Celery runs a task, if the task's queue records logs.

With `--logfile`, Celery redirects `print` to a logger and prints nothing, so the lines for that file are copied.
"""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from logging.handlers import WatchedFileHandler
from typing import Any

from .._clock import monotonic
from .._consumer import Received
from .._worker import capture
from .._worker.run_log import RunLog

type _Captured = tuple[Any, tuple[bytes, int], float, float]
"""Celery's result, the closed log, and the times of the start and the end."""


def run_here(received: Received, trace: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """For the pools in the worker's process, which can settle a task while it still runs."""
    received._log, received._started = RunLog(), monotonic()
    try:
        return _run(received._log, trace, *args, **kwargs)
    finally:
        received._ended = monotonic()


def run_in_child(trace: Callable[..., Any], *args: Any, **kwargs: Any) -> _Captured:
    """The log travels to the parent with the result, where `receive` removes it."""
    log, started = RunLog(), monotonic()
    return _run(log, trace, *args, **kwargs), log.close(), started, monotonic()


def receive(received: Received, callback: Callable[[Any], object], captured: _Captured) -> None:
    result, lines, received._started, received._ended = captured
    received._log = RunLog()
    received._log.add(*lines)
    callback(result)


def _run(log: RunLog, trace: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    _watch_log_file()
    capture.enter(log)
    try:
        return trace(*args, **kwargs)
    finally:
        capture.enter(None)


def _watch_log_file() -> None:
    """Adds a filter after those of the application, so that it sees only what they accept, as they have redacted it."""
    if os.environ.get("CELERY_LOG_FILE"):
        for handler in (*logging.getLogger().handlers, *logging.getLogger("celery.task").handlers):
            if isinstance(handler, WatchedFileHandler):
                handler.filters = [*(each for each in handler.filters if not isinstance(each, _Copy)), _Copy(handler)]


class _Copy:
    """Skips a record that has another handler, which may print it or write it to `wharf.job_log`."""

    def __init__(self, handler: logging.Handler) -> None:
        self._handler = handler

    def __call__(self, record: logging.LogRecord) -> bool:
        if capture.current.get() is not None:
            with suppress(Exception):  # The handler reports a record that cannot be formatted.
                if list(_handlers_of(logging.getLogger(record.name))) == [self._handler]:
                    capture.job_log.write(f"{self._handler.format(record)}\n")
        return True


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from (each for each in logger.handlers if not isinstance(each, logging.NullHandler))
        logger = logger.parent if logger.propagate else None
