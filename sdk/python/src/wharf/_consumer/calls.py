"""Unary calls for a process that forks at times which it does not choose, as a Celery worker does.

A child can hang if it is forked while a thread is inside gRPC, so such a process leaves its calls to the connection
process.
"""

import json
import logging
import os
import socket
import threading
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from itertools import chain
from typing import Any

from google.protobuf.message import Message

from .. import _frames, proto
from .._clock import monotonic
from .._config import Config
from .._transport import status
from .._transport.call import Context, Repeat, invoke, invoke_transfer, serialize
from .._transport.nodes import Nodes
from .._transport.operation import run
from .._transport.submit import invoke_submit, rejection
from ..errors import Error, Unavailable
from . import frames, process

POST_SECONDS = 5.0
MAX_CLUSTERS = 32

log = logging.getLogger("wharf")


class Calls:
    """Safe to use from several threads, and across `fork`."""

    def __init__(self, config: Config) -> None:
        self.nodes = Nodes(config)
        self._reset()

    def _reset(self) -> None:
        self._idle: list[socket.socket] = []
        self._posts: socket.socket | None = None
        self._posting = threading.RLock()
        self._pid = os.getpid()

    def _relays(self) -> bool:
        if self._pid != os.getpid():
            self._reset()
        return process.relays_calls()

    def call[R: Message](self, request: Message, response: type[R], repeat: Repeat, timeout: float) -> R:
        """A `SubmitRequest` must have one package. Its rejection is raised."""
        if not self._relays():
            return self._call_directly(request, response, repeat, timeout)
        return self._relay(_pack(frames.CALL, request, repeat, timeout), response)

    def transfer[R: Message](self, request: Message, response: type[R], repeat: Repeat, timeout: float) -> R:
        """Like `call`, for a payload of any size. The timeout ends the retries, but does not interrupt an attempt."""
        if not self._relays():
            refusal = rejection if isinstance(request, proto.SubmitRequest) else None
            return run(invoke_transfer(Context(self.nodes, timeout), request, response, repeat, refusal))
        return self._relay(_pack(frames.TRANSFER, request, repeat, timeout), response)

    def _relay[R: Message](self, data: bytes, response: type[R]) -> R:
        channel, replies = self._take_socket(), []
        try:
            with suppress(ConnectionError):
                channel.sendall(data)
                replies = _frames.Reader(channel).read()
        finally:
            if replies:
                self._idle.append(channel)
            else:
                channel.close()
        if not replies:
            raise Unavailable(process.EXITED, outcome_unknown=True)
        kind, _, unknown, _, body = replies[0]
        if kind == frames.ERROR:
            error = status.from_status(proto.Status.FromString(body))
            error.outcome_unknown = bool(unknown)
            raise error
        return response.FromString(body)

    def _call_directly[R: Message](self, request: Message, response: type[R], repeat: Repeat, timeout: float) -> R:
        context = Context(self.nodes, timeout, blocks=True)
        if isinstance(request, proto.SubmitRequest | proto.PublishRequest):
            return run(invoke_submit(context, request, response))
        return run(invoke(context, request, response, repeat))

    def post(self, request: Message) -> None:
        """Makes an idempotent call without waiting, if this process relays its calls. Posts keep their order."""
        if not self._relays():
            self.call(request, response_type(request), Repeat.IDEMPOTENT, POST_SECONDS)
            return
        data = _pack(frames.POST, request, Repeat.IDEMPOTENT, POST_SECONDS)
        with self._posting:
            channel, self._posts = self._posts or self._take_socket(), None
            try:
                channel.sendall(data)
            except ConnectionError as error:
                channel.close()
                raise Unavailable(process.EXITED) from error
            self._posts = channel

    def _take_socket(self) -> socket.socket:
        try:
            while process.readable([(channel := self._idle.pop()).fileno()], 0):
                channel.close()  # Its connection process has exited.
        except IndexError:
            channel = process.connect(frames.FOR_CALLS, self.nodes.config)
        return channel


@lru_cache(MAX_CLUSTERS)
def shared(config: Config) -> Calls:
    return Calls(config)


def configured(values: dict[str, Any]) -> Calls:
    """Takes the JSON form of a `Config`."""
    return shared(replace(Config(**values), addresses=tuple(values["addresses"])))


def serve(channel: socket.socket) -> None:
    """Runs in the connection process."""
    requests = chain.from_iterable(iter(_frames.Reader(channel).read, []))
    if (first := next(requests, None)) is None:
        return
    config, failing = json.loads(first[4])["config"], False
    for kind, sent_at, repeat, timeout, body in requests:
        if failing and monotonic() - sent_at > timeout:
            continue  # During an outage, the posts would otherwise fill the socket and block their sender.
        name, _, data = body.partition(b" ")
        request = getattr(proto, name.decode()).FromString(data)
        try:
            call = configured(config).transfer if kind == frames.TRANSFER else configured(config).call
            response = call(request, response_type(request), Repeat(repeat), timeout)
            reply, failing = _frames.pack(frames.RESPONSE, body=response.SerializeToString()), False
        except Error as error:
            if kind == frames.POST and not failing:
                log.warning("wharf: dropping events: %s", error)
            outcome = status.to_status(error).SerializeToString()
            reply, failing = _frames.pack(frames.ERROR, count=error.outcome_unknown, body=outcome), kind == frames.POST
        if kind != frames.POST:
            with suppress(OSError):
                channel.sendall(reply)


def _pack(kind: int, request: Message, repeat: Repeat, timeout: float) -> bytes:
    body = f"{request.DESCRIPTOR.name} ".encode() + serialize(request)
    return _frames.pack(kind, int(monotonic()), repeat.value, timeout, body)


def response_type(request: Message) -> Any:
    return getattr(proto, request.DESCRIPTOR.name.removesuffix("Request") + "Response")
