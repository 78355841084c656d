"""The durations and logs that each pool and each kind of ending report to the history."""

import asyncio
import logging
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import pytest

import wharf
from support import HOUR, SOON, job_runs, time_out

NOT_CAPTURED = 2
log = logging.Logger("reports")
log.addHandler(logging.StreamHandler(sys.stderr))


@pytest.fixture
def queue(new_queue):
    return new_queue(history_details=True, max_attempts=1)


@pytest.fixture
def work(node, queue, stack):
    def start(handler, timeout=None, **options):
        worker = wharf.Worker(node.addr, **options)
        worker.handler(queue, timeout=timeout)(handler)
        stack.enter_context(worker.background())

    return start


@pytest.fixture
def runs(client, queue):
    return partial(job_runs, client, queue)


def messages(runs):
    return [run.log.splitlines() for run in runs]


def test_the_setting(client, queue):
    assert client.get_queue(queue).settings["history_details"] is True
    assert client.update_queue(queue, history_details=False).settings["history_details"] is False


def test_child_tasks_and_threads_belong_to_their_job(client, queue, work, runs):
    started, both = [], asyncio.Event()

    async def child(id):
        print("task", id)

    async def handle(package):
        started.append(package.id)
        if len(started) == 2:
            both.set()
        await both.wait()
        await asyncio.create_task(child(package.id))
        await asyncio.to_thread(log.info, "thread %s", package.id)

    work(handle, concurrency=2)
    for id in "ab":
        client.submit(queue, id=id)
    for id in "ab":
        assert messages(runs(id)) == [[f"task {id}", f"thread {id}"]]


def test_a_later_job_gets_no_lines_of_an_earlier_one(client, queue, work, runs, stack):
    contexts, shared = [], stack.enter_context(ThreadPoolExecutor(1))

    def handle(package):
        for context in contexts:
            context.run(log.info, "late")
        contexts.append(copy_context())
        shared.submit(log.info, "unattributed").result()
        log.info(package.id)

    work(handle)
    for id in "ab":
        client.submit(queue, id=id)
    assert [messages(runs(id)) for id in "ab"] == [[["a"]], [["b"]]]


def test_steps_branches_and_undos_belong_to_their_run(client, queue, work, runs):
    def handle(package):
        log.info("top")
        package.undo("undo", log.info, "undo")
        package.first(lambda: package.step("step", log.info, "step"))
        package.sleep("nap", 0.01)
        raise wharf.RollBack("on purpose")

    work(handle)
    client.submit(queue, id="a")
    assert messages(runs("a")) == [["top", "step"], ["top"], ["top", "undo"]]


def test_a_pause_and_a_continuation(client, queue, work, runs):
    deliveries = []

    def handle(package):
        deliveries.append(package)
        log.info("run %d", len(deliveries))
        if len(deliveries) == 1:
            raise wharf.PauseGroup(0.01)
        if len(deliveries) == 2:
            package.continue_as("again")

    work(handle)
    client.submit(queue, id="a", group="g")
    assert messages(runs("a")) == [["run 1"], ["run 2"], ["run 3"]]


@pytest.mark.parametrize("ending", ["completion", "continuation"])
def test_a_rejected_outcome_fails_with_its_report(client, queue, work, runs, ending):
    client.update_queue(queue, max_result=10, max_payload=10)

    def handle(package):
        log.info("too large")
        return "x" * 100 if ending == "completion" else package.continue_as("x" * 100)

    work(handle)
    assert client.submit(queue, id="a").wait(SOON).state == "DEAD"
    assert messages(runs("a")) == [["too large"]]


def test_the_workers_report_of_a_failure_does_not_displace_the_lines(client, queue, work, runs, monkeypatch):
    monkeypatch.setattr(logging.getLogger("wharf"), "handlers", log.handlers)
    work(lambda _: print("own") or 1 / 0)
    client.submit(queue, id="a")
    assert messages(runs("a")) == [["own"]]


@pytest.mark.usefixtures("manual_timeouts")
def test_a_timeout_reports_the_lines_so_far(client, queue, work, runs, stack):
    release = threading.Event()

    def handle(package):
        log.info("stuck")
        time_out(package)
        release.wait()

    work(handle, timeout=HOUR)
    stack.callback(release.set)
    assert client.submit(queue, id="a").wait(SOON).last_failure.code == "timeout"
    assert messages(runs("a")) == [["stuck"]]


def test_a_batch_reports_its_duration_and_no_log(node, client, queue, runs):
    worker = wharf.Worker(node.addr)

    @worker.batch_handler(queue, size=2, wait=3600)
    def handle(packages):
        log.info("shared")
        return [None, ValueError("odd")]

    client.submit_many(wharf.NewPackage(queue, id=id) for id in "ab")
    with worker.background():
        [completed], [failed] = runs("a"), runs("b")
    assert completed.attempt.run_duration == failed.attempt.run_duration
    assert completed.log_omission == failed.log_omission == NOT_CAPTURED


POOL = """
    import contextvars, logging, os, signal, support, time, wharf

    logging.basicConfig(level="INFO", format="%(message)s")
    worker, contexts = wharf.Worker(pool="process"), []

    @worker.handler(os.environ["QUEUE"], timeout=3600)
    def handle(package):
        for context in contexts:
            context.run(logging.info, "late")
        contexts.append(contextvars.copy_context())
        logging.info(package.id)
        if package.id == "forks":
            if not (pid := os.fork()):
                logging.info("in the fork")
                os._exit(0)
            os.waitpid(pid, 0)
        if package.id == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if package.id == "hangs":
            support.time_out(package)
            time.sleep(3600)

    if __name__ == "__main__":
        support.obey_time_out()
        worker.run()
"""


@pytest.mark.usefixtures("manual_timeouts")
def test_a_pool_process_keeps_its_log_through_a_crash_or_timeout(node, client, queue, program, runs):
    program(POOL, node.addr, QUEUE=queue)
    for id, state in {"plain": "COMPLETED", "forks": "COMPLETED", "killed": "DEAD", "hangs": "DEAD"}.items():
        assert client.submit(queue, id=id).wait(SOON).state == state
        assert messages(runs(id)) == [[id]]


ASYNC_TASKS = """
    import asyncio, os, support, wharf

    worker, background = wharf.Worker(pool=os.environ["POOL"]), []

    async def say(line, seconds=0):
        print(line)
        await asyncio.sleep(seconds)

    @worker.handler(os.environ["QUEUE"], timeout=3600)
    async def handle(package):
        a, b = asyncio.create_task(say("a")), asyncio.create_task(say("b"))
        await a
        await b
        if package.id == "hangs":
            async with asyncio.TaskGroup() as group:
                group.create_task(say("stuck", 3600))
                await asyncio.sleep(0)
                support.time_out(package)
                try:
                    await asyncio.Event().wait()
                finally:
                    await asyncio.sleep(0.5)  # The group cancels its task only after this.
        background.append(asyncio.create_task(say("background", 3600)))
        await asyncio.sleep(0)
        print("end")

    if __name__ == "__main__":
        support.obey_time_out()
        worker.run()
"""


@pytest.mark.parametrize("pool", ["thread", "process"])
@pytest.mark.usefixtures("manual_timeouts")
def test_a_log_has_the_tasks_that_end_with_the_attempt(node, client, queue, program, runs, pool):
    program(ASYNC_TASKS, node.addr, QUEUE=queue, POOL=pool)
    assert client.submit(queue, id="returns").wait(SOON).state == "COMPLETED"
    assert client.submit(queue, id="hangs").wait(SOON).last_failure.code == "timeout"
    assert messages(runs("returns") + runs("hangs")) == [["a", "b", "end"], ["a", "b", "stuck"]]


TASKS = """
import logging, os, wharf
app, log = wharf.App(), logging.getLogger(__name__)

@app.task(queue=os.environ["QUEUE"])
async def greet() -> None:
    log.debug("hidden")
    log.info("hello")
"""


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_the_worker_command_captures_info_by_default(node, client, queue, program, runs, tmp_path, pool):
    (tmp_path / "jobs.py").write_text(TASKS)
    command = [sys.executable, "-m", "wharf", "worker", "jobs:app", "--pool", pool]
    source = f"import os; os.chdir({os.fspath(tmp_path)!r}); os.execv({sys.executable!r}, {command})"
    program(source, node.addr, QUEUE=queue)
    client.submit(queue, kind="jobs.greet", id="a")
    [[line]] = messages(runs("a"))
    assert line.endswith(" INFO jobs: hello")
