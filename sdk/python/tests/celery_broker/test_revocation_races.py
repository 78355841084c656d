"""Whatever happens between two calls of `revoke`, the task never runs and is reported once."""

import itertools
from functools import partial

import pytest
from celery import chord
from celery.exceptions import TaskRevokedError
from kombu.serialization import registry

from support import SOON, until
from wharf.celery import _revoke
from wharf.celery._broker import Broker
from wharf.celery._message import Outgoing
from wharf.errors import Unavailable
from wharf.testing import Cluster

RETENTIONS = ["", "--keep-finished 0s", "--keep-finished 0s --dedup-window 0s"]


class Killed(BaseException):
    pass


def revoke(app, id):
    """Does not broadcast, so that the workers learn of it only from the packages."""
    with app.connection() as connection:
        _revoke.apply(connection.connection.broker, {"method": "revoke", "arguments": {"task_id": id}})


def revoke_with(app, id, interruption, after):
    """Returns False if there are not that many writes and transfers."""
    calls, was_interrupted = itertools.count(1), []

    def interrupted(original):
        def call(*args):
            response = original(*args)
            if next(calls) == after:
                was_interrupted.append(True)
                interruption()
            return response

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("write", "transfer"):
            patch.setattr(Broker, name, interrupted(getattr(Broker, name)))
        try:
            revoke(app, id)
        except Unavailable:
            revoke(app, id)  # As kombu does.
        except Killed:
            pass
    return bool(was_interrupted)


@pytest.mark.parametrize(("fault", "flags"), [(Killed, ""), (Unavailable, ""), (None, ""), (None, RETENTIONS[1])])
def test_an_interrupted_revocation_is_reported(app, worker, node, client, tasks, fault, flags):
    def deliver():
        client.resume_queue(tasks)
        until(lambda: not list(client.list_packages(tasks, states=["READY", "LEASED"])))
        app.send_task("total", [[]]).get(SOON)  # Celery sends its signal after the acknowledgement.

    def interrupt():
        if fault:
            raise fault("interrupted")
        deliver()

    node.run("queue", "create", tasks, *flags.split())
    running = worker(app)
    for after in itertools.count(1):
        client.pause_queue(tasks)
        result = app.send_task("echo", [after])
        was_interrupted = revoke_with(app, result.id, interrupt, after)
        deliver()
        running.expect("<total>", after if fault else 2 * after - (not was_interrupted))
        assert running.output.count(f"<revoked {result.id}>") == 1, after
        assert not list(client.list_packages(tasks, states=["SCHEDULED"]))
        assert client.get(tasks, result.id).state == "CANCELLED"
        with pytest.raises(TaskRevokedError):
            result.get(SOON)
        if not was_interrupted:
            break
    assert after > 1
    assert "<echo" not in running.output


def test_a_task_and_its_notice_never_wait_together(app, client, tasks):
    """An older worker ignores the signal. It would run the task and then report it as revoked."""

    def check():
        assert len(list(client.list_packages(tasks, states=["SCHEDULED", "READY"]))) == after

    for after in itertools.count(1):
        if not revoke_with(app, app.send_task("echo").id, check, after):
            break
    assert after > 3


def test_a_token_that_cannot_cancel_leaves_no_notice(stack, new_app):
    secure = stack.enter_context(Cluster(secure=True))
    secure.run("queue", "create", "shop/celery")
    token = secure.run("token", "create", "web", "--allow=submit,signal,read-payload:shop/*")
    app = new_app(broker_url=f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}")
    revoke(app, id := app.send_task("echo", ignore_result=True).id)
    assert id in (listed := secure.run("list", "shop/celery", "-o", "json"))
    assert "celery.revoked" not in listed


def test_only_a_token_that_may_not_see_the_queues_gets_a_warning(stack, new_app, caplog):
    revoke(new_app(), "id")
    assert not caplog.text
    secure = stack.enter_context(Cluster(secure=True))
    secure.run("queue", "create", "shop/celery")
    token = secure.run("token", "create", "web", "--allow=read:other/*")
    revoke(new_app(broker_url=f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}"), "id")
    assert "no queue that the token may read" in caplog.text


def test_a_revoked_body_is_cancelled_if_the_backend_polls_for_chords(new_app, worker, client, tasks, tmp_path):
    app = new_app(result_backend=f"file://{tmp_path}")
    running = worker(app, pool="threads", concurrency=2)
    result = chord([app.signature("gated", [str(tmp_path / "gate"), 1])], app.signature("echo", countdown=3600))()
    assert app.control.revoke(result.id, reply=True, limit=1, timeout=SOON)
    (tmp_path / "gate").touch()
    running.expect(f"<revoked {result.id}>")
    assert client.get(tasks, result.id).state == "CANCELLED"


@pytest.mark.parametrize(
    ("task", "by"), [("gated_retry", "id"), ("gated_quiet_retry", "id"), ("gated_replace", "stamp")]
)
def test_a_task_that_a_worker_sends_before_it_reads_the_revocation_is_cancelled(
    new_app, worker, client, tasks, tmp_path, task, by
):
    app = new_app(result_backend=f"file://{tmp_path}")
    running = worker(app)  # A solo worker reads commands only between tasks.
    result = app.send_task(task, [str(tmp_path / "gate")], stamped_headers=["order"], order="a")
    running.expect("<start")
    if by == "id":
        result.revoke()
    else:
        result.revoke_by_stamped_headers({"order": "a"})
    (tmp_path / "gate").touch()
    running.expect(f"<revoked {result.id}>")
    assert not list(client.list_packages(tasks, states=["SCHEDULED"]))
    assert result.state == ("SUCCESS" if task == "gated_quiet_retry" else "REVOKED")  # Celery keeps a success.


def test_a_reminder_skips_a_serializer_that_only_decodes(monkeypatch):
    for name in ("type_to_name", "name_to_type"):
        monkeypatch.setattr(registry, name, dict(getattr(registry, name)))
    registry.register("lenient", None, None, "application/json")
    command = Outgoing('{"method": "revoke", "arguments": {"task_id": "a"}}', 0, "application/json", "utf-8", {}, {})
    assert _revoke.reminder(command).decoded()["arguments"]["revoked"] == ["a"]


def test_a_queue_with_required_labels_gets_one_notice(app, node, client, tasks):
    node.run("queue", "create", tasks, "--require-label", "celery.id")
    result = app.send_task("echo", countdown=3600)
    for _ in range(2):
        result.revoke()
    assert sorted(package.state for package in client.list_packages(tasks)) == ["CANCELLED", "READY"]


@pytest.mark.parametrize("flags", RETENTIONS)
def test_two_clients_leave_one_notice(app, node, client, tasks, flags):
    node.run("queue", "create", tasks, *flags.split())
    for after in itertools.count(1):
        id = app.send_task("echo", countdown=3600).id
        was_interrupted = revoke_with(app, id, partial(app.control.revoke, id), after)
        waiting = client.list_packages(tasks, states=["SCHEDULED", "READY"])
        assert [(each.kind, each.state) for each in waiting] == [("celery.revoked", "READY")] * after
        if not was_interrupted:
            break


def test_a_read_only_queue_does_not_stop_the_other_revocations(stack, new_app, caplog):
    secure = stack.enter_context(Cluster(secure=True))
    secure.run("queue", "create", "shop/a")
    token = secure.run("token", "create", "web", "--allow=submit,read-payload:shop/*", "--allow=manage:shop/b")
    app = new_app(broker_url=f"wharfs://:{token}@{secure.addr}/shop?ca={secure.ca}")
    revoke(app, ids := [app.send_task("echo", queue=queue, ignore_result=True).id for queue in "ab"])
    assert "CANCELLED" in secure.run("get", "shop/b", ids[1])
    assert ids[0] in caplog.text


@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_worker_that_starts_after_the_broadcast_drops_its_task(app, worker, tmp_path, monkeypatch, by):
    def start_worker(broker):
        workers.append(worker(app, "-l", "INFO", pool="threads"))
        workers[0].expect("] received", 2)
        return original(broker)

    app.send_task("gated", [str(tmp_path / "gate"), 1])
    result = app.send_task("echo", [2], task_id="größe", stamped_headers=["order"], order="a")
    workers, original = [], _revoke._queues
    monkeypatch.setattr(_revoke, "_queues", start_worker)
    if by == "id":
        result.revoke()
    else:
        result.revoke_by_stamped_headers({"order": "a"})
    assert app.control.ping(timeout=SOON, limit=1)
    (tmp_path / "gate").touch()
    until(result.ready)
    assert result.state == "REVOKED"
    assert "<echo" not in workers[0].output
