"""Workers declare `beat_schedule` in the cluster."""

import pytest

from support import SOON, until
from wharf.testing import Cluster

full = pytest.mark.full
DAY = 86_400


@pytest.fixture
def release(new_app):
    def create(name="shop", **entries):
        schedule = {key: {"task": "echo", "args": [key], "schedule": DAY, **each} for key, each in entries.items()}
        return new_app(broker_transport_options={"schedules": name}, beat_schedule=schedule)

    return create


@pytest.fixture
def stored(client, namespace):
    def read():
        prefix = f"{namespace}/task."
        return {each.name.removeprefix(prefix): each for each in client.list_schedules(prefix)}

    yield read
    for each in read().values():
        client.delete_schedule(each.name)


def stop(running):
    running.process.terminate()
    assert running.wait() == 0


@pytest.mark.parametrize("pool", ["solo", *(pytest.param(p, marks=full) for p in ("prefork", "gevent"))], indirect=True)
def test_entries_run_without_beat(release, worker, stored, client, pool):
    running = worker(release(tick={"schedule": 1}, daily={}), pool=pool)
    running.expect("<echo tick>")
    until(lambda: stored().keys() == {"celery.tick", "celery.daily"})
    daily = stored()["celery.daily"]
    assert (daily.kind, daily.overlap.upper(), daily.labels["task.app"]) == ("echo", "ALLOW", "celery:shop")
    assert client.trigger_schedule(daily.name).wait(SOON).state == "COMPLETED"
    running.expect("<echo daily>")
    stop(running)


@full
def test_a_rolling_deployment(release, worker, stored, client):
    """All entries call one task, but a pause belongs to its own entry."""
    old = worker(release(kept={}, changed={}, moved={}, removed={}, paused={}), name="old@test")
    until(lambda: len(stored()) == 5)
    for name in ("celery.moved", "celery.paused"):
        client.pause_schedule(stored()[name].name)
    before = stored()
    app = release(kept={}, changed={"schedule": 2 * DAY}, moved={"options": {"queue": "slow"}}, added={})
    worker(app, "-Q", "celery,slow", name="new@test")
    until(lambda: "celery.added" in stored())
    assert {name: each.revision for name, each in stored().items() if name != "celery.added"} == {
        name: each.revision for name, each in before.items()
    }
    stop(old)
    paused = dict.fromkeys(["celery.kept", "celery.changed", "celery.added"], False)
    paused |= {"slow.moved": True, "celery.paused": True}
    until(lambda: {name: each.paused for name, each in stored().items()} == paused)
    until(lambda: stored()["celery.changed"].every.days == 2)
    assert {each.kind for each in stored().values()} == {"echo"}


@full
def test_a_worker_declares_an_entry_once_it_consumes_its_queue(release, worker, stored):
    app = release(here={}, there={"options": {"queue": "slow"}})
    running = worker(app)
    assert until(stored).keys() == {"celery.here"}
    app.control.add_consumer("slow")
    until(lambda: "slow.there" in stored())
    assert "ERROR" not in running.output


def test_a_worker_reports_an_entry_of_another_queue_that_has_no_schedule(release, worker, stored, namespace):
    app = release(here={}, served={"options": {"queue": "slow"}}, unserved={"options": {"queue": "billing"}})
    worker(app, "-Q", "slow", name="slow@test")
    until(lambda: "slow.served" in stored())
    running = worker(app, "-Q", "celery")
    running.expect("entry 'unserved' of beat_schedule")
    [warning] = [line for line in running.output.splitlines() if "of beat_schedule" in line]
    assert f"queue {namespace}/billing" in warning


@full
def test_a_long_key_gives_a_task_id_that_result_tables_can_store(release, worker, stored, client):
    worker(release(**{"x" * 2000 + end: {} for end in "ab"}))
    until(lambda: len(stored()) == 2)
    assert all(len(client.trigger_schedule(each.name).id) <= 155 for each in stored().values())


@full
def test_the_token_of_the_guide_suffices(new_app, worker, stack):
    secure = stack.enter_context(Cluster(secure=True))
    permissions = "--allow=submit,work,manage,read-payload:shop/*", "--allow=publish,subscribe:shop.>"
    token = secure.run("token", "create", "shop", *permissions)
    url = f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}&schedules=shop"
    running = worker(new_app(broker_url=url, beat_schedule={"tick": {"task": "echo", "args": [1], "schedule": 1}}))
    running.expect("<echo 1>", 2)
    assert "ERROR" not in running.output


@pytest.mark.parametrize("command", [["-q", "beat"], pytest.param(["worker", "-B", "-c1"], marks=full)])
def test_beat_refuses_to_start(release, program, node, tmp_path, command):
    """The application does not import `wharf.celery`."""
    (tmp_path / "plain.py").write_text(f"import celery; app = celery.Celery(changes={release(tick={}).settings})")
    arguments = ["-A", "plain", *command, "-s", str(tmp_path / "schedule")]
    refused = program(f"import sys, celery.__main__ as m; sys.argv[1:] = {arguments}; m.main()", node.addr)
    assert refused.wait() == 1
    assert "twice" in refused.output


@pytest.mark.parametrize("entry", [{"schedule": 0.1}, pytest.param({"args": ["x" * 70_000]}, marks=full)])
def test_a_bad_entry_stops_the_worker(release, celery, entry):
    refused = celery(release(nightly=entry), "worker", "-P", "solo", "--without-mingle")
    assert refused.wait() == 1
    assert "nightly" in refused.output


@full
def test_a_worker_without_the_option_reports_the_schedules_that_remain(release, app, worker, stored, client):
    old = worker(release(daily={}))
    name = until(stored)["celery.daily"].name
    stop(old)
    running = worker(app)
    for _ in range(2):
        client.trigger_schedule(name).wait(SOON)
    assert running.output.count(f"`wharf schedule delete {name}`") == 1
