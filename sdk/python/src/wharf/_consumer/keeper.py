"""Ties a queue's life to an object in the application's process.

The connection process keeps the queue from expiring while a `Hold` exists, and deletes it when the application ends,
even by SIGKILL. The queue's `expire_after_idle` covers the loss of both processes.

A forked child may go on using the queue. After a fork, AMQP's rule therefore applies: the queue is deleted only if it
has had a consumer and now has none.
"""

import atexit
import itertools
import json
import math
import os
import socket
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue

from .. import _frames, proto
from .._clock import monotonic
from .._config import Config
from .._transport import status
from .._transport.call import Repeat
from ..errors import Error, Unavailable
from . import calls, frames, process

RENEWALS_PER_EXPIRY = 4
PARALLEL_DELETIONS = 16
EXIT_SECONDS = 1.0


class _Channel:
    """The socket for all holds on one cluster. There can be a hold for each of thousands of greenlets."""

    def __init__(self, config: Config) -> None:
        self.socket, self.pid = process.connect(frames.FOR_HOLD, config), os.getpid()
        os.set_blocking(self.socket.fileno(), True)  # A finalizer must not switch greenlets.
        self._reader, self._numbers = _frames.Reader(self.socket), itertools.count(1)

    def send(self, data: bytes = b"") -> bool:
        """Returns False in a forked child, and if the connection process has exited."""
        with suppress(OSError):
            return self.pid == os.getpid() and self.socket.send(data) == len(data)
        return False

    def hold(self, queue: proto.CreateQueueRequest) -> None:
        number = next(self._numbers)  # An interrupted call leaves its reply unread.
        if self.send(_frames.pack(frames.HOLD, number, body=queue.SerializeToString())):
            while process.readable([self.socket.fileno()], math.inf) and (replies := self._reader.read()):
                if replies[-1][1] == number:
                    return
        raise Unavailable(process.EXITED)


_channels: dict[Config, _Channel] = {}


class Hold:
    """Create the queue after the hold, which waits for any deletion that an earlier hold has caused."""

    def __init__(self, config: Config, queue: proto.CreateQueueRequest) -> None:
        with process.lock(config):
            if not ((channel := _channels.get(config)) and channel.send()):
                _channels[config] = channel = _Channel(config)
            channel.hold(queue)
        self._channel, self._name = channel, queue.name.encode()
        weakref.finalize(self, channel.send, _frames.pack(frames.DROP, body=self._name)).atexit = False

    def has_ended(self) -> bool:
        return not self._channel.send()

    def auto_delete(self) -> None:
        """Deletes the queue as soon as its last hold is garbage-collected."""
        self._channel.send(_frames.pack(frames.AUTO_DELETE, body=self._name))


def _broadcast(kind: int) -> list[_Channel]:
    return [channel for channel in list(_channels.values()) if channel.send(_frames.pack(kind))]


@atexit.register
def _end_all() -> None:
    """In a container, the connection process does not outlive the application."""
    deadline = monotonic() + EXIT_SECONDS
    for channel in _broadcast(frames.CLOSE):
        process.readable([channel.socket.fileno()], deadline - monotonic())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=lambda: _broadcast(frames.FORKED))


# The rest runs in the connection process.


@dataclass
class _Queue:
    create: proto.CreateQueueRequest
    holds: int = 0
    renewed_at: float = 0
    auto_delete: bool = False
    inherited: bool = False

    def due_at(self) -> float:
        """When to renew it, or without holds, to delete or forget it."""
        expiry: float = self.create.settings.expire_after_idle.ToMilliseconds() / 1000
        if self.holds:
            return self.renewed_at + expiry / RENEWALS_PER_EXPIRY
        return 0 if self.auto_delete else self.renewed_at + expiry


def serve(channel: socket.socket) -> None:
    """Reads in a thread, so that a slow cluster does not block the application's finalizers."""

    def read() -> None:
        for frame in itertools.chain.from_iterable(iter(_frames.Reader(channel).read, [])):
            inbox.put(frame)
        inbox.put((frames.CLOSE, 0, 0, 0, b""))

    inbox: SimpleQueue[_frames.Frame] = SimpleQueue()
    threading.Thread(target=read, daemon=True).start()
    if settings := inbox.get()[4]:
        _Keeper(channel, calls.configured(json.loads(settings)["config"])).run(inbox)


class _Keeper:
    def __init__(self, channel: socket.socket, cluster: calls.Calls) -> None:
        self._channel, self._cluster = channel, cluster
        self._queues: dict[str, _Queue] = {}
        self._due: dict[str, float] = {}

    def run(self, inbox: SimpleQueue[_frames.Frame]) -> None:
        """Frames go first, so a new hold waits for at most one queue's renewal or deletion."""
        while True:
            name = min(self._due, key=self._due.__getitem__, default="")
            try:
                kind, number, _, _, body = inbox.get(timeout=max(0, self._due[name] - monotonic()) if name else None)
            except Empty:
                self._maintain(name)
                continue
            if kind == frames.CLOSE:
                break
            self._handle(kind, number, body)
        with ThreadPoolExecutor(PARALLEL_DELETIONS) as pool:
            all(pool.map(self._delete, self._queues.values()))
            pool.shutdown(cancel_futures=True)

    def _handle(self, kind: int, number: int, body: bytes) -> None:
        if kind == frames.FORKED:
            for queue in self._queues.values():
                queue.inherited = True
            return
        if kind == frames.HOLD:
            create = proto.CreateQueueRequest.FromString(body)
            queue = self._queues.setdefault(create.name, _Queue(create))
            queue.holds, queue.renewed_at = queue.holds + 1, monotonic()
            with suppress(OSError):
                self._channel.sendall(_frames.pack(frames.READY, number))
        else:
            queue = self._queues[body.decode()]
            queue.holds -= kind == frames.DROP
            queue.auto_delete |= kind == frames.AUTO_DELETE
        self._due[queue.create.name] = queue.due_at()

    def _maintain(self, name: str) -> None:
        if (queue := self._queues[name]).holds:
            with suppress(Error):
                self._cluster.call(queue.create, proto.CreateQueueResponse, Repeat.IDEMPOTENT, calls.POST_SECONDS)
            queue.renewed_at = monotonic()
            self._due[name] = queue.due_at()
            return
        del self._queues[name], self._due[name]
        if queue.auto_delete:
            self._delete(queue)

    def _delete(self, queue: _Queue) -> bool:
        """Returns False if the cluster has not answered. The queue is then left to expire."""
        try:
            if not queue.inherited or (queue.auto_delete and not self._consumers(queue)):
                request = proto.DeleteQueueRequest(name=queue.create.name, force=True)
                self._cluster.call(request, proto.DeleteQueueResponse, Repeat.IDEMPOTENT, calls.POST_SECONDS)
        except Error as error:
            return not status.is_transient(error)
        return True

    def _consumers(self, queue: _Queue) -> int:
        request = proto.GetQueueRequest(name=queue.create.name)
        return self._cluster.call(request, proto.GetQueueResponse, Repeat.READ, calls.POST_SECONDS).queue.stats.workers
