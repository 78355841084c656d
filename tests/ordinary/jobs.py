"""A job as the server reports it, and its description in a ledger."""

import base64
import math
from dataclasses import dataclass
from datetime import datetime
from typing import Any


@dataclass(frozen=True)
class Job:
    package: dict[str, Any]
    """The message `Package`, in ProtoJSON."""

    @property
    def id(self) -> str:
        return self.package["id"]

    @property
    def kind(self) -> str:
        return self.package["kind"]

    @property
    def group(self) -> str:
        return self.package["groupKey"]

    @property
    def is_runnable(self) -> bool:
        return self.package["state"] in ("READY", "LEASED")

    @property
    def has_ended(self) -> bool:
        return not self.is_runnable and self.package["state"] != "SCHEDULED"

    @property
    def delay(self) -> float | None:
        """The whole length in seconds of the backoff or countdown in which it waits, by the server's timestamps."""
        package = self.package
        if package["state"] != "SCHEDULED" or package["suspended"] or not package.get("notBefore"):
            return None
        start = package["lastFailure"]["time"] if package.get("lastFailure") else package["createTime"]
        return (datetime.fromisoformat(package["notBefore"]) - datetime.fromisoformat(start)).total_seconds()

    def describe(self) -> str:
        parts = [self._state(), f"attempts: {self.package['attempts']}"]
        if code := (self.package.get("lastFailure") or {}).get("code"):
            parts.append(f"error: {code}")
        if result := base64.b64decode(self.package["result"]):
            parts.append(f"result: {result.decode(errors='replace')}")
        return ", ".join(parts)

    def _state(self) -> str:
        if self.is_runnable:
            return "unfinished"  # Whether a worker has prefetched it depends on that worker's speed.
        if self.package["suspended"]:
            return "suspended"
        if self.delay:
            # The nearest power of two hides the jitter of a backoff.
            return f"delayed by about {2 ** round(math.log2(self.delay))} s"
        return self.package["state"]
