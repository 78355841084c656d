"""Nodes that are slow to accept connections and sessions, as when a large fleet reconnects."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from proxies import SlowHandshakes, Tunnel
from support import SOON, until
from wharf import proto
from wharf.testing import Cluster


class ProxiedCluster(Cluster):
    """A secured cluster whose leader hints name a proxy in front of each node."""

    def __init__(self, stack, nodes):
        super().__init__(nodes, secure=True)
        self._stack, self.proxies = stack, {}

    def start(self, node):
        self.proxies[node] = self._stack.enter_context(SlowHandshakes(self.address(node)))
        self._args = ["--advertise-client", self.proxies[node].addr]
        super().start(node)

    def client(self, addr, **options):
        return self._stack.enter_context(wharf.Client(addr, ca=self.ca, token=self.token, **options))


def answering_node(client):
    return client.rpc(proto.GetStatusRequest(), proto.GetStatusResponse, idempotent=True).node


@pytest.mark.parametrize(
    ("fault", "delay"),
    [("kill", 2), pytest.param("kill", 7, marks=pytest.mark.full), pytest.param("freeze", 7, marks=pytest.mark.full)],
)
def test_a_failover_takes_one_handshake_per_node(stack, fault, delay):
    cluster, runs, gate = stack.enter_context(ProxiedCluster(stack, 3)), [], threading.Event()
    client = cluster.client(cluster.addr, follow_leader=False)
    client.create_queue("jobs")
    # The server cannot see the proxies' backlog, so it does not extend the grace period by itself.
    cluster.run("cluster", "set", "--failover-grace", "60s")
    survivors, leader = dict(cluster.proxies), cluster.leader()
    addresses = [survivors.pop(leader).addr, *(proxy.addr for proxy in survivors.values())]
    for proxy in survivors.values():
        proxy.delay = delay
        proxy.connections.clear()
    worker = wharf.Worker(addresses, ca=cluster.ca, token=cluster.token)
    worker.handler("jobs")(lambda package: runs.append(package.id) or gate.wait(SOON))
    with worker.background():
        submitted = client.submit("jobs")
        until(lambda: runs)
        getattr(cluster, fault)(leader)
        gate.set()
        try:
            assert submitted.wait(SOON).attempts == 1
        finally:
            worker.stop(drain=False)
            connections = [len(proxy.connections) for proxy in survivors.values()]
            assert max(connections) == 1, connections
    assert runs == [submitted.id]


@pytest.mark.full
def test_a_call_reuses_the_handshake_of_an_earlier_attempt(stack):
    cluster = stack.enter_context(ProxiedCluster(stack, 1))
    proxy = cluster.proxies[1]
    proxy.delay = 7
    assert answering_node(cluster.client(proxy.addr)) == 1
    assert len(proxy.connections) == 1


@pytest.mark.parametrize("is_seed", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_follower_serves_calls_until_the_leader_is_connected(stack, is_seed):
    cluster = stack.enter_context(ProxiedCluster(stack, 3))
    leader = cluster.leader()
    proxy, follower = cluster.proxies[leader], leader % 3 + 1
    proxy.delay = 7 if is_seed else 2
    client = cluster.client([proxy.addr] * is_seed + [cluster.address(follower)])
    assert answering_node(client) == follower
    until(lambda: answering_node(client) == leader, "the move to the leader")
    assert len(proxy.connections) == 1


@pytest.mark.full
def test_a_slow_welcome_is_awaited(node, client, queue, stack):
    upstream, hellos = stack.enter_context(grpc.insecure_channel(node.addr)), []

    class SlowWelcome(grpc.GenericRpcHandler):
        def service(self, details):
            def forward(requests, _):
                if details.method.endswith("/Work"):
                    hellos.append(details)
                    time.sleep(9)
                yield from upstream.stream_stream(details.method)(requests)

            return grpc.stream_stream_rpc_method_handler(forward)

    server = grpc.server(ThreadPoolExecutor(8), [SlowWelcome()])
    tunnel = stack.enter_context(Tunnel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    worker = wharf.Worker(tunnel.addr)
    worker.handler(queue)(lambda _: "ok")
    with worker.background():
        assert client.call(queue, timeout=SOON) == "ok"
    assert (len(hellos), len(tunnel.connections)) == (1, 1)


@pytest.mark.full
def test_a_handshake_that_never_finishes_is_replaced(stack):
    cluster = stack.enter_context(ProxiedCluster(stack, 1))
    proxy = cluster.proxies[1]
    proxy.delay = 3600
    # The two timeouts add up to the default failover grace period.
    client = cluster.client(proxy.addr, timeout=13)
    with pytest.raises(wharf.DeadlineExceeded):
        client.submit("jobs", timeout=2)
    proxy.delay = 0
    assert answering_node(client) == 1
