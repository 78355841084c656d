"""A step that finishes while its worker is cut off keeps its result, if the lease survives."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import wharf
from proxies import Blackhole
from support import SOON, until


@pytest.fixture
def run(node, client, new_queue):
    """Runs one package with a handler, and returns its result."""

    def start(handler):
        queue, worker = new_queue(max_attempts=1), wharf.Worker(node.addr)
        worker.handler(queue)(handler)
        with worker.background():
            return client.call(queue, timeout=SOON)

    return start


def test_a_later_step_waits_for_the_cluster_and_does_not_cancel_a_running_one(run):
    effects = []

    async def handler(package):
        is_cut_off, is_called = asyncio.Event(), asyncio.Event()

        async def charge():
            package._set_cut_off(not package.redeliveries)
            is_cut_off.set()
            await is_called.wait()
            effects.append("charge")
            package._set_cut_off(False)

        async def mail():
            await is_cut_off.wait()
            is_called.set()
            await package.step("mail", effects.append, "mail")

        await asyncio.gather(package.step("charge", charge), mail())
        return package.redeliveries

    assert (run(handler), effects) == (0, ["charge", "mail"])


def test_no_function_starts_while_the_worker_is_cut_off(run):
    def handler(package):
        package._set_cut_off(not package.redeliveries)
        with ThreadPoolExecutor() as pool:
            step = pool.submit(package.step, "mail", lambda: package._cut_off)
            until(lambda: step.done() or package._steps().scheduler.flush)
            package._set_cut_off(False)
            return [step.result(), package.redeliveries]

    assert run(handler) == [False, 0]


def test_a_waiting_step_ends_with_the_lease(client, run):
    ended = threading.Event()

    def handler(package):
        package._set_cut_off(True)
        client.cancel(package.queue, package.id)
        try:
            package.step("mail", pytest.fail)
        except wharf.LeaseLost:
            ended.set()

    with pytest.raises(wharf.PackageCancelled):
        run(handler)
    assert ended.wait(SOON)


@pytest.mark.full
def test_a_finished_step_is_recorded_before_a_cancelled_handler_releases_its_package(wharf_node, wharf_client, stack):
    link, effects, released = stack.enter_context(Blackhole(wharf_node.addr)), [], threading.Event()
    queue = wharf_client.create_queue("jobs", lease=600).name
    worker = wharf.Worker(link.addr, follow_leader=False)

    def charge():
        effects.append("charge")
        wharf_node.run("cluster", "set", "--session-grace=10m")  # The worker still goes by the short one.
        link.cut = not released.is_set()

    @worker.handler(queue)
    async def handler(package):
        step = asyncio.ensure_future(package.step("charge", charge))
        try:
            while not (step.done() or package.cancelled):
                await asyncio.wait([step], timeout=0.05)
        finally:
            step.cancel()
            released.set()

    with worker.background():
        job = wharf_client.submit(queue)
        assert released.wait(SOON)
        link.cut = False
        link.hang_up()
        job.result(SOON)
    assert effects == ["charge"]
