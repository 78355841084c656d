"""The default executor of the event loop that `Worker.run` creates.

Cancelling `asyncio.to_thread` does not stop its thread, so a few hung calls would fill asyncio's own executor and block
every later handler. This one records each attempt's calls. A cancelled attempt keeps its slot until they return, and
later calls go to a new thread pool.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from typing import Any, override

from . import capture

type Unfinished = set[Future[Any]]

unfinished: ContextVar[Unfinished | None] = ContextVar("wharf.executor_calls", default=None)
"""The current attempt's calls that are queued or running."""


class DefaultExecutor(ThreadPoolExecutor):
    """Delegates to a pool that can be replaced. It is a subclass only because asyncio requires that."""

    def __init__(self) -> None:
        super().__init__()
        self._pool = ThreadPoolExecutor(thread_name_prefix="asyncio")

    @override
    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future = self._pool.submit(capture.for_thread(partial(fn, *args, **kwargs)))
        if (calls := unfinished.get()) is not None:
            calls.add(future)
            future.add_done_callback(calls.discard)
        return future

    def replace_pool(self) -> None:
        """The old pool finishes the calls that it has, and then its threads exit."""
        old, self._pool = self._pool, ThreadPoolExecutor(thread_name_prefix="asyncio")
        old.shutdown(wait=False)

    @override
    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._pool.shutdown(wait, cancel_futures=cancel_futures)
