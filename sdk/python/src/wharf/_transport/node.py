"""A gRPC channel to one node, and the credentials that go with its calls."""

import enum
import weakref
from typing import Any

import grpc

from .._config import Config
from . import green
from .credentials import Credentials
from .direct import Direct
from .headers import MAX_HEADER_BYTES, USER_AGENT
from .interrupts import shielded
from .sharing import Sharing

MAX_MESSAGE_BYTES = 16 << 20
BATCH_BYTES = 256 << 10
"""Batches end at this size, which also keeps them below the server's limit of 65,536 items per message."""
SLOW_LINK_BYTES_PER_SECOND = 100_000
MAX_LONG_CALLS = 90
"""Streams and waits on one connection. HTTP/2 proxies allow at least 100, which leaves some for short calls."""
HANDSHAKE_SECONDS = 10
"""The server's own limit. It leaves time to replace a stuck connection within the default failover grace period."""
LONGEST_HANDSHAKE_SECONDS = 40
"""The limit doubles up to this while the handshakes with an address time out."""


class Lane(enum.Enum):
    """Each lane has its own connection, so that a large upload delays neither heartbeats nor probes."""

    CALLS = enum.auto()
    UPLOADS = enum.auto()
    PROBES = enum.auto()


class Node:
    """The channel closes when the last reference is dropped, so calls that are in progress can finish."""

    def __init__(
        self,
        config: Config,
        credentials: Credentials,
        address: str,
        lane: Lane,
        handshake_seconds: int = HANDSHAKE_SECONDS,
        extra_of: Node | None = None,
    ) -> None:
        green.prepare()
        self.credentials = credentials
        self.address = address
        self.lane = lane
        self.handshake_seconds = handshake_seconds
        self.long_calls: weakref.WeakSet[object] = weakref.WeakSet()
        self.extras: weakref.WeakSet[Node] = weakref.WeakSet()
        """Further connections for the long calls that exceed the limit of this one."""
        self.extra_of = extra_of
        self.has_had_submit = False
        self.has_served = False
        self.has_own_address = False
        """Only this node advertises the address, so a new connection would reach it again."""
        self.sharing = Sharing(BATCH_BYTES)
        self.direct = Direct(config, credentials, address, handshake_seconds)
        weakref.finalize(self, setattr, self.direct, "is_wanted", False).atexit = False
        # gRPC sends a keepalive only while it receives nothing, so a slow download is safe. During an upload, the
        # keepalive waits behind the data.
        longest_upload_ms = 1000 * MAX_MESSAGE_BYTES // SLOW_LINK_BYTES_PER_SECOND
        ping_timeout_ms = longest_upload_ms if lane is Lane.UPLOADS else 5_000
        options = [
            ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES + (1 << 20)),
            ("grpc.max_metadata_size", MAX_HEADER_BYTES),
            ("grpc.keepalive_time_ms", 3_000),
            ("grpc.keepalive_timeout_ms", ping_timeout_ms),
            # This timeout also applies to the pings that size the flow control window. Their replies would wait
            # behind a slow download, so the window is fixed.
            ("grpc.http2.ping_timeout_ms", ping_timeout_ms),
            ("grpc.http2.bdp_probe", 0),
            ("grpc.http2.lookahead_bytes", 4 << 20),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.min_reconnect_backoff_ms", 1000 * handshake_seconds),  # Despite its name, the connect timeout.
            ("grpc.max_reconnect_backoff_ms", 1_000),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.service_config_disable_resolution", 1),
            # Otherwise every connection to a name would go to its first address, even if that node is cut off.
            ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
            ("grpc.primary_user_agent", USER_AGENT),
        ]
        if config.tls:
            tls = grpc.ssl_channel_credentials(credentials.roots, credentials.key, credentials.cert)
            self.channel = grpc.secure_channel(f"dns:///{address}", tls, options)
        else:
            self.channel = grpc.insecure_channel(f"dns:///{address}", options)

    def close(self) -> None:
        self.channel.close()
        self.direct.close()

    def is_connecting(self) -> bool:
        """Whether a connection attempt is in progress. It gets `handshake_seconds`, even if no call waits for it."""
        return shielded(self._state, connect=False) in grpc.ChannelConnectivity.CONNECTING.value

    def connect(self) -> bool:
        """Starts to connect, and returns whether the node has answered."""
        return shielded(self._state, connect=True) in (*grpc.ChannelConnectivity.READY.value, None)

    def _state(self, connect: bool) -> int | None:
        # The public `subscribe` would poll in a thread per channel, which makes `fork` unsafe.
        channel: Any = self.channel
        while hasattr(channel, "_channel"):  # Instrumentation adds a wrapper per interceptor.
            channel = channel._channel
        try:
            state: int = channel.check_connectivity_state(connect)
        except AttributeError, ValueError:  # The channel is of an unknown type, or closed.
            return None
        return state
