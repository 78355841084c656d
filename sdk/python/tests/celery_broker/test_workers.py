"""Real Celery workers."""

import os
import re
import signal
from collections import Counter
from pathlib import Path

import pytest
from celery import chord, group
from celery.exceptions import TaskRevokedError

import wharf
from support import SOON, STALL, children_of, until
from wharf.celery import Refused
from wharf.testing import Cluster

from .redis_server import redis_server

full = pytest.mark.full
POOLS = ["prefork", "solo", "threads", "gevent"]


def inspect(app, workers=1):
    return app.control.inspect(timeout=SOON, limit=workers)


def control_queues(client, namespace):
    return client.list_queues(f"{namespace}/w_test") + client.list_routes(f"{namespace}/w_test")


@pytest.mark.parametrize("pool", [POOLS[0], *(pytest.param(pool, marks=full) for pool in POOLS[1:])], indirect=True)
def test_tasks_control_and_warm_shutdown(app, worker, client, namespace, tasks, tmp_path, pool):
    running = worker(app, pool=pool)
    assert (app.signature("divide", [8, 2]) | app.signature("divide", [2])).delay().get(SOON) == 2
    assert group(app.signature("echo", [n]) for n in range(9)).delay().get(SOON) == list(range(9))
    assert app.send_task("flaky").get(SOON) == 2
    assert app.send_task("requeue_once").get(SOON) == "redelivered"
    until(app.send_task("echo", ["polled"]).successful)
    until(group(app.signature("echo", [n]) for n in range(3)).delay().successful)
    assert client.get_queue(tasks).stats.dead == 0

    failed = client.wait(tasks, app.send_task("divide", [1, 0]).id, timeout=SOON)
    assert (failed.state, failed.attempts, failed.last_failure.code) == ("DEAD", 1, "ZeroDivisionError")
    assert "return a / b" in failed.last_failure.message
    app.send_task("unknown")
    running.expect("no task named 'unknown'; snoozing")
    assert until(app.control.purge) == 1
    with pytest.raises(TaskRevokedError, match="expired"):
        app.send_task("echo", ["late"], countdown=3600, expires=0.01).get(SOON)

    later = app.send_task("echo", ["later"], countdown=3600)
    assert [entry["request"]["args"] for entry in inspect(app).scheduled()["w@test"]] == [["later"]]
    assert inspect(app).query_task(later.id)["w@test"][later.id][0] == "scheduled"

    assert control_queues(client, namespace)
    last = app.send_task("gated", [str(tmp_path / "gate"), 1])
    running.expect("<start 1>")
    running.process.terminate()
    running.expect("Warm shutdown")
    (tmp_path / "gate").touch()
    assert running.wait() == 0
    assert client.get(tasks, last.id).state == "COMPLETED"
    assert not control_queues(client, namespace) and not client.list_workers(tasks)


@pytest.mark.parametrize("late", [True, pytest.param(False, marks=full)])
def test_a_warm_shutdown_acknowledges_a_task_that_the_child_had_not_yet_accepted(new_app, worker, client, tasks, late):
    app = new_app(task_acks_late=late)
    running = worker(app, "-l", "DEBUG", pool="prefork")
    client.wait(tasks, app.send_task("echo", [0]).id, timeout=SOON)
    until(lambda: not inspect(app).active()["w@test"])
    (child,) = inspect(app).stats()["w@test"]["pool"]["processes"]
    os.kill(child, signal.SIGSTOP)
    sent, prefetched = (app.send_task("echo", [n]) for n in (1, 2))
    # The event loop takes one message per turn, so by now it has written the first task to the child's pipe.
    until(lambda: len(inspect(app).reserved()["w@test"]) == 2)
    running.process.terminate()
    running.expect("Stopping Pool")
    os.kill(child, signal.SIGCONT)
    assert running.wait() == 0
    assert re.findall(r"<echo (\d)>", running.output) == ["0", "1"]
    assert [client.get(tasks, result.id).state for result in (sent, prefetched)] == ["COMPLETED", "READY"]


@pytest.mark.parametrize("pool", [POOLS[0], pytest.param("gevent", marks=full)], indirect=True)
@pytest.mark.parametrize("how", ["drain", pytest.param("SIGTERM", marks=full)])
def test_a_warm_shutdown_waits_only_for_running_tasks(app, worker, client, tasks, tmp_path, pool, how):
    unacknowledged = app.send_task("collect")
    running = worker(app, "-l", "INFO", pool=pool)
    started = app.send_task("gated", [str(tmp_path / "gate"), 1])
    prefetched = [app.send_task("echo", [n]) for n in range(2 if pool == "prefork" else 0)]  # gevent would block.
    running.expect("<start 1>")
    running.expect("] received", 1 + len(prefetched))
    if how == "drain":
        client.drain_worker(client.list_workers(tasks)[0].session)
    else:
        running.process.terminate()
    running.expect("<Warm stop>")
    (tmp_path / "gate").touch()
    assert running.wait() == 0
    assert client.get(tasks, started.id).state == "COMPLETED"
    assert {client.get(tasks, each.id).state for each in (unacknowledged, *prefetched)} == {"READY"}
    assert running.output.count("<Warm stop>") == 1 and "<echo" not in running.output


@full
def test_a_worker_without_queues_is_not_drained(app, worker, client, tasks):
    """Its session ends by draining itself."""
    running = worker(app)
    app.control.cancel_consumer("celery", reply=True, limit=1, timeout=SOON)
    until(lambda: not client.list_workers(tasks))
    app.control.add_consumer("celery", reply=True, limit=1, timeout=SOON)
    assert app.send_task("echo", [1]).get(SOON) == 1
    assert "drained" not in running.output


@full
@pytest.mark.parametrize("pool", ["gevent"], indirect=True)
def test_a_greenlet_has_a_reply_queue_only_for_its_own_subtasks(app, worker, client, namespace, pool):
    worker(app, pool=pool, concurrency=2)
    assert app.send_task("echo", [1]).get(SOON) == 1
    before = {queue.name for queue in client.list_queues(f"{namespace}/")}
    assert (app.signature("echo", [2]) | app.signature("echo")).delay().get(SOON) == 2
    assert app.send_task("flaky").get(SOON) == 2
    assert {queue.name for queue in client.list_queues(f"{namespace}/")} == before
    assert [app.send_task("wait_for_subtask", [as_chain]).get(SOON) for as_chain in (False, True)] == [1, 1]


def test_a_revocation_needs_no_running_worker(app, worker, client, tasks):
    by_id = app.send_task("echo", [1], countdown=3600)
    by_stamp = app.send_task("echo", [2], stamped_headers=["order"], order=["a", "b"])
    kept = app.send_task("echo", [3], stamped_headers=["order"], order="c")
    by_id.revoke()
    app.control.revoke_by_stamped_headers({"order": "b"})
    running = worker(app)
    assert kept.get(SOON) == 3
    for result in (by_id, by_stamp):
        assert client.get(tasks, result.id).state == "CANCELLED"
        running.expect(f"<revoked {result.id}>")
        with pytest.raises(TaskRevokedError):
            result.get(SOON)
    assert running.output.count("<echo") == 1


@full
def test_a_prefetched_task_stays_revoked_after_a_crash(app, worker, client, namespace, tasks, tmp_path):
    first = worker(app)
    interrupted = app.send_task("gated", [str(tmp_path / "gate"), 1])
    revoked = app.send_task("echo", [2])
    until(lambda: client.get_queue(tasks).stats.leased == 2)
    revoked.revoke()
    first.close()
    (tmp_path / "gate").touch()
    second = worker(app, name="other@test")
    assert interrupted.get(SOON) == 1
    assert client.wait(tasks, revoked.id, timeout=SOON).state == "CANCELLED"
    assert "<echo 2>" not in first.output + second.output
    until(lambda: not control_queues(client, namespace))


@full
def test_a_new_worker_mingles(app, celery, worker):
    first = worker(app, "-l", "INFO")
    celery(app, "worker", "-P", "solo", "-n", "new@test")
    first.expect("sync with new@test")


@full
def test_a_solo_task_outlives_its_lease(app, worker, client, tasks):
    client.create_queue(tasks, lease=1.5 * STALL)
    workers = [worker(app, name=f"w{n}@test") for n in range(2)]
    package = client.wait(tasks, app.send_task("hold_gil", [2 * STALL]).id, timeout=SOON)
    assert (package.state, package.attempts) == ("COMPLETED", 1)
    assert sum(each.output.count("<hold>") for each in workers) == 1
    app.send_task("echo", [1], countdown=3600)
    assert sorted(map(len, inspect(app, 2).scheduled().values())) == [0, 1]


@full
def test_children_are_replaced_while_the_worker_sends_events(app, worker, client, tasks, tmp_path):
    running = worker(app, "-E", "--max-tasks-per-child=2", pool="prefork", concurrency=2)
    assert group(app.signature("echo", [n]) for n in range(8)).delay().get(SOON) == list(range(8))
    never = str(tmp_path / "never")
    for result, code in (
        (app.send_task("crash"), "WorkerLostError"),
        (app.send_task("gated", [never, 1], time_limit=1), "TimeLimitExceeded"),
    ):
        assert client.wait(tasks, result.id, timeout=SOON).last_failure.code == code
    terminated = app.send_task("gated", [never, 2])
    running.expect("<start 2>")
    terminated.revoke(terminate=True)
    assert client.wait(tasks, terminated.id, timeout=SOON).state == "CANCELLED"


@full
def test_queues_change_while_a_task_runs(app, worker, client, namespace, tasks, tmp_path):
    running = worker(app, pool="prefork", concurrency=2)
    held = app.send_task("gated", [str(tmp_path / "gate"), 1])
    running.expect("<start 1>")
    app.control.add_consumer("other:queue", reply=True, limit=1, timeout=SOON)
    app.control.cancel_consumer("celery", reply=True, limit=1, timeout=SOON)
    until(lambda: not client.list_workers(tasks))
    ignored = app.send_task("echo", [2])
    assert app.send_task("echo", [3], queue="other:queue").get(SOON) == 3
    (tmp_path / "gate").touch()
    assert client.wait(tasks, held.id, timeout=SOON).state == "COMPLETED"
    assert client.get(tasks, ignored.id).state == "READY"
    client.drain_worker(client.list_workers(client.list_queues(f"{namespace}/other")[0].name)[0].session)
    assert running.wait() == 0


@full
def test_a_worker_recovers_its_control_queue_and_connection_process(app, worker, client, namespace):
    running = worker(app, pool="prefork")
    queue, *routes = control_queues(client, namespace)
    for route in routes:
        client.delete_route(route.name)
    client.delete_queue(queue.name, force=True)
    until(lambda: len(control_queues(client, namespace)) == 1 + len(routes))
    assert inspect(app).ping() == {"w@test": {"ok": "pong"}}
    (helper,) = (
        pid for pid in children_of(running.process.pid) if "_consumer" in Path(f"/proc/{pid}/cmdline").read_text()
    )
    os.kill(helper, signal.SIGKILL)
    assert app.send_task("echo", [1]).get(SOON) == 1
    assert inspect(app).ping() == {"w@test": {"ok": "pong"}}


@full
def test_a_cold_shutdown_returns_the_tasks(app, worker, client, tasks, tmp_path):
    running = worker(app, pool="prefork")
    for number in range(3):
        app.send_task("gated", [str(tmp_path / "never"), number])
    running.expect("<start 0>")
    running.process.send_signal(signal.SIGQUIT)
    running.wait()
    until(lambda: client.get_queue(tasks).stats.ready == 3)


@full
@pytest.mark.parametrize("pool", POOLS, indirect=True)
def test_beat_and_events(new_app, celery, worker, tmp_path, pool):
    app = new_app(beat_schedule={"tick": {"task": "echo", "args": [7], "schedule": 0.5}}, task_acks_late=False)
    worker(app, "-E", pool=pool)
    celery(app, "beat", "--schedule", str(tmp_path / "schedule"))
    events = []
    with app.connection() as connection:
        for _ in app.events.Receiver(connection, {"task-succeeded": events.append}).itercapture(timeout=SOON):
            if events:
                break
    assert events[0]["result"] == "7"


@full
def test_embedded_beat_after_the_application_has_used_the_broker(program, node, url, client, namespace, tmp_path):
    source = f"""
        import celery, wharf.celery
        app = celery.Celery(broker={url!r})
        app.conf.beat_schedule = dict(tick=dict(task="tick", schedule=0.2, options=dict(queue="ticks")))
        app.send_task("at_start", queue="ticks")
        print("<sent>")
        app.worker_main(["worker", "-c1", "-Qcelery", "--without-mingle", "-B", "-s", {str(tmp_path / "schedule")!r}])
    """
    running = program(source, node.addr)
    running.expect("<sent>")
    until(lambda: client.get_queue(f"{namespace}/ticks").stats.ready >= 3 or "Bad file" in running.output)
    assert "Bad file" not in running.output


@full
def test_a_token_for_one_prefix(stack, new_app, worker):
    secure = stack.enter_context(Cluster(secure=True))

    def app_with(name, *permissions, **settings):
        token = secure.run("token", "create", name, *(f"--allow={each}" for each in permissions))
        return new_app(broker_url=f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}", **settings), token

    app, token = app_with("shop", "submit,work,manage,read-payload:shop/*", "publish,subscribe:shop.>")
    running = worker(app, "-E", "-l", "INFO", pool="prefork")
    assert app.send_task("echo", [1]).get(SOON) == 1
    later = app.send_task("echo", [2], countdown=3600)
    later.revoke()
    running.expect(f"<revoked {later.id}>")
    assert token not in f"{inspect(app).stats()} {inspect(app).conf()} {inspect(app).report()} {running.output}"
    app_with("web", "submit:shop/*")[0].send_task("echo", [3], ignore_result=True)
    running.expect("<echo 3>")
    with pytest.raises(Refused, match=r"submit.*shop/celery"):
        app_with("other", "submit:other/*")[0].send_task("echo", [4], ignore_result=True)


@full
def test_a_chord_survives_the_loss_of_the_leader_and_a_worker(cluster, stack, new_app, worker, tmp_path):
    redis = stack.enter_context(redis_server())
    client = stack.enter_context(wharf.Client(cluster.addr))
    app = new_app(broker_url=f"wharf://{cluster.addr}", result_backend=f"redis://127.0.0.1:{redis}")
    victim, survivor = (worker(app, pool="prefork", name=f"w{n}@test", concurrency=2) for n in range(2))
    assert "wharf://" in inspect(app, 2).conf()["w0@test"]["broker_url"]

    def starts(*workers):
        return Counter(int(n) for each in workers for n in re.findall(r"<start (\d+)>", each.output))

    gates = [tmp_path / "first", tmp_path / "second"]
    result = chord([app.signature("gated", [str(gates[n // 20]), n]) for n in range(40)], app=app)(
        app.signature("total")
    )
    until(lambda: len(starts(victim, survivor)) == 4)
    cluster.kill(cluster.leader())
    gates[0].touch()  # These tasks are acknowledged during the election, and another one is sent.
    app.send_task("echo", [1], queue="unconsumed", declare=[], ignore_result=True)
    assert client.get_queue("unconsumed").stats.ready == 1
    until(lambda: client.get_queue("celery").stats.completed == 20 and len(starts(victim, survivor)) == 24)
    assert set(starts(victim, survivor).values()) == {1}

    victim.close()
    gates[1].touch()
    assert result.get(SOON) == sum(range(40))
    interrupted = [n for n in starts(victim) if n >= 20]
    assert len(interrupted) == 2
    assert starts(victim, survivor) == Counter([*range(40), *interrupted])
    assert survivor.output.count("<total>") == 1
