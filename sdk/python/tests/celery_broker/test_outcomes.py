"""A package's state matches its task's, also when a process dies or the task is revoked."""

import os
import signal

import pytest
from celery import Task
from celery.exceptions import TaskRevokedError

import wharf
from support import SOON, children_of, until

full = pytest.mark.full


@full
@pytest.mark.parametrize(("pool", "whole_host"), [("prefork", False), ("threads", False), ("prefork", True)])
def test_only_started_tasks_become_suspects(app, worker, node, client, tasks, tmp_path, pool, whole_host):
    ids = [app.send_task("gated", [str(tmp_path / "never"), number]).id for number in range(8)]
    killed = worker(app, "-l", "INFO", pool=pool, concurrency=2)
    killed.expect("] received", 8)
    killed.expect("<start", 2)
    if whole_host:
        os.killpg(killed.process.pid, signal.SIGSTOP)
        for child in children_of(killed.process.pid):
            os.kill(child, signal.SIGKILL)
    killed.close()
    until(lambda: client.get_queue(tasks).stats.ready == 8)
    with wharf.Consumer(tasks, node.addr, prefetch=8):  # It gets one suspect at a time.
        until(lambda: all(client.get(tasks, id).state == "LEASED" for id in ids[2:]))
        if not whole_host:  # Otherwise the cluster may not have heard of the starts yet.
            assert [client.get(tasks, id).state for id in ids[:2]] == ["LEASED", "READY"]


@pytest.mark.parametrize("protocol", [2, pytest.param(1, marks=full)])
def test_a_revoked_task_never_reaches_its_own_strategy(new_app, worker, protocol):
    app = new_app(task_protocol=protocol)
    revoked = app.send_task("own_strategy", countdown=3600)
    revoked.revoke()
    kept = app.send_task("own_strategy")
    running = worker(app)
    running.expect(f"<strategy {kept.id}>")
    assert running.output.count("<strategy") == 1
    with pytest.raises(TaskRevokedError):
        revoked.get(SOON)


@full
def test_a_task_is_revoked_while_it_waits_for_a_thread(app, worker, client, tasks, tmp_path):
    running = worker(app, "-l", "INFO", pool="threads")
    app.send_task("gated", [str(tmp_path / "gate"), 1])
    revoked = app.send_task("echo", [2])
    running.expect("] received", 2)
    assert app.control.revoke(revoked.id, reply=True, limit=1, timeout=SOON)
    (tmp_path / "gate").touch()
    assert client.wait(tasks, revoked.id, timeout=SOON).state == "CANCELLED"
    assert "<echo 2>" not in running.output


@full
@pytest.mark.skipif(not hasattr(Task, "retry_on_worker_lost"), reason="needs Celery 5.7")
def test_a_task_that_is_retried_after_a_crash_is_not_dead(app, worker, client, tasks):
    worker(app, pool="prefork")
    result = app.send_task("crash_once")
    assert result.get(SOON) == "retried"
    assert client.wait(tasks, result.id, timeout=SOON).state == "COMPLETED"


@full
def test_a_task_that_crashes_after_its_success_is_not_dead(new_app, worker, client, tasks, tmp_path):
    app = new_app(result_backend=f"file://{tmp_path}")
    worker(app, pool="prefork")
    result = app.send_task("crash_afterwards")
    assert (client.wait(tasks, result.id, timeout=SOON).state, result.state) == ("COMPLETED", "SUCCESS")
