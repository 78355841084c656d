"""The registered handlers, and the subscriptions that deliver exactly their packages."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from .. import _django_db, _middleware
from ..errors import UsageError

MAX_SUBSCRIPTION = 64
"""A session's number of queues times its number of kinds must not exceed this."""


@dataclass(frozen=True)
class Handler:
    function: Callable[[Any], Any]
    is_async: bool
    timeout: float | None


class Handlers:
    def __init__(self, middleware: Sequence[_middleware.HandlerMiddleware] = ()) -> None:
        self._middleware = tuple(middleware)
        self.by_key: dict[tuple[str, str | None], Handler] = {}

    def add(self, queue: str, kind: str | None, function: Callable[[Any], Any], timeout: float | None) -> None:
        key = queue.removeprefix("default/"), kind
        if key in self.by_key:
            raise UsageError(f"queue {queue} already has a handler" + ("" if kind is None else f" for kind {kind!r}"))
        is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
        if self._middleware:
            function = partial(_middleware.handle_async if is_async else _middleware.handle, self._middleware, function)
        self.by_key[key] = Handler(function, is_async, timeout)

    def prepared(self) -> Handlers:
        """Returns a copy for one run in this process, with the hooks of the frameworks that it has imported."""
        copy = Handlers()
        for key, handler in self.by_key.items():
            copy.by_key[key] = replace(handler, function=_django_db.wrap(handler.function, handler.is_async))
        return copy

    def find(self, queue: str, kind: str) -> Handler:
        return self.by_key.get((queue, kind)) or self.by_key[queue, None]

    def subscriptions(self) -> list[tuple[list[str], list[str]]]:
        """Returns the queues and kinds of each session. A session applies its kinds to all its queues."""
        kinds_of: dict[str, list[str | None]] = {}
        for queue, kind in self.by_key:
            kinds_of.setdefault(queue, []).append(kind)
        queues_of: dict[tuple[str, ...], list[str]] = {}
        for queue, kinds in kinds_of.items():
            named = [] if None in kinds else sorted(kind for kind in kinds if kind is not None)
            for group in _chunks(named, MAX_SUBSCRIPTION) or [[]]:
                queues_of.setdefault(tuple(group), []).append(queue)
        return [
            (some, list(group))
            for group, queues in queues_of.items()
            for some in _chunks(queues, MAX_SUBSCRIPTION // max(len(group), 1))
        ]


def _chunks(items: list[str], size: int) -> list[list[str]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
