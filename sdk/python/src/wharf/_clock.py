"""A monotonic clock that keeps running when a library such as freezegun patches `time.monotonic`.

Timeouts must still expire then, and a worker must agree with its connection process on the time.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

# freezegun also replaces the module attributes that refer to `time.monotonic`, but does not look inside a `partial`.
monotonic: Callable[[], float] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else partial(time.monotonic)
)
