"""Leader changes, outages and restored clusters."""

import shutil

import pytest
from adapter import SOON, ClientError, until


@pytest.mark.parametrize(("fault", "secure"), [("kill", True), pytest.param("freeze", False, marks=pytest.mark.full)])
def test_a_leader_change_loses_and_repeats_nothing(connect, new_cluster, gate, fault, secure):
    cluster = new_cluster(3, secure=secure)
    producer, worker = connect(cluster), connect(cluster).work("jobs", concurrency=2)
    producer.submit("jobs", "long", gate=gate)
    worker.expect("started", "long")
    count = 300 if "bulk" in producer.unsupported else 3000
    if observes := "waits" not in producer.unsupported:
        waiting = producer.begin("wait", queue="jobs", id="long")
        producer.begin("watch", queue="jobs")
    cluster.links[1].bytes_per_second = 500_000
    submitting = producer.begin("submit_many", queue="jobs", id="", job={"padding": "x" * 500}, count=count)
    until(lambda: len(worker.ids("started")) > 1, "the first packages")
    getattr(cluster, fault)(1)
    assert submitting.result() == count  # Without bulk submits, each package waits for a commit.
    gate.open()
    until(lambda: cluster.client.get_queue("jobs").stats.completed == count + 1, "the completions")
    ids = sorted(["long", *map(str, range(count))])
    assert sorted(worker.ids("started")) == ids
    assert cluster.client.get("jobs", "long").attempts == 1
    if observes:
        assert waiting.result(SOON) == "COMPLETED"
        until(lambda: len(producer.ids("completed")) >= len(ids), "the watch")
        assert sorted(producer.ids("completed")) == ids


def test_a_worker_and_a_submit_wait_for_the_cluster(connect, new_cluster):
    cluster = new_cluster()
    cluster.kill(1)
    worker, submitting = connect(cluster).work("jobs"), connect(cluster).begin("submit", queue="jobs", id="a", job={})
    cluster.start(1)
    submitting.result(SOON)
    worker.expect("started", "a")


@pytest.mark.needs("results", "waits")
@pytest.mark.full
def test_clients_reconnect_to_a_restored_cluster(connect, new_cluster, gate):
    cluster = new_cluster()
    producer, worker = connect(cluster), connect(cluster).work("jobs")
    watching = producer.begin("watch", queue="jobs")
    producer.submit("jobs", "first")
    producer.expect("completed", "first")
    producer.submit("jobs", "running", gate=gate)
    worker.expect("started", "running")
    cluster.run("backup", "create", "backup")
    cluster.kill(1)
    shutil.rmtree(cluster.directory / "1")
    cluster.run("backup", "restore", "backup", "--data-dir", "1")
    cluster.start(1)
    producer.submit("jobs", "later")
    gate.open()
    assert [cluster.client.wait("jobs", id, timeout=SOON).state for id in ("running", "later")] == ["COMPLETED"] * 2
    assert worker.ids("started").count("running") == 2, "a lease of the old cluster was accepted"
    with pytest.raises(ClientError, match="REVISION_COMPACTED"):
        watching.result(SOON)


@pytest.mark.full
def test_a_silent_connection_to_the_only_address_is_replaced(connect, node, link, queue):
    producer, worker = connect(node, link.addr), connect(node, link.addr).work(queue)
    producer.submit(queue, "a")
    worker.expect("started", "a")
    link.lose_connections()
    producer.submit(queue, "b")
    worker.expect("started", "b")
