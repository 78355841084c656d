"""The calls that block a handler, and the branches of `first` that make them. `races` explains the branches."""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ... import proto
from ..exceptions import Cancelled, members
from .history import Arrival, History

MARKED_DEPTHS = 32
MAX_NAME_BYTES = 256


@dataclass(eq=False)
class Failure:
    """An error that a call has given to the handler."""

    name: str
    error: Exception
    records: Sequence[proto.StepRecord]
    """What to commit once the handler has handled it."""
    of_function: bool
    was_repeated: bool = False


class Call(ABC):
    history: History
    """That of the run which has made the call."""
    name: str
    order = 0
    waits: Sequence[proto.Wait] = ()
    """What a suspension names."""
    needs_order = False
    """Whether its outcome gets an order even if no other call is blocked."""
    takes_message = False
    is_repeat = False
    """Whether it calls a step again that has just failed."""
    follows_cancellation = False
    """Whether the handler has made it after another call had raised `Cancelled`."""
    startable = False
    running = False
    """True from the decision to start its function until the outcome is committed."""
    done = False
    """True once its branch may continue."""
    interrupt: BaseException | None = None
    """Raised in place of the outcome."""
    wake: Callable[[], object] | None = None
    """Called when `running` or `done` becomes true."""
    failure: Failure | None = None
    branch: Branch | None = None
    """The innermost branch of `first` that has made the call."""
    won_races = 0
    has_child_results = False
    """Whether one of its children has completed."""

    @property
    def is_passed_over(self) -> bool:
        return self.branch is not None and self.branch.is_passed_over()

    @property
    def is_pause(self) -> bool:
        """Whether it waits for a time, a signal or a message."""
        return any(not wait.HasField("child") for wait in self.waits)

    @abstractmethod
    def arrival(self) -> Arrival | None:
        """When its outcome arrived, if it has one."""

    @abstractmethod
    def observe(self) -> list[proto.StepRecord]:
        """Accepts that outcome, and returns the records that store `order`."""

    @abstractmethod
    def result(self) -> Any:
        """Returns or raises the outcome, in the calling branch."""

    def abandonment(self) -> list[proto.StepRecord]:
        """What to commit if nothing awaits the outcome any more."""
        return []

    def unrecorded(self) -> list[proto.StepRecord]:
        """What would store its outcome, if that gets no order and the cluster has no step for it."""
        return []

    def has_news(self) -> bool:
        """Whether its signal or message has arrived since the delivery."""
        return False

    def cancellation(self, reason: str = "") -> Cancelled:
        return Cancelled(reason or self.history.cancel_reason)

    def mark(self, bit: int) -> proto.StepRecord:
        """The record that puts this finished call in the winning branch of a race."""
        return proto.StepRecord(name=self.name, order=self.order, observation={"seen": True}, won_races=bit)

    def _observation(self, name: str, **action: object) -> proto.StepRecord:
        return proto.StepRecord(name=name, order=self.order, observation=action)


class Branch:
    def __init__(self, race: RaceState) -> None:
        self.race = race
        self.ended = False
        self.error: BaseException | None = None
        self.finished: list[Call] = []
        """The calls whose outcome it has got, including those of nested races."""
        self.got_late_result = False
        self._first_call = ""

    def lineage(self) -> Iterator[Branch]:
        """This branch, and those around it."""
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.race.parent

    def has_any(self, calls: Iterable[Call]) -> bool:
        return any(call.branch is not None and self in call.branch.lineage() for call in calls)

    def is_passed_over(self) -> bool:
        return any(each.race.kept not in (None, each) for each in self.lineage())

    def is_late(self) -> bool:
        return any(each.got_late_result for each in self.lineage())

    def late_name(self, name: str) -> str:
        """The name under which an undo is stored if the branch registers it late."""
        named = next((each for each in self.lineage() if each._first_call), self)
        text = f"{name}@lost-{named.race.depth}:{named._first_call}"
        return text if len(text.encode()) <= MAX_NAME_BYTES else hashlib.sha256(text.encode()).hexdigest()

    def is_working(self) -> bool:
        """Whether it waits for something other than Wharf's calls. A blocking driver does not advance meanwhile."""
        return False

    def began(self, call: Call) -> None:
        for each in self.lineage():
            each._first_call = each._first_call or call.name
            if call.won_races & each.race.bit and each.race.kept is None and each.race.winner is None:
                each.race.kept = each

    def got(self, call: Call) -> None:
        for each in self.lineage():
            each.finished.append(call)


class RaceState:
    """What the branches of one `first` share."""

    def __init__(self, parent: Branch | None) -> None:
        self.parent = parent
        self.branches: list[Branch] = []
        self.kept: Branch | None = None
        self.winner: Branch | None = None
        self.depth = 0 if parent is None else len(list(parent.lineage()))
        self.bit = 1 << self.depth if self.depth < MARKED_DEPTHS else 0

    def is_passed_over(self) -> bool:
        return self.parent is not None and self.parent.is_passed_over()


inside: ContextVar[Call | None] = ContextVar("wharf.step", default=None)
"""The step whose function is running."""
current_branch: ContextVar[Branch | None] = ContextVar("wharf.branch", default=None)
"""The innermost branch of `first`."""


def is_late() -> bool:
    """Whether the caller's branch has got a result after it had lost. The function of a step or an undo never has."""
    return (branch := current_branch.get()) is not None and branch.is_late() and inside.get() is None


def contains(error: BaseException | None, wanted: BaseException) -> bool:
    """Looks into exception groups too."""
    return error is wanted or (error is not None and any(contains(each, wanted) for each in members(error)))
