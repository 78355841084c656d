"""The exceptions with which a handler chooses how to fail, and those that its durable steps raise."""

from __future__ import annotations

from .._convert import Duration, seconds

PERMANENT_REASONS = ("STEP_LIMIT", "STEP_CONFLICT", "WOULD_DEADLOCK")
"""The server's errors about a step that another attempt would get too."""


class PermanentFailure(Exception):
    """Raise it in a handler to make the package DEAD without further attempts."""

    def __init__(self, message: str = "", *, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class RetryAfter(Exception):
    """Raise it in a handler to fail the attempt and retry after `delay` instead of the queue's backoff."""

    def __init__(self, delay: Duration, message: str = "", *, code: str = "") -> None:
        self.delay = max(0.0, float(seconds(delay)))
        self.code = code
        super().__init__(message or f"retry in {self.delay:g}s")


class SignalTimeout(PermanentFailure):
    """`wait_signal` timed out. Unless the handler catches it, the package is DEAD, and a retry waits again."""

    def __init__(self, message: str = "", *, signal: str = "") -> None:
        super().__init__(message, code="SIGNAL_TIMEOUT")
        self.signal = signal


class ChildFailed(PermanentFailure):
    """The child of a `call` was not completed. Unless the handler catches it, the package is DEAD."""

    def __init__(self, message: str = "", *, queue: str = "", id: str = "") -> None:
        super().__init__(message, code="CHILD_FAILED")
        self.message, self.queue, self.id = message, queue, id

    def __str__(self) -> str:
        return f"child {self.queue}/{self.id}: {self.message}"


class StepFailed(PermanentFailure):
    """Stands in for the recorded exception of a step if its class cannot be rebuilt. `code` names that class."""


class Suspended(BaseException):
    """Unwinds a handler that waits. Catching it does not prevent the suspension."""
