"""The lock under which workers and `celery beat` run the scheduler. `test_beat_oracle` checks what it sends."""

import base64
import json
import os
import random
import signal
import subprocess
import zlib
from datetime import datetime, timedelta

import pytest
from celery import beat

from support import SOON, children_of, is_running, until
from wharf.testing import Cluster

full = pytest.mark.full
DAY = 86_400
OFTEN = {"schedule": 0.1}


@pytest.fixture
def release(new_app):
    def create(settings=None, **entries):
        schedule = {key: {"task": "echo", "args": [key], "schedule": DAY, **each} for key, each in entries.items()}
        return new_app(broker_transport_options={"schedules": "shop"}, beat_schedule=schedule, **settings or {})

    return create


def last_runs(lock, field="last_runs"):
    stored = json.loads(until(lambda: lock().checkpoint))[field]
    return {name: datetime.fromisoformat(time) if time else None for name, time in stored.items()}


def stop(running):
    running.process.terminate()
    assert running.wait() == 0


def command(node, *args):
    words = [os.environ["WHARF_BIN"], "--addr", node.addr, *args]
    return subprocess.run(words, capture_output=True, text=True, check=False).stdout.splitlines()


def family(pid):
    return [each for child in children_of(pid) for each in (child, *family(child))]


@pytest.mark.parametrize(
    "pool", ["solo", *(pytest.param(each, marks=full) for each in ("prefork", "threads", "gevent"))], indirect=True
)
def test_a_busy_worker_goes_on_sending(release, worker, lock, client, node, tasks, tmp_path, pool):
    app = release(tick=OFTEN)
    app.send_task("gated", [str(tmp_path / "gate"), 1])
    running = worker(app, pool=pool)
    running.expect("<start 1>")
    until(lambda: client.get_queue(tasks).stats.ready >= 3)
    assert (lock().state, lock().worker, list(last_runs(lock))) == ("LEASED", "w@test", ["tick"])
    assert [lock().queue, "w@test", "tick"] in [line.split()[:3] for line in command(node, "schedule", "list")]
    (tmp_path / "gate").touch()
    running.expect("<echo tick>")
    processes = family(running.process.pid)
    stop(running)
    assert lock().state == "READY"
    warning = f"no process runs the Celery scheduler {lock().queue}"
    until(lambda: any(warning in line for line in command(node, "doctor")))
    until(lambda: not any(map(is_running, processes)))
    assert "beat:" not in running.output


@full
def test_a_warm_shutdown_hands_over_while_its_task_runs(release, worker, lock, tmp_path):
    app = release(daily={})
    app.send_task("gated", [str(tmp_path / "never"), 1])
    first = worker(app, pool="prefork", name="first@test")
    first.expect("<start 1>")
    before = last_runs(lock, "counts_from")
    second = worker(app, name="second@test")
    first.process.terminate()
    second.expect("<beat>")
    assert (lock().worker, last_runs(lock, "counts_from"), first.process.poll()) == ("second@test", before, None)


@full
def test_a_killed_worker_leaves_no_scheduler_behind(release, worker, lock):
    running = worker(release(daily={}), pool="prefork")
    running.expect("<beat>")
    processes = family(running.process.pid)
    running.process.kill()
    until(lambda: lock().state == "READY" and not any(map(is_running, processes)))


@full
def test_a_worker_stops_if_its_standby_is_killed(release, worker):
    running = worker(release(daily={}))
    running.expect("<beat>")
    [standby] = [each for each in children_of(running.process.pid) if children_of(each)]
    os.kill(standby, signal.SIGKILL)
    assert running.wait() == 1


@full
@pytest.mark.parametrize("action", ["drain", "cancel", "delete"])
def test_the_scheduler_returns_after_an_operator_has_ended_its_lease(release, worker, lock, client, action):
    running = worker(release(daily={}))
    running.expect("<beat>")
    held = lock()
    if action == "drain":
        client.drain_worker(client.list_workers(held.queue)[0].session)
    elif action == "cancel":
        client.cancel(held.queue, held.id)
    else:
        client.delete_queue(held.queue, force=True)
    running.expect("<beat>", 2)
    assert lock().fence > held.fence


@pytest.mark.parametrize("command", [["-q", "beat"], pytest.param(["worker", "-B", "-c1", "-Qother"], marks=full)])
def test_beat_takes_the_same_lock(release, program, worker, node, lock, client, tasks, tmp_path, command):
    """The application does not import `wharf.celery`."""
    app = release(tick=OFTEN)
    (tmp_path / "plain.py").write_text(f"import celery; app = celery.Celery(changes={app.settings})")
    arguments = ["-A", "plain", *command, "-s", str(tmp_path / "schedule")]
    first = program(f"import sys, celery.__main__ as m; sys.argv[1:] = {arguments}; m.main()", node.addr)
    started = last_runs(lock)
    until(lambda: last_runs(lock) != started)
    second = worker(app)
    second.expect("<echo tick>")
    assert "<beat>" not in second.output
    stop(first)
    second.expect("<beat>")
    assert not list(tmp_path.glob("schedule*"))


@full
def test_every_copy_of_beat_answers_pings(release, celery, lock):
    app = release(daily={})
    celery(app, "beat", "--enable-remote-control", "-n", "first@test").expect("<beat>")
    celery(app, "beat", "--enable-remote-control", "-n", "second@test")
    until(lambda: len(app.control.ping(["first@test", "second@test"])) == 2)
    assert lock().worker == "first@test"


@full
def test_a_beat_service_without_the_lock_is_refused(release, program, node):
    source = f"""
        import celery.beat, wharf.celery
        celery.beat.Service(celery.Celery(changes={release().settings}), scheduler_cls=celery.beat.Scheduler).start()
    """
    refused = program(source, node.addr)
    refused.wait()
    assert "would run twice" in refused.output


@full
def test_another_scheduler_saves_its_state_after_every_send(release, worker, lock):
    running = worker(release({"beat_scheduler": "shop:OwnStore"}, tick=OFTEN))
    running.expect("<synced after 5>")
    assert all(f"<synced after {count}>" in running.output for count in range(1, 5))
    assert last_runs(lock) == {}


@full
def test_a_scheduler_that_fails_stops_no_worker(release, worker):
    app = release({"beat_scheduler": "shop:Failing"})
    running = worker(app)
    running.expect("the scheduler has failed", 2)
    assert "the database is down" in running.output
    assert app.send_task("echo", [1]).get(SOON) == 1


@full
def test_a_refused_task_does_not_hold_up_the_others(release, worker, lock, client, namespace):
    client.create_queue(f"{namespace}/full", max_packages=1)
    large = {"args": [base64.b85encode(random.Random(0).randbytes(70_000)).decode()], **OFTEN}
    running = worker(release(full={"options": {"queue": "full"}, **OFTEN}, large=large, tick=OFTEN))
    for text in ("scheduled task full", "use smaller arguments", "<echo tick>"):
        running.expect(text, 2)
    assert client.get_queue(f"{namespace}/full").stats.ready == 1
    assert running.output.count("<beat>") == 1
    assert {name for name, time in last_runs(lock).items() if time} == {"full", "tick"}


@pytest.mark.parametrize("command", [["beat", "-S"], pytest.param(["worker", "-P", "solo", "--scheduler"], marks=full)])
def test_a_scheduler_that_only_the_command_line_names_is_refused(release, celery, command):
    refused = celery(release(), *command, "shop:OwnStore")
    assert refused.wait() == 1
    assert "set beat_scheduler to 'shop:OwnStore'" in refused.output


@full
def test_the_command_line_may_repeat_the_scheduler(release, celery):
    celery(release(), "beat", "-S", "celery.beat.PersistentScheduler").expect("<beat>")


@full
@pytest.mark.parametrize(
    ("command", "fields"), [("worker", {"arg": [1]}), ("beat", {"schedule": "daily"}), ("beat", {"schedule": None})]
)
def test_an_invalid_entry_is_refused_at_the_start(release, celery, command, fields):
    refused = celery(release(tick=OFTEN, typo=fields), command)
    assert refused.wait() == 1
    assert "the entry 'typo' of beat_schedule is invalid" in refused.output


@full
def test_only_the_first_holder_reads_the_file_of_beat(release, worker, lock, tmp_path):
    path = str(tmp_path / "schedule")
    app = release({"beat_schedule_filename": path}, overdue={}, recent={}, never={}, tick=OFTEN)
    former = beat.PersistentScheduler(app, schedule_filename=path)
    times = {"overdue": app.now() - timedelta(days=2), "recent": app.now() - timedelta(hours=1)}
    for name, time in times.items():
        former.schedule[name] = former.schedule[name].next(time)
    created = former.schedule["never"].last_run_at
    former.close()
    first = worker(app)
    first.expect("<echo overdue>")
    stop(first)
    sent = last_runs(lock)
    assert (sent["recent"], sent["never"]) == (times["recent"], None)
    assert sent["overdue"] > created == last_runs(lock, "counts_from")["never"]
    second = worker(app)
    second.expect("<beat>")
    until(lambda: last_runs(lock)["tick"] != sent["tick"])
    assert last_runs(lock)["overdue"] == sent["overdue"]


@full
def test_a_holder_keeps_the_entries_that_it_lacks(release, worker, lock):
    new = worker(release(added=OFTEN, daily={}))
    new.expect("<echo added>")
    stop(new)
    sent, created = last_runs(lock)["added"], last_runs(lock, "counts_from")["daily"]
    worker(release(tick=OFTEN)).expect("<echo tick>")
    assert sent and last_runs(lock)["added"] == sent
    assert (last_runs(lock)["daily"], last_runs(lock, "counts_from")["daily"]) == (None, created)


@full
def test_a_journal_above_the_size_of_a_checkpoint_is_compressed(release, worker, lock, client):
    running = worker(release(**{f"report for customer {number}": {} for number in range(1200)}, tick=OFTEN))
    running.expect("<echo tick>")
    client.drain_worker(client.list_workers(lock().queue)[0].session)
    running.expect("<beat>", 2)
    assert len(json.loads(zlib.decompress(lock().checkpoint))["last_runs"]) == 1201


@full
def test_the_holder_keeps_the_lock_through_a_leader_change(release, worker, cluster):
    running = worker(release({"broker_url": f"wharf://{cluster.addr}"}, tick=OFTEN))
    running.expect("<echo tick>")
    cluster.kill(cluster.leader())
    running.expect("<echo tick>", running.output.count("<echo tick>") + 10)
    assert running.output.count("<beat>") == 1 and "Message Error" not in running.output


@full
def test_the_token_of_the_guide_suffices(new_app, worker, stack):
    secure = stack.enter_context(Cluster(secure=True))
    permissions = "--allow=submit,work,manage,read-payload:shop/*", "--allow=publish,subscribe:shop.>"
    token = secure.run("token", "create", "shop", *permissions)
    url = f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}&schedules=shop"
    running = worker(new_app(broker_url=url, beat_schedule={"tick": {"task": "echo", "args": [1], **OFTEN}}))
    running.expect("<echo 1>", 2)
    assert "ERROR" not in running.output


@pytest.fixture
def stored_by_0_5(client, node, namespace, tasks, stack):
    """Creates an entry's schedule as SDK 0.5 did."""
    client.create_queue(tasks)

    def create(key, application="shop"):
        labels = {"task.app": f"celery:{application}", "task.declaration": f"digest-{application}", "celery.entry": key}
        call = {"kind": "echo", "content_type": "application/vnd.wharf.celery+json", "labels": labels}
        name = f"{namespace}/task.celery.{key}"
        client.create_schedule(name, tasks, {"args": [f"old {key}"]}, cron="0 0 29 2 *", **call)
        return name

    yield create
    for each in client.list_schedules(f"{namespace}/"):
        client.delete_schedule(each.name)


@full
def test_it_takes_over_from_0_5(release, worker, stored_by_0_5, lock, client, namespace):
    daily, paused, foreign = stored_by_0_5("daily"), stored_by_0_5("paused"), stored_by_0_5("tick", "other")
    client.pause_schedule(paused)
    client.trigger_schedule(daily)
    last_time = client.get_schedule(daily).last_time
    running = worker(release(daily={}, paused=OFTEN, tick=OFTEN))
    running.expect("<echo tick>")
    running.expect(f"wharf schedule resume {paused}")
    assert last_runs(lock)["daily"] == last_time
    assert {each.name for each in client.list_schedules(f"{namespace}/")} == {paused, foreign}
    assert "<echo paused>" not in running.output and last_runs(lock)["paused"] is None
    client.resume_schedule(paused)
    running.expect("<echo paused>")
    assert [each.name for each in client.list_schedules(f"{namespace}/")] == [foreign]
