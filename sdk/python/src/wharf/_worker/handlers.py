"""The registered handlers, by queue and kind."""

import inspect
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from .. import _django_db, _middleware
from .._convert import Duration, seconds
from ..errors import UsageError
from . import batch
from .cluster import Cluster
from .endings import OnEnding
from .hooks import Hooks
from .invocation import call_handler, call_handler_async
from .loops import wraps_async
from .retry import Retry

MAX_SUBSCRIPTION = 64
"""Limit of a session's pairs of a queue and a kind."""

RetryOf = Callable[[str], Retry]
"""Takes the kind of a package."""


@dataclass(frozen=True)
class Batching:
    size: int
    wait: float
    middleware: Sequence[_middleware.HandlerMiddleware] | None


@dataclass(frozen=True)
class Handler:
    function: Callable[[Any], Any]
    is_async: bool
    timeout: float | None
    retry: RetryOf | None
    batching: Batching | None = None
    on_ending: OnEnding | None = None
    uses_loop: bool = False
    """A blocking handler gets the worker's event loop, for a coroutine that it may have to run."""
    cluster: Cluster | None = None
    pid: int = 0
    """The process that calls it. A handler that returns in another one has forked."""


class Handlers:
    def __init__(self, middleware: Sequence[_middleware.HandlerMiddleware] = ()) -> None:
        self._middleware = tuple(middleware)
        self.by_key: dict[tuple[str, str | None], Handler] = {}
        self.hooks = Hooks()
        self.cluster: Cluster | None = None

    def add(
        self,
        queue: str,
        kind: str | None,
        function: Callable[[Any], Any],
        timeout: Duration | None,
        retry: RetryOf | None = None,
        batching: Batching | None = None,
        on_ending: OnEnding | None = None,
    ) -> None:
        key = queue.removeprefix("default/"), kind
        if key in self.by_key:
            raise UsageError(f"queue {queue} already has a handler" + ("" if kind is None else f" for kind {kind!r}"))
        for (other_queue, other_kind), other in self.by_key.items():
            # A batch handler has its own session, and a subscription cannot exclude kinds.
            if (batching or other.batching) and other_queue == key[0] and None in (kind, other_kind):
                raise UsageError(f"queue {queue} has a batch handler and another handler; give each a kind")
        is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
        # The handler of a task is its method, and the task wraps the application's function.
        uses_loop = wraps_async(inspect.getattr_static(getattr(function, "__self__", None), "__wrapped__", None))
        if batching:
            if batching.middleware is None and self._middleware:
                advice = "pass batch_handler its own middleware, which takes the list, or middleware=[]"
                raise UsageError(f"the worker's middleware takes one package; {advice}")
            if layers := tuple(batching.middleware or ()):
                function = partial(_middleware.handle_async if is_async else _middleware.handle, layers, function)
            function = partial(batch.call_async if is_async else batch.call, function)
        elif self._middleware:
            # A suspension reaches the middleware as a normal return.
            function = partial(call_handler_async if is_async else call_handler, function)
            function = partial(_middleware.handle_async if is_async else _middleware.handle, self._middleware, function)
        limit = None if timeout is None else seconds(timeout)
        self.by_key[key] = Handler(function, is_async, limit, retry, batching, on_ending, uses_loop)

    def prepared(self) -> Handlers:
        """Returns a copy for one run in this process, with the hooks of the frameworks that it has imported."""
        copy, pid = Handlers(), os.getpid()
        copy.hooks = self.hooks
        for key, handler in self.by_key.items():
            function, uses_loop = _django_db.wrap(handler.function, handler.is_async), self._uses_loop(handler)
            copy.by_key[key] = replace(handler, function=function, uses_loop=uses_loop, cluster=self.cluster, pid=pid)
        return copy

    def need_loop(self) -> bool:
        return any(handler.is_async or self._uses_loop(handler) for handler in self.by_key.values())

    def _uses_loop(self, handler: Handler) -> bool:
        return handler.uses_loop or self.hooks.any_async

    def find(self, queue: str, kind: str) -> Handler:
        return self.by_key.get((queue, kind)) or self.by_key[queue, None]

    def batched(self) -> list[tuple[str, str | None, int]]:
        """Returns the queue, kind and size of each batch handler. Their sessions come first, in this order."""
        return [(*key, handler.batching.size) for key, handler in self.by_key.items() if handler.batching]

    def kinds(self) -> dict[str, list[str]]:
        """Returns the sorted kinds of each queue's plain handlers, or none if they take all kinds."""
        keys = [key for key, handler in self.by_key.items() if not handler.batching]
        kinds_of: dict[str, list[str]] = {queue: [] for queue, _ in keys}
        for queue, kind in keys:
            if kind is not None and (queue, None) not in self.by_key:
                kinds_of[queue].append(kind)
        return {queue: sorted(kinds) for queue, kinds in kinds_of.items()}
