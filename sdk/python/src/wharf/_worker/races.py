"""Detects a race between waits. A suspension lasts until all its waits have finished, so the race might never end."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable


def is_racing(functions: Iterable[Callable[..., object]]) -> bool:
    """Whether the current task is a call of one of `functions`, and in `asyncio.wait` for the first of several.

    asyncio has no public form of this. If its internals change, the answer is False.
    """
    task = asyncio.current_task()
    if task is None or getattr(task.get_coro(), "cr_code", None) not in [each.__code__ for each in functions]:
        return False
    for callback, _ in getattr(task, "_callbacks", None) or ():
        if inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks":
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
            if (when := cells.get("return_when")) and (count := cells.get("counter")):
                return bool(when.cell_contents == asyncio.FIRST_COMPLETED and count.cell_contents > 1)
    return False
