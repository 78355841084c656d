"""Adaptive prefetch: how many packages a session asks to hold."""

from __future__ import annotations

import math

MAX_CREDIT = 1000
PREFETCH_SECONDS = 0.1
"""The session prefetches what the worker finishes in this time, which bounds how long an urgent package waits."""
MAX_GROWTH = 4
MAX_SAMPLE_SECONDS = 1.0
"""Per slot. A longer sample could not lower the prefetch further, and would take many fast packages to outweigh."""


class Credit:
    def __init__(self, concurrency: int, fixed: int | None) -> None:
        self.value = fixed or min(concurrency + 1, MAX_CREDIT)
        self._concurrency = concurrency
        self._adaptive = fixed is None
        self._seconds = self._packages = 0.0
        self._measured = False

    def record(self, seconds: float) -> None:
        """Adds a handler's duration to the moving average."""
        seconds = min(seconds, MAX_SAMPLE_SECONDS * self._concurrency)
        # Weights decay with handler time rather than per package, so one pause among fast packages changes little.
        decay = math.exp(-seconds / (PREFETCH_SECONDS * self._concurrency))
        self._seconds = self._seconds * decay + seconds
        self._packages = self._packages * decay + 1
        self._measured = True

    def stalled(self, seconds: float) -> None:
        """No handler has finished for this long, so the history no longer applies."""
        self._seconds, self._packages, self._measured = min(seconds, MAX_SAMPLE_SECONDS) * self._concurrency, 1, True

    def adjust(self) -> bool:
        """Updates `value` and returns True if the change is worth a Raft log entry."""
        if not (self._adaptive and self._measured):
            return False
        self._measured = False
        prefetch = self._concurrency * PREFETCH_SECONDS * self._packages / max(self._seconds, 1e-9)
        aim = min(self._concurrency + max(1, int(prefetch)), MAX_GROWTH * self.value, MAX_CREDIT)
        if self.value / 2 < aim < min(2 * self.value, MAX_CREDIT) or aim == self.value:
            return False
        self.value = aim
        return True
