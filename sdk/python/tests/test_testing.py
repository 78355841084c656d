"""The helpers for applications' tests."""

import asyncio
import functools
import os
import subprocess
import sys

import pytest

import wharf
from wharf.testing import run_handler, run_task_async

APPLICATION_TESTS = """
import asyncio, functools, os, pytest, wharf

QUEUE = os.environ["QUEUE"]
implicit, explicit, asynchronous = wharf.Client(), wharf.Client(os.environ["WHARF_ADDR"]), wharf.AsyncClient()
implicit.get_queue(QUEUE)
cached = functools.cache(wharf.Client)
app = wharf.App(os.environ["WHARF_ADDR"])
task = app.task(queue=QUEUE)(lambda: 1)

@pytest.mark.parametrize("round", [1, 2])
def test_redirected(wharf_client, round):
    job = task.delay()
    for client in (implicit, explicit, cached()):
        client.submit(QUEUE)
    asyncio.run(asynchronous.submit(QUEUE))
    assert wharf_client.get_queue(QUEUE).stats.ready == 5
    if round == 1:
        with app.worker().background():
            assert job.result(40) == 1

def test_without_the_fixture():
    implicit.submit(QUEUE, id="deliberate")
"""


def test_the_fixture_keeps_clients_and_workers_from_the_real_cluster(node, client, queue, tmp_path):
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS)
    env = {**os.environ, "WHARF_ADDR": node.addr, "QUEUE": queue}
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, check=True)
    assert [package.id for package in client.list_packages(queue)] == ["deliberate"]


def test_the_fixture_leaves_clients_of_other_clusters_alone(wharf_client, client, queue):
    assert client.get_queue(queue).name == queue
    assert wharf_client.list_queues() == []


def test_run_handler():
    def handler(package):
        package.save_checkpoint(int(package.checkpoint) + 1)
        package.add_child("next", package.json(), group="g", delay=5, after=["x"])
        return package.attempt, package.labels, package.inputs[0].result()

    outcome = run_handler(handler, {"n": 1}, attempt=2, checkpoint=7, labels={"a": "b"}, inputs={"x": 3})
    assert (outcome.result, outcome.checkpoints) == ([2, {"a": "b"}, 3], [b"8"])
    assert [(child.queue, child.json(), child.group) for child in outcome.children] == [("next", {"n": 1}, "g")]
    with pytest.raises(wharf.LeaseLost):
        run_handler(handler, checkpoint=7, cancelled=True)


def test_an_async_task_under_a_blocking_decorator_runs_on_the_current_loop():
    async def main():
        @wharf.App().task
        @lambda function: functools.wraps(function)(lambda: function())
        async def uses_my_loop() -> bool:
            return asyncio.get_running_loop() is loop

        loop = asyncio.get_running_loop()
        return await run_task_async(uses_my_loop)

    assert asyncio.run(main()) is True


def test_async_handlers_and_tasks():
    @wharf.App().task
    async def save(n: int) -> int:
        await wharf.current_delivery().save_checkpoint(n)
        return n

    assert run_handler(save.handle, {"n": 1}).checkpoints == [b"1"]
    assert asyncio.run(run_task_async(save, 2)) == 2
    with pytest.raises(wharf.UsageError, match="no task is running"):
        asyncio.run(save(3))
