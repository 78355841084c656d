"""Programs without Celery call its tasks."""

import pytest
from celery.exceptions import TaskRevokedError

from support import SOON, until

full = pytest.mark.full
CALL = "application/vnd.wharf.celery+json"


@pytest.fixture
def app(new_app, tmp_path):
    return new_app(result_backend=f"file://{tmp_path}")


@pytest.fixture
def call(client, tasks):
    client.create_queue(tasks)
    return lambda task, payload=b"", **options: client.submit(tasks, payload, kind=task, content_type=CALL, **options)


@pytest.mark.parametrize("pool", ["solo", pytest.param("prefork", marks=full)])
def test_a_package_calls_a_task(app, worker, call, pool):
    malformed = [b"{", b"\xff", b"[" * 100_000, [1], {"args": 1}, {"kwargs": []}, {"value": 1}]
    bad = [*(call("echo", payload) for payload in malformed), call(None)]
    worker(app, pool=pool)
    assert app.AsyncResult(call("divide", {"args": [6], "kwargs": {"b": 3}}).id).get(SOON, interval=0.02) == 2
    assert app.AsyncResult(call("flaky").id).get(SOON, interval=0.02) == 2
    assert call("divide", {"args": [1, 0]}).wait(SOON).last_failure.code == "ZeroDivisionError"
    for package in (each.wait(SOON) for each in bad):
        assert package.state == "DEAD"
        assert '{"args": [...], "kwargs": {...}}' in package.last_failure.message


def test_a_call_with_another_content_type_fails_with_the_right_one(app, worker, client, tasks):
    client.create_queue(tasks)
    types = ["", "application/json", "text/plain", "application/octet-stream"]
    packages = [client.submit(tasks, b'{"args": [1]}', kind="echo", content_type=each) for each in types]
    worker(app)
    for package in (each.wait(SOON) for each in packages):
        assert package.state == "DEAD"
        assert CALL in package.last_failure.message


@full
def test_a_call_of_an_unknown_task_fails_in_the_end(new_app, worker, call):
    worker(new_app(shop_max_snoozes=1))
    assert call("unknown").wait(SOON).last_failure.code == "NotRegistered"


@full
def test_a_call_does_not_bypass_accept_content(new_app, worker, call):
    running = worker(new_app(accept_content=["yaml"]))
    assert call("echo", {"args": [1]}).wait(SOON).last_failure.code == "ContentDisallowed"
    assert "<echo" not in running.output


@full
def test_a_call_keeps_the_tasks_ignore_result(new_app, worker, call, tmp_path):
    (results := tmp_path / "results").mkdir()
    worker(new_app(result_backend=f"file://{results}", task_ignore_result=True))
    assert call("echo", {"args": [1]}).wait(SOON).state == "COMPLETED"
    assert not list(results.iterdir())


@pytest.mark.parametrize("others", [0, pytest.param(30, marks=full)])
def test_a_call_can_be_revoked_without_a_worker(app, worker, call, others):
    package, kept = call("echo", {"args": [1]}, delay=3600), call("echo", {"args": [2]}, delay=3600)
    app.control.revoke([package.id, *map(str, range(others))])
    assert (package.get().state, kept.get().state) == ("CANCELLED", "SCHEDULED")
    worker(app)
    with pytest.raises(TaskRevokedError):
        app.AsyncResult(package.id).get(SOON, interval=0.02)


@full
@pytest.mark.parametrize("reverse", [False, True])
def test_a_retry_keeps_the_group_and_priority_of_a_call(new_app, worker, call, client, tasks, tmp_path, reverse):
    package = call("gated_retry", {"args": [str(tmp_path)]}, group="acme", priority=7)
    worker(new_app(broker_transport_options={"reverse_priority": reverse}))
    [retry] = until(lambda: client.list_packages(tasks, labels={"celery.id": package.id}))
    assert (retry.group, retry.priority) == ("acme", 7)


@full
def test_inspect_shows_a_delayed_call(app, worker, call):
    package = call("echo", {"args": [1]}, delay=3600)
    worker(app)
    [found] = app.control.inspect(timeout=SOON, limit=1).query_task(package.id).values()
    assert found[package.id][1]["args"] == [1]
