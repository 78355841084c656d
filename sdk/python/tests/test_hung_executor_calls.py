"""Async handlers that leave a call running in the event loop's default executor."""

import asyncio
import functools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import wharf
from support import HOUR, SOON, time_out, until

MORE_THAN_AN_EXECUTOR_RUNS = 33


def statuses(client, queue):
    return {(each.status, each.max_in_flight) for each in client.list_workers(queue)}


def blocking_decorator(function):
    return functools.wraps(function)(lambda **arguments: function(**arguments))


@pytest.mark.parametrize("decorate", [lambda function: function, blocking_decorator], ids=["async", "decorated"])
@pytest.mark.usefixtures("manual_timeouts")
def test_a_cancelled_handler_keeps_its_slot_until_its_threads_return(node, client, queue, stack, decorate):
    app, gates = wharf.App(node.addr), {name: threading.Event() for name in "ab"}

    @app.task(queue=queue, name="task", timeout=HOUR)
    @decorate
    async def task(name: str) -> None:
        def hang():
            time_out(package)
            gates[name].wait()

        package = wharf.current_delivery()
        if name == "a":
            await asyncio.gather(*(asyncio.to_thread(hang) for _ in range(MORE_THAN_AN_EXECUTOR_RUNS)))
        elif name == "b":
            await asyncio.get_running_loop().run_in_executor(None, hang)
        else:
            await asyncio.to_thread(int)

    def submit(name):
        return client.submit(queue, {"name": name}, kind="task", max_attempts=1)

    worker = app.worker(concurrency=2)
    stack.enter_context(worker.background())
    for gate in gates.values():
        stack.callback(gate.set)
    assert submit("a").wait(SOON).state == "DEAD"
    assert submit("good").wait(SOON).state == "COMPLETED"
    until(lambda: statuses(client, queue) == {("ATTACHED", 1)}, "a credit of 1")

    assert submit("b").wait(SOON).state == "DEAD"
    waiting = submit("good")
    until(lambda: statuses(client, queue) == {("STUCK", 0)}, "a stuck worker")
    assert waiting.get().state == "READY"

    gates["a"].set()
    assert waiting.wait(SOON).state == "COMPLETED"
    until(lambda: statuses(client, queue) == {("ATTACHED", 1)}, "a credit of 1")

    worker.stop()
    until(lambda: not statuses(client, queue), "the drain, which does not wait for the other thread")


@pytest.mark.usefixtures("manual_timeouts")
def test_the_call_of_a_handler_that_has_returned_holds_no_slot(node, client, queue, stack):
    worker, gate = wharf.Worker(node.addr, concurrency=1), threading.Event()

    @worker.handler(queue, timeout=HOUR)
    async def handle(package):
        if package.id == "returns":
            asyncio.get_running_loop().run_in_executor(None, gate.wait)
        elif package.id == "times-out":
            time_out(package)
            await asyncio.Event().wait()

    stack.enter_context(worker.background())
    stack.callback(gate.set)
    for id, state in [("returns", "COMPLETED"), ("times-out", "DEAD"), ("next", "COMPLETED")]:
        assert client.submit(queue, id=id, max_attempts=1).wait(SOON).state == state


def test_a_worker_that_stops_releases_the_package_without_waiting_for_the_thread(node, client, queue, stack, caplog):
    worker, started, gate = wharf.Worker(node.addr), threading.Event(), threading.Event()

    @worker.handler(queue)
    async def handle(package):
        await asyncio.to_thread(lambda: (started.set(), gate.wait()))

    stack.enter_context(worker.background())
    stack.callback(gate.set)
    job = client.submit(queue)
    assert started.wait(SOON)
    worker.stop(drain=False)
    until(lambda: job.get().state == "READY", "the release")
    assert "ignored its cancellation" not in caplog.text


def test_run_async_keeps_the_executor_of_the_application(node, client, queue):
    worker, names = wharf.Worker(node.addr), []

    @worker.handler(queue)
    async def handle(package):
        names.append(await asyncio.to_thread(lambda: threading.current_thread().name))
        worker.stop()

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "application"))
        await worker.run_async()

    client.submit(queue)
    asyncio.run(main())
    assert names == ["application_0"]
