"""Nodes that are slow to accept connections, as when a large fleet reconnects."""

import itertools
import time

import pytest
from adapter import SOON, until
from cluster import STEADY_LEADER
from proxy import Proxy
from test_addresses import carries_submits

HOLD = 10
"""Seconds for which a node without a leader holds a call. A client may replace the connection after `NO_LEADER`."""
SLOW_HANDSHAKE = 12
"""More seconds than a client allows its first handshake."""


def delay(link, seconds):
    """Also forgets the connections of the commands that have set up the cluster."""
    link.handshake, link.connections = seconds, 0


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


@pytest.mark.parametrize(("fault", "seconds"), [("kill", 2), ("kill", 7), ("freeze", 7)])
@pytest.mark.full
def test_a_failover_takes_one_handshake_per_node(connect, new_cluster, gate, fault, seconds):
    cluster = new_cluster(3, secure=True)
    # The server cannot see the links' backlog, so it does not extend the grace period by itself.
    cluster.run("cluster", "set", "--failover-grace", "60s")
    connect(cluster, cluster.direct[1]).submit("jobs", "a", gate=gate)
    survivors = [cluster.links[2], cluster.links[3]]
    for link in survivors:
        delay(link, seconds)
    worker = connect(cluster).work("jobs")
    worker.expect("started", "a")
    getattr(cluster, fault)(1)
    gate.open()
    package = cluster.client.wait("jobs", "a", timeout=SOON)
    assert (package.state, package.attempts, worker.ids("started")) == ("COMPLETED", 1, ["a"])
    assert max(link.connections for link in survivors) == 1


@pytest.mark.parametrize("through", ["leader", "follower"])
@pytest.mark.full
def test_a_slow_election_takes_one_handshake_per_node(connect, new_cluster, gate, through):
    cluster = new_cluster(3, peer_links=True, config=STEADY_LEADER)
    cluster.run("cluster", "set", "--failover-grace", "60s")
    connect(cluster, cluster.direct[1]).submit("jobs", "a", gate=gate)
    survivors = [cluster.links[2], cluster.links[3]]
    for link in survivors:
        delay(link, 0)
    cluster.links[1].down = through == "follower"
    worker = connect(cluster).work("jobs")
    worker.expect("started", "a")
    began = time.monotonic()
    cluster.cut_off.add(2)
    cluster.kill(1)
    until(lambda: all(link.connections for link in survivors), "the worker to ask both survivors")
    time.sleep(5)  # Longer than the first attempt to resume the session waits.
    connections, allowed = max(link.connections for link in survivors), 1 + (time.monotonic() - began) // HOLD
    assert connections <= allowed
    cluster.cut_off.clear()
    gate.open()
    package = cluster.client.wait("jobs", "a", timeout=SOON)
    assert (package.state, package.attempts, worker.ids("started")) == ("COMPLETED", 1, ["a"])


@pytest.mark.full
def test_a_call_reuses_the_handshake_of_an_earlier_attempt(connect, new_cluster):
    cluster = new_cluster(secure=True)
    link = cluster.links[1]
    delay(link, 7)
    connect(cluster).submit("jobs", "a")
    assert link.connections == 1


@pytest.mark.parametrize(("listed", "seconds"), [(False, 2), full(True, 7)])
@pytest.mark.parametrize("role", ["producer", full("worker")])
def test_the_move_to_the_leader_takes_one_handshake(connect, new_cluster, role, listed, seconds):
    cluster, ids = new_cluster(3, secure=True, config=STEADY_LEADER), itertools.count()
    leader, follower = cluster.links[1], cluster.links[2]
    delay(leader, seconds)
    delay(follower, 0)
    client = connect(cluster, ",".join([leader.addr] * listed + [follower.addr]), follow_leader=True)
    if role == "producer":
        assert carries_submits(follower, client, ids)
        until(lambda: carries_submits(leader, client, ids), "the move to the leader")
    else:
        client.work("jobs")
        until(lambda: any(each.epoch > 1 for each in cluster.client.list_workers("jobs")), "the move to the leader")
    assert (leader.connections, follower.connections) == (1, 1)


@pytest.mark.full
def test_a_handshake_that_never_finishes_is_replaced_within_the_failover_grace(connect, new_cluster):
    cluster = new_cluster(secure=True)
    link = cluster.links[1]
    delay(link, 3600)
    submitting = connect(cluster, timeout=15).begin("submit", queue="jobs", id="a", job={})
    until(lambda: link.connections, "the first connection")
    link.handshake = 0
    submitting.result(SOON)


@pytest.mark.parametrize("secure", [True, False])
@pytest.mark.full
def test_the_limit_for_a_handshake_grows_until_a_worker_connects(connect, new_cluster, secure):
    cluster = new_cluster(secure=secure)
    connect(cluster, cluster.direct[1]).submit("jobs", "a")
    delay(cluster.links[1], SLOW_HANDSHAKE)
    connect(cluster).work("jobs")
    assert cluster.client.wait("jobs", "a", timeout=2 * SOON).state == "COMPLETED"


@pytest.mark.needs("slow_welcome")
@pytest.mark.full
def test_a_slow_welcome_is_awaited(request, connect, node, producer, queue, relay):
    hellos = []

    def intercept(call):
        if call.method == "Work":
            hellos.append(call)
            time.sleep(10)

    link = Proxy(relay(intercept))
    request.addfinalizer(link.close)
    connect(node, link.addr).work(queue)
    producer.submit(queue, "a")
    assert node.client.wait(queue, "a", timeout=SOON).state == "COMPLETED"
    assert (len(hellos), link.connections) == (1, 1)
