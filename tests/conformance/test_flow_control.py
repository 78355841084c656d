"""Batch handlers, and handlers that pause their group."""

import pytest
from adapter import BRIEF, BUILT_IN, SOON, until

from wharf import proto

pytestmark = pytest.mark.needs("flow_control")


@pytest.mark.parametrize("max_attempts", [1, 3])
def test_only_the_poison_package_of_a_batch_dies(connect, node, producer, queue, max_attempts):
    node.client.update_queue(queue, max_attempts=max_attempts, backoff={"initial": 0.01})
    producer.submit(queue, "poison", failures=9)
    producer.submit(queue, "invalid", permanent=True)
    ids = producer.submit_many(queue, 5)
    node.client.seal_queue(queue)
    connect(node).begin("work_batches", queue=queue, count=100).result(SOON)
    outcomes = {each.id: (each.state, each.attempts) for each in node.client.list_packages(queue)}
    shared = min(max_attempts, 2)
    assert outcomes.pop("poison") == ("DEAD", max_attempts)
    assert outcomes == {"invalid": ("DEAD", shared), **dict.fromkeys(ids, ("COMPLETED", shared))}


def test_a_drain_runs_the_partial_batch(connect, node, producer, queue):
    ids, worker = producer.submit_many(queue, 5), connect(node)
    ended = worker.begin("work_batches", queue=queue, count=3)
    node.client.wait(queue, ids[2], timeout=SOON)
    until(lambda: node.client.get(queue, ids[4]).state == "LEASED", "the partial batch")
    worker.terminate()
    ended.result(SOON)
    assert [int(node.client.get(queue, id).result()) for id in ids] == [3, 3, 3, 2, 2]


@pytest.mark.parametrize("reconnects", [False, pytest.param(True, marks=pytest.mark.full)])
def test_an_operators_drain_runs_the_partial_batch(connect, node, producer, queue, link, reconnects):
    ended = connect(node, link.addr).begin("work_batches", queue=queue, count=3)
    producer.submit(queue, "a")
    until(lambda: node.client.get(queue, "a").state == "LEASED", "the lease")
    if reconnects:
        link.lose_connections()
    producer.submit(queue, "b")
    node.client.drain_worker(node.client.list_workers(queue)[0].session)
    if reconnects:
        link.reset_connections()
    ended.result(SOON)
    assert [each.state for each in node.client.list_packages(queue)] == ["COMPLETED"] * 2


def test_a_batch_does_not_wait_until_max_run_ends_its_leases(connect, node, producer, queue):
    node.client.update_queue(queue, max_run=3600)
    producer.submit(queue, "a")
    connect(node).begin("work_batches", queue=queue, count=3)
    package = node.client.wait(queue, "a", timeout=SOON)
    assert (package.state, package.attempts) == ("COMPLETED", 1)


@pytest.mark.full
def test_a_batch_that_exceeds_max_run_charges_only_the_package_that_hangs(connect, node, producer, queue):
    """The cancelled call keeps the only slot for longer than another lease would last."""
    node.client.update_queue(queue, lease=BRIEF, max_run=BRIEF, max_attempts=1)
    ids = producer.submit_many(queue, 2)
    producer.submit(queue, "hangs", seconds=2 * BRIEF + 4)
    connect(node).begin("work_batches", queue=queue, count=3)
    assert [int(node.client.wait(queue, id, timeout=SOON).result()) for id in ids] == [1, 1]
    assert node.client.wait(queue, "hangs", timeout=SOON).state == "DEAD"


@pytest.mark.full
@pytest.mark.usefixtures("default_grace")
def test_a_suspect_starts_the_partial_batch_and_then_runs_alone(connect, node, producer, queue, gate):
    node.client.submit(queue, {"gate": gate}, id="suspect", kind="early")
    node.client.submit(queue, {}, id="confirms", kind="early")
    # The kind keeps the later packages away from this worker. Not every adapter can select one.
    crashing = connect(node, command=BUILT_IN["python"]).work_on([{"queue": queue, "kind": "early"}], concurrency=2)
    node.client.wait(queue, "confirms", timeout=SOON)
    ids = producer.submit_many(queue, 2)
    connect(node).begin("work_batches", queue=queue, count=9)
    until(lambda: node.client.get_queue(queue).stats.leased == 3, "the partial batch")
    crashing.close()
    assert [int(node.client.wait(queue, id, timeout=SOON).result()) for id in [*ids, "suspect"]] == [2, 2, 1]


@pytest.mark.full
def test_a_worker_that_runs_a_partial_batch_keeps_no_slot_of_a_limited_kind(connect, node, producer, queue):
    node.client.update_queue(queue, kind_concurrency={"export": 1})
    connect(node).work(node.client.create_queue(f"{queue}-other").name)  # A cluster with one worker recalls nothing.
    producer.submit(queue, "slow", seconds=BRIEF)
    # A redelivery does not wait for its batch to fill.
    lease = proto.LeasePackagesRequest(session=queue, queues=[queue], max=1)
    leased = node.client.rpc(lease, proto.LeasePackagesResponse)
    held = proto.Held(queue=queue, id="slow", fence=leased.deliveries[0].fence)
    node.client.rpc(proto.ReleasePackageRequest(held=held), proto.ReleasePackageResponse)
    connect(node).begin("work_batches", queue=queue, count=3)
    get = proto.GetPackageRequest(queue=queue, id="slow")
    until(lambda: node.client.rpc(get, proto.GetPackageResponse).package.HasField("lease_expire_time"), "the start")
    node.client.submit(queue, {}, id="next", kind="export")
    seen = set()
    until(
        lambda: seen.add(node.client.get(queue, "next").fence) or node.client.get(queue, "slow").finish_time, "the end"
    )
    assert len(seen) <= 5, "the package keeps returning to the busy worker"
    assert node.client.wait(queue, "next", timeout=SOON).state == "COMPLETED"


@pytest.mark.full
def test_leases_are_extended_while_a_batch_fills(connect, node, producer, queue):
    node.client.update_queue(queue, lease=BRIEF, max_attempts=1)
    producer.submit(queue, "first")
    node.client.submit(queue, {}, delay=2 * BRIEF + 2)
    connect(node).begin("work_batches", queue=queue, count=2)
    assert int(node.client.wait(queue, "first", timeout=SOON).result()) == 2


def test_a_pause_spends_no_attempt_and_holds_back_prefetched_packages(connect, node, queue):
    node.client.update_queue(queue, max_attempts=1, group_concurrency=0)
    node.client.submit(queue, {"pause": True}, id="a1", group="a")
    node.client.submit(queue, {}, id="a2", group="a")
    worker = connect(node).work(queue)
    until(lambda: [each.ready for each in node.client.list_groups(queue, paused=True)] == [2], "the releases")
    node.client.submit(queue, {}, id="b", group="b").result(SOON)
    node.client.resume_group(queue, "a")
    assert [node.client.wait(queue, id, timeout=SOON).state for id in ("a1", "a2")] == ["COMPLETED"] * 2
    assert worker.ids("started") == ["a1", "b", "a1", "a2"]
