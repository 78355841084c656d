"""Connections that go silent without closing."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import pytest

import wharf
from proxies import Blackhole
from support import SOON, until
from wharf import NewPackage, proto

pytestmark = pytest.mark.full


@pytest.fixture
def link(node, stack):
    return stack.enter_context(Blackhole(node.addr))


def test_a_worker_reconnects_and_keeps_its_package(client, queue, link):
    worker, runs = wharf.Worker(link.addr, follow_leader=False), []
    worker.handler(queue)(lambda package: runs.append(package.id) or link.silence())
    with worker.background():
        assert runs == [client.submit(queue).wait(SOON).id]


def test_a_consumer_returns_no_package_that_may_have_been_reassigned(node, client, queue, link, stack):
    client.submit_many([NewPackage(queue), NewPackage(queue)])
    consumer = stack.enter_context(wharf.Consumer(queue, link.addr, follow_leader=False, prefetch=2))
    taken = consumer.get(SOON)
    assert taken.is_held()
    link.cut = True
    until(lambda: not taken.is_held(), "the silence")
    assert consumer.get(0) is None
    link.cut = False
    assert consumer.get(SOON)


def test_callers_that_give_up_early_still_leave_a_silent_node(node, queue, link, stack, monkeypatch):
    # A patient caller would find out by itself.
    monkeypatch.setattr("wharf._transport.nodes.Nodes.is_unresponsive", lambda *_: False)
    monkeypatch.setattr("wharf._transport.submit.ATTEMPT_SECONDS", SOON)
    client = stack.enter_context(wharf.Client([link.addr, node.addr], follow_leader=False, timeout=SOON))
    until(lambda: client.submit(queue) and link.connections)
    link.cut = True
    with suppress(wharf.DeadlineExceeded):
        client.submit(queue, timeout=1)
    client.submit(queue)


def test_a_large_result_is_sent_again(client, queue, link):
    worker, large = wharf.Worker(link.addr, follow_leader=False), bytes(300_000)
    worker.handler(queue)(lambda _: large)
    with worker.background():
        client.call(queue)
        link.silent.add(link.connections[-1])
        assert client.call(queue, timeout=SOON) == large


def test_a_watch_and_a_bulk_submit_reconnect(queue, link):
    with wharf.Client(link.addr, follow_leader=False) as client:
        client.submit_many([NewPackage(queue)])
        with client.watch(queue) as events:
            link.silence()
            [submitted] = client.submit_many([NewPackage(queue)])
            assert events.next(SOON).package.id == submitted.id


def test_a_worker_leaves_a_silent_stream_on_a_live_connection(stack):
    hellos = []

    def work(requests, _):
        hellos.append(next(requests))
        yield proto.WorkResponse(welcome={"epoch": len(hellos)}).SerializeToString()
        next((each for each in requests if each.HasField("drain")), None)

    methods = {"Work": grpc.stream_stream_rpc_method_handler(work, proto.WorkRequest.FromString)}
    service = grpc.method_handlers_generic_handler("wharf.v1.WorkerService", methods)
    server = grpc.server(ThreadPoolExecutor(4), [service], options=[("grpc.http2.max_ping_strikes", 0)])
    worker = wharf.Worker(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    server.start()
    stack.callback(server.stop, None)
    worker.handler("jobs")(print)
    with worker.background():
        until(lambda: len(hellos) == 2, "a second stream")


OUTAGE = """
    import asyncio, os, time, wharf
    worker = wharf.Worker(pool=os.environ["POOL"], concurrency=4)

    @worker.handler("jobs")
    def blocking(package):
        print("started")
        if not os.path.exists(package.text()) and package.kind == "waits":
            package.wait_cancelled()
        while not os.path.exists(package.text()):
            if package.kind != "ignores" and package.cancelled:
                return print("gave up")
            time.sleep(0.05)
        return "finished"

    @worker.handler("jobs", kind="async")
    async def asynchronous(package):
        print("started")
        while not os.path.exists(package.text()):
            await asyncio.sleep(0.05)
        return "finished"

    if __name__ == "__main__":
        worker.run()
"""


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_an_outage_repeats_only_the_handlers_that_gave_up(wharf_node, wharf_client, program, tmp_path, pool):
    wharf_client.create_queue("jobs", max_attempts=1)
    gate, worker = tmp_path / "gate", program(OUTAGE, wharf_node.addr, POOL=pool)
    jobs = [wharf_client.submit("jobs", str(gate), kind=kind) for kind in ("ignores", "async", "polls", "waits")]
    worker.expect("started", count=4)
    wharf_node.kill(1)
    worker.expect("gave up", count=2)
    gate.touch()
    wharf_node.start(1)
    assert [job.result(SOON) for job in jobs] == ["finished"] * 4
    worker.expect("started", count=6)
    assert worker.output.count("started") == 6
