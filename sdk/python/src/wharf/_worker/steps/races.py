"""Decides the winner of a `first`, and keeps it across a deploy.

The order of outcomes is enough to replay a race with the same code. New code can delay the winner with another step, or
add a branch that ends sooner. So the first and the last finished call of the winner are *marked* in `Step.won_races`.
In a replay, the branch that makes a marked call is *kept* as the winner. The others are *passed over*: they get the
outcomes that they had before, but start nothing and cannot win.

A loser's child can complete before the cluster learns that it has lost, and only that branch can undo what the child
has done. The winner is then kept in the same way, and the loser gets the result before `first` returns. Nothing records
this, so every replay does it again. From then on the loser is *late*: it can only register undos. Those are stored
under names of their own, because the winner and the code after the race may use the same ones.

Callers must hold the run's lock.
"""

from collections.abc import Callable

from ..exceptions import Cancelled
from .calls import Branch, Call, Failure, RaceState
from .state import RunState


class Race(RaceState):
    def __init__(self, run: RunState, parent: Branch | None, size: int, on_decided: Callable[[], object]) -> None:
        super().__init__(parent)
        self._run, self._size, self._on_decided = run, size, on_decided
        self._ended: list[Branch] = []

    def end(self, branch: Branch, error: BaseException | None) -> None:
        branch.ended, branch.error = True, error
        self._ended.append(branch)
        has_outcome = isinstance(error, Exception | None) or self.kept not in (None, branch)
        if self.winner is None and not (self._run.is_active and has_outcome):
            self._decide(branch)  # It is being unwound, which is not a decision to record.
        else:
            self.settle(None)

    def settle(self, is_waiting: Callable[[Branch], bool] | None) -> bool:
        """Decides the race, or first resumes a loser. Returns whether it has. Pass `is_waiting` if all are blocked."""
        if self.winner is not None or (candidate := self._candidate()) is None:
            return False
        if self.kept is None and self._may_find_winner(candidate, is_waiting):
            return False
        if (late := self._late_call(candidate)) is not None:
            self.kept = candidate
            if is_waiting is not None:
                if not late.order:  # Otherwise an earlier run has got the result before the race was decided.
                    next(each for each in self.branches if each.has_any([late])).got_late_result = True
                self._offer_results(late)
            return is_waiting is not None
        if not self.is_passed_over():
            self._mark(candidate)
        self._decide(candidate)
        return True

    def _offer_results(self, call: Call) -> None:
        """Resumes a loser's call with the results of its children, or with `Cancelled` if it has only some."""
        if call.abandonment():
            self._run.abandon(call, call.cancellation("another branch of first has finished"))
        else:
            self._run.resume(call)

    def _late_call(self, winner: Branch) -> Call | None:
        """The oldest call of a loser that has the result of a child."""
        losers = [each for each in self.branches if each is not winner]
        calls = (call for call in self._run.blocked if call.has_child_results)
        return next((call for call in calls if any(each.has_any([call]) for each in losers)), None)

    def _candidate(self) -> Branch | None:
        """A cancellation interrupts all branches, so it wins only once the others have cleaned up."""
        if self.kept is not None:
            return self.kept if self.kept.ended else None
        last = self._ended[-1] if len(self._ended) == self._size else None
        return next((each for each in self._ended if not isinstance(each.error, Cancelled)), last)

    def _may_find_winner(self, candidate: Branch, is_waiting: Callable[[Branch], bool] | None) -> bool:
        """Whether another branch can still make a marked call, which may follow a new step.

        A candidate that cannot have been marked may be the earlier winner, so no step starts for its sake.
        """
        if len(self._ended) == self._size or not self._run.history.has_unclaimed_mark(self.bit):
            return False
        if is_waiting is None or len(self.branches) < self._size:
            return True
        if not candidate.finished or self._open_failure(candidate.finished[-1]):
            return False
        return not all(each.ended or is_waiting(each) for each in self.branches)

    def _open_failure(self, call: Call) -> Failure | None:
        return call.failure if call.failure is not None and self._run.is_open(call.failure) else None

    def _decide(self, winner: Branch) -> None:
        self.winner = winner
        self._on_decided()

    def _mark(self, winner: Branch) -> None:
        """A failure can be forgotten until it is handled, so a mark that depends on one is stored with its handling."""
        calls = [call for call in winner.finished if call.failure is None or not call.failure.was_repeated]
        for call in dict.fromkeys(calls[:1] + calls[-1:]):
            if self.bit & ~call.won_races:
                if failure := self._open_failure(call) or self._open_failure(calls[-1]):
                    failure.records = [*failure.records, call.mark(self.bit)]
                else:
                    self._run.journal.enqueue([call.mark(self.bit)])
