"""Finds the moment at which all tasks of a handler are blocked.

Every task and callback that a handler creates inherits its context. So the handler is blocked exactly if the event
loop's ready queue has no callback with that context. One scan of the queue serves all handlers on the loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar
from typing import Any
from weakref import WeakKeyDictionary

MAX_TURNS = 1000
"""A task that polls with `sleep(0)` is never blocked, and must not stop the others."""
BLIND_TURNS = 32
"""How many turns without a call count as blocked on a loop that hides its ready queue, such as uvloop."""
MAX_OWN_SCAN = 64
"""With more ready callbacks than this, it is cheaper for a handler to wait for the shared scan."""

owner: ContextVar[int] = ContextVar("wharf.handler")
"""Identifies the delivery whose handler is running."""

_Watchers = dict[int, tuple[Callable[[], None], int]]
_watchers: WeakKeyDictionary[asyncio.AbstractEventLoop, _Watchers] = WeakKeyDictionary()


def when_blocked(loop: asyncio.AbstractEventLoop, handler: int, callback: Callable[[], None], turns: int = 0) -> None:
    """Replaces the handler's earlier callback."""
    if (watchers := _watchers.get(loop)) is None:
        watchers = _watchers[loop] = {}
        loop.call_soon(_scan, loop, context=Context())
    watchers[handler] = callback, turns


def others_are_blocked(loop: asyncio.AbstractEventLoop, handler: int) -> bool:
    """True if the current task is known to be the handler's only one that can run."""
    ready = getattr(loop, "_ready", None)
    return ready is not None and len(ready) <= MAX_OWN_SCAN and handler not in _owners(ready)


def _owners(ready: deque[Any]) -> set[int]:
    return {handle._context.get(owner) for handle in ready.copy()}  # Other threads append to the queue.


def _scan(loop: asyncio.AbstractEventLoop) -> None:
    watchers = _watchers.pop(loop)
    if (ready := getattr(loop, "_ready", None)) is None:
        active, limit = set(watchers), BLIND_TURNS
    else:
        active, limit = _owners(ready), MAX_TURNS
    for handler, (callback, turns) in watchers.items():
        if handler in active and turns < limit:
            when_blocked(loop, handler, callback, turns + 1)
        else:
            callback()
