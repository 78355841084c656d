"""Decides what happens once all branches of a handler are blocked: replay, start, observe or suspend.

It never waits. Its callers hold the lock of the run. A call that is done stays in the heaps until it reaches the top.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from heapq import heappop, heappush
from typing import TYPE_CHECKING

from ... import proto
from ..._transport.node import BATCH_BYTES
from ..exceptions import Suspended
from ..reply import Reply
from .calls import Call
from .functions import FunctionCall
from .history import Arrival

if TYPE_CHECKING:
    from .run import Run

MAX_RECORDS = 1000


class Scheduler:
    def __init__(self, run: Run) -> None:
        self.blocked: dict[Call, int] = {}
        """The calls that are not done, numbered as the handler made them."""
        self.flush: Reply | None = None
        """The queued records that are being committed. Nothing advances until it is done."""
        self.may_pause = True
        """If false, only a child or a backoff is worth a suspension."""
        self._run = run
        self._flushed_name = ""
        self._calls = self._running = 0
        self._ordered: list[tuple[int, int, Call]] = []
        self._arrived: list[tuple[Arrival, int, Call]] = []
        self._startable: list[Call] = []
        self._queued: deque[tuple[proto.StepRecord, Exception | None]] = deque()
        self._taking = False
        self._drained: Reply | None = None

    @property
    def is_busy(self) -> bool:
        return self._running > 0 or self.flush is not None

    def add(self, call: Call) -> None:
        self._run.check_active()
        number = self.blocked[call] = self._calls = self._calls + 1
        if call.startable:
            self._startable.append(call)
        elif call.order:
            heappush(self._ordered, (call.order, number, call))
        elif (arrival := call.arrival()) is not None:
            heappush(self._arrived, (arrival, number, call))

    def enqueue(self, records: Iterable[proto.StepRecord], makes_final: Exception | None = None) -> None:
        self._queued.extend((record, makes_final) for record in records)

    def advance(self) -> bool:
        """Does the first thing that is possible. Returns False if that is to wait for a function or a record."""
        if (flush := self.flush) is not None:
            if not flush.done():
                return False
            self.flush = None
            self._run.confirm(self._flushed_name, flush)
            return True
        if not self.blocked:
            return False
        if self._taking and self._flush():
            return True
        while self._ordered:
            call = self._ordered[0][2]
            if call.running and not call.done:
                return False
            heappop(self._ordered)
            if not call.done:
                self.resume(call)
                return True
        return self._start() or self._observe() or self._suspend()

    def record(self, call: FunctionCall, record: proto.StepRecord) -> Reply:
        """Sends what a function has returned or raised. A failure that is followed by a backoff is no outcome."""
        if call.has_run:
            record.order = call.order = self._run.history.next_order()
            if not call.done:
                heappush(self._ordered, (call.order, self.blocked[call], call))
        return self._run.send((record,))

    def stopped(self, call: Call, sent: Reply | None) -> None:
        """Notes that a function has ended, and that its record, if it has one, has been answered."""
        if sent is not None:
            self._run.confirm(call.name, sent)
        call.running = False
        self._running -= 1
        if self._drained is not None:
            self.resume(call, None if call.order else Suspended())
            if not self._running:
                drained, self._drained = self._drained, None
                drained.resolve(True)

    def resume(self, call: Call, interrupt: BaseException | None = None) -> None:
        if not call.done:
            del self.blocked[call]
            call.done, call.interrupt = True, interrupt
            if call.wake is not None:
                call.wake()

    def abandon(self, call: Call, interrupt: BaseException | None = None) -> None:
        if not call.done:
            self.enqueue(call.abandonment())
            self.resume(call, interrupt)

    def interrupt(self, error: BaseException | None) -> None:
        """Unwinds all branches, by default with `Suspended`."""
        for call in list(self.blocked):
            self.resume(call, Suspended() if error is None else error)

    def close(self) -> Reply | None:
        for call in list(self.blocked):
            if not call.running:
                self.resume(call, Suspended())
        if not self._running or self._run.delivery._cancel_reason is not None:
            return None
        self._drained = self._drained or Reply()
        return self._drained

    def _start(self) -> bool:
        calls = self._startable = [call for call in self._startable if not call.done]
        if self._run.history.cancelling:
            calls = [call for call in calls if isinstance(call, FunctionCall) and call.pause is not None]
        if not calls:
            return False
        if self._run.delivery._cancel_reason is not None:
            self._run.halt_cancelled()
        elif not self._flush():
            self._startable = []
            self._running += len(calls)
            for call in calls:
                call.running = True
                if call.wake is not None:
                    call.wake()
        return True

    def _observe(self) -> bool:
        while self._arrived:
            expected, number, call = heappop(self._arrived)
            if call.done or (arrival := call.arrival()) is None:
                continue
            if arrival != expected:  # Another call has taken that message.
                heappush(self._arrived, (arrival, number, call))
                continue
            if call.needs_order or len(self.blocked) > 1:
                call.order = self._run.history.next_order()
                self.enqueue(call.observe())
            if call.takes_message:
                self._taking = True
                heappush(self._ordered, (call.order, number, call))
            else:
                self.resume(call)
            return True
        return False

    def _suspend(self) -> bool:
        if self._running or (not self.may_pause and all(call.is_pause for call in self.blocked)):
            return False
        if not self._flush():
            self._run.suspend(list(self.blocked))
        return True

    def _flush(self) -> bool:
        """Sends as many queued records as fit into a request. Returns False if there are none."""
        if not self._queued:
            self._taking = False
            return False
        records: list[proto.StepRecord] = []
        size = 0
        while self._queued and len(records) < MAX_RECORDS and size < BATCH_BYTES:
            record, error = self._queued.popleft()
            records.append(record)
            size += record.ByteSize()
            if error is not None:
                self._run.final(error)
        self.flush, self._flushed_name = self._run.send(records), records[-1].name
        return True
