"""What a task prints is the log of its job."""

import re

import pytest

from support import SOON, job_runs, until
from wharf import proto

POOLS = ["prefork", "threads", "gevent"]


@pytest.fixture(autouse=True)
def details(client, tasks):
    client.create_queue(tasks, history_details=True)


def lines(run):
    return re.findall(r"line (\S+) (\w+)$", run.log, re.MULTILINE)


@pytest.mark.parametrize("acks_late", [True, False])
@pytest.mark.parametrize("pool", POOLS)
def test_concurrent_tasks_have_exactly_their_own_lines(new_app, worker, client, tasks, tmp_path, pool, acks_late):
    app, gate = new_app(task_acks_late=acks_late), tmp_path / "gate"
    running = worker(app, "--loglevel=info", pool=pool, concurrency=2)
    results = {id: app.send_task("talk", [str(gate), id == "fails"], task_id=id) for id in ("succeeds", "fails")}
    running.expect("<start", 2)
    gate.touch()
    assert results["succeeds"].get(SOON) == "succeeds"
    for id in results:
        [run] = job_runs(client, tasks, id)
        assert lines(run) == [(id, "printed"), (id, "logged")]
        assert ("raised unexpected: OSError" in run.log) == (id == "fails")
        assert all(line in running.output for line in run.log.splitlines())


@pytest.mark.parametrize("redirect", [True, False])
def test_a_later_task_of_a_solo_worker_gets_no_earlier_lines(new_app, worker, client, tasks, tmp_path, redirect):
    app = new_app(worker_redirect_stdouts=redirect)
    worker(app)
    for id in "ab":
        app.send_task("talk", [str(tmp_path), False], task_id=id)
        assert [lines(run) for run in job_runs(client, tasks, id)] == [[(id, "printed")]]


def test_a_worker_with_a_log_file_can_add_a_handler(new_app, worker, client, tasks, tmp_path):
    app = new_app(shop_job_log=True)
    worker(app, "--loglevel=info", f"--logfile={tmp_path}/log", pool="prefork")
    app.send_task("talk", [str(tmp_path), False], task_id="a")
    assert [lines(run) for run in job_runs(client, tasks, "a")] == [[("a", "printed"), ("a", "logged")]]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_task_gets_what_it_writes_to_the_log_file(app, worker, client, tasks, tmp_path, pool):
    worker(app, "--loglevel=info", f"--logfile={tmp_path}/log", pool=pool)
    app.send_task("talk", [str(tmp_path), False], task_id="a")
    [run] = job_runs(client, tasks, "a")
    assert lines(run) == [("a", "printed"), ("a", "logged")]
    assert all((tmp_path / "log").read_text().count(line) == 1 for line in run.log.splitlines())


def test_a_killed_process_sends_no_log(app, worker, client, tasks):
    worker(app, pool="prefork")
    id = app.send_task("crash").id
    request = proto.GetJobHistoryRequest(queue=tasks, id=id)
    [job] = until(lambda: [job for job in client.rpc(request, proto.GetJobHistoryResponse).jobs if job.runs], "the run")
    assert [run.log_omission for run in job.runs] == [proto.JobRun(log_omission="NOT_CAPTURED").log_omission]
