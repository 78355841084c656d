"""Detects a race between waits. A suspension lasts until all its waits have finished, so the race might never end.

asyncio has no public way to see what awaits a task. If its internals change, nothing is detected.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any


class Races:
    def __init__(self) -> None:
        self._is_child: dict[asyncio.Task[Any], bool] = {}
        self._by_callback: dict[object, asyncio.Task[Any]] = {}

    def add(self, wait: Callable[..., object], is_child: bool) -> bool:
        """Watches the current task if it consists of a call of `wait`. Returns whether it is in a race."""
        task = asyncio.current_task()
        if task is None or getattr(task.get_coro(), "cr_code", None) is not wait.__code__:
            return False
        self._is_child[task] = is_child
        return self._is_racing(task)

    def any(self) -> bool:
        return any(self._is_racing(task) for task in self._is_child)

    def _is_racing(self, task: asyncio.Task[Any]) -> bool:
        for callback, _ in getattr(task, "_callbacks", None) or ():
            other = self._by_callback.setdefault(callback, task) if _waits_for_first(callback) else task
            # Children always finish, and a race between them is how a pool limits its concurrency.
            if other is not task and not (self._is_child[task] and self._is_child[other]):
                return True
        return False


def _waits_for_first(callback: object) -> bool:
    if not inspect.isfunction(callback) or callback.__module__ != "asyncio.tasks":
        return False
    cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
    return "return_when" in cells and cells["return_when"].cell_contents == asyncio.FIRST_COMPLETED
