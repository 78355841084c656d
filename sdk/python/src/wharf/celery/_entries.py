"""Translates `beat_schedule` to schedules, and refuses the entries that the cluster cannot run as beat would."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta, timezone
from itertools import groupby
from typing import Any

from celery.beat import ScheduleEntry, Scheduler
from celery.exceptions import QueueNotFound
from celery.schedules import crontab, schedule
from kombu.common import Broadcast
from kombu.serialization import prepare_accept_content
from kombu.utils import json

from .. import proto
from .._api.messages import build
from .._tasks.periodic import Periodic
from ..errors import UsageError
from ..types import NewPackage
from . import _calls, _names
from ._message import convert_priority
from ._settings import Settings

KEY = "celery.entry"
"""The label with the entry's key."""
MAX_KEY_LENGTH = 64
"""The key is part of the task's id, for which Celery's database backend has 155 characters."""
_SCHEDULERS = ("celery.beat:PersistentScheduler", "celery.beat:Scheduler")


def translate(app: Any, settings: Settings) -> list[Periodic]:
    """Raises `UsageError` with every entry that does not fit."""
    if str(scheduler := app.conf.beat_scheduler).replace("beat.", "beat:") not in _SCHEDULERS:
        remedy = "move its entries to beat_schedule, and remove the setting"
        raise UsageError(f"beat_scheduler is {scheduler}, which the broker option schedules cannot run; {remedy}")
    declared, problems = [], []
    for key, fields in _entries(app).items():
        try:
            entry = ScheduleEntry(**dict(fields, name=key, app=app))
            declared.append((_timing(entry.schedule, app.timezone), _package(app, entry, settings)))
        except (QueueNotFound, TypeError, UsageError) as error:
            problems.append(f"the cluster cannot run the entry {key!r} of beat_schedule: {error}")
    if problems:
        raise UsageError("\n".join(problems))
    return declared


def _entries(app: Any) -> dict[str, Mapping[str, Any]]:
    """Adds `celery.backend_cleanup` where beat would, but without its expiry: a late clean-up does no harm."""
    beat = Scheduler(app, lazy=True)
    beat.install_default_entries({})
    defaults = {key: {"task": entry.task, "schedule": entry.schedule} for key, entry in beat.schedule.items()}
    return {**defaults, **app.conf.beat_schedule}


def _timing(when: Any, zone: Any) -> proto.Schedule:
    if type(when) is schedule:
        if not timedelta(seconds=1) <= when.run_every <= timedelta(days=365):
            raise UsageError(f"its interval is {when.run_every}; use 1 second to 365 days")
        return build(proto.Schedule, every=when.run_every, overlap="allow")
    if type(when) is not crontab:  # A subclass can run at any times.
        raise UsageError(f"its schedule has the type {type(when).__name__}; use a crontab or an interval")
    if when.nowfun:
        raise UsageError("its crontab has a nowfun; set timezone instead")
    if not (name := "UTC" if zone is timezone.utc else getattr(zone, "key", None)):
        raise UsageError("the application's time zone has no name; set timezone to one such as Europe/Berlin")
    day, weekday = _field(when.day_of_month, 31), _field(when.day_of_week, 7)
    if "*" not in (day, weekday):  # Celery runs when both match, and cron when either does.
        raise UsageError("its crontab restricts both day_of_month and day_of_week; check one of them in the task")
    fields = _field(when.minute, 60), _field(when.hour, 24), day, _field(when.month_of_year, 12), weekday
    return build(proto.Schedule, cron=" ".join(fields), time_zone=name, overlap="allow")


def _field(values: set[int], size: int) -> str:
    """Takes the values that Celery has expanded, because its ranges and steps are not cron's."""
    if len(values) == size:
        return "*"
    runs = ([value for _, value in run] for _, run in groupby(enumerate(sorted(values)), lambda at: at[1] - at[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


def _package(app: Any, entry: Any, settings: Settings) -> NewPackage:
    if not entry.task:
        raise UsageError("it names no task")
    if others := entry.options.keys() - {"queue", "priority"}:
        raise UsageError(f"it has the option {min(others)}; only queue and priority are supported")
    if "application/json" not in prepare_accept_content(app.conf.accept_content):
        raise UsageError("its arguments are sent as JSON; add json to accept_content")
    if not isinstance(args := entry.args or (), list | tuple) or not isinstance(entry.kwargs, Mapping):
        raise UsageError("args must be a list or a tuple, and kwargs a mapping")
    call = {"args": list(args), "kwargs": dict(entry.kwargs)}
    try:
        payload = json.dumps(call).encode()
    except (TypeError, ValueError) as error:
        raise UsageError(f"its arguments are not JSON ({error}); compute the value in the task") from None
    queue, priority, serializer = _route(app, entry)
    if serializer != "json" and json.loads(payload) != call:
        remedy = "use lists for tuples, and strings as keys"
        raise UsageError(f"JSON would change its arguments, which beat sends as {serializer}; {remedy}")
    if len(key := str(entry.name)) > MAX_KEY_LENGTH:
        suffix = f"-{_names.digest(key)}"
        key = key[: MAX_KEY_LENGTH - len(suffix)] + suffix
    return NewPackage(
        _names.queue(settings.namespace, queue),
        payload,
        kind=entry.task,
        content_type=_calls.CONTENT_TYPE,
        priority=convert_priority(priority, settings.reverse_priority),
        labels={KEY: key},
    )


def _route(app: Any, entry: Any) -> tuple[str, int, str]:
    """Returns the queue, the priority and the serializer that beat would use."""
    task = app.tasks.get(entry.task)
    options = {name: value for name, value in (task._get_exec_options() if task else {}).items() if value is not None}
    # The application's own router would add each routed queue to those that this worker consumes.
    router = app.amqp.Router(app.amqp.Queues(app.conf.task_queues))
    route = router.route(options | entry.options, entry.task, entry.args, entry.kwargs, task)
    queue = route.get("queue") or router.queues[app.conf.task_default_queue]
    if route.get("expires"):
        raise UsageError("its task or route sets expires, which is not supported")
    if isinstance(queue, Broadcast):
        raise UsageError("it is routed to a Broadcast queue; use an ordinary queue")
    if "queue" not in entry.options and _may_go_elsewhere(route, queue):
        raise UsageError("it is routed to an exchange; name a queue in its options")
    return queue.name, int(route.get("priority") or 0), route.get("serializer") or app.conf.task_serializer


def _may_go_elsewhere(route: Mapping[str, Any], queue: Any) -> bool:
    """Celery ignores a direct exchange unless the route has both an exchange and a key."""
    exchange, key = getattr(route.get("exchange"), "name", route.get("exchange")), route.get("routing_key")
    if getattr(queue.exchange, "type", "direct") == "direct" and not (exchange and key):
        return False
    return exchange not in (None, getattr(queue.exchange, "name", None)) or key not in (None, queue.routing_key)
