"""Copies the records of the standard `logging` module to the log of the run that emits them.

It wraps `Logger.callHandlers`, which gets each record once, after its logger's level and filters. A root handler would
disable `logging.lastResort` and `basicConfig`, be removed by `dictConfig`, and miss the loggers that do not propagate.
The record is read after the application's handlers have had it, so that their filters can redact it too.

A record is copied if a handler accepts it, in the form in which the last such handler got it. `Handler.handle` returns
the verdict of the handler's filters, so it is wrapped too: calling the filters again could change the application's
output, because some count records to limit their rate. A handler that replaces `handle`, as `NullHandler` does, accepts
nothing. If the logger and its ancestors have no handlers, every record is copied.
"""

from __future__ import annotations

import copy
import logging
import os
import threading
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timezone

from .run_log import MAX_LOG_BYTES, RunLog

current: ContextVar[RunLog | None] = ContextVar("wharf.log", default=None)
# While `callHandlers` runs for a log: the record as each handler that has accepted it got it.
_accepted: ContextVar[list[logging.LogRecord] | None] = ContextVar("wharf.accepted", default=None)

_formatter = logging.Formatter()
_install_lock = threading.Lock()
_is_installed = False


def enter(log: RunLog | None) -> None:
    """Sends the records of the current context to this log. The first call installs the wrappers."""
    global _is_installed
    with _install_lock:
        if not _is_installed:
            _install()
            _is_installed = True
    current.set(log)


def _install() -> None:
    _wrap_call_handlers()
    _wrap_handle()
    # Handlers such as loguru's find the caller by skipping the frames of this file, and must skip these frames too.
    for wrapper in logging.Logger.callHandlers, logging.Handler.handle:
        wrapper.__code__ = wrapper.__code__.replace(co_filename=logging.__file__)
    if hasattr(os, "register_at_fork"):  # A process that a handler forks must not use the log's lock or pipe.
        os.register_at_fork(after_in_child=_leave)


def _wrap_call_handlers() -> None:
    original = logging.Logger.callHandlers

    def call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        if (log := current.get()) is None or not log.is_open:
            original(self, record)
            return
        accepted = [] if self.hasHandlers() else [record]
        # A handler can pass the record to another logger, and formatting it can log.
        log_token, accepted_token = current.set(None), _accepted.set(accepted)
        try:
            original(self, record)
            if accepted and self.name != "wharf":
                _copy(accepted[-1], log)
        finally:
            _accepted.reset(accepted_token)
            current.reset(log_token)

    logging.Logger.callHandlers = call_handlers  # type: ignore[method-assign]


def _wrap_handle() -> None:
    original = logging.Handler.handle

    def handle(self: logging.Handler, record: logging.LogRecord) -> bool:
        if (accepted := _accepted.get()) is None:
            return original(self, record)
        token = _accepted.set(None)  # The handler and its filters can log other records.
        try:
            verdict = original(self, record)
        finally:
            _accepted.reset(token)
        with suppress(Exception):  # A log must never fail its handler.
            if verdict:  # Since Python 3.12, it is the record, which a filter may have replaced.
                accepted.append(copy.copy(verdict if isinstance(verdict, logging.LogRecord) else record))
        return verdict

    logging.Handler.handle = handle  # type: ignore[method-assign]


def _leave() -> None:
    current.set(None)


def _copy(record: logging.LogRecord, log: RunLog) -> None:
    with suppress(Exception):  # A log must never fail its handler.
        text = _format(record).encode(errors="backslashreplace")
        kept = text[-(MAX_LOG_BYTES + 1) :]  # The extra byte makes the log trim the line that this cuts.
        log.add(kept, len(text) - len(kept))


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
