"""A worker of an old release receives a task of a newer one."""

import pytest
from celery.exceptions import NotRegistered, TaskRevokedError

from support import SOON, until

full = pytest.mark.full


@pytest.mark.parametrize(
    "settings", [{}, *(pytest.param(each, marks=full) for each in ({"task_acks_late": False}, {"task_protocol": 1}))]
)
def test_an_unknown_task_waits_for_a_newer_worker(new_app, worker, client, tasks, settings):
    app = new_app(**settings)
    old = worker(new_app(**settings, shop_lacks=["echo"]), name="old@test")
    result = app.send_task("echo", [1])
    until(lambda: client.get(tasks, result.id).state in ("SCHEDULED", "DEAD"))
    assert until(lambda: client.get(tasks, result.id).unrunnable) == "this worker has no task named 'echo'"
    assert app.send_task("divide", [4, 2]).get(SOON) == 2
    worker(app, name="new@test")
    assert result.get(SOON) == 1
    package = client.wait(tasks, result.id, timeout=SOON)
    assert (package.state, package.attempts) == ("COMPLETED", 1)
    assert old.output.count("no task named 'echo'; snoozing") == 1
    assert " lease" not in old.output


def test_a_task_that_no_release_knows_fails_in_the_end(new_app, worker, client, tasks):
    app = new_app(shop_max_snoozes=3)
    running = worker(app)
    result = app.send_task("unknown")
    with pytest.raises(NotRegistered):
        result.get(SOON)
    package = client.wait(tasks, result.id, timeout=SOON)
    assert (package.state, package.attempts, package.last_failure.code) == ("DEAD", 1, "NotRegistered")
    assert "snoozing" in running.output


@full
def test_a_snoozed_task_can_be_revoked(app, new_app, worker):
    old = worker(new_app(shop_lacks=["echo"]), name="old@test")
    result = app.send_task("echo", [1])
    old.expect("snoozing")
    result.revoke()
    new = worker(app, name="new@test")
    with pytest.raises(TaskRevokedError):
        result.get(SOON)
    assert "<echo" not in new.output
