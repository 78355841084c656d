"""Receives revocations during a shutdown, when Celery reads no commands but running tasks can still send retries."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import kombu
from celery.worker import control, state
from kombu.exceptions import KombuError
from kombu.serialization import prepare_accept_content
from kombu.utils.functional import maybe_list

from .. import proto
from ..errors import NotFound
from . import _revoke
from ._broker import LEASED, READY, Broker, Refused, translating
from ._message import Message

UNREAD_WARNING = "tasks that are revoked during this shutdown may still run: %s"

log = logging.getLogger("wharf")


class Listener:
    """It has its own control queue, because a new worker with the same name may already be running."""

    def __init__(self, consumer: Any, on_revocation: Callable[[Mapping[str, Any], Message], None]) -> None:
        """Must run while the worker's control queue still exists."""
        mailbox = consumer.app.control.mailbox
        self._on_revocation, self._accept = on_revocation, prepare_accept_content(mailbox.accept)
        self._connection = consumer.app.connection_for_read().ensure_connection(max_retries=0)
        self._channel, self._queue = self._connection.channel(), f"shutdown-{uuid.uuid4()}.{mailbox.namespace}.pidbox"
        queue = kombu.Queue(self._queue, mailbox.exchange, channel=self._channel, exclusive=True)
        try:
            queue.declare()
            queue.consume(callback=self._remember, no_ack=True)
        except Refused as error:
            log.warning(UNREAD_WARNING, error)
        self._read_stored(mailbox.get_queue(consumer.hostname).name)

    def read(self, is_last: bool) -> None:
        with suppress(TimeoutError):
            while True:
                self._connection.drain_events(timeout=0)
        if is_last:
            self._read_stored(self._queue)

    def close(self) -> None:
        self._connection.release()

    @translating()
    def _read_stored(self, queue: str) -> None:
        """Reads the commands that have not reached a handler yet, and leaves them in the queue."""
        broker: Broker = self._channel.connection.broker
        with suppress(NotFound):
            for package in broker.packages(broker.queue(queue), states=[READY, LEASED]):
                with suppress(NotFound):
                    self._remember(Message(self._channel, proto.Delivery(package=broker.with_payload(package))))

    def _remember(self, message: Message) -> None:
        """Unlike Celery's handlers, this terminates nothing and sends no reply."""
        message.accept = self._accept
        with suppress(KombuError, AttributeError, LookupError, TypeError):  # The message is not a valid command.
            if not message.is_foreign and _revoke.revoked_labels(command := message.decode()):
                state.revoked.update(maybe_list(command["arguments"].get("task_id")))
                control.revoke_by_stamped_headers(None, command["arguments"].get("headers") or {})
                self._on_revocation(command, message)
