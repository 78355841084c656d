"""Celery together with Wharf's queue settings, quotas and operator commands."""

import pytest
from celery.exceptions import TaskRevokedError
from kombu import Connection, Queue

from support import SOON, STALL, until
from wharf.celery import Refused

full = pytest.mark.full


@full
def test_an_operator_runs_a_countdown_now(new_app, worker, node, tasks):
    app = new_app(timezone="Asia/Tokyo")
    result = app.send_task("echo", [1], countdown=3600)
    node.run("retry", tasks, result.id, "--now")
    worker(app)
    assert result.get(SOON) == 1


@full
@pytest.mark.parametrize(("pool", "late"), [("prefork", True), ("prefork", False), ("solo", True), ("threads", False)])
def test_waiting_for_the_pool_does_not_count_against_max_run(new_app, worker, client, tasks, pool, late):
    client.create_queue(tasks, max_run=STALL, max_attempts=1)
    app = new_app(task_acks_late=late)
    app.send_task("hold_gil", [STALL + 2])
    failing, *others = [app.send_task("divide", [1, n]) for n in range(3)]
    worker(app, pool=pool)
    assert [client.wait(tasks, each.id, timeout=SOON).state for each in others] == ["COMPLETED"] * 2
    assert isinstance(failing.get(SOON, propagate=False), ZeroDivisionError)


@full
def test_a_task_that_keeps_killing_its_process_becomes_dead(new_app, worker, client, tasks):
    client.create_queue(tasks, max_attempts=2)
    app = new_app(task_reject_on_worker_lost=True)
    worker(app, pool="prefork")
    package = client.wait(tasks, app.send_task("crash").id, timeout=SOON)
    assert (package.state, package.attempts, package.last_failure.code) == ("DEAD", 2, "WorkerLostError")


@full
def test_a_backlog_drains_at_its_limits(app, worker, node, client, namespace, tasks):
    client.create_queue(tasks, max_packages=8)
    node.run("quota", "set", f"{namespace}/*", "--packages", "8")
    client.pause_queue(tasks)
    later = [app.send_task("echo", [n], countdown=3600) for n in range(6)]
    results = [app.send_task("flaky"), (app.signature("echo", [2]) | app.signature("echo")).delay()]
    with pytest.raises(Refused):
        app.send_task("echo", [1])
    worker(app, pool="prefork")
    assert app.control.ping(timeout=SOON, limit=1)
    client.resume_queue(tasks)
    assert [result.get(SOON) for result in results] == [2, 2]
    later[0].revoke()
    with pytest.raises(TaskRevokedError):
        later[0].get(SOON)


@full
def test_a_running_task_waits_for_space(new_app, worker, node, client, namespace):
    app = new_app(task_ignore_result=True)
    node.run("quota", "set", f"{namespace}/next", "--ceiling", "1")
    for number in range(12):
        (app.signature("echo", [number]) | app.signature("echo", queue="next")).delay()
    worker(app).expect("waiting for space")
    node.run("quota", "set", f"{namespace}/next", "--ceiling", "1MiB")
    until(lambda: client.get_queue(f"{namespace}/next").stats.ready == 12)


@full
def test_workers_start_and_tasks_are_cancelled_while_broadcasts_are_refused(app, celery, client, namespace, tasks):
    client.create_queue(strict := f"{namespace}/strict", max_payload=1)
    client.create_route(strict, queue=strict, glob=f"{namespace}.celery:pidbox")
    result = app.send_task("echo", [1], countdown=3600)
    celery(app, "worker", "-P", "solo").expect("<ready>")
    with pytest.raises(Refused):
        result.revoke()
    assert client.get(tasks, result.id).state == "CANCELLED"


@full
def test_a_revocation_is_reported_in_a_queue_with_allowed_kinds(app, worker, node, tasks):
    node.run("queue", "create", tasks, "--allow-kind", "echo")
    result = app.send_task("echo", [1], countdown=3600)
    result.revoke()
    worker(app)
    with pytest.raises(TaskRevokedError):
        result.get(SOON)


def test_all_tasks_of_a_sealed_queue_can_be_revoked(app, client, tasks, caplog):
    ids = [app.send_task("echo", [n], countdown=3600).id for n in range(2)]
    client.seal_queue(tasks)
    app.control.revoke(ids)
    assert [client.get(tasks, id).state for id in ids] == ["CANCELLED"] * 2
    assert "REVOKED" in caplog.text


def test_a_revocation_keeps_dead_letters(app, url, client, namespace, tasks):
    client.create_queue(dead := f"{namespace}/dead")
    client.create_queue(tasks, dead_letter_queue=dead)
    result = app.send_task("echo", [1])
    with Connection(url) as connection:
        connection.default_channel.basic_get("celery").reject()
    result.revoke()
    assert [(package.kind, package.state) for package in client.list_packages(dead)] == [("echo", "READY")]


@pytest.mark.parametrize("name", ["q", "q" * 200], ids=["short", "long"])
@pytest.mark.parametrize("order", [1, -1])
def test_dead_letters_stay_out_of_a_declared_queue(url, client, namespace, name, order):
    with Connection(url) as connection:
        limited, other = queues = [Queue(name, max_length=1)(connection), Queue(f"{name}.dead")(connection)]
        for queue in queues[::order]:
            queue.declare()
        connection.Producer().publish("failed", routing_key=name)
        limited.get().reject()
        dead = client.get_queue(f"{namespace}/{name}").settings["dead_letter_queue"]
        until(lambda: client.get_queue(dead).stats.ready == 1)
        assert other.get() is None


def test_rejected_messages_do_not_count_against_max_length(url, client, namespace):
    with Connection(url) as connection:
        queue, producer = Queue("q", max_length=1)(connection.default_channel), connection.Producer()
        for number in range(2):
            queue.declare()
            producer.publish(number, routing_key="q")
            with pytest.raises(Refused, match="QUEUE_FULL"):
                producer.publish(number, routing_key="q")
            queue.get().reject()
    until(lambda: client.get_queue(f"{namespace}/q.dead").stats.ready == 2)
