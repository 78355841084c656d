"""The process pool. Each slot is a thread that owns one child, so a crash or timeout fails exactly one package."""

import logging
import math
import multiprocessing
import os
import pickle
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from .._clock import monotonic
from .._frames import RELEASE, SIGNALLED
from ..errors import Error, UsageError
from . import attempt, child
from .batch import BatchDelivery
from .endings import Ending
from .handlers import Handlers
from .retry import Retry
from .runtime import CANCEL_GRACE_SECONDS, Attempt, Runtime

POLL_SECONDS = 0.05
FIRST_RESPAWN_PAUSE = 0.25
MAX_RESPAWN_PAUSE = 30.0

log = logging.getLogger("wharf")

# Forking a process that has threads can deadlock the child.
_context = multiprocessing.get_context("spawn")


@dataclass(frozen=True)
class Options:
    initializer: Callable[[], object] | None
    max_packages_per_child: int | None
    max_memory_per_child: int | None


def check_importable(handlers: Handlers, initializer: Callable[[], object] | None) -> None:
    """Children find the functions by module and name."""
    try:
        pickle.dumps((handlers, initializer))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        functions = "handlers, middleware, hooks and the initializer"
        raise UsageError(f'with pool="process", define {functions} at the top level of a module: {error}') from error


class Slot:
    def __init__(self, runtime: Runtime, handlers: Handlers, options: Options) -> None:
        self.started = threading.Event()
        """Set once the first child is ready or has failed to start."""
        self._runtime, self._handlers, self._options = runtime, handlers, options
        self._arguments = pickle.dumps(options.initializer), pickle.dumps(handlers), options.max_memory_per_child
        self._has_shutdown_hooks = bool(handlers.hooks.shutdown)
        self._packages_left = 0.0
        self._group: int | None = None

    def serve(self) -> None:
        try:
            self._spawn()
        except BaseException as error:
            if not self._runtime.stopping:  # The signal that stops the worker also kills a child that is starting.
                self._runtime.fail(error)
            return
        finally:
            self.started.set()
        try:
            while (running := self._runtime.take(wait=True)) is not None:
                cancelled = False
                if self._process.is_alive():
                    self._runtime.finish(running, settlement := self._run(running))
                    cancelled = settlement[0] == RELEASE or running.delivery._cancel_reason is not None
                else:  # It died while idle, which is not this package's fault.
                    self._runtime.release_unstarted(running)
                # A cancelled handler may have left programs running.
                if not self._packages_left or cancelled or not self._process.is_alive():
                    with self._runtime.slot_unavailable():
                        self._retire(keep_programs=not cancelled)
                        self._respawn()
        finally:
            self._retire(keep_programs=True)

    def _spawn(self) -> None:
        self._pipe, theirs = _context.Pipe()
        with theirs:
            for end in (self._pipe, theirs):  # gevent makes every socket non-blocking.
                os.set_blocking(end.fileno(), True)
            process = _context.Process(target=child.main, args=(theirs, *self._arguments))
            process.start()
        assert process.pid is not None
        self._process, self._group = process, process.pid
        self._runtime.track_group(process.pid, True)
        self._packages_left = self._options.max_packages_per_child or math.inf
        with suppress(EOFError, OSError):
            while process.is_alive():
                if self._pipe.poll(POLL_SECONDS):
                    self._pipe.recv()
                    return
                if self._runtime.done.is_set():
                    self._reap(0)
                    return
        status = self._reap(CANCEL_GRACE_SECONDS)
        raise Error(f"a pool process exited with status {status} while starting; see its error output")

    def _respawn(self) -> None:
        """Tries until the worker stops. The first child did start, so the cause is probably temporary."""
        pause = FIRST_RESPAWN_PAUSE
        while not self._runtime.stopping:
            try:
                self._spawn()
                return
            except (Error, OSError) as error:
                log.error("cannot replace a pool process; retrying in %gs: %s", pause, error)
            self._runtime.done.wait(pause)
            pause = min(2 * pause, MAX_RESPAWN_PAUSE)

    def _retire(self, keep_programs: bool) -> None:
        with suppress(OSError):
            self._pipe.send(("exit", None))
        self._reap(CANCEL_GRACE_SECONDS, keep_programs)

    def _reap(self, patience: float, keep_programs: bool = False) -> int:
        """Ends the child and returns its exit status. Its programs can be kept only if it exits normally."""
        if self._group is not None:
            # A process that the child has forked can keep open the pipe that `join` waits for.
            deadline = monotonic() + patience
            while self._process.is_alive() and monotonic() < deadline:
                self._process.join(POLL_SECONDS)
            if patience and self._has_shutdown_hooks and self._process.is_alive():
                log.warning("killing a pool process after %gs; its shutdown hooks may not have finished", patience)
            self._process.kill()
            self._process.join()
            with suppress(OSError):
                try:
                    os.kill(self._group, 0)  # If a process has this id, the group ended and its id was reused.
                except ProcessLookupError:
                    if not keep_programs or self._process.exitcode:
                        os.killpg(self._group, signal.SIGKILL)
            self._runtime.track_group(self._group, False)
            self._group = None
        self._pipe.close()
        return self._process.exitcode or 0

    def _run(self, running: Attempt) -> attempt.Outcome:
        delivery, notified, cut_off, signalled = running.delivery, False, False, False
        members = dict(enumerate(delivery.members)) if isinstance(delivery, BatchDelivery) else {}
        with suppress(EOFError, OSError):
            if members:
                self._pipe.send(("run batch", [each._message.SerializeToString() for each in members.values()]))
            else:
                self._pipe.send(("run", delivery._message.SerializeToString()))
            delivery._started = monotonic()  # The child reports the exact times, unless it dies.
            while True:
                if self._pipe.poll(POLL_SECONDS):
                    kind, value = self._pipe.recv()
                    if kind == "settle":
                        settlement: attempt.Outcome = value[0]
                        too_large, delivery._progress, delivery._started, delivery._ended = value[1:]
                        self._packages_left = 0 if too_large else self._packages_left - 1
                        if signalled:  # Not earlier, so that a signal is repeated if its process is killed.
                            self._runtime.store(SIGNALLED, running.fence, b"")
                        return settlement
                    if kind == "progress":
                        delivery._progress = value
                    elif kind in ("log", "log task"):
                        fence, *arguments = value
                        if fence == running.fence and delivery._log is not None:  # An earlier run's thread can be late.
                            (delivery._log.add if kind == "log" else delivery._log.resolve)(*arguments)
                    elif kind == "backoff":
                        delivery._retry = Retry({"initial": value[0], "max": value[1], "multiplier": value[2]})
                    elif value[0] == SIGNALLED:
                        self._pipe.send(("stored", signalled := True))
                    else:
                        stored = self._runtime.store(*value)
                        self._pipe.send(("stored", stored.exception() or stored.result()))
                elif not self._process.is_alive():
                    break
                if cut_off != delivery._cut_off:
                    self._pipe.send(("cut off", cut_off := not cut_off))
                if reason := delivery._cancel_reason:
                    if reason == "timeout" or monotonic() - running.cancelled_at > CANCEL_GRACE_SECONDS:
                        self._reap(0)
                        return attempt.DISCARDED
                    if not notified:
                        self._pipe.send(("cancel", reason))
                        notified = True
                elif lost := [(index, each._cancel_reason) for index, each in members.items() if each._cancel_reason]:
                    self._pipe.send(("cancel members", lost))
                    for index, _ in lost:
                        del members[index]
        delivery._ended = monotonic()
        status = self._reap(CANCEL_GRACE_SECONDS)
        if status >= 0:
            return attempt.failure(
                running.handler, delivery, f"exit:{status}", f"the pool process exited with status {status}"
            )
        message = f"the pool process was killed by signal {-status} ({signal.strsignal(-status)})"
        return attempt.failure(running.handler, delivery, f"signal:{-status}", message)


class Reporter(Slot):
    """Reports endings in a child of its own, which exists only while some are waiting."""

    def __init__(self, runtime: Runtime, handlers: Handlers, options: Options) -> None:
        without_hooks = Handlers()
        without_hooks.by_key = handlers.by_key
        super().__init__(runtime, without_hooks, options)

    def report(self, ending: Ending) -> None:
        delivery = ending.delivery
        if self._group is None:
            try:
                self._spawn()
            except Error:  # The signal that stops the worker also kills a child that is starting.
                self._spawn()
        deadline = monotonic() + (self._handlers.find(delivery.queue, delivery.kind).timeout or math.inf)
        with suppress(EOFError, OSError):
            self._pipe.send(("report", (delivery._message.SerializeToString(), *ending[1:])))
            while self._process.is_alive() and monotonic() < deadline and not self._runtime.done.is_set():
                if self._pipe.poll(POLL_SECONDS):
                    self._pipe.recv()
                    return
        raise Error(f"its pool process crashed or ran out of time, and exited with status {self._reap(0)}")

    def rest(self) -> None:
        if self._group is not None:
            self._retire(keep_programs=True)
