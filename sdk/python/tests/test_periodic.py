"""Periodic tasks through deployments. Calling `reconcile` shows what a worker leaves alone, without waiting."""

import uuid
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

import wharf
from support import SOON, until
from wharf.testing import Cluster

OLD, NEW = "0 9 29 2 *", "0 10 29 2 *"


@pytest.fixture
def space(client):
    yield (space := f"n{uuid.uuid4().hex}/")
    for schedule in client.list_schedules(space):
        client.delete_schedule(schedule.name)


@pytest.fixture
def release(node, space):
    def define(app_name=None, queue="q", **crons):
        app = wharf.App(node.addr, name=app_name)
        for name, cron in {"plain": None, **crons}.items():
            app.task(queue=space + queue, name=name, cron=cron)(lambda: None)
        return app.worker(name=uuid.uuid4().hex)

    return define


@pytest.fixture
def start(client, space, stack):
    """Runs a worker, and returns the function that stops it. It ends before `space` is cleaned up."""

    def run(worker):
        def connected():
            return worker._settings.name in [each.worker for each in client.list_workers()]

        running = stack.enter_context(ExitStack())
        running.callback(until, lambda: not connected())
        running.enter_context(worker.background())
        until(connected)
        return running.close

    return run


@pytest.fixture
def reconciled(client, space):
    def reconcile(worker):
        worker._schedules.reconcile(client)
        return {each.kind: (each.cron, each.paused) for each in client.list_schedules(space)}

    return reconcile


def test_a_worker_creates_the_schedule_with_the_options_of_the_task(node, client, space):
    app = wharf.App(node.addr)
    app.task(queue=space + "q", name="daily digest", cron=OLD, tz="Europe/Berlin", max_attempts=1)(lambda n=3: n)
    with app.worker().background():
        [schedule] = until(lambda: client.list_schedules(space))
        package = client.trigger_schedule(schedule.name).wait(SOON)
    assert (schedule.cron, schedule.tz, package.max_attempts, package.result()) == (OLD, "Europe/Berlin", 1, 3)


def test_a_deployment_and_its_rollback(release, start, reconciled, client, space):
    old, new = release(changed=OLD, removed=OLD, paused=OLD), release(changed=NEW, added=NEW)
    stop_old = start(old)
    reconciled(old)
    for name in ("changed", "paused"):
        client.pause_schedule(f"{space}task.{name}")
    before = {"changed": (OLD, True), "removed": (OLD, False), "paused": (OLD, True)}
    stop_new = start(new)
    assert reconciled(new) == reconciled(old) == {**before, "added": (NEW, False)}
    stop_old()
    assert reconciled(new) == {"changed": (NEW, True), "added": (NEW, False), "paused": (OLD, True)}
    stop_new()
    start(old)
    assert reconciled(old) == before


def test_only_its_application_removes_a_schedule(release, start, reconciled, client, space):
    stop = start(worker := release(digest=OLD))
    client.create_schedule(f"{space}task.manual", space + "q", kind="manual", cron=OLD)
    reconciled(worker)
    stop()
    for other in (release("another"), release(queue="other"), release(digest=OLD)):
        assert reconciled(other).keys() == {"digest", "manual"}
    assert reconciled(release()).keys() == {"manual"}


@pytest.mark.full
def test_a_task_moves_to_another_queue(release, start, reconciled, client, space, caplog):
    stop = start(old := release("shop", digest=OLD))
    reconciled(old)
    stop()
    stranded = client.trigger_schedule(name := f"{space}task.digest")
    start(stranger := release("another", "third", digest=NEW))
    assert reconciled(stranger) == {"digest": (OLD, False)}
    until(lambda: f"cannot create schedule {name}" in caplog.text)
    start(new := release("shop", "other", digest=OLD))
    reconciled(new)
    assert (client.get_schedule(name).queue, stranded.wait(SOON).state) == (space + "other", "CANCELLED")


@pytest.mark.full
def test_a_move_survives_an_outage(release, start, reconciled, client, space, monkeypatch):
    stop = start(old := release("shop", digest=OLD))
    reconciled(old)
    stop()
    stranded = client.trigger_schedule(f"{space}task.digest")
    with monkeypatch.context() as patch:
        patch.setattr(wharf.Client, "cancel", cancel := Mock(side_effect=wharf.Unavailable("no leader")))
        start(new := release("shop", "other", digest=OLD))
        until(lambda: cancel.called)
    reconciled(new)
    assert stranded.get().state == "CANCELLED"


def test_a_worker_without_periodic_tasks_does_not_repeat_a_denied_call(release):
    worker, denied = release(), Mock(side_effect=wharf.PermissionDenied("needs read"))
    for _ in range(2):
        worker._schedules.reconcile(Mock(list_schedules=denied))
    assert denied.call_count == 1


def test_a_mistake_stops_the_new_worker_while_the_old_one_runs(release, start, reconciled):
    start(old := release(digest=OLD))
    reconciled(old)
    with pytest.raises(wharf.UsageError, match=r"task\.digest is invalid"):
        release(digest="0 25 * * *").run(handle_signals=False)
    assert reconciled(old) == {"digest": (OLD, False)}


def test_a_periodic_task_takes_no_arguments():
    with pytest.raises(wharf.UsageError, match="need defaults"):
        wharf.App().task(every=60)(lambda n: n).app.worker()


@pytest.mark.full
@pytest.mark.parametrize("allow", ["work:mail", "work,manage:mail", "work,manage:mail manage:task.*"])
def test_permissions(caplog, allow):
    with Cluster(secure=True) as cluster, caplog.at_level("INFO", "wharf"):
        cluster.run("queue", "create", "mail")
        token = cluster.run("token", "create", "app", *(f"--allow={each}" for each in allow.split()))
        app = wharf.App(cluster.addr, ca=cluster.ca, token=token)
        task = app.task(queue="mail", name="t", cron=OLD)(lambda: None)
        with task.app.worker().background():
            until(lambda: f"{'created' if 'task' in allow else 'cannot update'} schedule task.t" in caplog.text)


def test_the_process_of_the_tasks_keeps_no_channel_for_the_schedules(release, start, client, space, monkeypatch):
    users, begin = set(), wharf._transport.nodes.Nodes.start
    monkeypatch.setattr(wharf._transport.nodes.Nodes, "start", lambda *args: users.add(args[0]) or begin(*args))
    start(release(digest=OLD))
    until(lambda: client.list_schedules(space))
    assert [nodes for nodes in users if not nodes._closed] == [client._context.nodes]
