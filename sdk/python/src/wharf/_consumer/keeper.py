"""Ties a queue's life to an object in the application's process.

The connection process keeps the queue from expiring while a `Hold` has its socket open, and deletes it when the
application ends, even by SIGKILL. The queue's `expire_after_idle` covers the loss of both processes.
"""

from __future__ import annotations

import atexit
import json
import socket
import threading
import weakref
from contextlib import suppress
from dataclasses import dataclass

from .. import _frames, proto
from .._clock import monotonic
from .._config import Config
from .._transport import status
from .._transport.call import Repeat
from ..errors import Error, Unavailable
from . import calls, frames, process

RENEWALS_PER_EXPIRY = 4

_holds: weakref.WeakSet[Hold] = weakref.WeakSet()


class Hold:
    """Create the queue after the hold, which waits for any deletion that an earlier hold has caused."""

    def __init__(self, config: Config, queue: proto.CreateQueueRequest) -> None:
        self._socket = process.connect(frames.FOR_HOLD, config, queue=queue.SerializeToString().hex())
        weakref.finalize(self, self._socket.close).atexit = False
        if not _frames.Reader(self._socket).read():
            raise Unavailable(process.EXITED)
        _holds.add(self)

    def has_ended(self, wait: float = 0) -> bool:
        """True in a forked child, and if the connection process has exited."""
        return (descriptor := self._socket.fileno()) < 0 or process.readable([descriptor], wait)

    def auto_delete(self) -> None:
        """Deletes the queue as soon as its last hold is garbage-collected."""
        with suppress(OSError):
            self._socket.sendall(_frames.pack(frames.AUTO_DELETE))

    def end(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)


@atexit.register
def _end_all() -> None:
    """In a container, the connection process does not outlive the application."""
    holds, deadline = list(_holds), monotonic() + calls.BLOCKING_SECONDS
    for hold in holds:
        hold.auto_delete()
        hold.end()
    for hold in holds:
        hold.has_ended(deadline - monotonic())


# The rest runs in the connection process.


@dataclass
class _Queue:
    holds: int = 0
    auto_delete: bool = False
    deleted: threading.Event | None = None
    """Exists once the deletion has begun."""


_lock = threading.Lock()
_queues: dict[tuple[Config, str], _Queue] = {}


def serve(channel: socket.socket) -> None:
    reader = _frames.Reader(channel)
    if not (first := reader.read()):
        return
    values = json.loads(first[0][4])
    cluster = calls.configured(values["config"])
    create = proto.CreateQueueRequest.FromString(bytes.fromhex(values["queue"]))
    period = create.settings.expire_after_idle.ToMilliseconds() / 1000 / RENEWALS_PER_EXPIRY
    queue = _acquire(key := (cluster.nodes.config, create.name))
    with suppress(OSError):
        channel.sendall(_frames.pack(frames.READY))
    while True:
        if not process.readable([channel.fileno()], period):
            with suppress(Error):
                cluster.call(create, proto.CreateQueueResponse, Repeat.IDEMPOTENT, calls.POST_SECONDS)
        elif reader.read():
            queue.auto_delete = True
        else:
            break
    with _lock:
        queue.holds -= 1
        if queue.holds or not queue.auto_delete:
            return
        queue.deleted = threading.Event()
    _delete(*key)
    del _queues[key]
    queue.deleted.set()


def delete_all() -> None:
    unreachable = set()
    for config, name in list(_queues):
        if config not in unreachable and not _delete(config, name):
            unreachable.add(config)


def _acquire(key: tuple[Config, str]) -> _Queue:
    while True:
        with _lock:
            queue = _queues.setdefault(key, _Queue())
            if queue.deleted is None:
                queue.holds += 1
                return queue
        queue.deleted.wait()


def _delete(config: Config, name: str) -> bool:
    """Returns whether the cluster has answered. If not, the queue is left to expire."""
    request = proto.DeleteQueueRequest(name=name, force=True)
    try:
        calls.shared(config).call(request, proto.DeleteQueueResponse, Repeat.IDEMPOTENT, calls.POST_SECONDS)
    except Error as error:
        return not status.is_transient(error)
    return True
