"""Decides which branch of a durable handler continues next, or whether its package is suspended.

A handler runs again from the top on every delivery, and can have concurrent branches. Suppose that it races a child
against a timer, and the child wins. On a later delivery both have finished, but the handler must see the child win
again. The cluster therefore stores an *order* with the outcomes: the sequence in which the handler received them.

Each step or wait is a `Call` that blocks its branch. Once all branches are blocked, `advance` does the first of these
that is possible:

1. Replay: resume the call with the lowest order.
2. Start: run the functions of the steps that have no outcome yet.
3. Observe: resume the call whose outcome arrived first, among those that have no order yet.
4. Suspend: return the package to the cluster, because every branch waits for something outside this worker.

In a rollback, no function starts and nothing is recorded. In place of 4, the oldest blocked call raises `Cancelled`.

No method blocks, and callers must hold the run's lock. Removing an item from the middle of a heap is slow, so a call
that is done stays in the heaps and is discarded when it reaches the top.
"""

from collections.abc import Iterator
from heapq import heappop, heappush

from ... import proto
from ..exceptions import Suspended
from ..reply import Reply
from .calls import Branch, Call
from .functions import FunctionCall
from .history import Arrival
from .races import Race
from .state import RunState


class Scheduler:
    def __init__(self, run: RunState) -> None:
        self.flush: Reply | None = None
        """The reply to the queued records that were sent last, or the end of an outage. Nothing advances before it."""
        self.may_pause = True
        """Whether waits for a time, a signal or a message are enough to suspend the package.

        This is false while the cancelled tasks of an async handler clean up. The package is then suspended only if a
        branch waits for a child or a retry backoff.
        """
        self.flushed_name = ""
        self.races: list[Race] = []
        """The calls of `first` that have not returned."""
        self._run, self._journal = run, run.journal
        self._calls = self._running = 0
        self._ordered: list[tuple[int, int, Call]] = []
        self._arrived: list[tuple[Arrival, int, Call]] = []
        self._startable: list[Call] = []
        self._taking = False
        self._drained: Reply | None = None

    @property
    def is_busy(self) -> bool:
        return self._running > 0 or self.flush is not None

    def add(self, call: Call) -> None:
        """Registers a call that blocks its branch, as one to start, to replay or to observe, or else as waiting."""
        self._run.check_active()
        number = self._run.blocked[call] = self._calls = self._calls + 1
        call.follows_cancellation = bool(self._run.cancelled)
        if call.branch is not None:
            call.branch.began(call)
        if call.startable:
            self._startable.append(call)
        elif call.order:
            heappush(self._ordered, (call.order, number, call))
        elif (arrival := call.arrival()) is not None:
            heappush(self._arrived, (arrival, number, call))

    def advance(self) -> bool:
        """Takes one action, in the order that the module's docstring gives. Call it when all branches are blocked.

        Returns False if nothing can be done now, normally because a function is running or a record is being committed.
        """
        if (flush := self.flush) is not None:
            if not flush.done():
                return False
            self.flush = None
            self._run.confirm(self.flushed_name, flush)
            return True
        if not self._run.blocked:
            return False
        if self._taking and self._journal.queued:
            return self._flush()
        self._taking = False
        if self.races and self._settle_race():
            return True
        while self._ordered:
            call = self._ordered[0][2]
            if call.running and not call.done:
                return False
            heappop(self._ordered)
            if not call.done:
                self._deliver(call)
                return True
        return self._start() or self._observe() or self._suspend()

    def record(self, call: FunctionCall, record: proto.StepRecord) -> Reply:
        """Sends what a step's function has returned or raised, and gives that outcome the next order.

        A step with its own retries can fail and then wait for a backoff. The handler does not see such a failure, so it
        is recorded without an order.
        """
        if call.has_run:
            record.order = call.order = self._run.history.next_order()
            if not call.done:
                heappush(self._ordered, (call.order, self._run.blocked[call], call))
        # An undo may follow a queued observation, without which a rollback would not reach it.
        if self._journal.unsent and not self._journal.queued:
            holds_functions = self._journal.must_precede_functions and self.flush is None
            sent = self._run.send((*self._journal.take_unsent(), record))
            if holds_functions:
                self.flush, self.flushed_name = sent, call.name
            return sent
        return self._run.send((record,))

    def stopped(self, call: Call, sent: Reply | None) -> None:
        """Notes that a function has ended. `sent` is the finished reply to its record, or None if it sent none.

        If the handler has already ended, `close` left this branch blocked, so it is resumed here.
        """
        if sent is not None:
            self._run.confirm(call.name, sent)
        call.running = False
        self._running -= 1
        if self._drained is not None:
            self._run.resume(call, None if call.order else Suspended())
            if not self._running:
                drained, self._drained = self._drained, None
                drained.resolve(True)

    def close(self) -> Reply | None:
        """Unwinds the branches that are still blocked when the handler ends.

        Some may be in the middle of a step's function, whose outcome should still be recorded. In that case, returns a
        reply that resolves when the last function has stopped. Returns None if there are none, or if the delivery
        was cancelled and so can record nothing.
        """
        for call in list(self._run.blocked):
            if not call.running:
                self._run.resume(call, Suspended())
        if not self._running or self._run.delivery._cancel_reason is not None:
            return None
        self._drained = self._drained or Reply()
        return self._drained

    def commit(self) -> Iterator[Reply]:
        """Stores the unsent records after the handler has ended. Takes the lock, and yields each reply to wait for."""
        if (sent := self.flush) is not None:
            yield sent
            self._run.confirm(self.flushed_name, sent)
        while self._run.delivery._cancel_reason is None:
            with self._run.lock:
                if not (records := self._journal.take_records()):
                    return
            yield (sent := self._run.send(records))
            self._run.confirm(records[-1].name, sent)

    def _deliver(self, call: Call) -> None:
        if call.branch is not None:
            call.branch.got(call)
        self._run.resume(call)

    def _settle_race(self) -> bool:
        """Decides a race in which a branch has ended, if the others had to get to their waits first."""

        def is_waiting(branch: Branch) -> bool:
            busy = [call for call in self._run.blocked if call.running or call.order]
            return not (branch.has_any(busy + self._ready_to_start()) or branch.is_working())

        # A race within a loser goes first, because that loser's undos may follow it.
        within_losers = [race for race in reversed(self.races) if race.is_passed_over()]
        return any(race.settle(is_waiting) for race in (*within_losers, *self.races))

    def _ready_to_start(self) -> list[Call]:
        """A cancellation holds functions back. So does a race's new signal or message, which needs another delivery."""
        history = self._run.history
        self._startable = [call for call in self._startable if not call.done]
        if self.races:
            self._startable = [call for call in self._startable if not call.is_passed_over]
        if history.cancelling or history.rollback is not None or (history.news is not None and self._race_has_news()):
            return [call for call in self._startable if isinstance(call, FunctionCall) and call.pause is not None]
        return self._startable

    def _race_has_news(self) -> bool:
        racing = (call for call in self._run.blocked if call.branch is not None)
        return any(call.has_news() and not call.is_passed_over for call in racing) and not self._has_working_branch()

    def _start(self) -> bool:
        """Starts the functions that are ready to run. Returns False if there are none.

        A function can have side effects that depend on what the handler has seen so far. If records are queued, or
        the first undo is unsent, this therefore only sends them, and a later call starts the functions. While the
        worker is cut off, the package may be running elsewhere, so they wait until the cluster confirms the lease.
        """
        if not (calls := self._ready_to_start()):
            return False
        if self._run.delivery._cancel_reason is not None:
            self._run.halt_cancelled()
        elif (outage := self._run.delivery._outage()) is not None:
            self.flush = outage
        elif not ((self._journal.queued or self._journal.must_precede_functions) and self._flush()):
            self._startable = (
                [] if calls is self._startable else [each for each in self._startable if each not in calls]
            )
            self._running += len(calls)
            for call in calls:
                call.running = True
                if call.wake is not None:
                    call.wake()
            if self.races:  # A loop of functions that return at once would otherwise always get the next order.
                self._observe()
        return True

    def _observe(self) -> bool:
        """Accepts the earliest outcome that has no order yet. Returns False if there is none.

        With several blocked calls, a later run could see their outcomes in another sequence, so the outcome gets an
        order. A call that takes a message is resumed only after the cluster has recorded that it took it.
        """
        while self._arrived:
            expected, number, call = heappop(self._arrived)
            if call.done or call.is_passed_over or (arrival := call.arrival()) is None:
                continue
            # Two calls can wait for the same mailbox. If the other took the message, this one sorts by the next.
            if arrival != expected:
                heappush(self._arrived, (arrival, number, call))
                continue
            if call.needs_order or len(self._run.blocked) > 1 or call.branch is not None:
                call.order = self._run.history.next_order()
                self._journal.enqueue(call.observe())
            else:
                self._journal.depend_on(call.unrecorded())
            if call.takes_message:
                self._taking = True
                heappush(self._ordered, (call.order, number, call))
            else:
                self._deliver(call)
            return True
        return False

    def _suspend(self) -> bool:
        """Suspends the package once the queued records are committed. Returns False if it must stay on this worker."""
        # A working branch may be waiting for a lock that encloses a step which a cancellation holds back.
        if self._running or (not self._startable and self._has_working_branch()):
            return False
        if not (calls := [call for call in self._run.blocked if not call.is_passed_over]):
            return False
        if self._run.history.rollback is not None:
            self._run.interrupt_for_rollback(calls[0])
        elif not self.may_pause and all(call.is_pause for call in calls):
            return False
        elif not self._flush():
            self._run.suspend(calls)
        return True

    def _has_working_branch(self) -> bool:
        branches = (branch for race in self.races if race.winner is None for branch in race.branches)
        return any(not (branch.ended or branch.is_passed_over()) and branch.is_working() for branch in branches)

    def _flush(self) -> bool:
        """Sends one request with unsent records. Returns False if there are none."""
        if not (records := self._journal.take_records()):
            return False
        self.flush, self.flushed_name = self._run.send(records), records[-1].name
        return True
