"""Records in an outbox row which cluster it is for, without contacting that cluster.

The mark is a first `id` field in front of the serialized package. Protobuf keeps only a field's last value, so the
table needs no further column, relays that predate the mark read the same package, and SQL can skip rows by prefix.
"""

from __future__ import annotations

import json
import re
import sys

from . import proto
from ._config import addresses
from ._tasks.app import App
from ._tasks.task import module_name

_MARK = re.compile(rb"\x12[\x80-\xff]*[\x01-\x7f]\0(\[[^\0]*\])\0")


def mark(app: App) -> bytes:
    destination = [_identity(app), addresses(app._addr), _import_path(app)]
    return proto.NewPackage(id=f"\0{json.dumps(destination)}\0").SerializeToString()


def foreign(app: App, row: bytes) -> tuple[bytes, str] | None:
    """Returns the mark and a description, if the row belongs to another application than `app`."""
    if (found := _MARK.match(row)) is None:
        return None
    identity, nodes, path = json.loads(found[1])
    if identity is not None and identity == _identity(app):
        return None
    if not (identity and app.name) and (
        not set(nodes).isdisjoint(addresses(app._addr)) or (path is not None and path == _import_path(app))
    ):
        return None
    return found[0], f"{f'application {identity}' if identity else 'the application'} at {','.join(nodes)}"


def _identity(app: App) -> str | None:
    """Unnamed applications that follow `WHARF_ADDR` count as one, because its value can differ between hosts."""
    return app.name or (None if app._addr else "")


def _import_path(app: App) -> str | None:
    """Such as `jobs:app`. It stands in for a name when the same code runs with another address."""
    variables = getattr(sys.modules.get(app._module), "__dict__", {}).copy()
    return next((f"{module_name(app._module)}:{name}" for name, value in variables.items() if value is app), None)
