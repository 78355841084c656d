"""One run of a handler, with the scheduler and the undos that act on its state."""

from ..reply import Reply
from .host import Host
from .scheduler import Scheduler
from .state import RunState
from .undos import Undos


class Run(RunState):
    def __init__(self, delivery: Host) -> None:
        super().__init__(delivery)
        self.scheduler = Scheduler(self)
        self.undos = Undos(self, self.scheduler)

    def close(self) -> Reply | None:
        """Stops the branches that outlive the handler. Returns what to wait for, if their functions are running."""
        with self.lock:
            self.closed = True
            return self.scheduler.close()

    def conclude(self, error: BaseException | None) -> bool:
        """Returns whether the package is suspended, or raises the error that replaces the handler's outcome."""
        if self.fatal is not None:
            self.ending = None
            if self.fatal is not error:
                raise self.fatal
        return self.ending is not None
