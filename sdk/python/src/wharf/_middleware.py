"""Middleware: functions that return a context manager, so that one function serves blocking and asyncio code."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    contextmanager,
    nullcontext,
)
from typing import Any

from . import _failure_log
from .errors import UsageError
from .types import NewPackage

SubmitMiddleware = Callable[[Sequence[NewPackage]], AbstractContextManager[object]]
"""Wraps a call that submits packages. It may change them, and cannot suppress the call's exception."""

HandlerMiddleware = Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]]
"""Wraps an attempt, and takes the handler's argument. Suppressing an exception completes the package."""


def submitting(
    middleware: Sequence[SubmitMiddleware], packages: Iterable[NewPackage]
) -> AbstractContextManager[Iterable[NewPackage]]:
    """Yields the packages as the middleware has left them. The caller's own objects do not change."""
    return _through(middleware, packages) if middleware else nullcontext(packages)


@contextmanager
def _through(middleware: Sequence[SubmitMiddleware], packages: Iterable[NewPackage]) -> Iterator[Iterable[NewPackage]]:
    copies = tuple(NewPackage(package.queue, package.payload, **package.options) for package in packages)
    for copy in copies:
        copy.options["labels"] = dict(copy.options.get("labels") or {})
    failure: BaseException | None = None
    with ExitStack() as stack:
        try:
            for each in middleware:
                stack.enter_context(each(copies))
            yield copies
        except BaseException as error:
            failure = error
            raise
    if failure is not None:  # It was suppressed, but the call has no receipt to return.
        raise failure


def handle(middleware: Sequence[HandlerMiddleware], handler: Callable[[Any], Any], delivery: object) -> object:
    with ExitStack() as stack:
        for each in middleware:
            if not isinstance(manager := each(delivery), AbstractContextManager):
                raise UsageError(f"middleware {each!r} must return a synchronous context manager for a `def` handler")
            stack.enter_context(manager)
        try:
            return handler(delivery)
        except Exception:
            _failure_log.note_context()
            raise
    return None


async def handle_async(
    middleware: Sequence[HandlerMiddleware], handler: Callable[[Any], Any], delivery: object
) -> object:
    async with AsyncExitStack() as stack:
        for each in middleware:
            if isinstance(manager := each(delivery), AbstractAsyncContextManager):
                await stack.enter_async_context(manager)
            else:
                stack.enter_context(manager)
        try:
            return await handler(delivery)
        except Exception:
            _failure_log.note_context()
            raise
    return None
