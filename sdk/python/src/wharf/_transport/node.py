"""A gRPC channel to one node, and the credentials that go with its calls."""

from __future__ import annotations

import enum
import os
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc

from .._config import Config, read_pem, read_token
from .._version import __version__
from ..errors import UsageError

MAX_MESSAGE_BYTES = 16 << 20
BATCH_BYTES = 256 << 10
"""Batches end at this size, which also keeps them below the server's limit of 65,536 items per message."""
SLOW_LINK_BYTES_PER_SECOND = 100_000
HANDSHAKE_SECONDS = 10
"""The server's own limit. It leaves time to replace a stuck connection within the default failover grace period."""


class Lane(enum.Enum):
    """Each lane has its own connection, so that a large upload delays neither heartbeats nor probes."""

    CALLS = enum.auto()
    UPLOADS = enum.auto()
    PROBES = enum.auto()


class Node:
    """The channel closes when the last reference is dropped, so calls that are in progress can finish."""

    def __init__(self, config: Config, address: str, lane: Lane) -> None:
        self.address = address
        self.lane = lane
        # gRPC sends a keepalive only while it receives nothing, so a slow download is safe. During an upload, the
        # keepalive waits behind the data.
        longest_upload_ms = 1000 * MAX_MESSAGE_BYTES // SLOW_LINK_BYTES_PER_SECOND
        options = [
            ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES + (1 << 20)),
            ("grpc.max_metadata_size", 64 << 10),
            ("grpc.keepalive_time_ms", 5_000),
            ("grpc.keepalive_timeout_ms", longest_upload_ms if lane is Lane.UPLOADS else 15_000),
            ("grpc.http2.ping_timeout_ms", longest_upload_ms),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.min_reconnect_backoff_ms", 1000 * HANDSHAKE_SECONDS),  # Despite its name, the connect timeout.
            ("grpc.max_reconnect_backoff_ms", 1_000),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.service_config_disable_resolution", 1),
            ("grpc.primary_user_agent", f"wharf-python/{__version__}"),
        ]
        if config.tls:
            self.channel = grpc.secure_channel(f"dns:///{address}", _tls_credentials(config), options)
        else:
            self.channel = grpc.insecure_channel(f"dns:///{address}", options)

    def is_connecting(self) -> bool:
        """Whether a connection attempt is in progress. It gets `HANDSHAKE_SECONDS`, even if no call waits for it."""
        # The public `subscribe` would poll in a thread per channel, which makes `fork` unsafe.
        channel: Any = self.channel
        while hasattr(channel, "_channel"):  # Instrumentation adds a wrapper per interceptor.
            channel = channel._channel
        try:
            state: int = channel.check_connectivity_state(False)
        except (AttributeError, ValueError):  # The channel is of an unknown type, or closed.
            return False
        return state in grpc.ChannelConnectivity.CONNECTING.value


def _tls_credentials(config: Config) -> grpc.ChannelCredentials:
    """Reads the files for every connection, which picks up renewed certificates."""
    roots = None
    if config.ca:
        roots = read_pem(config.ca, "ca")
    elif system := ssl.get_default_verify_paths().cafile:
        roots = Path(system).read_bytes()
    if not config.cert:
        return grpc.ssl_channel_credentials(roots)
    return grpc.ssl_channel_credentials(roots, read_pem(config.key, "key"), read_pem(config.cert, "cert"))


class Token:
    """The current bearer token. While a token file is being replaced, the previous token stays in use."""

    def __init__(self, config: Config) -> None:
        self._path = config.token_file
        self._token = read_token(self._path) if self._path else config.token
        self._version: tuple[int, int] | None = None

    def get(self) -> str:
        if self._path:
            with suppress(OSError, UsageError):
                stat = os.stat(self._path)
                if (version := (stat.st_ino, stat.st_mtime_ns)) != self._version:
                    self._token, self._version = read_token(self._path), version
        return self._token
