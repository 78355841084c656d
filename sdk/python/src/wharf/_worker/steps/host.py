"""What a run needs from the delivery that it belongs to."""

from collections.abc import Callable
from typing import Protocol

from ... import proto
from ..reply import Reply
from ..retry import Retry

type Store = Callable[[int, int, bytes], Reply]
"""Sends a frame about the lease, such as a checkpoint. It takes the kind of frame, the fence and the body."""


class ResultCodec(Protocol):
    """How a typed task converts a step's result to JSON and back."""

    def dump(self, value: object) -> bytes: ...

    def load(self, plain: object, data: bytes) -> object: ...


class Host(Protocol):
    _message: proto.Delivery
    _store: Store
    _root: object
    _children: list[proto.NewPackage] | None
    _cancel_reason: str | None
    _has_failed: bool
    _result_codec: Callable[[str, Callable[[], object]], ResultCodec] | None
    _retry: Retry | None

    @property
    def queue(self) -> str: ...

    @property
    def id(self) -> str: ...

    @property
    def fence(self) -> int: ...

    @property
    def _is_async(self) -> bool: ...

    def _in_root(self) -> bool: ...

    def _outage(self) -> Reply | None: ...
