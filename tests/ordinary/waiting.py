"""Polling for a state."""

import threading
import time
from collections.abc import Callable

MUST_HAPPEN_SECONDS = 180
"""After this long, the run fails."""
MAY_HAPPEN_SECONDS = 60
"""After this long, the ledger says that something did not happen. The slowest such event takes about 26 seconds."""

interrupted = threading.Event()
"""Ends every wait, so that the runs stop their processes."""


def pause(seconds: float) -> None:
    """Only for a fault that must last at least this long. A longer pause must give the same ledger."""
    if interrupted.wait(seconds):
        raise InterruptedError


def happens(condition: Callable[[], object], within: float = MAY_HAPPEN_SECONDS) -> bool:
    deadline, interval = time.monotonic() + within, 0.05
    while not condition():
        if time.monotonic() > deadline:
            return False
        pause(interval)
        interval = min(interval * 1.3, 0.5)
    return True


def until(condition: Callable[[], object], what: str) -> None:
    if not happens(condition, MUST_HAPPEN_SECONDS):
        raise TimeoutError(f"timed out waiting for {what}")
