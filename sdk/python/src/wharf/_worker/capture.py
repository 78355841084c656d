"""Copies the records of the standard `logging` module to the log of the run that emits them.

It wraps `Logger.callHandlers`, which gets each record once, after its logger's level and filters. A root handler would
disable `logging.lastResort` and `basicConfig`, be removed by `dictConfig`, and miss the loggers that do not propagate.
The record is read after the application's handlers have had it, so that their filters can redact it too.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timezone

from .run_log import MAX_LOG_BYTES, RunLog, end_of

current: ContextVar[RunLog | None] = ContextVar("wharf.log", default=None)

_formatter = logging.Formatter()
_install_lock = threading.Lock()
_is_installed = False


def enter(log: RunLog | None) -> None:
    """Sends the records of the current context to this log. The first call installs the wrapper."""
    global _is_installed
    with _install_lock:
        if not _is_installed:
            _install()
            _is_installed = True
    current.set(log)


def _install() -> None:
    original = logging.Logger.callHandlers

    def call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        if (log := current.get()) is None or not log.is_open:
            original(self, record)
            return
        # A handler can pass the record to another logger, and formatting it can log.
        token = current.set(None)
        try:
            original(self, record)
            _copy(self, record, log)
        finally:
            current.reset(token)

    # Handlers such as loguru's find the caller by skipping the frames of this file, and must skip this frame too.
    call_handlers.__code__ = call_handlers.__code__.replace(co_filename=logging.__file__)
    logging.Logger.callHandlers = call_handlers  # type: ignore[method-assign]
    if hasattr(os, "register_at_fork"):  # A process that a handler forks must not use the log's lock or pipe.
        os.register_at_fork(after_in_child=_leave)


def _leave() -> None:
    current.set(None)


def _copy(logger: logging.Logger, record: logging.LogRecord, log: RunLog) -> None:
    with suppress(Exception):  # A log must never fail its handler.
        if logger.name != "wharf" and not _has_missed_filters(logger, record):
            line = _format(record).encode(errors="backslashreplace")
            kept = end_of(line, MAX_LOG_BYTES)
            log.add(kept, len(line) - len(kept))


def _has_missed_filters(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """A record below the level of all handlers has passed none of their filters, which may be what redacts it.

    Calling those filters here could change the application's output, because some count records to limit their rate.
    """
    handlers = [handler for handler in _handlers_of(logger) if not isinstance(handler, logging.NullHandler)]
    return all(record.levelno < each.level for each in handlers) and any(each.filters for each in handlers)


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _format(record: logging.LogRecord) -> str:
    time = datetime.fromtimestamp(record.created, timezone.utc).replace(tzinfo=None).isoformat(timespec="milliseconds")
    parts = [f"{time}Z {logging.getLevelName(record.levelno)} {_message(record)}"]
    if record.exc_text:
        parts.append(record.exc_text)
    elif record.exc_info:
        with suppress(Exception):  # Formatting calls the exception's own methods.
            parts.append(_formatter.formatException(record.exc_info))
    if record.stack_info:
        parts.append(record.stack_info)
    return "".join(part.removesuffix("\n") + "\n" for part in parts)


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception as error:
        template = record.msg if isinstance(record.msg, str) else f"<{type(record.msg).__name__}>"
        return f"{template} (cannot be formatted: {type(error).__name__})"
