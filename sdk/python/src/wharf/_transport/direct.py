"""A second connection to a node, on which a blocking caller writes its submit and reads the response itself.

grpcio hands each call through several threads, which takes longer than the node's commit. This connection only saves
that time. grpcio serves a call whenever the connection is not ready, and it alone reports why a node cannot be reached.

A background thread connects, so that no call waits for a handshake. It then answers the node's pings between calls.
Otherwise the node would close the connection after a few idle seconds, and each occasional submit would cost a
handshake.
"""

import _thread
import logging
import os
import random
import select
import socket
import ssl
import threading
from contextlib import closing

import grpc

from .. import proto
from .._config import Config
from . import green, headers
from .attempt import Metadata
from .credentials import Credentials
from .http2 import Call, Connection
from .interrupts import shielded
from .operation import Signal
from .tls import Tls

KEEPALIVE_SECONDS = 0.5
FORK_WAIT = 1.0
"""Seconds that a fork waits for a thread that is connecting."""
_GET_STATUS = proto.METHODS["wharf.v1.GetStatusRequest"]

log = logging.getLogger("wharf")
_connects: set[threading.Event] = set()
"""One for each thread that is connecting."""


def _await_connects() -> None:
    """A child that is forked while a thread is inside the resolver or OpenSSL inherits their locks."""
    for connected in _connects.copy():
        connected.wait(FORK_WAIT)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_await_connects, after_in_child=_connects.clear)


def is_supported() -> bool:
    """A greenlet would survive a fork, and read the parent's responses."""
    return hasattr(select, "poll") and not green.is_patched()


class Direct:
    """Safe to use from several threads. A forked child must not use it."""

    def __init__(self, config: Config, credentials: Credentials, address: str, connect_timeout: float) -> None:
        self.is_wanted = True
        """Once it is false, the thread closes the connection."""
        self._config, self._credentials, self._address = config, credentials, address
        self._connect_timeout = connect_timeout
        self._connection: Connection | None = None
        self._keeping = threading.Lock()  # It stays locked after a failure to connect.
        self._wake = Signal()
        self._blocks: dict[tuple[str, Metadata], bytes] = {}

    def start(self, method: str, metadata: Metadata, request: bytes, timeout: float, holder: object) -> Call | None:
        """Returns None if the connection cannot take the call now. `holder` identifies the call to `release`."""
        if (connection := self._connection) is None:
            return None
        call = connection.start(self._block(method, metadata), request, timeout, holder)
        if not connection.is_open:
            self._wake.set()
        return call

    def release(self, holder: object) -> None:
        if connection := self._connection:
            connection.release(holder)

    def open(self, metadata: Metadata) -> None:
        """Connects in the background, unless there is a connection, or connecting has failed before."""
        if not self._keeping.locked():
            shielded(self._start_keeper, metadata)

    def close(self) -> None:
        self.is_wanted = False
        if connection := self._connection:
            connection.close()
        self._wake.set()

    def _start_keeper(self, metadata: Metadata) -> None:
        if self._keeping.acquire(blocking=False):
            _connects.add(connected := threading.Event())
            try:
                # Not a `threading.Thread`: a script that waits for all of those to end would never finish.
                _thread.start_new_thread(self._keep, (metadata, connected))
            except RuntimeError as error:  # The interpreter is exiting, or the process is at its limit of threads.
                _connects.discard(connected)
                log.debug("submits to %s stay on grpcio: %s", self._address, error)

    def _block(self, method: str, metadata: Metadata) -> bytes:
        if (block := self._blocks.get((method, metadata))) is None:
            scheme = "https" if self._config.tls else "http"
            block = self._blocks[method, metadata] = headers.encode_request(scheme, self._address, method, metadata)
        return block

    def _keep(self, metadata: Metadata, connected: threading.Event) -> None:
        try:
            try:
                connection = self._connect()
            finally:
                _connects.discard(connected)
                connected.set()
            with closing(connection):
                if self._knows_leader(connection, metadata):
                    self._connection = connection
                    # After a GOAWAY, the call in progress still gets its response.
                    while (connection.is_open and self.is_wanted) or connection.is_held():
                        self._wake.wait(KEEPALIVE_SECONDS)
                        connection.keep_alive()
        except Exception as error:  # Tests often replace sockets with something that raises.
            log.debug("submits to %s stay on grpcio: %s", self._address, error)
        else:
            self._connection = None
            self._keeping.release()

    def _connect(self) -> Connection:
        host, _, port = self._address.rpartition(":")
        host = host.strip("[]")
        tls = self._tls_context() if self._config.tls else None
        *others, last = _shuffled_addresses(host, port)
        for address in others:
            try:
                return self._connect_to(address, tls, host)
            except OSError:
                continue
        return self._connect_to(last, tls, host)

    def _connect_to(self, address: tuple[str, int], tls: ssl.SSLContext | None, host: str) -> Connection:
        channel = socket.create_connection(address, self._connect_timeout)
        try:
            channel.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return Connection(channel, Tls(tls, host, channel) if tls else None)
        except BaseException:
            channel.close()
            raise

    def _tls_context(self) -> ssl.SSLContext:
        if self._credentials.roots is None:
            raise OSError("only grpcio has trusted certificates")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        context.load_verify_locations(cadata=self._credentials.roots.decode("ascii", "ignore"))
        if self._config.cert:
            # `ssl` reads an identity only from files. If they have a newer one, the next call replaces this object.
            context.load_cert_chain(self._config.cert, self._config.key, password="")
        return context

    def _knows_leader(self, connection: Connection, metadata: Metadata) -> bool:
        """The same address can lead to another node than grpcio's, and that one may be cut off."""
        if (call := connection.start(self._block(_GET_STATUS, metadata), b"", self._connect_timeout, self)) is None:
            raise OSError("the connection takes no request")
        while not call.done():
            call.wait(self._connect_timeout)
        call.cancel()
        if call.code() is not grpc.StatusCode.OK:
            raise OSError(call.details())
        return bool(proto.GetStatusResponse.FromString(call.result()).leader)


def _shuffled_addresses(host: str, port: str) -> list[tuple[str, int]]:
    found = [(str(each[4][0]), int(port)) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    random.SystemRandom().shuffle(found)
    return found
