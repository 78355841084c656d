"""Reports to a framework the final failures that the handler did not see, such as a crash or a rejected result.

One thread makes the reports, each after its handler has returned. They occupy no slot, so they delay no package.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Container
from contextvars import Context
from typing import TYPE_CHECKING, NamedTuple, Protocol

from ..errors import Error
from . import finality
from .calls import Calls
from .delivery import Delivery

if TYPE_CHECKING:
    from .handlers import Handlers

MAX_BACKLOG = 100
"""With this many reports waiting, the worker takes no more packages."""

log = logging.getLogger("wharf")


class Ending(NamedTuple):
    delivery: Delivery
    delivered_at: float
    state: int
    """The package's final `proto.State`. After a revocation, it is 0 until the package has been read."""
    code: str
    message: str


OnEnding = Callable[[Ending], object]


class Reporter(Protocol):
    def report(self, ending: Ending) -> None: ...

    def rest(self) -> None:
        """No other report is waiting."""


class InThread:
    def __init__(self, handlers: Handlers) -> None:
        self._handlers = handlers

    def report(self, ending: Ending) -> None:
        on_ending = self._handlers.find(ending.delivery.queue, ending.delivery.kind).on_ending
        assert on_ending is not None
        Context().run(on_ending, ending)

    def rest(self) -> None:
        pass


class Endings:
    def __init__(self, reporter: Reporter, calls: Calls) -> None:
        self.reporter, self._calls = reporter, calls
        self.backlog: deque[Ending] = deque()
        """The first is being reported. The thread exists while there is one."""
        self._lock = threading.Lock()
        self._held: dict[int, Ending] = {}
        self._claimed: set[int] = set()
        self._succeeded: set[int] = set()
        self._accepts_claims = True
        self._has_warned = False

    def claim(self, fence: int) -> bool:
        """Returns whether a handler may report its own failure, in which case this class does not."""
        with self._lock:
            if self._accepts_claims:
                self._held.pop(fence, None)
                self._claimed.add(fence)
            return self._accepts_claims

    def forget_claim(self, fence: int) -> None:
        """The connection process knows of the claim, so no ending can follow."""
        self._claimed.discard(fence)

    def claim_success(self, fence: int) -> bool:
        """Returns whether a handler may report its success. This class then also reports a cancellation."""
        with self._lock:
            self._succeeded.add(fence)
            return fence not in self._held

    def forget_success(self, fence: int) -> None:
        """The connection process knows of the success, and passes it to `add`."""
        self._succeeded.discard(fence)

    def add(self, ending: Ending, succeeded: bool) -> None:
        with self._lock:
            if ending.delivery.fence not in self._claimed:
                self._held[ending.delivery.fence] = ending
                if not ending.state:
                    arguments = ending, succeeded or ending.delivery.fence in self._succeeded
                    threading.Thread(target=self._read, args=arguments, name="wharf-revoked", daemon=True).start()

    def release(self, running: Container[int]) -> None:
        """Starts the reports whose handlers have returned."""
        with self._lock:
            for fence in [fence for fence, ending in self._held.items() if ending.state and fence not in running]:
                self.backlog.append(self._held.pop(fence))
                if len(self.backlog) == 1:
                    threading.Thread(target=self._serve, name="wharf-endings", daemon=True).start()

    def release_all(self) -> None:
        """The worker is stopping, and no longer waits for cancelled handlers."""
        self._accepts_claims = False
        self.release(())

    def is_busy(self) -> bool:
        return bool(self._held or self.backlog)

    def is_full(self) -> bool:
        is_full = len(self.backlog) >= MAX_BACKLOG
        if is_full and not self._has_warned:
            log.warning("taking no packages while %d failures wait for their signal's receivers", len(self.backlog))
        self._has_warned = is_full or (self._has_warned and bool(self.backlog))
        return is_full

    def close(self) -> None:
        with self._lock:
            dropped = [ending.delivery for ending in (*self.backlog, *self._held.values())]
            while len(self.backlog) > 1:
                self.backlog.pop()
        for delivery in dropped:
            log.warning("stopping before the end of package %s/%s is signalled", delivery.queue, delivery.id)
            delivery._cancel("the worker has stopped")

    def _serve(self) -> None:
        while True:
            ending = self.backlog[0]
            try:
                self.reporter.report(ending)
            except BaseException as error:
                _warn(ending, error)
            if len(self.backlog) == 1:
                self.reporter.rest()
            with self._lock:
                self.backlog.popleft()
                if not self.backlog:
                    return

    def _read(self, ending: Ending, succeeded: bool) -> None:
        fence, package = ending.delivery.fence, None
        try:
            package = finality.failed_by_revocation(self._calls, ending.delivery, succeeded)
        except Error as error:
            _warn(ending, error)
        with self._lock:
            if package is None:
                self._held.pop(fence, None)
            elif fence in self._held:
                self._held[fence] = ending._replace(state=package.state, message=package.last_failure.message)


def _warn(ending: Ending, error: BaseException) -> None:
    log.warning("cannot signal the end of package %s/%s: %r", ending.delivery.queue, ending.delivery.id, error)
