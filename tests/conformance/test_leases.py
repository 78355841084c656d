"""A worker that may have lost a lease starts nothing under it."""

import signal

import pytest
from adapter import SOON, until


@pytest.fixture
def busy(connect, node, producer, link, queue, gate):
    """A worker behind `link` that runs the package `running`, and has prefetched `waiting`."""
    producer.submit(queue, "running", gate=gate)
    producer.submit(queue, "waiting")
    worker = connect(node, link.addr).work(queue, "first")
    worker.expect("started", "running")
    until(lambda: node.client.get(queue, "waiting").state == "LEASED", "the prefetch")
    return worker


def test_a_killed_worker_loses_its_packages(connect, node, queue, gate, busy):
    busy.close()
    gate.open()
    connect(node).work(queue)
    assert [node.client.wait(queue, id, timeout=SOON).state for id in ("running", "waiting")] == ["COMPLETED"] * 2


@pytest.mark.parametrize("fault", ["reset", *(pytest.param(f, marks=pytest.mark.full) for f in ("silence", "freeze"))])
def test_a_reassigned_package_is_not_started(connect, node, producer, link, queue, gate, busy, fault):
    if fault == "reset":
        link.down = True
        link.reset_connections()
    elif fault == "silence":
        link.silent = True
    else:
        busy.signal_all(signal.SIGSTOP)
    successor = connect(node).work(queue, "second", concurrency=2)
    successor.expect("started", "waiting")
    gate.open()
    node.client.wait(queue, "waiting", timeout=SOON)
    successor.terminate()
    successor.ended.result(SOON)
    link.down = link.silent = False
    busy.signal_all(signal.SIGCONT)
    producer.submit(queue, "later")
    busy.expect("started", "later")
    assert "waiting" not in busy.ids("started")


def test_a_short_outage_repeats_nothing(node, link, queue, gate, busy):
    link.reset_connections()
    gate.open()
    assert [node.client.wait(queue, id, timeout=SOON).attempts for id in ("running", "waiting")] == [1, 1]
    assert busy.ids("started") == ["running", "waiting"]


@pytest.mark.full
@pytest.mark.needs("cancellation")
def test_a_long_outage_cancels_the_running_handler(link, busy):
    link.silent = True
    busy.expect("cancelled", "running")
    assert busy.ids("started") == ["running"]


@pytest.mark.full
def test_a_slow_download_costs_no_lease(connect, node, producer, link, queue):
    link.bytes_per_second = 125_000
    ids = producer.submit_many(queue, 4, padding="x" * 600_000, seconds=5.5)
    worker = connect(node, link.addr).work(queue)
    worker.expect("started", ids[-1])
    assert worker.ids("started") == ids
    assert link.downloaded < 1.1 * 4 * 600_000, "a package was delivered twice"
