"""pytest fixtures that start a real Wharf node. Installing the SDK registers them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ._client import Client
from .testing import Cluster

_CREDENTIALS = ("WHARF_TOKEN", "WHARF_TOKEN_FILE", "WHARF_CA", "WHARF_CERT", "WHARF_KEY", "WHARF_TLS")


@pytest.fixture
def wharf_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A new, empty node. `WHARF_ADDR` names it, so `wharf.Client()` and `wharf.Worker()` use it during the test."""
    with Cluster() as cluster:
        monkeypatch.setenv("WHARF_ADDR", cluster.addr)
        for name in _CREDENTIALS:
            monkeypatch.delenv(name, raising=False)
        yield cluster


@pytest.fixture
def wharf_client(wharf_node: Cluster) -> Iterator[Client]:
    """A client of `wharf_node`."""
    with Client(wharf_node.addr) as client:
        yield client
