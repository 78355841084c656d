"""Takes over the schedules that SDK 0.5 has left in the cluster, one for each entry of `beat_schedule`.

A schedule that an operator has paused stays, and keeps its entry from running until it is resumed or deleted.
"""

import logging
from contextlib import suppress
from datetime import UTC

from ... import proto
from ...errors import NotFound, PermissionDenied
from .. import _names
from .journal import Journal

_APP, _KEY = "task.app", "celery.entry"
_MAX_KEY_LENGTH = 64

log = logging.getLogger("wharf")


def key(entry: str) -> str:
    """The name of an entry in its schedule."""
    suffix = f"-{_names.digest(entry)}"
    return entry if len(entry) <= _MAX_KEY_LENGTH else entry[: _MAX_KEY_LENGTH - len(suffix)] + suffix


def entry_key(schedule: proto.Schedule) -> str:
    return schedule.package.labels[_KEY]


class Adoption:
    def __init__(self, journal: Journal) -> None:
        self._journal, self._broker = journal, journal.broker
        self._may_list = True

    def schedules(self) -> list[proto.Schedule]:
        settings = self._broker.settings
        request = proto.ListSchedulesRequest(prefix=f"{settings.namespace}/task." if settings.namespace else "task.")
        try:
            pages = list(self._broker.pages(request, proto.ListSchedulesResponse)) if self._may_list else []
        except PermissionDenied:  # Repeated denials would raise an alert.
            self._may_list, pages = False, []
        owner = f"celery:{settings.schedules}"
        return [each for page in pages for each in page.schedules if each.package.labels.get(_APP) == owner]

    def adopt(self) -> None:
        """Moves the last runs to the journal and deletes the schedules."""
        schedules, journal = self.schedules(), self._journal
        journal.adopting = [each.name for each in schedules if not each.paused or each.name in journal.adopting]
        if not journal.adopting:
            return
        journal.save()
        for name in journal.adopting:
            # Once it is paused, its last run is final.
            paused = self._broker.write(proto.PauseScheduleRequest(name=name), proto.PauseScheduleResponse).schedule
            if paused.HasField("last_time"):
                journal.add_run(entry_key(paused), paused.last_time.ToDatetime(UTC))
                journal.save()
            with suppress(NotFound):
                self._broker.write(proto.DeleteScheduleRequest(name=name), proto.DeleteScheduleResponse)
            log.info("beat: took over schedule %s", name)
        journal.adopting = []
        journal.save()
