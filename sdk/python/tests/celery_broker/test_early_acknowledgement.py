"""Without `acks_late`, a task keeps its lease until it ends, and still runs at most once."""

import signal
import time

import pytest

from support import SOON, STALL, until
from wharf import proto

full = pytest.mark.full
POOLS = ["prefork", *(pytest.param(each, marks=full) for each in ("solo", "threads", "gevent"))]


@pytest.fixture
def app(new_app):
    return new_app(task_acks_late=False)


@pytest.fixture
def disturbed(new_app, tmp_path):
    """An application whose worker has a fault in the first record of a start, until the file `answer` exists."""
    return lambda fault: new_app(task_acks_late=False, shop_start_fault=[fault, str(tmp_path / "answer")])


def end_lease(client, tasks, result):
    held = proto.Held(queue=tasks, id=result.id, fence=client.get(tasks, result.id).fence)
    client.rpc(proto.ReleasePackageRequest(held=held), proto.ReleasePackageResponse)


def outcome(client, tasks, result):
    package = client.wait(tasks, result.id, timeout=SOON)
    return package.state, package.last_failure and package.last_failure.code


@full
@pytest.mark.parametrize("pool", POOLS, indirect=True)
def test_a_lost_worker_leaves_its_started_task_dead_and_returns_the_others(app, worker, client, tasks, tmp_path, pool):
    started, prefetched = app.send_task("gated", [str(tmp_path / "gate"), 1]), app.send_task("echo", [2])
    lost = worker(app, pool=pool)
    lost.expect("<start 1>")
    assert client.get(tasks, started.id).state == "LEASED"
    until(lambda: client.steps(tasks, started.id) and client.get_queue(tasks).stats.leased == 2)
    lost.close()
    (tmp_path / "gate").touch()
    second = worker(app, name="second@test")
    assert outcome(client, tasks, started) == ("DEAD", "WorkerLostError")
    assert prefetched.get(SOON) == 2
    assert "<start" not in second.output
    client.retry(tasks, started.id)
    assert started.get(SOON) == 1


@full
def test_a_lost_task_runs_again_after_a_redrive(app, worker, node, client, tasks, tmp_path):
    client.create_queue(tasks, dead_letter_queue=client.create_queue(f"{tasks}.dead").name)
    result = app.send_task("gated", [str(tmp_path / "gate"), 1])
    lost = worker(app)
    lost.expect("<start 1>")
    lost.close()
    (tmp_path / "gate").touch()
    worker(app, name="second@test")
    until(lambda: client.get_queue(f"{tasks}.dead").stats.ready)
    node.run("queue", "redrive", f"{tasks}.dead")
    assert result.get(SOON) == 1


@pytest.mark.parametrize("pool", POOLS, indirect=True)
def test_a_task_that_ends_by_itself_is_completed(app, worker, client, tasks, pool):
    worker(app, pool=pool)
    for name, *args in (("echo", 1), ("divide", 1, 0), ("flaky",), ("requeue",), ("lose_subtask",)):
        assert outcome(client, tasks, app.send_task(name, args)) == ("COMPLETED", None), name


@full
def test_a_task_whose_process_is_killed(app, worker, client, tasks, tmp_path):
    running, never = worker(app, pool="prefork"), str(tmp_path / "never")
    assert outcome(client, tasks, app.send_task("crash")) == ("DEAD", "WorkerLostError")
    assert outcome(client, tasks, app.send_task("gated", [never, 1], time_limit=STALL)) == ("DEAD", "TimeLimitExceeded")
    assert outcome(client, tasks, app.send_task("crash_once")) == ("COMPLETED", None)
    assert running.output.count("<start 1>") == 1


@full
@pytest.mark.parametrize("pool", ["gevent"], indirect=True)
def test_a_greenlet_that_exceeds_its_time_limit(app, worker, client, tasks, tmp_path, pool):
    worker(app, pool=pool)
    result = app.send_task("gated", [str(tmp_path / "never"), 1], time_limit=0.5)
    assert outcome(client, tasks, result) == ("DEAD", "TimeLimitExceeded")


@full
@pytest.mark.parametrize("pool", ["prefork", "gevent"], indirect=True)
@pytest.mark.parametrize(("how", "state"), [("revoke", "CANCELLED"), ("cold shutdown", "DEAD")])
def test_a_task_that_celery_stops(new_app, worker, client, tasks, tmp_path, pool, how, state):
    app = new_app(task_acks_late=False, result_backend=f"file://{tmp_path}")
    running = worker(app, pool=pool, concurrency=2)
    result = app.send_task("gated", [str(tmp_path / "never"), 1])
    running.expect("<start 1>")
    until(lambda: (app.control.inspect(limit=1).active() or {}).get("w@test"))
    if how == "revoke":
        result.revoke(terminate=True)
    else:
        running.process.send_signal(signal.SIGQUIT)
    assert client.wait(tasks, result.id, timeout=SOON).state == state


@pytest.mark.parametrize("pool", POOLS, indirect=True)
@pytest.mark.parametrize(
    ("fault", "loses_lease"),
    [("stored", False), pytest.param("dropped", True, marks=full), pytest.param("stored", True, marks=full)],
)
def test_a_task_runs_once_if_its_record_has_no_answer(
    disturbed, worker, client, tasks, tmp_path, pool, fault, loses_lease
):
    running = worker(app := disturbed(fault), pool=pool)
    result = app.send_task("echo", [1])
    running.expect("<recording>")
    if loses_lease:
        end_lease(client, tasks, result)
    assert "<echo 1>" not in running.output
    (tmp_path / "answer").touch()
    assert outcome(client, tasks, result) == ("COMPLETED", None)
    assert running.output.count("<echo 1>") == 1


@full
@pytest.mark.parametrize("pool", POOLS, indirect=True)
def test_a_warm_shutdown_during_the_record_loses_no_task(disturbed, app, worker, client, tasks, tmp_path, pool):
    first = worker(disturbed("stored"), pool=pool)
    result = app.send_task("echo", [1])
    first.expect("<recording>")
    first.process.terminate()
    first.expect("<Warm stop>")
    (tmp_path / "answer").touch()
    assert first.wait() == 0
    second = worker(app, name="second@test")
    assert outcome(client, tasks, result) == ("COMPLETED", None)
    assert (first.output + second.output).count("<echo 1>") == 1


@full
@pytest.mark.parametrize("pool", ["gevent"], indirect=True)
def test_a_time_limit_does_not_include_the_wait_for_the_record(disturbed, worker, client, tasks, tmp_path, pool):
    running = worker(app := disturbed("stored"), pool=pool)
    result = app.send_task("echo", [1], time_limit=STALL)
    running.expect("<recording>")
    time.sleep(STALL + 0.2)  # Nothing shows that the limit has passed.
    (tmp_path / "answer").touch()
    assert outcome(client, tasks, result) == ("COMPLETED", None)
    assert running.output.count("<echo 1>") == 1


@full
def test_a_task_whose_record_is_refused_is_completed_first(disturbed, worker, client, tasks, tmp_path):
    running = worker(app := disturbed("refused"), pool="prefork")
    result = app.send_task("gated", [str(tmp_path / "gate"), 1])
    running.expect("<start 1>")
    assert client.get(tasks, result.id).state == "COMPLETED"
    (tmp_path / "gate").touch()
    assert result.get(SOON) == 1
    assert outcome(client, tasks, app.send_task("echo", [2])) == ("COMPLETED", None)


@full
@pytest.mark.parametrize("pool", ["solo", "threads", "gevent"], indirect=True)
def test_a_task_that_raises_a_base_exception_is_completed(app, worker, client, tasks, pool):
    worker(app, pool=pool)
    timeouts = [("own_timeout", None), ("own_timeout", SOON)] if pool == "gevent" else []
    for name, limit in [("interrupt", None), ("exit", None), *timeouts]:
        assert outcome(client, tasks, app.send_task(name, time_limit=limit)) == ("COMPLETED", None), (name, limit)


@full
def test_a_base_exception_in_a_pool_process_is_completed(app, worker, client, tasks):
    worker(app, pool="prefork")
    for name in ("interrupt", "exit"):
        assert outcome(client, tasks, app.send_task(name)) == ("COMPLETED", None), name
