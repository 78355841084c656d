"""The attempt of the running task."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar, Token
from datetime import datetime
from typing import TYPE_CHECKING, Any, cast

from .._convert import Duration
from .._worker.delivery import AsyncDelivery, Delivery
from ..errors import UsageError
from ..types import NewPackage
from .options import key_prefix

running: ContextVar[Delivery | AsyncDelivery] = ContextVar("wharf.delivery")

if TYPE_CHECKING:

    class EitherDelivery(Delivery, AsyncDelivery):
        """A type checker cannot know which kind of task is running, so these results may be awaited or not."""

        def save_checkpoint(self, value: object) -> Any: ...
        def retrying(self, max_attempts: int = 3, backoff: Duration = 1, max_backoff: Duration = 60) -> Any: ...
        def sleep(self, name: str, duration: Duration) -> Any: ...
        def sleep_until(self, name: str, time: datetime) -> Any: ...
        def first(self, *branches: Callable[[], object]) -> Any: ...
        def call_all(
            self,
            name: str,
            packages: Iterable[NewPackage],
            *,
            return_exceptions: bool = False,
            timeout: Duration | None = None,
        ) -> Any: ...


def enter_task(delivery: Delivery | AsyncDelivery) -> Token[Delivery | AsyncDelivery]:
    """Makes the attempt the current one. Its `unique_key` is then the one that the caller gave."""
    if delivery._package.unique_key:
        delivery._key_prefix = key_prefix(delivery.kind)
    return running.set(delivery)


def current_delivery() -> EitherDelivery:
    """Returns the running task's attempt: an `AsyncDelivery` in an `async def` task, and otherwise a `Delivery`."""
    if (delivery := running.get(None)) is None:
        raise UsageError("no task is running; in a test, call the task with wharf.testing.run_task")
    return cast("EitherDelivery", delivery)
