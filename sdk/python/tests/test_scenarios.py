"""Failures that concern Python's processes, GIL and gRPC library. tests/conformance has those of every client."""

import asyncio
import os
import signal

import pytest

import wharf
from proxies import ONE_MEGABIT, ErrorPages, Tunnel
from support import SOON, STALL, children_of, until
from wharf import NewPackage, proto

GATED = """
    import os, time, wharf

    worker = wharf.Worker(max_silence=float(os.environ.get("MAX_SILENCE", 300)))

    @worker.handler(os.environ["QUEUE"])
    def handle(package):
        print("started", package.id)
        while not os.path.exists(os.environ["GATE"]):
            time.sleep(0.02)
        return os.getpid()

    worker.run()
"""

BUSY = """
    import ctypes, os, wharf

    worker = wharf.Worker(max_silence=float(os.environ.get("MAX_SILENCE", 300)))

    def blocking(package):
        print("started", package.id)
        ctypes.PyDLL(None).sleep(package.json())  # PyDLL keeps the GIL during the call.

    async def on_the_loop(package):
        blocking(package)

    worker.handler(os.environ["QUEUE"])(globals()[os.environ["HANDLER"]])
    worker.run()
"""


def test_a_pending_call_survives_the_leader(cluster):
    async def main():
        client = wharf.AsyncClient(cluster.addr)
        await client.create_queue("jobs")
        calling = asyncio.create_task(client.call("jobs", timeout=SOON))
        while not await client.list_packages("jobs"):
            await asyncio.sleep(0.01)
        cluster.kill(cluster.leader())
        worker = wharf.Worker(cluster.addr)
        worker.handler("jobs")(lambda _: "ok")
        with worker.background():
            assert await calling == "ok"
        assert len(await client.list_packages("jobs")) == 1

    asyncio.run(main())


@pytest.mark.parametrize("handler", ["blocking", pytest.param("on_the_loop", marks=pytest.mark.full)])
@pytest.mark.parametrize(
    ("seconds", "lease"), [(2 * STALL, 1.5 * STALL), pytest.param(70, None, marks=pytest.mark.full)]
)
def test_a_handler_that_holds_the_gil_runs_once(node, client, new_queue, program, handler, seconds, lease):
    queue = new_queue(lease=lease)
    handles = client.submit_many([NewPackage(queue, 0), NewPackage(queue, seconds, id="busy"), NewPackage(queue, 0)])
    busy = program(BUSY, node.addr, QUEUE=queue, HANDLER=handler)
    busy.expect("started busy")
    idle = program(BUSY, node.addr, QUEUE=queue, HANDLER=handler)
    client.seal_queue(queue)
    assert (busy.wait(seconds + SOON), idle.wait()) == (0, 0)
    assert (busy.output + idle.output).count("started") == 3
    assert [(package.attempts, package.last_failure) for package in (h.get() for h in handles)] == [(1, None)] * 3


@pytest.mark.full
def test_a_worker_that_exceeds_max_silence_loses_its_package(node, client, queue, program, tmp_path):
    submitted = client.submit(queue, 3600)
    program(BUSY, node.addr, QUEUE=queue, HANDLER="blocking", MAX_SILENCE=1).expect("started")
    successor = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    assert submitted.result(SOON) == successor.process.pid


def test_sigterm_finishes_the_running_package_and_releases_the_rest(node, client, queue, program, tmp_path):
    running, waiting = client.submit(queue), client.submit(queue)
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "gate")
    worker.expect("started")
    for pid in (worker.process.pid, *children_of(worker.process.pid)):  # as systemd does
        os.kill(pid, signal.SIGTERM)
    until(lambda: waiting.get().state == "READY", "the release")
    (tmp_path / "gate").touch()
    assert worker.wait() == 0
    assert (running.get().state, waiting.get().state, waiting.get().attempts) == ("COMPLETED", "READY", 0)
    assert client.list_workers(queue) == []


def test_a_second_signal_releases_the_running_package(node, client, queue, program, tmp_path):
    running = client.submit(queue)
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "never")
    worker.expect("started")
    worker.process.terminate()
    until(lambda: client.list_workers(queue)[0].status == "DRAINING")
    # Signals in quick succession count as one.
    until(lambda: running.get().state == "READY" or worker.process.terminate(), "the release")
    assert worker.wait() == 0
    assert (running.get().state, running.get().attempts) == ("READY", 0)


def test_the_worker_stops_if_its_connection_process_dies(node, client, queue, program, tmp_path):
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    client.call(queue)
    [connection] = children_of(worker.process.pid)
    os.kill(connection, signal.SIGKILL)
    assert worker.wait() == 1
    assert "connection process exited" in worker.output


@pytest.mark.timeout(300)
@pytest.mark.full
def test_probes_do_not_mistake_a_slow_link_for_a_dead_node(node, client, new_queue, stack):
    size = 4 << 20
    queue, runs = new_queue(max_payload=size, max_result=size), []
    links = [stack.enter_context(Tunnel(node.addr, ONE_MEGABIT)).addr for _ in range(2)]
    worker = wharf.Worker(links, follow_leader=False)
    worker.handler(queue)(lambda package: runs.append(package.id) or package.payload)
    with worker.background():
        package = client.submit(queue, bytes(size)).wait(240)
    assert (len(package.result()), package.attempts, len(runs)) == (size, 1, 1)


def test_proxy_errors_are_retried():
    response = proto.SubmitResponse(results=[{"id": "a"}])
    with ErrorPages([429, 502, 503, 504], response) as proxy:
        assert wharf.Client(proxy.addr).submit("jobs").id == "a"
        assert proxy.statuses == []


def test_a_permanent_proxy_error_is_not_retried():
    with ErrorPages([404], proto.SubmitResponse()) as proxy, pytest.raises(wharf.Error, match="HTTP 404"):
        wharf.Client(proxy.addr).submit("jobs")


def test_a_call_that_is_not_idempotent_is_not_repeated():
    with ErrorPages([504], proto.PurgePackagesResponse()) as proxy, pytest.raises(wharf.Unavailable) as caught:
        wharf.Client(proxy.addr).purge("jobs")
    assert caught.value.outcome_unknown
