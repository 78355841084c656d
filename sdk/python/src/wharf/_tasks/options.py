"""The options of a task, which typed tasks and Django's tasks share."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Literal

from .. import proto
from .._api.messages import build
from .._convert import Duration
from .._worker.retry import Exceptions, Retry
from ..errors import UsageError
from ..types import Backoff, PackageOptions
from . import zones

MAX_KEY_BYTES = 256
_ALTERNATIVES = {"delay": "not_before", "not_before": "delay", "ttl": "expire_time", "expire_time": "ttl"}


class TaskOptions(PackageOptions, total=False):
    """The defaults of a task's packages, how it is retried, and when it runs by itself."""

    backoff: Backoff | Duration | None
    """Replaces the queue's backoff. A duration is the `initial` delay."""
    retry_on: Exceptions | None
    """Any other exception makes the package DEAD at once. Default: all exceptions."""
    no_retry_on: Exceptions | None
    """These exceptions make the package DEAD at once, even if `retry_on` includes them."""
    cron: str | None
    """Call the task without arguments at these times, such as "0 9 * * MON-FRI"."""
    tz: str | None
    """IANA time zone of `cron`. Default: UTC."""
    every: Duration | None
    """Call the task without arguments at every multiple of this interval."""
    overlap: Literal["skip", "allow"] | None
    """What happens to an occurrence while an earlier one is unfinished. Default: "skip"."""


class Definition:
    """Validated `TaskOptions`. `timing` is a schedule without a name and a package."""

    def __init__(self, options: TaskOptions) -> None:
        rest: Any = dict(options)
        self.retry = Retry(*(rest.pop(name, None) for name in ("backoff", "retry_on", "no_retry_on")))
        cron, tz, every, overlap = (rest.pop(name, None) for name in ("cron", "tz", "every", "overlap"))
        check_options(rest)
        self.defaults: PackageOptions = rest
        self.timing: proto.Schedule | None = None
        if tz is not None and cron is None:
            raise UsageError("tz needs cron")
        if (cron, every, overlap) != (None, None, None):
            if (cron is None) == (every is None):
                raise UsageError("a periodic task needs either cron or every")
            self.timing = build(proto.Schedule, cron=cron, time_zone=tz, every=every, overlap=overlap)


def check_options(options: PackageOptions) -> None:
    """A task sets the kind and the content type itself."""
    if unknown := options.keys() - (PackageOptions.__annotations__.keys() - {"kind", "content_type"}):
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")


def override(defaults: PackageOptions, options: Mapping[str, Any]) -> PackageOptions:
    """An option that is None leaves the default in place. Labels are merged."""
    given = {name: value for name, value in options.items() if value is not None}
    merged: Any = {name: value for name, value in defaults.items() if _ALTERNATIVES.get(name) not in given} | given
    if "labels" in given:
        merged["labels"] = {**(defaults.get("labels") or {}), **given["labels"]}
    result: PackageOptions = merged
    return result


def key_prefix(task: str) -> str:
    return task.replace("%", "%25").replace(":", "%3A") + ":"


def scope_unique_key(options: PackageOptions) -> PackageOptions:
    """Unique keys belong to a queue, so a task puts its name in front. The TypeScript SDK builds the same key."""
    if not (key := options.get("unique_key")) or not isinstance(key, str):
        return options
    if len((key := key_prefix(options.get("kind") or "") + key).encode()) > MAX_KEY_BYTES:
        key = hashlib.sha256(key.encode()).hexdigest()
    return {**options, "unique_key": key}


def earlier_form(options: PackageOptions) -> PackageOptions | None:
    """Returns a call's options as release 0.2 stored them, if they differ. Its ids are duplicates only in that form."""
    earlier = options.copy()
    if key := options.get("unique_key"):
        earlier["unique_key"] = key.removeprefix(key_prefix(options.get("kind") or ""))
    if labels := options.get("labels"):
        earlier["labels"] = {name: value for name, value in labels.items() if name != zones.LABEL}
    return None if earlier == options else earlier
