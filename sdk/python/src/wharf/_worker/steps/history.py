"""The steps, signals and messages that a delivery carries."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ... import proto

Arrival = tuple[int, int]
"""Sorts the outcomes that have no order: a time, and a position in the delivery."""


class History:
    def __init__(self, entries: Iterable[proto.Step]) -> None:
        self.steps: dict[str, proto.Step] = {}
        self.signals: dict[str, proto.Step] = {}
        self.messages: dict[str, deque[proto.Step]] = {}
        self.read_signals: set[str] = set()
        self.cancelling = False
        self.cancel_reason = ""
        self._positions: dict[int, int] = {}
        self._last_order = 0
        for position, entry in enumerate(entries):
            self._positions[id(entry)] = position
            if entry.type == proto.Step.SIGNAL:
                self.signals[entry.name] = entry
            elif entry.type == proto.Step.MESSAGE:
                self.messages.setdefault(entry.name, deque()).append(entry)
            elif entry.type == proto.Step.CANCELLATION:
                self.cancelling, self.cancel_reason = entry.status == proto.Step.PENDING, entry.error
            else:
                self.steps[entry.name] = entry
                self._last_order = max(self._last_order, entry.order)

    def next_order(self) -> int:
        self._last_order += 1
        return self._last_order

    def arrival(self, entry: proto.Step) -> Arrival:
        time = entry.create_time if entry.type in (proto.Step.SIGNAL, proto.Step.MESSAGE) else entry.finish_time
        return time.ToNanoseconds(), self._positions[id(entry)]
