"""Shares the revocations that a worker remembers with its pool, whose forked processes have only an outdated copy.

On other brokers, a worker receives a task with a countdown at once, and discards it if it is revoked. Wharf delivers it
when it is due, perhaps after a restart. So the sender looks here, and sends a notice instead of a revoked task.

`revoke` searches the queues after its broadcast, so it can miss only a task that is stored later. The sender and the
main process each write their own record here and then read the other's. Whichever is second searches again.

The shared memory has a slot for the digest of each revoked id and stamp. Only the main process writes those, and a
digest never moves, so the readers need no lock.
"""

from __future__ import annotations

import hashlib
import mmap
import threading
from collections.abc import Iterable, Mapping
from typing import Any

from kombu.utils.functional import maybe_list

from ._settings import Settings

MAX_REVOCATIONS = 1 << 20
"""Celery remembers 50,000 ids by default. Unused slots take no memory."""
_SLOT = 16
_REVISION_SLOTS = 1 << 18


class Revocations:
    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, _SLOT * MAX_REVOCATIONS)
        self._end = memoryview(mmap.mmap(-1, 8)).cast("Q")
        self._revisions = memoryview(mmap.mmap(-1, 8 * _REVISION_SLOTS)).cast("Q")
        self._offsets: dict[object, int] = {}
        self._free: list[int] = []
        self._lock = threading.Lock()

    def update(self, settings: Settings, ids: Iterable[object], stamps: Mapping[str, Any]) -> None:
        """Replaces the contents."""
        with self._lock:
            keys = {*ids, *_stamp_keys(stamps)}
            for key in self._offsets.keys() - keys:
                self._free.append(offset := self._offsets.pop(key))
                self._memory[offset : offset + _SLOT] = bytes(_SLOT)
            for key in keys.difference(self._offsets):
                if (offset := self._free.pop() if self._free else self._end[0]) == len(self._memory):
                    break
                self._memory[offset : offset + _SLOT] = _digest(settings, key)
                self._offsets[key], self._end[0] = offset, max(self._end[0], offset + _SLOT)

    def include(self, settings: Settings, task: Mapping[str, Any]) -> bool:
        if not (end := self._end[0]):
            return False
        keys = [task["id"], *_stamp_keys(task.get("stamps") or {})]
        return any(self._memory.find(_digest(settings, key), 0, end) >= 0 for key in keys)

    def note_stored(self, labels: Iterable[tuple[str, str]], revision: int) -> None:
        for slot in map(_revision_slot, labels):
            self._revisions[slot] = max(self._revisions[slot], revision)

    def stored_after(self, labels: Iterable[tuple[str, str]], revision: int) -> bool:
        """Whether this worker may have stored a task with any of the labels. A shared slot only costs a search."""
        return any(self._revisions[_revision_slot(label)] > revision for label in labels)


revocations: Revocations | None = None
"""None outside a worker."""
destination: Settings | None = None
"""Where the worker's own application sends tasks, which can differ from where it reads them."""


def _stamp_keys(stamps: Mapping[str, Any]) -> list[tuple[str, str]]:
    return [(header, repr(value)) for header, values in dict(stamps).items() for value in maybe_list(values) or ()]


def _revision_slot(label: tuple[str, str]) -> int:
    return hash(label) % _REVISION_SLOTS  # Forked processes share the hash seed.


def _digest(settings: Settings, key: object) -> bytes:
    """A task can also send to another application, where the revocation does not apply."""
    return hashlib.blake2b(repr((settings.addresses, settings.namespace, key)).encode(), digest_size=_SLOT).digest()
