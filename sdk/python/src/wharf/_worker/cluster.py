"""The cluster that a handler's package came from, which also gets its children."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar

from .. import proto
from .._client import Client
from .._config import ConnectOptions, addresses

current: ContextVar[Cluster | None] = ContextVar("wharf.cluster", default=None)


class Cluster:
    def __init__(self, addr: str | Sequence[str] | None, options: ConnectOptions) -> None:
        self.addresses = addresses(addr)
        self._addr, self._options = addr, options
        self._known: dict[tuple[str, ...], bool] = {}

    def is_same(self, other: Cluster) -> bool:
        """One cluster can have many addresses, so if the two share none, it asks both for their ids, once."""
        if not set(self.addresses).isdisjoint(key := tuple(other.addresses)):
            return True
        if key not in self._known:
            self._known[key] = self._id() == other._id()
        return self._known[key]

    def _id(self) -> str:
        with Client(self._addr, **self._options) as client:
            return client.rpc(proto.GetStatusRequest(), proto.GetStatusResponse, idempotent=True).cluster_id
