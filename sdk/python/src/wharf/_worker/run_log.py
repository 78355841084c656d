"""The end of the lines that one run of a handler has printed.

An asyncio task has the context of the job that created it, but it may be a background task that serves other jobs too.
Its lines are therefore held apart, where they displace no others. They join the log if the task has ended, or has been
asked to cancel, by the time the run ends.
"""

import asyncio
import io
import itertools
import threading
from collections import defaultdict, deque
from typing import Any

MAX_LOG_BYTES = 8 << 10
_KEPT_BYTES = MAX_LOG_BYTES // 4
"""How much remains of each end of a line that is too long. That leaves space for the lines around it."""

type Task = asyncio.Task[Any]

_line_numbers = itertools.count()


class RunLog:
    """Any thread can add text. The oldest lines are dropped, so a long traceback loses only its start."""

    def __init__(self) -> None:
        self.is_open = True
        self._lock = threading.RLock()  # A finalizer or a signal handler can log in a thread that holds it.
        self._tail = _Tail()
        self._held: defaultdict[int, _Tail] = defaultdict(_Tail)
        """By the id of the task, which can be in a pool process."""
        self._tasks: set[Task] = set()
        self._sweep_at = 0

    def write(self, text: str, task: Task | None = None) -> None:
        """Pass the task unless it is known to work only for the job."""
        if task is not None and self.is_open:
            self._track(task)
        self.add(text.encode(errors="backslashreplace"), task_id=None if task is None else id(task))

    def add(self, data: bytes, dropped: int = 0, task_id: int | None = None) -> None:
        """`data` can be part of a line, or several. `dropped` is the number of bytes that were cut from its start."""
        with self._lock:
            if self.is_open:
                (self._tail if task_id is None else self._held[task_id]).add(data, dropped)

    def resolve(self, task_id: int, keep: bool) -> None:
        """Moves a task's lines to the log, or discards them."""
        with self._lock:
            if (held := self._held.pop(task_id, None)) is not None and keep:
                self._tail.merge(held)

    def has_running_tasks(self) -> bool:
        return not all(task.done() for task in self._tasks.copy())

    def close(self, limit: int = MAX_LOG_BYTES) -> tuple[bytes, int]:
        """Returns at most `limit` bytes, and the number of bytes that were dropped."""
        with self._lock:
            self.is_open = False
            tasks, self._tasks = self._tasks.copy(), set()
            for task in tasks:
                self.resolve(id(task), keep=task.done() or task.cancelling() > 0)
            for task_id in list(self._held):  # These end with their pool process, after a crash or a timeout.
                self.resolve(task_id, keep=True)
            self._tail.trim(limit)
            return b"".join(line for _, line in self._tail.lines), self._tail.dropped

    def _track(self, task: Task) -> None:
        """Frees the finished tasks whenever the set has doubled. Steps would take a done callback for a waiter."""
        if len(self._tasks) > self._sweep_at:
            for finished in [each for each in self._tasks.copy() if each.done()]:
                self._tasks.discard(finished)
                self.resolve(id(finished), keep=True)
            self._sweep_at = 2 * len(self._tasks)
        self._tasks.add(task)


class _Tail:
    """The last lines that fit in a log. They are numbered, so that tails can be merged in order."""

    def __init__(self) -> None:
        self.lines: deque[tuple[int, bytes]] = deque()
        self.dropped = self._size = 0
        self._last_dropped = -1

    def add(self, data: bytes, dropped: int) -> None:
        self._size += len(data)
        self.dropped += dropped
        if self.lines and not self.lines[-1][1].endswith(b"\n"):
            data = self.lines.pop()[1] + data
        for line in io.BytesIO(data):  # `splitlines` would also split at "\r".
            kept = _without_middle(line) if len(line) > MAX_LOG_BYTES else line
            self.lines.append((next(_line_numbers), kept))
            self._size -= len(line) - len(kept)
            self.dropped += len(line) - len(kept)
        self.trim(MAX_LOG_BYTES)

    def merge(self, other: _Tail) -> None:
        self.lines = deque(sorted([*self.lines, *other.lines]))
        self._size += other._size
        self.dropped += other.dropped
        self._last_dropped = max(self._last_dropped, other._last_dropped)
        self.trim(MAX_LOG_BYTES)

    def trim(self, limit: int) -> None:
        """Also drops the lines before one that a merged tail has dropped, so that the log has no gap."""
        while self.lines and (self._size > limit or self.lines[0][0] < self._last_dropped):
            number, line = self.lines.popleft()
            self._last_dropped = max(self._last_dropped, number)
            self._size -= len(line)
            self.dropped += len(line)


def _without_middle(line: bytes) -> bytes:
    """Cuts a UTF-8 line at character boundaries."""
    return "…".join(end.decode(errors="ignore") for end in (line[:_KEPT_BYTES], line[-_KEPT_BYTES:])).encode()
