"""The process that runs Celery's beat service while its parent holds the lock."""

import dbm
import logging
import shelve
from datetime import datetime
from functools import partial
from typing import Any

from celery import beat
from celery.utils.imports import load_extension_class_names, symbol_by_name

from ... import proto
from ...errors import UsageError
from .._broker import Broker
from . import adoption, child
from .journal import Journal, abandon

log = logging.getLogger("wharf")


def check(app: Any, chosen: Any) -> None:
    """Refuses at the start of a process what would otherwise go wrong only once it has the lock."""
    base = _resolve(app.conf.beat_scheduler)
    if chosen and (other := _resolve(chosen)) is not base:
        raise UsageError(
            f"the scheduler {chosen!r} is not the application's beat_scheduler, which any other holder of the lock "
            f"would run; set beat_scheduler to '{other.__module__}:{other.__qualname__}' and remove --scheduler (-S)"
        )
    if not _uses_journal(base):  # Another scheduler has its own format of entries.
        return
    for name, fields in app.conf.beat_schedule.items():
        try:
            entry = base.Entry(**dict(fields, name=name, app=app))
        except Exception as error:
            raise UsageError(f"the entry {name!r} of beat_schedule is invalid: {error}") from error
        if not entry.task or entry.schedule is None:
            raise UsageError(f"the entry {name!r} of beat_schedule is invalid: it needs a task and a schedule")


def _resolve(scheduler: Any) -> Any:
    return symbol_by_name(scheduler, dict(load_extension_class_names("celery.beat_schedulers")))


def _has_file(base: Any) -> bool:
    return getattr(base, "persistence", None) is shelve


def _uses_journal(base: Any) -> bool:
    return _has_file(base) or base is beat.Scheduler


def run(app: Any, options: dict[str, Any], embedded: bool, broker: Broker, lock: proto.Delivery, parent: int) -> None:
    """`options` are those of Celery's `Service`."""
    try:
        journal = Journal(broker, lock, parent)
        journal.recover()
        former = adoption.Adoption(journal)
        former.adopt()
        broker.send_tasks_with(journal.send)
        _Service(app, journal, former, parent, options).start(embedded)
    except Exception:
        log.exception("beat: the scheduler has failed")


class _Memory(dict[str, Any]):
    """Replaces the module `shelve` and its file, which would be out of date after a takeover."""

    @classmethod
    def open(cls, *_: object, **__: object) -> _Memory:
        return cls()

    def sync(self) -> None:
        """The journal has the last runs."""

    close = sync


class _Service(beat.Service):
    is_under_lock = True
    scheduler_cls: Any

    def __init__(
        self, app: Any, journal: Journal, former: adoption.Adoption, parent: int, options: dict[str, Any]
    ) -> None:
        super().__init__(app, **options)
        self._journal, self._former, self._parent = journal, former, parent
        base = _resolve(self.scheduler_cls)
        self.scheduler_cls = type(base.__name__, (base,), {"persistence": _Memory}) if _has_file(base) else base
        scheduler = self.scheduler
        if _has_file(base) and not journal.counts_from:
            self._read_file(scheduler.schedule_filename)
        if _uses_journal(base):
            self._restore(scheduler)
        else:
            journal.last_runs, journal.counts_from, scheduler.sync_every_tasks = {}, {}, 1
        scheduler.tick = partial(self._tick, scheduler.tick)
        scheduler.apply_entry = partial(self._apply_entry, scheduler.apply_entry)

    def _read_file(self, path: str) -> None:
        """Continues where beat has stopped. Like beat, it ignores a file that is damaged or has another time zone."""
        if dbm.whichdb(path) is None:
            return
        conf = self.app.conf
        try:
            with shelve.open(path, "r") as file:
                if file.get("tz") in (None, conf.timezone) and file.get("utc_enabled") == conf.enable_utc:
                    for name, entry in file["entries"].items():
                        self._journal.add_run(str(name), entry.last_run_at, was_sent=entry.total_run_count > 0)
        except Exception as error:
            log.warning("beat: cannot read the last runs in %s: %r", path, error)

    def _restore(self, scheduler: Any) -> None:
        journal = self._journal
        for name, entry in scheduler.schedule.items():
            journal.rename(adoption.key(str(name)), str(name))
            if stored := journal.counts_from.get(str(name)):
                entry.last_run_at = _in_zone_of(entry.last_run_at, stored)
        journal.schedule = lambda: scheduler.schedule
        journal.save()  # The first interval of a new entry must not start again with each takeover.

    def _tick(self, tick: Any) -> float:
        """Also sleeps in place of the service, which only a signal could wake."""
        interval = tick()
        self._journal.save()  # An occurrence may have sent nothing.
        if child.wait([self._parent], interval or 0):
            self.stop()
        elif self.scheduler.should_sync():
            self.scheduler._do_sync()
        return 0

    def _apply_entry(self, apply_entry: Any, entry: Any, *args: Any, **kwargs: Any) -> Any:
        """An operator can resume a paused schedule at any time."""
        schedules = self._former.schedules()
        if running := next((each for each in schedules if not each.paused), None):
            abandon(f"restarting to take over schedule {running.name}")
        key = adoption.key(str(entry.name))
        if paused := next((each for each in schedules if adoption.entry_key(each) == key), None):
            remedy = f"to run it, run `wharf schedule resume {paused.name}`"
            log.warning("beat: skipping entry %r, because an operator has paused it; %s", entry.name, remedy)
            return None
        self._journal.due_entry = str(entry.name)
        try:
            return apply_entry(entry, *args, **kwargs)
        finally:
            self._journal.due_entry = None


def _in_zone_of(model: datetime, time: datetime) -> datetime:
    """A crontab reads the hour and the day of its last run."""
    return time.astimezone(model.tzinfo) if time.tzinfo else time
