"""One concurrency limit over several queues. tests/conformance/test_subscriptions.py has the rest."""

import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import grpc
import pytest

import wharf
from support import SOON, until
from wharf import errors, proto
from wharf._transport import status


@pytest.fixture
def old_node(node, stack):
    """The address of a proxy that refuses `Hello.subscriptions`."""
    upstream = stack.enter_context(grpc.insecure_channel(node.addr))

    def work(requests, context):
        if proto.WorkRequest.FromString(first := next(requests)).hello.subscriptions:
            details = status.to_status(errors.BadField("refused"))
            context.set_trailing_metadata([("grpc-status-details-bin", details.SerializeToString())])
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "refused")
        yield from upstream.stream_stream(proto.METHODS["wharf.v1.WorkRequest"])(chain([first], requests))

    methods = {"Work": grpc.stream_stream_rpc_method_handler(work)}
    service = grpc.method_handlers_generic_handler("wharf.v1.WorkerService", methods)
    server = grpc.server(ThreadPoolExecutor(8), [service])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    stack.callback(server.stop, None)
    return f"127.0.0.1:{port}"


@pytest.mark.full
def test_sessions_take_turns_at_the_only_slot(client, new_queue, old_node):
    queues, order, worker = [new_queue() for _ in range(3)], [], wharf.Worker(old_node)
    for queue in queues:
        worker.handler(queue, kind=queue)(lambda package: order.append(package.queue) or package.wait_cancelled(1))
        client.submit_many([wharf.NewPackage(queue, kind=queue)] * 100)
    with worker.background():
        until(lambda: set(order) == set(queues), "a turn for each queue")


@pytest.mark.full
def test_a_hung_thread_lowers_the_credit(node, client, new_queue):
    queue, gate = new_queue(max_attempts=1), threading.Event()
    worker = wharf.Worker(node.addr, concurrency=2)
    worker.handler(queue, kind="hangs", timeout=0.1)(lambda _: gate.wait(2 * SOON))
    worker.handler(queue)(lambda _: gate.wait(2 * SOON))
    hung, *others = [client.submit(queue, kind=kind) for kind in ("hangs", "", "")]
    with worker.background():
        assert hung.wait(SOON).state == "DEAD"
        until(lambda: client.list_workers(queue)[0].max_in_flight == 1)
        until(lambda: [each.get().state for each in others] == ["LEASED", "READY"])
        gate.set()


@pytest.mark.full
def test_a_sealed_queue_causes_one_reconnect(node, client, new_queue, caplog):
    caplog.set_level("INFO", "wharf")
    sealed, other, worker = new_queue(), new_queue(), wharf.Worker(node.addr)
    client.seal_queue(sealed)
    for queue in (sealed, other):
        worker.handler(queue)(lambda _: None)
    with worker.background():
        until(lambda: "(epoch 2)" in caplog.text)
        client.call(other, delay=2)
    assert "(epoch 3)" not in caplog.text
