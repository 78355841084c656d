"""Stores the exception of a failed step, and rebuilds one that the same `except` clause catches in a later run.

Nothing is unpickled or imported: the class must be an exception that the process has already defined.
"""

from __future__ import annotations

import json
from contextlib import suppress
from functools import lru_cache
from typing import Any

from .. import _encoding, proto
from .exceptions import PermanentFailure, RetryAfter, StepFailed

MAX_MESSAGE_BYTES = 1024
MAX_CODE_BYTES = 256
MAX_ATTRIBUTE_BYTES = 2048


def code_of(error: BaseException) -> str:
    own = error.code if isinstance(error, (PermanentFailure, RetryAfter)) else ""
    return _truncate(str(own or type(error).__name__), MAX_CODE_BYTES)


def pending(name: str, error: Exception) -> proto.StepRecord:
    """The record of a step that will run again."""
    return proto.StepRecord(name=name, status=proto.Step.PENDING, error=_message(error), error_code=code_of(error))


def failed(name: str, error: Exception) -> proto.StepRecord:
    """The record of a step whose failure the handler has handled."""
    record = pending(name, error)
    details = {
        "classes": [_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        "args": error.args if _is_storable(error.args) else [record.error],
        "attributes": {key: value for key, value in vars(error).items() if _is_storable(value)},
    }
    record.status = proto.Step.FAILED
    record.value, record.content_type = _encoding.encode(details)
    return record


def restore(step: proto.Step) -> Exception:
    """Returns an instance of the most specific class that can be rebuilt. Its `__init__` is not called."""
    with suppress(ValueError, LookupError, TypeError):  # A worker in another language may have recorded the step.
        details, defined = json.loads(step.value), _defined_classes()
        for name in details["classes"]:
            with suppress(Exception):
                error = _rebuild(defined[name], details)
                if _message(error) != step.error:
                    error = _rebuild(_with_message(defined[name], step.error), details)
                return error
    return StepFailed(step.error, code=step.error_code)


def _rebuild(cls: type[Exception], details: dict[str, Any]) -> Exception:
    error = cls.__new__(cls, *details["args"])
    error.args = tuple(details["args"])
    vars(error).update(details["attributes"])
    return error


@lru_cache(maxsize=256)
def _with_message(cls: type, message: str) -> type[Exception]:
    """A subclass for an exception whose own `__str__` needs state that was not stored."""
    return type(cls.__name__, (cls,), {"__str__": lambda _: message})


def _defined_classes() -> dict[str, type]:
    """Of several classes with one name, the latest definition counts."""
    classes = Exception.__subclasses__()
    for cls in classes:
        classes.extend(cls.__subclasses__())
    return {_name(cls): cls for cls in classes}


def _name(cls: type) -> str:
    module = "__main__" if cls.__module__ == "__mp_main__" else cls.__module__
    return f"{module}.{cls.__qualname__}"


def _is_storable(value: object) -> bool:
    try:
        return len(_encoding.encode([value])[0]) <= MAX_ATTRIBUTE_BYTES
    except (TypeError, ValueError, RecursionError):
        return False


def _message(error: Exception) -> str:
    try:
        return _truncate(str(error), MAX_MESSAGE_BYTES)
    except Exception:
        return "(its message cannot be formatted)"


def _truncate(text: str, limit: int) -> str:
    return text.encode(errors="backslashreplace")[:limit].decode(errors="ignore")
