"""A worker leaves to another release the calls that it does not know, and a call marks the defaults that it uses."""

import functools
import json
import uuid
from datetime import datetime
from zoneinfo import ZoneInfo

import msgspec
import pytest

import wharf
from support import SOON, until
from wharf import proto
from wharf._tasks import unknown
from wharf.testing import run_task


class Strict(msgspec.Struct, forbid_unknown_fields=True):
    id: int


def plain(user: int): ...


async def awaited(user: int): ...


def nested(user: Strict): ...


def supplied(tenant: str, user: int): ...


def old_release(node, queue, function, **options):
    app = wharf.App(node.addr)
    if function is None:  # So many tasks that the worker takes every kind.
        for number in range(65):
            app.task(queue=queue, name=f"t{number}")(lambda: None)
    else:
        app.task(queue=queue, name="welcome", **options)(function)
    return app.worker()


@pytest.mark.parametrize(
    ("function", "payload", "problem"),
    [
        (None, {"user": 7}, "this worker has no task named 'welcome'"),
        (plain, {"user": 7, "locale": "de"}, "unexpected argument 'locale'"),
        (plain, {"renamed": 7}, "unexpected argument 'renamed'"),
        (awaited, {"user": 7, "locale": "de"}, "unexpected argument 'locale'"),
        (nested, {"user": {"id": 7, "locale": "de"}}, "argument 'user' has an unknown key"),
        (supplied, {"*0": [7], "locale": "de"}, "unexpected keyword argument 'locale'"),
        (supplied, {"*0": [7, "de"]}, "takes 2 positional arguments but 3"),
    ],
)
def test_an_old_worker_spends_no_attempt(node, client, queue, caplog, function, payload, problem):
    options = {}
    if function is supplied:
        function = functools.wraps(supplied)(lambda *args, **kwargs: supplied("tenant", *args, **kwargs))
        options = {"decorator_args": "tenant"}
    job = client.submit(queue, payload, kind="welcome", max_attempts=1)
    with old_release(node, queue, function, **options).background():
        first = until(lambda: job.get().fence)
        until(lambda: (now := job.get()).fence > first or now.state == "DEAD")
    assert problem in until(lambda: job.get().unrunnable)
    new = wharf.Worker(node.addr)
    new.handler(queue)(lambda package: package.attempt)
    with new.background():
        assert job.result(SOON) == 1
    [warning] = [each for each in caplog.messages if "snoozing" in each]
    assert problem in warning


@pytest.mark.parametrize(("function", "code"), [(None, "UNKNOWN_TASK"), (plain, "BadArguments")])
def test_a_call_that_no_release_knows_fails_in_the_end(node, client, queue, monkeypatch, caplog, function, code):
    monkeypatch.setattr(unknown, "MAX_SNOOZES", 3)
    monkeypatch.setattr(unknown, "SHORT_SNOOZES", 1)
    monkeypatch.setattr(unknown, "LONGEST_SNOOZE", 0.01)
    job = client.submit(queue, {"typo": 7}, kind="welcome", max_attempts=1)
    with old_release(node, queue, function).background():
        assert job.wait(SOON).last_failure.code == code
    assert f"`wharf cancel {queue} {job.id}`" in caplog.text


def fails_itself(user: int):
    raise TypeError("fails_itself() got an unexpected keyword argument 'x'")


@pytest.mark.parametrize(("function", "payload"), [(plain, {"user": "7"}), (plain, {}), (fails_itself, {"user": 7})])
def test_other_mistakes_fail_at_once(node, client, queue, caplog, function, payload):
    job = client.submit(queue, payload, kind="welcome", max_attempts=1)
    with old_release(node, queue, function).background():
        assert job.wait(SOON).state == "DEAD"
    assert "snoozing" not in caplog.text


@pytest.mark.parametrize(
    ("redeliveries", "steps", "labels", "seconds"),
    [
        (0, 0, {}, (0.02, 0.05)),
        (119, 0, {}, (30, 60)),
        (120, 0, {}, None),
        (500, 500, {}, (0.02, 0.05)),
        (500, 0, {"task.declaration": "0"}, (30, 60)),
    ],
)
def test_the_length_and_the_number_of_snoozes(redeliveries, steps, labels, seconds):
    message = proto.Delivery(package={"labels": labels}, redeliveries=redeliveries)
    message.steps.extend(proto.Step(name=str(n), type="SLEEP", status="COMPLETED") for n in range(steps))
    delivery = wharf.Delivery(message, None)
    with pytest.raises(wharf.Suspended if seconds else wharf.RetryAfter):
        unknown.reject_task(delivery)
    if seconds:
        assert seconds[0] <= delivery._run.ending.snooze.ToTimedelta().total_seconds() <= seconds[1]
        assert delivery._run.ending.unrunnable == "this worker has no task named ''"


def purge(tenant, dry_run=True, limit=100, force=False, note="", tags=(), at: datetime | None = None):
    return [dry_run, limit, at and str(at.tzinfo)]


def test_a_call_marks_the_defaults_that_are_not_zero():
    def label(*args, **kwargs):
        return json.loads(task.package(*args, **kwargs).options.get("labels", {}).get("task.zones", "{}"))

    task, at = wharf.App().task(purge), datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert task.package("acme").payload == {"tenant": "acme"}
    assert label("acme") == {"defaults": ["dry_run", "limit"]}
    assert label("acme", False, at=at) == {"*": "Europe/Berlin", "defaults": ["limit"]}
    assert label("acme", True, 1) == {}
    assert run_task(task, "acme", at=at) == [True, 100, "Europe/Berlin"]


def test_the_mark_conflicts_with_nothing_that_an_earlier_release_has_stored(node, client, queue, stack):
    task, name = wharf.App(node.addr).task(queue=queue, name="purge")(purge), uuid.uuid4().hex
    stored = {"payload": {"tenant": "acme"}, "kind": "purge"}
    client.submit(queue, id="once", **stored)
    assert task.options(id="once").delay("acme").duplicate
    schedule = client.create_schedule(name, queue, cron="0 0 29 2 *", **stored)
    stack.callback(client.delete_schedule, name)
    assert client.create_schedule(name, task.package("acme"), cron="0 0 29 2 *").revision == schedule.revision
    client.open_batch(queue, name=name, **stored)
    assert client.open_batch(task.package("acme"), name=name).name == name
