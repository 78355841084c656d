"""The bootstep that applies a worker's revocations to the cluster, from its start until its last task has ended.

A thread repeats the sweep of `_countdowns`, for the last time after the pool has stopped. During a shutdown, it first
reads the commands that `_shutdown` has received.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from typing import Any

from celery import bootsteps
from kombu.exceptions import OperationalError

from . import _follow_ups, _revoke, _shutdown
from ._countdowns import Sweeper
from ._message import Message

MIN_PAUSE_SECONDS = 1
MAX_PAUSE_SECONDS = 30
SEARCH_SHARE = 0.01
"""The share of its time for which a worker keeps the cluster searching."""

log = logging.getLogger("wharf")


class Revocations(bootsteps.StartStopStep):
    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        consumer.wharf_revocations = self
        self._sweeper, self._is_ending = Sweeper(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="wharf-revocations", daemon=True)
        self._listener: _shutdown.Listener | None = None
        if consumer.controller.statedb:  # Tasks may have been sent while no worker was running.
            self._sweeper.rewind(0)

    def include_if(self, consumer: Any) -> bool:
        is_wharf = consumer.conninfo.transport.driver_type == "wharf"
        return bool(is_wharf and consumer.app.conf.worker_enable_remote_control)

    def start(self, consumer: Any) -> None:
        """Celery calls this after each reconnect too."""
        self._tasks = consumer.task_consumer
        if self._thread.ident is None:
            self._thread.start()

    def close(self, consumer: Any) -> None:
        """The shutdown begins."""
        try:
            self._listener = _shutdown.Listener(consumer, self.command_handled)
        except OperationalError as error:
            log.warning(_shutdown.UNREAD_WARNING, error)

    def shutdown(self, consumer: Any) -> None:
        """The pool has stopped. Without a listener the cluster is unreachable, which must not delay the exit."""
        self._is_ending.set()
        if self._listener:
            self._thread.join()
            self._listener.close()

    def command_handled(self, command: Mapping[str, Any], message: Message) -> None:
        if labels := _revoke.revoked_labels(command):
            self._sweeper.rewind(message.create_revision)
            _follow_ups.command_handled(labels, message)

    def _run(self) -> None:
        is_last = is_failing = False
        while not is_last:
            is_last, seconds, broker = self._is_ending.is_set(), 0.0, self._tasks.channel.connection.broker
            try:
                if self._listener:
                    self._listener.read(is_last)
                seconds = self._sweeper.sweep(broker, [broker.queue(queue.name) for queue in self._tasks.queues])
                is_failing = False
            except Exception as error:
                if is_last or not is_failing:
                    log.warning("could not check whether new tasks are revoked: %s", error)
                is_failing = True
            self._is_ending.wait(min(max(seconds / SEARCH_SHARE, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS))
