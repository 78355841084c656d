"""What a handler receives, and the exceptions with which it chooses how to fail."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from concurrent.futures import Future
from datetime import datetime
from typing import TYPE_CHECKING, Any

from .. import _encoding, _tracing, proto
from .._api.messages import fill_package, to_inputs
from .._convert import Duration, seconds, to_dict
from ..errors import UsageError
from ..types import BatchCounts, Input, PackageOptions, _batch_counts

if TYPE_CHECKING:
    from typing_extensions import Unpack

MAX_CHECKPOINT_BYTES = 64 << 10
CUT_OFF = "the worker has lost contact with the cluster"

SaveCheckpoint = Callable[[int, bytes], "Future[None]"]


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


class BaseDelivery:
    """One attempt at a package: the members that `Delivery` and `AsyncDelivery` share."""

    __slots__ = ("_cancel_reason", "_children", "_cut_off", "_event", "_message", "_on_cancel", "_package", "_save")

    def __init__(self, message: proto.Delivery, save: SaveCheckpoint) -> None:
        self._message = message
        self._package = message.package
        self._save = save
        self._children: list[proto.NewPackage] | None = None
        self._cancel_reason: str | None = None
        self._cut_off = False
        self._on_cancel: Callable[[], object] | None = None
        self._event: threading.Event | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.queue}/{self.id}, attempt {self.attempt}>"

    @property
    def queue(self) -> str:
        return self._package.queue

    @property
    def id(self) -> str:
        return self._package.id

    @property
    def kind(self) -> str:
        return self._package.kind

    @property
    def payload(self) -> bytes:
        return self._package.payload

    @property
    def content_type(self) -> str:
        return self._package.content_type

    @property
    def labels(self) -> dict[str, str]:
        return dict(self._package.labels)

    @property
    def priority(self) -> int:
        return self._package.priority

    @property
    def group(self) -> str:
        return self._package.group_key

    @property
    def unique_key(self) -> str:
        return self._package.unique_key

    @property
    def batch(self) -> str:
        """Name of the batch that the package belongs to. Empty if there is none."""
        return self._package.batch

    @property
    def batch_counts(self) -> BatchCounts | None:
        """The outcome of the batch whose callback this is. None for other packages."""
        return _batch_counts(self._package.labels)

    @property
    def inputs(self) -> list[Input]:
        """The packages in this one's `after` list, in that order, with their results."""
        return to_inputs(self._package)

    @property
    def create_time(self) -> datetime:
        time: datetime = to_dict(self._package)["create_time"]
        return time

    @property
    def attempt(self) -> int:
        """Attempt number, starting at 1."""
        return self._message.attempt

    @property
    def max_attempts(self) -> int:
        return self._package.max_attempts

    @property
    def fence(self) -> int:
        """Fencing token. A later delivery of the package always has a higher one."""
        return self._message.fence

    @property
    def checkpoint(self) -> bytes:
        """The last checkpoint that an earlier attempt saved. Empty if there is none."""
        return self._message.checkpoint

    @property
    def traceparent(self) -> str | None:
        """The producer's W3C trace context."""
        return self.labels.get(_tracing.TRACEPARENT)

    @property
    def cancelled(self) -> bool:
        """True once the result is no longer wanted: the package was cancelled or timed out, or the lease was lost."""
        if self._cut_off and self._cancel_reason is None:
            self._cancel(CUT_OFF)
        return self._cancel_reason is not None

    def text(self) -> str:
        """The payload as UTF-8 text."""
        return self._package.payload.decode()

    def json(self) -> Any:
        """The payload parsed as JSON."""
        return json.loads(self._package.payload)

    def add_child(self, queue: str, payload: object = None, **options: Unpack[PackageOptions]) -> None:
        """Adds a package that is submitted atomically with this one's completion, and not at all if it fails.

        It joins this package's batch unless it is `detached`. To name an earlier child in `after`, give that an `id`.
        """
        child = proto.NewPackage()
        fill_package(child, queue, payload, options, _tracing.current_labels(self._package))
        if self._children is None:
            self._children = []
        self._children.append(child)

    def _checkpoint(self, value: object) -> Future[None]:
        data, _ = _encoding.encode(value)
        if not 0 < len(data) <= MAX_CHECKPOINT_BYTES:
            raise UsageError(f"a checkpoint must have 1 to {MAX_CHECKPOINT_BYTES:,} bytes, not {len(data):,}")
        return self._save(self.fence, data)

    def _set_cut_off(self, cut_off: bool) -> None:
        """The package may be running elsewhere, so a handler that watches for cancellation is cancelled.

        Any other runs on, and its result counts if the lease has survived, as it does while the whole cluster is down.
        """
        self._cut_off = cut_off
        if cut_off and self._event is not None and self._cancel_reason is None:
            self._cancel(CUT_OFF)

    def _cancel(self, reason: str) -> None:
        self._cancel_reason = reason
        if self._event is not None:
            self._event.set()
        if (callback := self._on_cancel) is not None:
            callback()


class Delivery(BaseDelivery):
    """The argument of a blocking handler."""

    __slots__ = ()

    def save_checkpoint(self, value: object) -> None:
        """Stores progress for later attempts, encoded like a payload. Raises `LeaseLost` if the lease has ended."""
        self._checkpoint(value).result()

    def wait_cancelled(self, timeout: Duration | None = None) -> bool:
        """Sleeps until the timeout passes or the attempt is cancelled, and returns `cancelled`."""
        if self._event is None:
            self._event = threading.Event()
        return self.cancelled or self._event.wait(None if timeout is None else seconds(timeout))


class AsyncDelivery(BaseDelivery):
    """The argument of an `async def` handler. Cancellation also raises `CancelledError` in the handler."""

    __slots__ = ()

    async def save_checkpoint(self, value: object) -> None:
        """Stores progress for later attempts, encoded like a payload. Raises `LeaseLost` if the lease has ended."""
        await asyncio.wrap_future(self._checkpoint(value))
