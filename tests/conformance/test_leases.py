"""A worker that may have lost a lease starts nothing under it."""

import signal
import threading

import pytest
from adapter import SOON, until
from proxy import Proxy
from relay import Relay


@pytest.fixture
def busy(connect, node, producer, link, queue, gate):
    """A worker behind `link` that runs the package `running`, and has prefetched `waiting`."""
    producer.submit(queue, "running", gate=gate)
    producer.submit(queue, "waiting")
    worker = connect(node, link.addr).work(queue, "first")
    worker.expect("started", "running")
    until(lambda: node.client.get(queue, "waiting").state == "LEASED", "the prefetch")
    return worker


@pytest.mark.usefixtures("default_grace")
def test_a_killed_worker_loses_its_packages(connect, node, queue, gate, busy):
    busy.close()
    gate.open()
    connect(node).work(queue)
    assert [node.client.wait(queue, id, timeout=SOON).state for id in ("running", "waiting")] == ["COMPLETED"] * 2


@pytest.mark.parametrize("fault", ["reset", *(pytest.param(f, marks=pytest.mark.full) for f in ("silence", "freeze"))])
@pytest.mark.usefixtures("default_grace")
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
@pytest.mark.usefixtures("default_grace")
def test_a_long_outage_cancels_the_running_handler(link, busy):
    link.silent = True
    busy.expect("cancelled", "running")
    assert busy.ids("started") == ["running"]


@pytest.mark.full
@pytest.mark.needs("cancellation", "steps")
def test_a_step_that_finishes_during_a_long_outage_runs_once(connect, new_cluster, gate):
    cluster, has_begun, has_resumed = new_cluster(), threading.Event(), threading.Event()

    def intercept(call):
        if call.method == "RecordSteps" and not has_begun.is_set():
            has_begun.set()
            link.down = True
            link.reset_connections()
            call.refuse("UNAVAILABLE", "NO_LEADER")
        elif call.method == "RecordSteps":
            has_resumed.wait(SOON)  # A release that does not wait for the record overtakes it.

    link = cluster.own(Proxy(cluster.own(Relay(cluster.direct[1], intercept)).addr))
    cluster.run("cluster", "set", "--session-grace=1s")
    worker = connect(cluster, link.addr).work("jobs", concurrency=2)
    cluster.client.submit("jobs", {"gate": gate}, id="witness")
    worker.expect("started", "witness")
    # The worker keeps the short grace of its Welcome, so it counts as cut off although its leases survive.
    cluster.run("cluster", "set", "--session-grace=10m")
    job = cluster.client.submit("jobs", {"steps": True})
    worker.expect("cancelled", "witness")
    link.down = False
    until(lambda: worker.ids("started").count("witness") == 2, "the release of the cancelled package")
    has_resumed.set()
    job.signal("go", "now")
    package = job.wait(SOON)
    assert (package.state, package.attempts, worker.ids("step")) == ("COMPLETED", 1, [job.id])


@pytest.mark.full
@pytest.mark.usefixtures("default_grace")
def test_a_slow_download_costs_no_lease(connect, node, producer, link, queue):
    link.bytes_per_second = 125_000
    ids = producer.submit_many(queue, 4, padding="x" * 600_000, seconds=5.5)
    worker = connect(node, link.addr).work(queue)
    worker.expect("started", ids[-1])
    assert worker.ids("started") == ids
    assert link.downloaded < 1.1 * 4 * 600_000, "a package was delivered twice"
