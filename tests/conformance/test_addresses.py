"""An address is not a node, and users' calls are not probes."""

import itertools
import subprocess
import time
from contextlib import suppress

import pytest
from adapter import SOON, ClientError, until
from cluster import STEADY_LEADER
from proxy import Proxy

HURRY = 2
"""A timeout that is too short for a call to find out that a node is silent."""
PADDING = "x" * 50_000


def carries_submits(link, producer, ids):
    before = link.uploaded
    producer.submit("jobs", str(next(ids)), padding=PADDING)
    return link.uploaded - before > len(PADDING)


def promptly(cluster, reply):
    """Allows `HURRY` seconds for a reply. It counts them in calls to the cluster, so that a stall does not count."""
    for _ in range(HURRY * 20):
        if reply.done():
            break
        cluster.client.list_queues()
        time.sleep(1 / 20)
    assert reply.done(), "the call has waited for the silent node"
    return reply.result()


@pytest.mark.parametrize("fault", ["freeze", pytest.param("isolate", marks=pytest.mark.full)])
def test_a_new_client_is_not_delayed_by_a_failed_follower(connect, new_cluster, fault):
    """Each address of the follower may take `HURRY`. With many, a slow search adds up to much more than a stall."""
    cluster = new_cluster(3, config=STEADY_LEADER, peer_links=fault == "isolate")
    getattr(cluster, fault)(3)
    failed = [cluster.links[3], *(cluster.own(Proxy(cluster.direct[3])) for _ in range(7))]
    # After the last address, a client may settle for a node without a leader. That leaves 5 seconds for an answer.
    healthy = [cluster.own(Proxy(cluster.direct[node])) for node in (2, 1) * 10]
    addr = ",".join(link.addr for link in (*failed, *healthy))
    connect(cluster, addr, follow_leader=True, timeout=HURRY * len(failed)).submit("jobs", "a", padding=PADDING)
    assert max(link.uploaded for link in failed) < len(PADDING), "the submit went to the failed node"


@pytest.mark.parametrize("listed", [True, False])
@pytest.mark.full
def test_a_follower_serves_calls_until_the_leader_answers(connect, new_cluster, listed):
    cluster, ids = new_cluster(3, config=STEADY_LEADER), itertools.count()
    leader, addr = cluster.links[1], cluster.addr if listed else cluster.links[2].addr
    leader.silent = True
    producer = connect(cluster, addr, follow_leader=True)
    worker = connect(cluster, addr, follow_leader=True).work("jobs")
    until(lambda: cluster.client.list_workers("jobs"), "the session")
    assert not carries_submits(leader, producer, ids)
    # The worker's speed spreads these over several attempts to reach the leader.
    for id in map(str, range(-20, 0)):
        promptly(cluster, producer.begin("submit", queue="jobs", id=id, job={"seconds": 0.2}))
        worker.expect("started", id)
    leader.silent = False
    until(lambda: carries_submits(leader, producer, ids), "the producer to move to the leader")
    until(lambda: cluster.client.list_workers("jobs")[0].epoch > 1, "the worker to move to the leader")


@pytest.mark.parametrize("secure", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_hint_is_followed(connect, new_cluster, secure):
    cluster, ids = new_cluster(secure=secure), itertools.count()
    env = {"WHARF_TOKEN_FILE": cluster.token_file("app", "submit:jobs")} if secure else {}
    producer = connect(cluster, cluster.direct[1], follow_leader=True, env=env)
    until(lambda: carries_submits(cluster.links[1], producer, ids), "the move to the advertised address")


def submit_despite_hint(connect, cluster, other, queue):
    """Checks that all submits reach `cluster`, whose leader's address leads to `other`."""
    cluster.links[1].target = other.direct[1]
    producer = connect(cluster, cluster.direct[1], follow_leader=True)
    ids = map(str, itertools.count())
    until(lambda: producer.submit(queue, next(ids)) or cluster.links[1].uploaded, "a connection to the other cluster")
    for _ in range(20):
        producer.submit(queue, next(ids))
    assert cluster.client.get_queue(queue).stats.ready == int(next(ids))


def test_a_hint_cannot_lead_to_another_cluster(connect, new_cluster, node, queue):
    cluster = new_cluster()
    cluster.client.create_queue(queue)
    submit_despite_hint(connect, cluster, node, queue)
    assert node.client.get_queue(queue).stats.ready == 0


@pytest.mark.quick_for_some
def test_a_hint_cannot_lead_to_a_cluster_that_requires_a_token(connect, new_cluster, tmp_path_factory):
    other = new_cluster(directory=tmp_path_factory.mktemp("other"))
    other.run("auth", "enable")
    submit_despite_hint(connect, new_cluster(), other, "jobs")


@pytest.mark.quick_for_some
def test_a_hint_in_a_refusal_cannot_lead_to_another_cluster(connect, node, queue, relay):
    def refuse(call):
        call.refuse("UNAVAILABLE", "SHUTTING_DOWN", ("wharf-leader", node.direct[1]), ("wharf-cluster", "another"))

    producer = connect(node, relay(refuse), follow_leader=True, timeout=1.5)
    with pytest.raises(ClientError) as caught:
        producer.submit(queue, "a")
    assert caught.value.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED") or "status_codes" in producer.unsupported
    assert node.client.get_queue(queue).stats.ready == 0


def leave_cut_off_node(cluster, start, fail):
    """Connects clients, and checks that all of them continue once `fail` has cut off their node."""
    producer, worker = start(), start().work("jobs")
    if observes := "waits" not in producer.unsupported:
        watcher = start()
        watcher.begin("watch", queue="jobs")
    producer.submit("jobs", "before")
    worker.expect("started", "before")
    if observes:
        watcher.expect("completed", "before")
    fail()
    producer.submit("jobs", "after")
    assert cluster.client.wait("jobs", "after", timeout=SOON).state == "COMPLETED"
    if observes:
        watcher.expect("completed", "after")


@pytest.mark.full
def test_clients_behind_a_balancer_leave_a_node_that_is_cut_off(connect, new_cluster):
    cluster = new_cluster(3, peer_links=True)
    balancer = cluster.own(Proxy(cluster.direct[3]))
    balancer.round_trip = 0.15

    def fail():
        balancer.target = cluster.direct[2]
        cluster.isolate(3)

    leave_cut_off_node(cluster, lambda: connect(cluster, balancer.addr), fail)


@pytest.mark.full
@pytest.mark.parametrize("count", [None, 3])
def test_callers_in_a_hurry_leave_a_node_that_is_cut_off(connect, new_cluster, count):
    cluster, ids = new_cluster(3, peer_links=True), map(str, itertools.count())
    balancer = cluster.own(Proxy(cluster.direct[3]))
    balancer.round_trip = 0.15
    producer = connect(cluster, balancer.addr, timeout=HURRY)

    def succeeds():
        with suppress(ClientError):
            producer.submit_many("jobs", count, f"{next(ids)}-") if count else producer.submit("jobs", next(ids))
            return True

    until(succeeds, "a first submit")
    balancer.target = cluster.direct[2]
    cluster.isolate(3)
    until(succeeds, "a submit through another node")


@pytest.mark.full
def test_clients_try_every_address_of_a_name(connect, new_cluster):
    cluster = new_cluster(3, peer_links=True)
    (hosts := cluster.directory / "hosts").write_text("127.0.0.2 wharf.test\n127.0.0.3 wharf.test\n")
    own_hosts = ["unshare", "-rm", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    if subprocess.run([*own_hosts, "true"]).returncode:
        pytest.skip("needs a mount namespace")
    first = cluster.own(Proxy(cluster.direct[3], "127.0.0.2"))
    second = cluster.own(Proxy(cluster.direct[2], "127.0.0.3", first.port))
    second.down = True

    def fail():
        second.down = False
        cluster.isolate(3)

    leave_cut_off_node(cluster, lambda: connect(cluster, f"wharf.test:{first.port}", prefix=own_hosts), fail)
