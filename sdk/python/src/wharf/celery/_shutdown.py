"""Receives revocations during a shutdown, when Celery reads no commands but running tasks can still send retries."""

from __future__ import annotations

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


class Listener:
    """It replaces the worker's control queue with its own, because a new worker may already have the same name."""

    def __init__(self, consumer: Any, on_revocation: Callable[[Mapping[str, Any], Message], None]) -> None:
        mailbox = consumer.app.control.mailbox
        self._on_revocation, self._accept = on_revocation, prepare_accept_content(mailbox.accept)
        self._connection, self._old = consumer.app.connection_for_read(), mailbox.get_queue(consumer.hostname)
        name = f"shutdown-{uuid.uuid4()}.{mailbox.namespace}.pidbox"
        self._own = kombu.Queue(name, mailbox.exchange, exclusive=True)
        self._subscribed_channel: Any = None
        self._has_read_old = False
        self._must_delete_old = bool(self._old.auto_delete)

    def read(self, is_last: bool = False) -> None:
        """The first call must precede the end of Celery's own subscription. After an error, the next one continues."""
        channel = self._connection.ensure_connection(max_retries=0).default_channel
        try:
            if channel is not self._subscribed_channel:
                self._own(channel).declare()
                self._own(channel).consume(callback=self._remember, no_ack=True)
                channel.connection.stay_open_at_exit()
                self._subscribed_channel = channel
        finally:  # A quota may allow the new queue only once the old one is gone.
            self._retire_old(channel)
        with suppress(TimeoutError):
            while True:
                self._connection.drain_events(timeout=0)
        if is_last:
            self._read_stored(channel, self._own.name)

    def close(self) -> None:
        self._connection.release()

    def _retire_old(self, channel: Any) -> None:
        if not self._has_read_old:
            self._read_stored(channel, self._old.name)
            self._has_read_old = channel is self._subscribed_channel
        if self._must_delete_old:
            with suppress(Refused):  # It still has a consumer.
                self._old(channel).delete(if_unused=True)
                self._must_delete_old = False

    @translating()
    def _read_stored(self, channel: Any, queue: str) -> None:
        """Reads the commands that have not reached a handler yet, and leaves them in the queue."""
        broker: Broker = channel.connection.broker
        with suppress(NotFound):
            for package in broker.packages(broker.queue(queue), states=[READY, LEASED]):
                with suppress(NotFound):
                    self._remember(Message(channel, proto.Delivery(package=broker.with_payload(package))))

    def _remember(self, message: Message) -> None:
        """Unlike Celery's handlers, this terminates nothing and sends no reply."""
        message.accept = self._accept
        with suppress(KombuError, AttributeError, LookupError, TypeError):  # The message is not a valid command.
            if not message.is_foreign and _revoke.revoked_labels(command := message.decode()):
                state.revoked.update(maybe_list(command["arguments"].get("task_id")))
                control.revoke_by_stamped_headers(None, command["arguments"].get("headers") or {})
                self._on_revocation(command, message)
