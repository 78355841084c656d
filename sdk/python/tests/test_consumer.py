"""The consumer with manual acknowledgement."""

import re
import select
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

import wharf
from support import ROOT, SOON, until
from wharf import proto
from wharf._consumer.session import ConsumerSession


@pytest.fixture
def consume(node, stack):
    return lambda queues, **options: stack.enter_context(wharf.Consumer(queues, node.addr, **options))


def fill(client, queue, count):
    return client.submit_many(wharf.NewPackage(queue, number) for number in range(count))


def test_packages_are_settled_in_any_order_and_close_releases_the_rest(consume, client, queue):
    handles = fill(client, queue, 5)
    consumer = consume(queue, prefetch=4)
    kept, dead, retried, done = (consumer.get(SOON) for _ in range(4))
    assert consumer.get(0) is None and client.get_queue(queue).stats.ready == 1
    done.ack({"n": done.json()})
    retried.fail("later", retry_delay=3600)
    dead.fail("bad", code="E1", permanent=True)
    with pytest.raises(wharf.UsageError, match="already"):
        done.ack()
    consumer.close()
    assert [handle.get().state for handle in handles] == ["READY", "DEAD", "SCHEDULED", "COMPLETED", "READY"]
    assert handles[3].result() == {"n": 3}
    assert handles[0].get().attempts == 0 and not client.list_workers(queue)
    with pytest.raises(wharf.LeaseLost):
        kept.ack()


def test_a_released_package_is_redelivered(consume, client, queue):
    client.submit(queue)
    consumer = consume(queue)
    for count in range(3):
        package = consumer.get(SOON)
        assert (package.redeliveries, package.attempt) == (count, 1)
        package.release()


@pytest.mark.parametrize(("error", "state"), [(ValueError, "DEAD"), (KeyboardInterrupt, "READY")])
def test_an_unhandled_error_fails_the_latest_package(node, client, new_queue, error, state):
    handles = fill(client, queue := new_queue(max_attempts=1), 3)
    with pytest.raises(error), wharf.Consumer(queue, node.addr, prefetch=3) as consumer:
        for package in consumer:
            if package.json() == 1:
                raise error
    assert [handle.get().state for handle in handles] == ["READY", state, "READY"]


def test_a_cancelled_package_frees_its_place(consume, client, queue):
    first, second = fill(client, queue, 2)
    consumer = consume(queue)
    package = consumer.get(SOON)
    first.cancel()
    until(lambda: package.cancelled)
    with pytest.raises(wharf.LeaseLost):
        package.ack()
    assert consumer.get(SOON).id == second.id


def test_queues_and_prefetch_change_without_losing_a_lease(consume, client, new_queue):
    old, new = new_queue(), new_queue()
    taken, unread = fill(client, old, 2)
    consumer = consume(old, prefetch=2)
    package = consumer.get(SOON)
    consumer.set_queues([])
    until(lambda: unread.get().state == "READY")
    fill(client, new, 3)
    consumer.set_queues(new)
    consumer.set_prefetch(4)
    assert [consumer.get(SOON).queue for _ in range(3)] == [new] * 3
    package.ack("kept")
    assert taken.result(SOON) == "kept"


def test_a_missing_queue_is_reported(consume, client, queue):
    with pytest.raises(wharf.QueueNotFound):
        consume("no-such-queue")
    consumer = consume(queue)
    client.delete_queue(queue)
    with pytest.raises(wharf.QueueNotFound):
        consumer.get(SOON)
    client.create_queue(queue)
    assert client.submit(queue).id == consumer.get(SOON).id


def test_closing_or_draining_ends_the_iteration(consume, client, queue):
    for end in (wharf.Consumer.close, lambda _: client.drain_worker(client.list_workers(queue)[0].session)):
        consumer = consume(queue)
        with ThreadPoolExecutor(1) as thread:
            packages = thread.submit(list, consumer)
            end(consumer)
            assert packages.result(SOON) == []


def test_a_drain_is_not_reported_as_an_error_of_another_call(consume, client, queue):
    consumer = consume(queue)
    client.drain_worker(client.list_workers(queue)[0].session)
    hangup = select.poll()
    hangup.register(consumer, select.POLLHUP)
    assert hangup.poll(SOON * 1000)
    consumer.set_prefetch(2)
    consumer.set_queues([queue])
    assert (consumer.get(SOON), consumer.closed) == (None, True)


def test_a_consumer_that_stalls_returns_what_it_has_read_ahead(consume, client, queue):
    fill(client, queue, 2000)
    consumer = consume(queue, prefetch=4, read_ahead=True)
    for _ in range(500):
        consumer.get(SOON).ack()
    until(lambda: client.get_queue(queue).stats.ready == 1496)


def test_a_forked_child_leaves_the_consumer_alone(program, node, client, queue):
    handle = client.submit(queue)
    source = f"""
        import os, sys, wharf
        with wharf.Consumer({queue!r}) as consumer:
            package = consumer.get()
            if not os.fork():
                sys.exit()
            package.ack(os.wait()[1])
            os._exit(0)
    """
    assert program(source, node.addr).wait() == 0
    assert handle.result(SOON) == 0


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_lost_consumer_loses_its_packages(program, node, consume, client, queue, number):
    client.submit(queue)
    lost = program(f"import wharf\nfor package in wharf.Consumer({queue!r}): print('holding')", node.addr)
    lost.expect("holding")
    lost.process.send_signal(number)
    assert consume(queue).get(SOON).redeliveries == 1


@pytest.mark.full
def test_only_packages_that_get_has_returned_become_suspects(program, node, consume, client, queue):
    handles = fill(client, queue, 5)
    source = f"import os, wharf\nconsumer = wharf.Consumer({queue!r}, prefetch=5)\n"
    assert program(source + "consumer.get(), consumer.get(), os._exit(7)", node.addr).wait() == 7
    until(lambda: client.get_queue(queue).stats.ready == 5)
    consumer = consume(queue, prefetch=5)
    assert [consumer.get(SOON).json() for _ in range(4)] == [0, 2, 3, 4]
    assert handles[1].get().state == "READY"


def test_a_prefetched_delivery_counts_as_progress_without_being_confirmed():
    """On a slow link, the cluster would otherwise end the stream, and deliver the running packages again."""
    nodes, stream = Mock(other_leads=lambda _: False), Mock()
    session = ConsumerSession(0, {"q": []}, Mock(concurrency=0, max_in_flight=10), nodes, Mock(), Mock(), False)
    session._stream, session.attached = stream, True
    for fence in (1, 2):
        session._handle(stream, proto.WorkResponse(deliver={"deliveries": [{"fence": fence}]}).SerializeToString(), 0)
        session.tick(0)
        session.tick(0)
    sent = [proto.WorkRequest.FromString(call.args[0]) for call in stream.send.call_args_list]
    assert sent == [proto.WorkRequest(extend={}, received_fence=0)] * 2


def test_the_guide(program, node, client):
    client.create_queue("signups")
    handle = client.submit("signups", {"name": "ada"})
    program(re.search(r"```python\n(.*?)```", (ROOT / "docs/guides/consumer.md").read_text(), re.S)[1], node.addr)
    assert handle.wait(SOON).state == "COMPLETED"
