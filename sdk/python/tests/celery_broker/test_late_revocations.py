"""A task that is sent after its revocation is cancelled in the cluster, so that no restart lets it run."""

import random
import signal
from contextlib import suppress
from functools import partial

import pytest

from support import SOON, until
from wharf import proto
from wharf.celery import _countdowns
from wharf.celery._broker import Broker
from wharf.errors import PermissionDenied, Unavailable

full = pytest.mark.full
STAMP = {"stamped_headers": ["order"], "order": "a"}
POOLS = ["solo", *(pytest.param(pool, marks=full) for pool in ("prefork", "threads", "gevent"))]


def revoke(app, by, id, reply=True):
    commands = {"id": ("revoke", {"task_id": id}), "stamp": ("revoke_by_stamped_headers", {"headers": {"order": "a"}})}
    assert bool(app.control.broadcast(*commands[by], reply=reply, limit=1, timeout=SOON)) == reply


def scheduled(client, tasks):
    return {package.id for package in client.list_packages(tasks, states=["SCHEDULED"])}


@pytest.mark.parametrize("pool", POOLS, indirect=True)
@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_countdown_that_follows_its_revocation_is_cancelled(app, worker, client, tasks, pool, by):
    running = worker(app, pool=pool)
    until(lambda: app.control.ping(limit=1))
    revoke(app, by, "größe")
    app.send_task("echo", [1], task_id="kept", countdown=3600, stamped_headers=["order"], order="b")
    app.send_task("echo", [2], task_id="größe", countdown=3600, **STAMP)
    running.expect("<revoked größe>")
    assert scheduled(client, tasks) == {"kept"}


@full
def test_a_worker_applies_the_revocations_of_its_state_file(app, worker, client, tasks, tmp_path):
    first = worker(app, "--statedb", str(tmp_path / "state"))
    revoke(app, "id", "late")
    first.process.terminate()
    first.wait()
    app.send_task("echo", [1], task_id="late", countdown=3600)
    worker(app, "--statedb", str(tmp_path / "state")).expect("<revoked late>")
    assert not scheduled(client, tasks)


@full
@pytest.mark.parametrize("through", ["mingle", "add_consumer"])
def test_the_first_worker_of_a_queue_cancels_its_earlier_countdowns(app, worker, celery, through):
    running = worker(app)
    revoke(app, "id", ["late", "swept"])
    app.send_task("echo", [1], task_id="late", countdown=3600, queue="other")
    app.send_task("echo", [2], task_id="swept", countdown=3600)
    running.expect("<revoked swept>")
    if through == "mingle":
        running = celery(app, "worker", "-P", "solo", "-Q", "other")
    else:
        app.control.add_consumer("other")
    running.expect("<revoked late>")


@pytest.mark.parametrize("pool", POOLS, indirect=True)
@pytest.mark.parametrize(("by", "acks_late"), [("id", False), pytest.param("stamp", True, marks=full)])
def test_a_revocation_during_a_shutdown_lasts(new_app, worker, client, namespace, tasks, tmp_path, pool, by, acks_late):
    app, gate = new_app(task_acks_late=acks_late, result_backend=f"file://{tmp_path}"), tmp_path / "gate"
    running = worker(app, "-l", "DEBUG", pool=pool)
    result = app.send_task("gated_retry", [str(gate)], **STAMP)
    running.expect("<start")
    running.process.terminate()
    running.expect("<Warm stop>" if pool == "solo" else "Stopping Pool")
    revoke(app, by, result.id, reply=False)
    app.send_task("echo", [1], task_id=result.id, countdown=3600, **STAMP)
    gate.touch()
    assert running.wait() == 0
    assert "<start sent" in running.output
    assert not scheduled(client, tasks)
    assert [queue.name for queue in client.list_queues(prefix=namespace)] == [tasks]
    worker(app).expect(f"<revoked {result.id}>", 2)
    assert result.state == "REVOKED"


@full
def test_a_revocation_does_not_wait_for_the_end_of_a_shutdown(app, worker, client, tasks, tmp_path):
    running = worker(app, "-l", "DEBUG", pool="prefork", concurrency=2)
    app.send_task("gated", [str(tmp_path / "never"), 1])
    result = (app.signature("gated", [str(tmp_path / "gate"), 2]) | app.signature("echo")).delay()
    running.expect("<start", 2)
    running.process.send_signal(signal.SIGTERM)
    running.expect("Stopping Pool")
    result.revoke()
    (tmp_path / "gate").touch()
    until(lambda: [each.id for each in client.list_packages(tasks, states=["CANCELLED"])] == [result.id])


@full
def test_a_shutdown_needs_no_further_queue(new_app, worker, node, client, namespace, tasks, tmp_path):
    node.run("quota", "set", f"{namespace}/*", "--queues", "2")
    app = new_app(result_backend=f"file://{tmp_path}", control_queue_expires=3600)
    running = worker(app, pool="threads")
    result = app.send_task("gated_retry", [str(tmp_path / "gate")])
    running.expect("<start")
    running.process.terminate()
    until(lambda: any(queue.stats.workers for queue in client.list_queues(prefix=f"{namespace}/shutdown")))
    result.revoke()
    (tmp_path / "gate").touch()
    assert running.wait() == 0
    assert not scheduled(client, tasks)


@full
def test_a_sweep_that_hangs_does_not_prevent_the_exit(new_app, worker, tmp_path):
    app = new_app(broker_transport_options={"timeout": 3})
    running = worker(app, pool="threads")
    revoke(app, "id", "late")
    app.send_task("gate_downloads", [str(tmp_path / "never")]).get(SOON)
    app.send_task("echo", [1], task_id="late", countdown=3600)
    running.expect("<download>")
    running.process.terminate()
    assert running.wait() == 0
    assert "may still run" in running.output


@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_retry_that_is_reported_before_its_task_ends_stays_revoked(new_app, worker, client, tasks, tmp_path, by):
    app = new_app(result_backend=f"file://{tmp_path}")
    running = worker(app, pool="threads")
    result = app.send_task("gated_retry", [str(tmp_path), str(tmp_path / "end")], **STAMP)
    running.expect("<start sent")
    revoke(app, by, result.id)
    running.expect(f"<revoked {result.id}>")
    (tmp_path / "end").touch()
    client.wait(tasks, result.id, timeout=SOON)
    assert result.state == "REVOKED"


def test_an_unreadable_queue_does_not_stop_the_sweep(app, client, tasks, monkeypatch):
    def read(broker, request, *args):
        if request == proto.GetQueueRequest(name="secret"):
            raise PermissionDenied("secret")
        return original(broker, request, *args)

    original = Broker.read
    monkeypatch.setattr("celery.worker.state.revoked", {app.send_task("echo", countdown=3600).id})
    monkeypatch.setattr(Broker, "read", read)
    with app.connection() as connection, pytest.raises(PermissionDenied):
        _countdowns.Sweeper().sweep(connection.connection.broker, ["secret", tasks])
    assert not scheduled(client, tasks)


@pytest.mark.parametrize("seed", range(3))
def test_sweeps_cancel_exactly_the_revoked_countdowns(app, client, tasks, monkeypatch, seed):
    """Sends, revocations that the worker reads late, and outages happen between any two reads of a sweep."""
    rng, sweeper = random.Random(seed), _countdowns.Sweeper()
    sent, revoked, unread, remembered = [], set(), [], set()

    def send():
        sent.append(app.send_task("echo", task_id=str(len(sent)), countdown=3600, ignore_result=True).id)

    def broadcast():
        revoked.add(id := str(len(sent) + rng.randrange(3)))
        unread.append((id, read(broker, proto.GetQueueRequest(name=tasks), proto.GetQueueResponse).revision))

    def receive():
        for id, revision in unread:
            remembered.add(id)
            sweeper.rewind(revision)
        unread.clear()

    def interleaved(*args):
        for action in rng.choices([send, broadcast, receive], [4, 1, 1], k=rng.randrange(3)):
            action()
        if rng.random() < 0.1:
            raise Unavailable("outage")
        return read(*args)

    monkeypatch.setattr("celery.worker.state.revoked", remembered)
    monkeypatch.setattr(_countdowns, "FIRST_PAGE_SIZE", 2)
    with app.connection() as connection:
        broker, read = connection.connection.broker, Broker.read
        sweep = partial(sweeper.sweep, broker, [f"{tasks}-deleted", tasks])
        for action in (send, broadcast, receive):
            action()
        with monkeypatch.context() as patch:
            patch.setattr(Broker, "read", interleaved)
            for _ in range(12):
                with suppress(Unavailable):
                    sweep()
        receive()
        sweep()
    assert revoked & set(sent)
    assert scheduled(client, tasks) == set(sent) - revoked
