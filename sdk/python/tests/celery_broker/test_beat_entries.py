"""The translation of `beat_schedule`, with Celery as the oracle for the times and the routes."""

import itertools
import random
from datetime import datetime, timedelta, timezone

import pytest
from celery.beat import BeatLazyFunc, Scheduler
from celery.schedules import BaseSchedule, crontab
from kombu import Exchange, Queue
from kombu.common import Broadcast

from wharf import UsageError
from wharf.celery import _entries, _settings

ZONES = [None, "Europe/Berlin", "America/Los_Angeles", "Asia/Kathmandu", "Australia/Lord_Howe"]
DAYS = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"]
MINUTE = timedelta(minutes=1)
TOPIC = Queue("feeds", Exchange("feeds", "topic"), "feed.new")
QUEUES = [Queue("celery"), Queue("reports", Exchange("work"), "reports"), TOPIC, Broadcast("all")]


def translate(app):
    return _entries.translate(app, _settings.read(app.connection_for_read()))


def echo(value): ...


def entry(**fields):
    return {"nightly": {"task": "echo", "schedule": 60, **fields}}


def random_field(rng, values, names=None):
    def value():
        return (names or values)[rng.randrange(len(values))]

    def part():
        step = rng.randint(1, len(values))
        return rng.choice([f"{value()}", f"{value()}-{value()}", f"*/{step}", f"{value()}-{value()}/{step}"])

    some = rng.sample(values, rng.randint(1, len(values)))
    return rng.choice(["*", rng.choice(values), some, part(), f"{part()},{part()}"])


def random_crontab(rng):
    """Celery has ranges that wrap around, counts steps from their start, and also takes numbers and lists."""
    days = rng.choice(
        [
            {"day_of_week": random_field(rng, range(7), rng.choice([None, DAYS]))},
            {"day_of_month": random_field(rng, range(1, 29)), "day_of_week": rng.choice(["*", "0-6", "mon-sun"])},
            {"day_of_month": rng.choice(["1,31", "2,29-31", "*/15"])},
        ]
    )
    months = rng.choice(["*", random_field(rng, range(1, 13))])
    minutes, hours = (rng.choice([rng.randrange(size), random_field(rng, range(size))]) for size in (60, 24))
    return crontab(minutes, hours, month_of_year=months, **days)


def celerys_next(app, tab, after, near):
    """Celery's estimate is relative to its clock, and can be an hour out if that has another UTC offset."""
    tab.app, tab.nowfun = app, lambda: near.astimezone(app.timezone)
    return near + tab.remaining_estimate(after.astimezone(app.timezone))


@pytest.mark.parametrize("zone", ZONES)
def test_random_crontabs_run_at_celerys_times(new_app, client, queue, zone):
    rng, compared = random.Random(f"crontabs in {zone}"), 0
    for _ in range(60):
        tab = random_crontab(rng)
        app = new_app(timezone=zone, beat_schedule=entry(schedule=tab))
        [(timing, _)] = translate(app)
        times = client.create_schedule(queue, queue, cron=timing.cron, tz=timing.time_zone, replace=True).next_times
        for last, following in [(times[0] - MINUTE, times[0]), *itertools.pairwise(times)]:
            around = [at + timedelta(days) for at in (last, following) for days in (-1, 1)]
            if len({at.astimezone(app.timezone).utcoffset() for at in around}) == 1:
                compared += 1
                assert celerys_next(app, tab, last, following) == following, f"{tab} as {timing.cron!r} after {last}"
    client.delete_schedule(queue)
    assert compared  # Fewer on the day of a daylight-saving change.


@pytest.mark.parametrize(("schedule", "milliseconds"), [(1, 1000), (2.5, 2500), (timedelta(days=7), 604_800_000)])
def test_intervals(new_app, schedule, milliseconds):
    [(timing, _)] = translate(new_app(beat_schedule=entry(schedule=schedule)))
    assert timing.every.ToMilliseconds() == milliseconds


@pytest.mark.parametrize(
    ("settings", "options", "attributes"),
    [
        ({}, {}, {}),
        ({"task_default_queue": "other", "task_default_priority": 3}, {}, {}),
        ({"task_routes": {"ec*": {"queue": "reports", "priority": 7}}}, {}, {}),
        ({"task_routes": {"echo": {"priority": 7}}}, {}, {}),
        ({"task_routes": {"echo": "reports"}}, {"queue": "urgent mail", "priority": 9}, {}),
        ({"task_routes": [lambda name, args, *_, **__: {"queue": f"shard{args[0]}"}]}, {}, {}),
        ({"task_routes": {"echo": "reports"}}, {}, {"queue": "own", "priority": 2}),
        ({"broker_transport_options": {"reverse_priority": True}}, {"priority": 1}, {}),
        ({"task_queues": QUEUES}, {}, {"queue": "feeds"}),
        ({"task_queues": QUEUES}, {}, {"queue": "reports", "exchange": "work", "routing_key": "reports"}),
    ],
)
def test_an_entry_goes_where_beat_sends_it(new_app, client, namespace, settings, options, attributes):
    app = new_app(beat_schedule=entry(args=[5], options=options), task_ignore_result=True, **settings)
    app.task(name="echo", shared=False, lazy=False, **attributes)(echo)
    consumed = set(app.amqp.queues.consume_from)
    [(_, package)] = translate(app)
    assert set(app.amqp.queues.consume_from) == consumed
    beat = Scheduler(app)
    sent = client.get(package.queue, beat.apply_async(beat.schedule["nightly"]).id)
    assert sent.priority == package.options["priority"]


class Solar(BaseSchedule):
    """Celery's needs the package ephem."""


@pytest.mark.parametrize(
    ("fields", "settings", "problem"),
    [
        ({"schedule": crontab(0, 9, "mon", "1-7")}, {}, "both day_of_month and day_of_week"),
        ({"schedule": crontab(nowfun=lambda: datetime.now(timezone.utc))}, {}, "nowfun"),
        ({"schedule": crontab()}, {"timezone": timezone(timedelta(hours=2))}, "set timezone"),
        ({"schedule": Solar()}, {}, "Solar"),
        ({"schedule": 0.5}, {}, "1 second to 365 days"),
        ({"schedule": timedelta(days=366)}, {}, "1 second to 365 days"),
        ({"args": [BeatLazyFunc(datetime.now)]}, {}, "not JSON"),
        ({"kwargs": {"now": datetime.now}}, {}, "not JSON"),
        ({"args": [{1: 2}]}, {"task_serializer": "pickle"}, "JSON would change"),
        ({"kwargs": {"pair": (1, 2)}}, {"task_routes": {"echo": {"serializer": "pickle"}}}, "JSON would change"),
        ({"args": "text"}, {}, "args must be a list"),
        ({"options": {"expires": 10}}, {}, "option expires"),
        ({"shedule": 5}, {}, "shedule"),
        ({"task": None}, {}, "no task"),
        ({}, {"task_routes": {"echo": {"queue": "celery", "expires": 10}}}, "expires"),
        ({}, {"task_routes": {"echo": {"exchange": "media", "routing_key": "video"}}}, "an exchange"),
        ({"options": {"queue": "all"}}, {"task_queues": QUEUES}, "Broadcast"),
        ({"options": {"queue": "typo"}}, {"task_create_missing_queues": False}, "typo"),
        ({}, {"accept_content": ["pickle"]}, "accept_content"),
    ],
)
def test_what_does_not_fit_is_refused_by_name(new_app, fields, settings, problem):
    with pytest.raises(UsageError, match=f"'nightly'.*{problem}"):
        translate(new_app(beat_schedule=entry(**fields), **settings))


@pytest.mark.parametrize(
    ("serializer", "args"), [("json", [{1: (2, 3)}]), ("pickle", ({"a": [1]}, datetime(2030, 1, 1), b"\xff"))]
)
def test_arguments_that_arrive_as_with_beat_are_accepted(new_app, serializer, args):
    assert translate(new_app(beat_schedule=entry(args=args), task_serializer=serializer))


def test_a_database_scheduler_is_refused(new_app):
    with pytest.raises(UsageError, match=r"beat_scheduler.*DatabaseScheduler"):
        translate(new_app(beat_scheduler="django_celery_beat.schedulers:DatabaseScheduler"))


def test_the_backend_is_cleaned_up_where_beat_would(new_app, tmp_path):
    def crons(**settings):
        return [timing.cron for timing, _ in translate(new_app(**settings))]

    files = f"file://{tmp_path}"
    own = {"celery.backend_cleanup": {"task": "celery.backend_cleanup", "schedule": crontab(30, 2)}}
    assert crons(result_backend=files) == ["0 4 * * *"]
    assert crons(result_backend=files, beat_schedule=own) == ["30 2 * * *"]
    assert crons(result_backend=files, result_expires=None) == crons(result_backend="rpc://") == []
