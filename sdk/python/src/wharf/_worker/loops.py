"""Runs the coroutine of a blocking handler on the worker's event loop, where async hooks open their connections."""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

from .. import _django_db
from .delivery import Delivery
from .invocation import call_handler_async


def wraps_async(function: Any) -> bool:
    """Only a call shows whether a blocking decorator returns the coroutine or runs it."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(inspect.unwrap(function))


def await_result(delivery: Delivery, coroutine: Awaitable[object]) -> object:
    """Runs the coroutine like an `async def` handler, and blocks until it ends."""
    outcome: Future[object] = Future()

    async def handle(_: object) -> object:
        return await call_handler_async(lambda _: coroutine, delivery)

    async def main() -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None

        def cancel() -> None:
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(task.cancel)

        delivery._on_cancel = cancel
        if delivery.cancelled:
            cancel()
        try:
            outcome.set_result(await _django_db.wrap(handle, is_async=True)(delivery))
        except BaseException as error:  # SystemExit would otherwise stop the loop.
            outcome.set_exception(error)
        finally:
            delivery._on_cancel = None

    with delivery._as_async():
        if (loop := delivery._loop) is None:
            asyncio.run(main())
        elif loop.is_running():
            asyncio.run_coroutine_threadsafe(main(), loop).result()
        else:
            loop.run_until_complete(main())
    return outcome.result()


@contextmanager
def in_another_thread(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Keeps the loop running while this thread blocks. That of a pool process otherwise runs only during handlers."""
    if loop.is_running():
        yield
        return
    thread = threading.Thread(target=loop.run_forever, name="wharf-loop", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
