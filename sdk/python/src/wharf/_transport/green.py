"""Support for libraries that replace threads with greenlets, which grpcio would block all at once."""

import sys
from functools import cache
from importlib import import_module

from ..errors import UsageError


def prepare() -> None:
    """Call it before creating a channel. A server such as gunicorn can patch a process long after its imports."""
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("threading"):
        _use_gevent()
    elif (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        raise UsageError("grpcio does not support eventlet's threads; use gevent, or monkey_patch(thread=False)")


def is_patched() -> bool:
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    return bool((gevent and gevent.is_anything_patched()) or (eventlet and eventlet.already_patched))


@cache
def _use_gevent() -> None:
    import_module("grpc.experimental.gevent").init_gevent()
