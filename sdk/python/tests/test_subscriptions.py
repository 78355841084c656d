"""One concurrency limit over several queues. tests/conformance/test_subscriptions.py has the rest."""

import threading

import pytest

import wharf
from support import SOON, until
from wharf._worker.handlers import MAX_SUBSCRIPTION


@pytest.mark.full
def test_sessions_take_turns_at_the_only_slot(node, client, new_queue):
    queues, order, worker = [new_queue() for _ in range(3)], [], wharf.Worker(node.addr)
    for queue in queues:
        worker.handler(queue, kind=queue)(lambda package: order.append(package.queue) or package.wait_cancelled(1))
        for number in range(MAX_SUBSCRIPTION - 1):  # Each queue then needs its own session.
            worker.handler(queue, kind=f"{queue}-{number}")(print)
        client.submit_many([wharf.NewPackage(queue, kind=queue)] * 100)
    with worker.background():
        until(lambda: set(order) == set(queues), "a turn for each queue")
        assert len({each.session for queue in queues for each in client.list_workers(queue)}) == 3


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
