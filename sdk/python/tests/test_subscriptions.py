"""One concurrency limit over several queues, and queues that are deleted under a worker."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, count

import grpc
import pytest

import wharf
from support import SOON, until
from wharf import errors, proto
from wharf._transport import status
from wharf.testing import Cluster

REFUSALS = {"BAD_FIELD": "INVALID_ARGUMENT", "VERSION_TOO_LOW": "UNAVAILABLE"}


@pytest.fixture
def old_node(node, stack):
    """Starts a proxy that refuses `Hello.subscriptions`, and returns its address."""
    upstream = stack.enter_context(grpc.insecure_channel(node.addr))

    def start(reason, times=math.inf):
        refusals = count()

        def work(requests, context):
            if proto.WorkRequest.FromString(first := next(requests)).hello.subscriptions and next(refusals) < times:
                details = status.to_status(errors._create(REFUSALS[reason], reason, "refused"))
                context.set_trailing_metadata([("grpc-status-details-bin", details.SerializeToString())])
                context.abort(grpc.StatusCode[REFUSALS[reason]], "refused")
            yield from upstream.stream_stream(proto.METHODS["wharf.v1.WorkRequest"])(chain([first], requests))

        methods = {"Work": grpc.stream_stream_rpc_method_handler(work)}
        service = grpc.method_handlers_generic_handler("wharf.v1.WorkerService", methods)
        server = grpc.server(ThreadPoolExecutor(8), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(server.stop, None)
        return f"127.0.0.1:{port}"

    return start


@pytest.mark.parametrize("refusals", [0, 2])
def test_kinds_per_queue_use_one_session(old_node, client, new_queue, refusals):
    first, second, worker = new_queue(), new_queue(), wharf.Worker(old_node("VERSION_TOO_LOW", refusals))
    worker.handler(first, kind="a")(lambda _: "a")
    worker.handler(second, kind="b")(lambda _: "b")
    unhandled = [client.submit(first, kind="b"), client.submit(second, kind="a")]
    with worker.background():
        assert (client.call(first, kind="a"), client.call(second, kind="b")) == ("a", "b")
        assert len({each.session for queue in (first, second) for each in client.list_workers(queue)}) == 1
    assert [each.get().fence for each in unhandled] == [0, 0]


@pytest.mark.parametrize(
    "case", ["BAD_FIELD", *(pytest.param(each, marks=pytest.mark.full) for each in ("VERSION_TOO_LOW", "few", "many"))]
)
def test_a_package_that_waits_for_a_slot_is_not_charged(node, client, new_queue, old_node, case):
    slow, brief, timer = new_queue(), new_queue(lease=2, max_run=2, max_attempts=1), new_queue()
    worker = wharf.Worker(old_node(case) if case in REFUSALS else node.addr)
    started, gate = threading.Event(), threading.Event()
    worker.handler(slow)(lambda _: started.set() or gate.wait(SOON))
    for kind in range(70 if case == "many" else 1):
        worker.handler(brief, kind=str(kind))(lambda _: "ran")
    with worker.background():
        client.submit(slow)
        assert started.wait(SOON)
        waiting = client.submit(brief, kind="0")
        client.submit(timer, ttl=3).wait(SOON)  # By the cluster's clock, `max_run` has now passed.
        gate.set()
        assert waiting.result(SOON) == "ran"


@pytest.mark.full
def test_sessions_take_turns_at_the_only_slot(client, new_queue, old_node):
    queues, order, worker = [new_queue() for _ in range(3)], [], wharf.Worker(old_node("BAD_FIELD"))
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


def test_recreated_queues_are_consumed_again(stack, caplog):
    cluster, runs, gate = stack.enter_context(Cluster(secure=True)), [], threading.Event()
    client = stack.enter_context(wharf.Client(cluster.addr, ca=cluster.ca, token=cluster.token))
    token = cluster.run("token", "create", "worker", "--allow", "work:*")
    worker = wharf.Worker(cluster.addr, ca=cluster.ca, token=token, concurrency=2, exit_when_ended=False)
    worker.handler(client.create_queue("a").name)(lambda _: "ok")
    worker.handler(client.create_queue("b").name)(lambda package: runs.append(package.id) or gate.wait(SOON))
    with worker.background():
        bystander = client.submit("b")
        until(lambda: runs)
        client.delete_queue("a")
        until(lambda: "queue a was deleted" in caplog.text)
        for _ in range(2):  # The second time, the queue is back before the worker looks for it.
            client.create_queue("a")
            assert client.call("a") == "ok"
            client.seal_queue("a")
            client.delete_queue("a")
        gate.set()
        assert (bystander.result(SOON), runs) == (True, [bystander.id])
        client.delete_queue("b")
        until(lambda: "queue b was deleted" in caplog.text)
        for queue in "ba":
            client.create_queue(queue)
            assert client.call(queue)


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


def test_a_queue_that_does_not_exist_yet_does_not_hold_up_the_others(node, client, queue):
    later, worker = f"{queue}-later", wharf.Worker(node.addr)
    for name in (later, queue):
        worker.handler(name)(lambda _: "ok")
    waiting = client.submit(queue)
    client.seal_queue(queue)  # The missing queue has not ended, so the worker must stay.
    with worker.background():
        assert waiting.result(SOON) == "ok"
        assert client.call(client.create_queue(later).name) == "ok"
