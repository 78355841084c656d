"""Calls a handler, and then concludes its steps: the running ones finish, and a rollback starts or runs its undos."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

from .. import _django_db, proto
from . import capture
from .delivery import BaseDelivery
from .exceptions import Cancelled, pause_request, rollback_cause
from .reply import Reply
from .steps import idle
from .steps.asynchronous import AsyncDriver
from .steps.run import Run
from .steps.undos import Undo


def call_handler(function: Callable[[Any], Any], delivery: BaseDelivery) -> Any:
    """Calls a blocking handler, and lets its running steps finish. A suspension returns normally."""
    delivery._root = threading.get_ident()
    try:
        value = function(delivery)
    except BaseException as error:
        if (run := _note_ending(delivery, error)) is None:
            raise
        if run.is_waiting and run.being_caught():  # One thread's wait must not hide the failure of another.
            run.halt(error)
        if _conclude(run, error):
            return None
        raise
    if (run := _note_ending(delivery, None)) is not None:
        _conclude(run, None)
    return value


def _conclude(run: Run, error: BaseException | None) -> bool:
    for work in _remaining_work(run, error):
        if isinstance(work, Undo):
            work.context.run(work.execute)
        else:
            work.exception()
    return run.conclude(error)


async def call_handler_async(function: Callable[[Any], Awaitable[Any]], delivery: BaseDelivery) -> Any:
    """Calls a handler, and lets its running steps finish. A suspension returns normally."""
    delivery._root = asyncio.current_task()
    capture.claim_task()
    token = idle.owner.set(id(delivery))
    try:
        await _django_db.inspect_waiting_thread()  # Now, so that it does not delay the handler's first calls.
        value = await function(delivery)
    except BaseException as error:
        if (run := _note_ending(delivery, error)) is not None and await _conclude_async(delivery, run, error):
            return None
        raise
    else:
        if (run := _note_ending(delivery, None)) is not None:
            await _conclude_async(delivery, run, None)
        return value
    finally:
        with suppress(ValueError):  # The garbage collector closes a coroutine in another context.
            idle.owner.reset(token)


async def _conclude_async(delivery: BaseDelivery, run: Run, error: BaseException | None) -> bool:
    if run.undos.is_collecting and delivery._cancel_reason is not None:
        run.halt_cancelled()
    elif run.undos.is_collecting:
        await delivery._driven_by(AsyncDriver).finish_collecting()
    if isinstance(driver := delivery._driver, AsyncDriver):
        if isinstance(error, Cancelled) and run.history.rollback is None and not run.is_due_for_rollback:
            await driver.finish_clean_up()
        driver.close()
    for work in _remaining_work(run, error):
        if isinstance(work, Undo):
            await work.context.run(asyncio.create_task, work.execute_async())
        else:
            with suppress(Exception):  # `Run.confirm` deals with it.
                await work.wait()
    return run.conclude(error)


def _note_ending(delivery: BaseDelivery, error: BaseException | None) -> Run | None:
    """Applies a `PauseGroup` or a `RollBack`. Returns the run, unless there is nothing to conclude."""
    if delivery._rolling_back():
        delivery._steps().undos.note_ending(error)
        return delivery._run
    if error is not None and (request := pause_request(error)) is not None:
        delivery._steps().end(request)  # The next run starts the waits of the other branches.
    elif error is not None and (cause := rollback_cause(error)) is not None and _may_roll_back(delivery):
        delivery._steps().start_rollback(cause)
    return delivery._run


def _may_roll_back(delivery: BaseDelivery) -> bool:
    return delivery._has_steps and delivery._steps().is_active


def _remaining_work(run: Run, error: BaseException | None) -> Iterator[Reply | Undo]:
    """Yields each reply to wait for, and each undo to execute. `Run.conclude` then has the outcome."""
    run.completes = error is None and run.is_active
    if run.undos.is_collecting:
        yield from run.undos.roll_back(error)
    elif run.is_due_for_rollback:
        run.start_rollback("")
    if (drained := run.close()) is not None:
        yield drained
    if isinstance(run.ending, proto.StartRollbackRequest):
        with run.lock:
            for failure in list(run.failures.values()):
                run.handle(failure)
        yield from run.scheduler.commit()
    elif (error is None and run.is_active) or isinstance(run.ending, proto.ContinuePackageRequest):
        if run.journal.must_precede_end:
            yield from run.scheduler.commit()
    elif run.journal.has_unsent:
        yield from run.scheduler.commit()
