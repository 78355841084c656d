"""Submits and their outcomes."""

import pytest
from adapter import BRIEF, SOON, ClientError, until

from wharf import proto


def test_a_submit_creates_a_package(node, producer, queue):
    producer.submit(queue, "a")
    assert [(package.id, package.state) for package in node.client.list_packages(queue)] == [("a", "READY")]


@pytest.mark.needs("results")
def test_a_duplicate_is_reported(producer, queue):
    assert [producer.submit(queue, "a") for _ in range(2)] == [False, True]


def test_a_refusal_has_its_reason_and_a_known_outcome(node, producer, queue):
    node.client.seal_queue(queue)
    with pytest.raises(ClientError) as caught:
        producer.submit(queue, "a")
    assert (caught.value.reason, caught.value.unknown) == ("QUEUE_SEALED", False)


@pytest.mark.needs("results")
@pytest.mark.parametrize(
    "call",
    ["submit", *(pytest.param(call, marks=pytest.mark.needs("bulk_outcomes")) for call in ("submit_many", "atomic"))],
)
def test_a_submit_waits_while_its_dead_letter_is_held(connect, node, link, queue, call):
    def lease(queue):
        request = proto.LeasePackagesRequest(queues=[queue], session=queue, worker="harness", max=1)
        return until(lambda: node.client.rpc(request, proto.LeasePackagesResponse).deliveries, "a delivery")[0]

    def submit():
        if call == "submit":
            return producer.begin("submit", queue=queue, id="a", job=job)
        packages = [{"queue": queue, "id": "a", "job": job}, {"queue": queue, "id": "b", "job": {}}]
        return producer.begin("submit_each", packages=packages, atomic=call == "atomic")

    letters, size = node.client.create_queue(f"{queue}-letters").name, 20_000
    node.client.update_queue(queue, dead_letter_queue=letters)
    producer, job = connect(node, link.addr), {"padding": "x" * size}
    submit().result(SOON)
    failed = proto.Failed(queue=queue, id="a", fence=lease(queue).fence, permanent=True)
    node.client.rpc(proto.FailPackageRequest(failed=failed), proto.FailPackageResponse)
    letter = lease(letters).package
    reply = submit()
    until(lambda: link.uploaded > 3 * size or reply.done(), "the first retry")
    node.client.cancel(letters, letter.id)
    assert reply.result(SOON) == (True if call == "submit" else [None, None])


def test_a_submit_that_was_never_sent_has_a_known_outcome(connect, new_cluster):
    cluster = new_cluster(started=False)
    with pytest.raises(ClientError) as caught:
        connect(cluster, cluster.direct[1], timeout=BRIEF).submit("jobs", "a")
    assert (caught.value.reason, caught.value.unknown) == ("UNREACHABLE", False)


@pytest.mark.needs("results")
def test_a_submit_without_a_response_has_an_unknown_outcome(connect, node, link, queue):
    producer = connect(node, link.addr, timeout=BRIEF)
    producer.submit(queue, "a")
    link.silent = True
    with pytest.raises(ClientError) as caught:
        producer.submit(queue, "b")
    assert caught.value.unknown


@pytest.mark.needs("bulk")
@pytest.mark.full
def test_a_bulk_submit_times_out_only_without_progress(connect, node, link, queue):
    link.bytes_per_second = 300_000  # The upload takes twice the timeout.
    connect(node, link.addr, timeout=BRIEF).submit_many(queue, 160, padding="x" * 32_000)
    assert node.client.get_queue(queue).stats.ready == 160
    assert link.uploaded < 1.1 * 160 * 32_000, "packages were sent twice"


@pytest.mark.needs("bulk")
@pytest.mark.full
def test_a_bulk_submit_keeps_a_long_link_busy(connect, node, link, queue):
    link.round_trip, size = 1, 32_000
    reply = connect(node, link.addr).begin("submit_many", queue=queue, id="", job={"padding": "x" * size}, count=1000)

    def in_transit():
        uploaded = link.uploaded
        return uploaded - size * node.client.get_queue(queue).stats.ready

    until(lambda: in_transit() > 5 << 20, "5 MiB in transit")
    link.round_trip = 0
    assert reply.result(SOON) == 1000
    node.client.delete_queue(queue, force=True)
