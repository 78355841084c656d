"""The consumer with manual acknowledgement.

All consumers of a process share one connection process (see `wharf._connection`), each over its own socket. The
application's process runs no thread and no gRPC code for them, so it can block or fork at any time.
"""

from .consumer import Consumer, Received

__all__ = ["Consumer", "Received"]
