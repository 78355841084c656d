"""The bootstep that applies a worker's revocations to the cluster, from its start until its last task has ended.

A thread repeats the sweep of `_countdowns`, for the last time after the pool has stopped. During a shutdown, it first
reads the commands that `_shutdown` has received.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from celery import bootsteps

from .._clock import monotonic
from . import _follow_ups, _revoke, _shutdown
from ._broker import Broker
from ._countdowns import Sweeper
from ._message import Message

MIN_PAUSE_SECONDS = 1
MAX_PAUSE_SECONDS = 30
SEARCH_SHARE = 0.01
"""The share of its time for which a worker keeps the cluster searching."""
_WARNING = "could not %s, so a task that is sent after its revocation may still run: %s"
_RECEIVE, _SWEEP = "receive commands during the shutdown", "check the new countdowns"

log = logging.getLogger("wharf")


class Revocations(bootsteps.StartStopStep):
    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        consumer.wharf_revocations = self
        self._sweeper, self._is_ending = Sweeper(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="wharf-revocations", daemon=True)
        self._listener: _shutdown.Listener | None = None
        self._failing: set[str] = set()

    def include_if(self, consumer: Any) -> bool:
        is_wharf = consumer.conninfo.transport.driver_type == "wharf"
        return bool(is_wharf and consumer.app.conf.worker_enable_remote_control)

    def start(self, consumer: Any) -> None:
        """Celery calls this after each reconnect too, when mingle may have brought revocations of any age."""
        self._tasks = consumer.task_consumer
        self._broker: Broker = self._tasks.channel.connection.broker
        self._sweeper.rewind(0)
        if self._thread.ident is None:
            self._thread.start()

    def close(self, consumer: Any) -> None:
        """The shutdown begins."""
        listener = _shutdown.Listener(consumer, self.command_handled)
        with self._attempt(_RECEIVE):
            listener.read()
        self._listener = listener

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Runs the last sweep while the worker disconnects, so that it holds no tasks back."""
        started = monotonic()
        self._is_ending.set()
        yield
        if self._thread.is_alive():
            self._thread.join(started + self._broker.settings.timeout - monotonic())
            if self._thread.is_alive():
                log.warning(_WARNING, _SWEEP, "the transport's `timeout` has passed, and the worker is exiting")

    def command_handled(self, command: Mapping[str, Any], message: Message) -> None:
        if labels := _revoke.revoked_labels(command):
            self._sweeper.rewind(message.create_revision)
            _follow_ups.command_handled(labels, message)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last, seconds, broker = self._is_ending.is_set(), 0.0, self._broker
            if self._listener:
                with self._attempt(_RECEIVE):
                    self._listener.read(is_last)
            with self._attempt(_SWEEP):
                seconds = self._sweeper.sweep(broker, [broker.queue(queue.name) for queue in self._tasks.queues])
            self._is_ending.wait(min(max(seconds / SEARCH_SHARE, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS))
        if self._listener:
            self._listener.close()

    @contextmanager
    def _attempt(self, action: str) -> Iterator[None]:
        """Logs only the first of a series of errors."""
        try:
            yield
            self._failing.discard(action)
        except Exception as error:
            if action not in self._failing:
                log.warning(_WARNING, action, error)
            self._failing.add(action)
