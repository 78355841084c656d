"""The records that a run has yet to send. Callers must hold the run's lock."""

from collections import deque
from collections.abc import Iterable

from ... import proto
from ..._transport.node import BATCH_BYTES
from .history import History

MAX_RECORDS = 1000
MAX_UNDO_RECORDS = 500


class Journal:
    def __init__(self, history: History) -> None:
        self.queued: deque[tuple[proto.StepRecord, Exception | None]] = deque()
        self.unsent: list[proto.StepRecord] = []
        """The records of new undos, and others that only a rollback needs."""
        self.has_undos = self._has_stored_undo = bool(history.undos)
        self.final_errors: list[Exception] = []
        """The errors that every later run would raise too."""
        self._history = history

    @property
    def must_precede_end(self) -> bool:
        """Whether the cluster needs a record even if the run completes or continues.

        That leaves a dead child as it is, unless the child is abandoned. And the cluster rolls a cancelled package back
        instead, in a replay that takes only the recorded signals.
        """
        observations = [record.observation for record in (*self.unsent, *(record for record, _ in self.queued))]
        return any(each.abandoned or (self.has_undos and each.signal) for each in observations)

    @property
    def has_unsent(self) -> bool:
        return bool(self.unsent) and self.has_undos

    @property
    def must_precede_functions(self) -> bool:
        """Until the cluster knows of an undo, it can cancel the package without a rollback.

        Later ones go with the next step's record, unless they are too many for that request.
        """
        return self.has_unsent and (not self._has_stored_undo or len(self.unsent) > MAX_UNDO_RECORDS)

    def enqueue(self, records: Iterable[proto.StepRecord], makes_final: Exception | None = None) -> None:
        """Queues records to commit before a function starts, a branch gets a message, or the package is suspended.

        If the records store a failure that the handler has handled, `makes_final` is that error. Once they are sent,
        every later run would raise it too.
        """
        if self._history.rollback is None:
            self.queued.extend((record, makes_final) for record in records)

    def depend_on(self, records: Iterable[proto.StepRecord]) -> None:
        """Takes records that only a rollback needs. They are sent if the handler has an undo."""
        self.unsent += records

    def take_unsent(self) -> list[proto.StepRecord]:
        """Returns the records to put at the start of the next request."""
        if not self.has_unsent:
            return []
        records, self.unsent = self.unsent[:MAX_UNDO_RECORDS], self.unsent[MAX_UNDO_RECORDS:]
        self._has_stored_undo |= not self.unsent
        return records

    def take_records(self) -> list[proto.StepRecord]:
        """Removes as many unsent records as fit into a request."""
        records = self.take_unsent()
        size = 0
        while self.queued and len(records) < MAX_RECORDS and size < BATCH_BYTES:
            record, error = self.queued.popleft()
            records.append(record)
            size += record.ByteSize()
            if error is not None:
                self.final_errors.append(error)
        return records
