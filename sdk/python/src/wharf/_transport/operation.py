"""Runs one implementation of each client call either blocking or under asyncio.

An operation is a generator. To wait, it yields a `Waitable` and a timeout, and it checks for itself what has happened
when it resumes. It is closed if the caller is interrupted or cancelled, so `finally` blocks can cancel gRPC calls.
"""

import asyncio
import threading
import time
from collections.abc import Generator
from contextlib import closing, suppress
from typing import Protocol, cast

from .interrupts import is_from_handler


class Waitable(Protocol):
    def wait(self, timeout: float) -> None: ...

    async def wait_async(self, timeout: float) -> None: ...


class Signal:
    """An event that any thread can set, and that one thread or task waits for. Waiting resets it."""

    def __init__(self) -> None:
        self._unset = threading.Lock()  # A `threading.Event` takes ten times as long to create and wait for.
        self._unset.acquire()
        self._woken: asyncio.Future[None] | None = None

    def set(self, _source: object = None) -> None:
        try:
            self._unset.release()
        except RuntimeError as error:
            if is_from_handler(error):
                raise
            return  # It is set already.
        if (woken := self._woken) is None:
            return
        with suppress(RuntimeError):  # The event loop has closed.
            if (loop := woken.get_loop()) is asyncio._get_running_loop():
                _wake(woken)
            else:
                loop.call_soon_threadsafe(_wake, woken)

    def wait(self, timeout: float) -> None:
        self._unset.acquire(timeout=max(timeout, 0))

    async def wait_async(self, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        woken = self._woken = loop.create_future()
        timer = loop.call_later(timeout, _wake, woken)
        try:
            if self._unset.locked():
                await woken
        finally:
            self._woken = None
            timer.cancel()
        self._unset.acquire(blocking=False)


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


class Turn:
    """Lets the other runnable threads or tasks go first."""

    def wait(self, timeout: float) -> None:
        time.sleep(0)

    async def wait_async(self, timeout: float) -> None:
        await asyncio.sleep(0)


type Operation[T] = Generator[tuple[Waitable, float], None, T]


def sleep(seconds: float) -> Operation[None]:
    yield Signal(), seconds


def run[T](operation: Operation[T]) -> T:
    with closing(operation):
        while True:
            try:
                waitable, timeout = next(operation)
            except StopIteration as stop:
                return cast(T, stop.value)
            waitable.wait(timeout)


async def run_async[T](operation: Operation[T]) -> T:
    with closing(operation):
        while True:
            try:
                waitable, timeout = next(operation)
            except StopIteration as stop:
                return cast(T, stop.value)
            await waitable.wait_async(timeout)
