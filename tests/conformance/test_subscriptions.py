"""A worker with several handlers: its sessions, its one concurrency limit, and queues that come and go."""

import itertools
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from adapter import BRIEF, SOON, Adapter, until
from cluster import Cluster
from conftest import Gate
from relay import Call

from wharf import proto

pytestmark = [pytest.mark.needs("subscriptions"), pytest.mark.quick_for_some]

Connect = Callable[..., Adapter]
HOUR = 3600
MANY_KINDS = 70
"""More than one session can name."""


def new_queue(cluster: Cluster, **settings: Any) -> str:
    return cluster.client.create_queue(f"q-{uuid.uuid4().hex[:12]}", **settings).name


def complete(cluster: Cluster, queue: str, kind: str = "") -> None:
    assert cluster.client.submit(queue, {}, kind=kind).result(SOON) == "worker"


def subscribed(hello: proto.Hello) -> tuple[list[str], list[str], dict[str, list[str]]]:
    return list(hello.queues), list(hello.kinds), {each.queue: list(each.kinds) for each in hello.subscriptions}


@pytest.mark.parametrize("refusals", [0, 2])
def test_queues_with_different_kinds_share_one_session(
    connect: Connect, node: Cluster, relay: Callable[[Callable[[Call], None]], str], refusals: int
) -> None:
    """A worker waits while the cluster has yet to raise its machine version."""
    attempts, hellos = itertools.count(), []

    def intercept(call: Call) -> None:
        if call.method == "Work":
            if next(attempts) < refusals:
                call.refuse("UNAVAILABLE", "VERSION_TOO_LOW")
            hellos.append(proto.WorkRequest.FromString(call.first_request).hello)

    addr = relay(intercept)
    first, second, third = queues = [new_queue(node) for _ in range(3)]
    unhandled = [node.client.submit(first, {}, kind="b"), node.client.submit(second, {}, kind="a")]
    connect(node, addr).work_on([{"queue": first, "kind": "a"}, {"queue": second, "kind": "b"}, {"queue": third}])
    for queue, kind in zip(queues, "abc", strict=True):
        complete(node, queue, kind)
    assert list(map(subscribed, hellos)) == [([], [], {first: ["a"], second: ["b"], third: []})]
    assert len({each.session for queue in queues for each in node.client.list_workers(queue)}) == 1
    assert [each.get().fence for each in unhandled] == [0, 0]


def test_a_package_that_waits_for_the_only_slot_is_not_charged(connect: Connect, node: Cluster, gate: Gate) -> None:
    """Each case has its own worker. They share the wait for `max_run`."""
    cases, waiting = ("one session", "many kinds"), {}
    for case in cases:
        slow, brief = new_queue(node), new_queue(node, lease=BRIEF, max_run=BRIEF, max_attempts=1)
        numbers = range(MANY_KINDS if case == "many kinds" else 1)
        handlers = [{"queue": queue, "kind": f"{queue}-{number}"} for queue in (slow, brief) for number in numbers]
        worker = connect(node).work_on(handlers)
        node.client.submit(slow, {"gate": gate}, id="slow", kind=f"{slow}-0")
        worker.expect("started", "slow")
        waiting[case] = node.client.submit(brief, {}, kind=f"{brief}-0")
    node.client.submit(new_queue(node), ttl=BRIEF + 1).wait(SOON)  # By the cluster's clock, `max_run` has now passed.
    gate.open()
    assert {case: each.wait(SOON).state for case, each in waiting.items()} == dict.fromkeys(cases, "COMPLETED")


@pytest.fixture
def worker(connect: Connect, secure_node: Cluster) -> Adapter:
    """It may not read a queue, so only its session can tell whether one exists."""
    return connect(secure_node, env={"WHARF_TOKEN_FILE": secure_node.token_file(f"p-{uuid.uuid4().hex}", "work:*")})


def test_a_queue_is_consumed_again_once_it_is_recreated(secure_node: Cluster, worker: Adapter, gate: Gate) -> None:
    client, stable, queue = secure_node.client, new_queue(secure_node), new_queue(secure_node)

    def recreate() -> None:
        client.create_queue(queue)
        complete(secure_node, queue)

    worker.work_on([{"queue": stable}, {"queue": queue}], concurrency=2)
    bystander = client.submit(stable, {"gate": gate})
    worker.expect("started", bystander.id)
    client.delete_queue(queue)
    worker.expect_log(f"queue {queue} was deleted")
    recreate()

    # The deletion of a queue that has ended causes no second `EndOfWork`.
    epoch = client.list_workers(stable)[0].epoch
    client.seal_queue(queue)
    until(lambda: client.list_workers(stable)[0].epoch > epoch, "the reconnect")
    client.delete_queue(queue)
    worker.expect_log(f"queue {queue} was deleted", times=2)
    recreate()

    # This time, the queue can be back before the worker looks for it.
    client.seal_queue(queue)
    client.delete_queue(queue)
    recreate()
    gate.open()
    package = bystander.wait(SOON)
    assert (package.state, package.attempts, worker.ids("started").count(bystander.id)) == ("COMPLETED", 1, 1)


@pytest.mark.parametrize(("count", "noticed"), [(1, False), (2, True)])
def test_a_worker_can_outlive_all_its_queues(secure_node: Cluster, worker: Adapter, count: int, noticed: bool) -> None:
    queues = [new_queue(secure_node) for _ in range(count)]
    worker.work_on([{"queue": queue} for queue in queues], exit_when_ended=False)
    complete(secure_node, queues[0])
    for queue in queues:
        secure_node.client.delete_queue(queue)
        if noticed:
            worker.expect_log(f"queue {queue} was deleted")
    for queue in reversed(queues):
        secure_node.client.create_queue(queue)
        complete(secure_node, queue)


@pytest.mark.parametrize("sealed", [False, True])
def test_a_queue_that_does_not_exist_yet_does_not_hold_up_the_others(
    secure_node: Cluster, worker: Adapter, sealed: bool
) -> None:
    queue = new_queue(secure_node)
    later, waiting = f"{queue}-later", secure_node.client.submit(queue, {})
    if sealed:
        secure_node.client.seal_queue(queue)  # The missing queue has not ended, so the worker must stay.
    worker.work_on([{"queue": later}, {"queue": queue}])
    assert waiting.result(SOON) == "worker"
    secure_node.client.create_queue(later)
    complete(secure_node, later)


def test_a_worker_waits_for_its_cluster_and_then_for_its_queue(
    connect: Connect, new_cluster: Callable[..., Cluster]
) -> None:
    cluster = new_cluster(started=False)
    worker = connect(cluster, cluster.direct[1]).work_on([{"queue": "late"}])
    worker.expect_log("waiting for the cluster")
    cluster.start_all()
    worker.expect_log("waiting for the queue to be created")
    cluster.client.create_queue("late")
    complete(cluster, "late")


def test_only_batched_packages_without_a_free_slot_move_to_an_idle_worker(
    connect: Connect, node: Cluster, gate: Gate
) -> None:
    client, blocked, filling, workers = node.client, new_queue(node), new_queue(node), {}

    def start(name: str, waits: dict[str, int]) -> None:
        handlers = [{"queue": queue, "batch": {"size": 10, "seconds": wait}} for queue, wait in waits.items()]
        workers[name] = connect(node).work_on(handlers, name, concurrency=len(waits))

    start("busy", {blocked: 0})
    start("filling", {filling: HOUR})
    slow = client.submit(blocked, {"gate": gate}, id="slow")
    workers["busy"].expect("started", "slow")
    behind, joined = (
        [client.submit(blocked, {}, id=id) for id in "abc"],
        [client.submit(filling, {}, id=id) for id in "xy"],
    )
    until(lambda: all(each.get().state == "LEASED" for each in (*behind, *joined)), "the leases")
    start("idle", {blocked: 0, filling: 0})
    assert [each.result(SOON) for each in behind] == ["idle"] * 3
    gate.open()
    client.seal_queue(filling)
    assert [each.result(SOON) for each in (slow, *joined)] == ["busy", "filling", "filling"]
    started = {name: sorted(each.ids("started")) for name, each in workers.items()}
    assert started == {"busy": ["slow"], "filling": ["x", "y"], "idle": ["a", "b", "c"]}


@pytest.mark.full
@pytest.mark.parametrize("stops", ["before", "after"])
def test_a_worker_that_is_cut_off_stops_with_an_unsent_outcome_and_a_partial_batch(
    connect: Connect, new_cluster: Callable[..., Cluster], gate: Gate, stops: str
) -> None:
    cluster = new_cluster()
    cluster.run("cluster", "set", "--session-grace=1s")
    batches = new_queue(cluster)
    handlers = [{"queue": "jobs"}, {"queue": batches, "batch": {"size": 2, "seconds": HOUR}}]
    worker, member = connect(cluster).work_on(handlers, concurrency=2), cluster.client.submit(batches, {})
    until(lambda: member.get().state == "LEASED", "the partial batch")
    cluster.client.submit("jobs", {"gate": gate}, id="running")
    worker.expect("started", "running")
    cluster.kill(1)
    if stops == "after":
        worker.expect("cancelled", "running")
    worker.terminate()
    worker.ended.result(SOON)  # The drain timeout is minutes away.
    worker.expect_log("cut off from the cluster")
