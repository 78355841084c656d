"""The worker of an application: it subscribes to the tasks' kinds, and creates their queues."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

from .._client import Client
from .._convert import Duration
from .._transport import status
from .._worker.delivery import Delivery, RetryAfter
from .._worker.handlers import MAX_SUBSCRIPTION
from .._worker.runtime import Runtime
from .._worker.worker import Worker
from ..errors import Error, PermissionDenied, UsageError

if TYPE_CHECKING:
    from .app import App

UNKNOWN_TASK_DELAY = 60.0
"""Gives a rolling deployment time to start a worker that has the task."""
CREATE_RETRY_SECONDS = 1.0

Fallbacks = Mapping[str, tuple[Callable[[Delivery], object], Duration | None]]
"""By queue, the handler and timeout for the kinds that are not tasks of the application."""

log = logging.getLogger("wharf")


def short_name(queue: str) -> str:
    return queue.removeprefix("default/")


def reject_unknown(delivery: Delivery) -> NoReturn:
    raise RetryAfter(UNKNOWN_TASK_DELAY, f"this worker has no task named {delivery.kind!r}", code="UNKNOWN_TASK")


class AppWorker(Worker):
    def __init__(
        self, app: App, queues: Sequence[str] | None, fallbacks: Fallbacks, options: Mapping[str, Any]
    ) -> None:
        middleware = [*app._handler_middleware, *options.get("middleware", ())]
        merged: dict[str, Any] = {**app._options, **options, "middleware": middleware}
        super().__init__(app._addr, **merged)
        self._app = app
        self._queues = _select({*fallbacks, *(task.queue for task in app.tasks.values())}, queues)
        tasks = [task for task in app.tasks.values() if task.queue in self._queues]
        for task in tasks:
            task._signature()  # An unusable annotation should stop the worker, not fail every package.
            self.handler(task.queue, kind=task.name, timeout=task.timeout)(task.handle)
        kinds = Counter(task.queue for task in tasks)
        for queue, (function, timeout) in fallbacks.items():
            if queue in self._queues:
                self.handler(queue, timeout=timeout)(function)
                kinds[queue] = 1
        # If one session cannot name all the tasks, it takes every kind from the queues that have the most.
        for queue, count in kinds.most_common():
            if count > 1 and kinds.total() > MAX_SUBSCRIPTION:
                self.handler(queue)(reject_unknown)
                kinds[queue] = 1

    @contextmanager
    def _running(self, handle_signals: bool) -> Iterator[Runtime]:
        with super()._running(handle_signals) as runtime, Client(self._app._addr, **self._app._options) as client:
            if self._app._create_queues:
                # The cluster may be down, and the worker must still respond to signals.
                threading.Thread(target=self._create, args=(client, runtime), name="wharf-queues", daemon=True).start()
            yield runtime

    def _create(self, client: Client, runtime: Runtime) -> None:
        remaining = list(self._queues)
        with client:
            while remaining and not runtime.done.is_set():
                try:
                    self._app._create(client, remaining[-1])
                except PermissionDenied:
                    pass  # The queue probably exists. If not, the worker reports it and waits.
                except Error as error:
                    if runtime.done.wait(CREATE_RETRY_SECONDS) or status.is_transient(error):
                        continue
                    log.error("cannot create queue %s: %s", remaining[-1], error)
                remaining.pop()


def _select(known: set[str], wanted: Sequence[str] | None) -> list[str]:
    if not known:
        raise UsageError("the application has no tasks; import the modules that define them")
    selected = known if wanted is None else set(map(short_name, [wanted] if isinstance(wanted, str) else wanted))
    if unknown := selected - known:
        raise UsageError(f"no task uses queue {min(unknown)!r}; the queues are {', '.join(sorted(known))}")
    return sorted(selected)
