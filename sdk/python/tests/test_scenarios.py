"""Failures of nodes, workers and links, against real clusters."""

import asyncio
import os
import shutil
import signal
import threading
from collections import Counter

import pytest

import wharf
from proxies import ONE_MEGABIT, ErrorPages, Tunnel
from support import GRPCIO, SOON, children_of, until
from wharf import NewPackage, proto
from wharf.testing import Cluster

GATED = """
    import os, time, wharf

    worker = wharf.Worker(max_silence=float(os.environ.get("MAX_SILENCE", 300)))

    @worker.handler(os.environ["QUEUE"])
    def handle(package):
        print("started", package.id)
        while not os.path.exists(os.environ["GATE"]):
            time.sleep(0.02)
        return os.getpid()

    worker.run()
"""

BUSY = """
    import ctypes, os, wharf

    worker = wharf.Worker(max_silence=float(os.environ.get("MAX_SILENCE", 300)))

    def blocking(package):
        print("started", package.id)
        ctypes.PyDLL(None).sleep(package.json())  # PyDLL keeps the GIL during the call.

    async def on_the_loop(package):
        blocking(package)

    worker.handler(os.environ["QUEUE"])(globals()[os.environ["HANDLER"]])
    worker.run()
"""


@pytest.mark.parametrize(("fault", "secure"), [("kill", False), ("kill", True), ("freeze", False)])
def test_a_leader_change_reruns_and_loses_nothing(stack, fault, secure):
    cluster, runs, gate = stack.enter_context(Cluster(nodes=3, secure=secure)), Counter(), threading.Event()
    client = wharf.Client(cluster.addr, ca=cluster.ca, token=cluster.token)
    client.create_queue("jobs")
    token = cluster.run("token", "create", "worker", "--allow", "work:jobs") if secure else None
    worker = wharf.Worker(cluster.addr, concurrency=4, ca=cluster.ca, token=token)

    @worker.handler("jobs")
    def handle(package):
        runs[package.id] += 1
        if package.id == "long":
            gate.wait(SOON)

    def packages():
        for number in range(6000):
            if number == 5000:
                getattr(cluster, fault)(leader)
            yield NewPackage("jobs", number)

    leader = cluster.leader()
    with worker.background(), client.watch("jobs", id_prefix="long") as events:
        long = client.submit("jobs", id="long")
        until(lambda: runs)
        client.submit_many(packages())
        client.call("jobs")
        gate.set()
        assert long.wait(SOON).attempts == 1
        assert [events.next(SOON).package.state for _ in range(3)] == ["READY", "LEASED", "COMPLETED"]
        client.seal_queue("jobs")
        assert client.wait_queue("jobs", timeout=SOON).stats.completed == 6002
    assert (len(runs), set(runs.values())) == (6002, {1})


def test_a_pending_call_survives_the_leader(cluster):
    async def main():
        client = wharf.AsyncClient(cluster.addr)
        await client.create_queue("jobs")
        calling = asyncio.create_task(client.call("jobs", timeout=SOON))
        while not await client.list_packages("jobs"):
            await asyncio.sleep(0.01)
        cluster.kill(cluster.leader())
        worker = wharf.Worker(cluster.addr)
        worker.handler("jobs")(lambda _: "ok")
        with worker.background():
            assert await calling == "ok"
        assert len(await client.list_packages("jobs")) == 1

    asyncio.run(main())


def test_a_running_client_and_worker_reconnect_to_a_restored_cluster(stack):
    cluster, fences, gate = stack.enter_context(Cluster(secure=True)), [], threading.Event()
    options = {"ca": cluster.ca, "token": cluster.token}
    client, worker = wharf.Client(cluster.addr, **options), wharf.Worker(cluster.addr, **options)
    client.create_queue("jobs")
    worker.handler("jobs")(lambda package: fences.append(package.fence) or (gate.wait(SOON) and package.fence))

    def cluster_id():
        return client.rpc(proto.GetStatusRequest(), proto.GetStatusResponse, idempotent=True).cluster_id

    with worker.background(), client.watch("jobs", states=["COMPLETED"]) as events:
        running, old_id = client.submit("jobs"), cluster_id()
        until(lambda: fences)
        cluster.run("backup", "create", "backup")
        cluster.kill(1)
        shutil.rmtree(cluster.directory / "1")
        cluster.run("backup", "restore", "backup", "--data-dir", "1")
        cluster.start(1)
        assert cluster_id() != old_id
        gate.set()
        assert running.result(SOON) > fences[0]
        assert client.call("jobs") == fences[2]
        with pytest.raises(wharf.RevisionCompacted):
            events.next(SOON)


def test_a_revoked_token_ends_the_worker_and_a_watch(stack, program, tmp_path):
    cluster = stack.enter_context(Cluster(secure=True))
    client = wharf.Client(cluster.addr, ca=cluster.ca, token=cluster.token)
    client.create_queue("jobs")
    submitted, token = client.submit("jobs"), cluster.run("token", "create", "app", "--allow", "work,read:jobs")
    settings = {"QUEUE": "jobs", "WHARF_CA": cluster.ca}
    revoked = program(GATED, cluster.addr, GATE=tmp_path / "never", WHARF_TOKEN=token, **settings)
    revoked.expect("started")
    with wharf.Client(cluster.addr, ca=cluster.ca, token=token).watch("jobs", states=["DEAD"]) as events:
        cluster.run("token", "revoke", "app")
        with pytest.raises(wharf.Unauthenticated, match="revoked"):
            events.next(SOON)
    assert revoked.wait() == 1
    assert "has been revoked" in revoked.output
    successor = program(GATED, cluster.addr, GATE=tmp_path, WHARF_TOKEN=cluster.token, **settings)
    assert submitted.result(SOON) == successor.process.pid


def test_the_worker_waits_for_the_cluster(caplog):
    cluster = Cluster()
    with pytest.raises(wharf.Unreachable) as caught:
        wharf.Client(cluster.addr).submit("jobs", timeout=2)
    assert not caught.value.outcome_unknown
    worker = wharf.Worker(cluster.addr)
    worker.handler("jobs")(lambda _: "ok")
    with worker.background():
        until(lambda: "waiting for the cluster" in caplog.text)
        with cluster, wharf.Client(cluster.addr) as client:
            client.create_queue("jobs")
            assert client.call("jobs") == "ok"
            worker.stop(drain=False)


def test_a_killed_worker_loses_its_package(node, client, queue, program, tmp_path):
    submitted = client.submit(queue)
    victim = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "never")
    victim.expect("started")
    victim.process.kill()
    successor = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    assert submitted.result(SOON) == successor.process.pid


def test_a_frozen_worker_cannot_use_its_stale_fence(node, client, queue, program, tmp_path):
    first, prefetched = client.submit(queue), client.submit(queue)
    frozen = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "gate")
    frozen.expect("started")
    frozen.process.send_signal(signal.SIGSTOP)
    successor = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    assert first.result(SOON) == prefetched.result(SOON) == successor.process.pid
    (tmp_path / "gate").touch()
    frozen.process.send_signal(signal.SIGCONT)
    until(lambda: len(client.list_workers(queue)) == 2, "the frozen worker to reconnect")
    client.seal_queue(queue)
    assert frozen.wait() == 0
    assert first.result() == successor.process.pid
    assert frozen.output.count("started") == 1


@pytest.mark.parametrize("handler", ["blocking", "on_the_loop"])
@pytest.mark.parametrize(("seconds", "lease"), [(8, 3), pytest.param(70, None, marks=pytest.mark.full)])
def test_a_handler_that_holds_the_gil_runs_once(node, client, new_queue, program, handler, seconds, lease):
    queue = new_queue(lease=lease)
    handles = client.submit_many([NewPackage(queue, 0), NewPackage(queue, seconds, id="busy"), NewPackage(queue, 0)])
    busy = program(BUSY, node.addr, QUEUE=queue, HANDLER=handler)
    busy.expect("started busy")
    idle = program(BUSY, node.addr, QUEUE=queue, HANDLER=handler)
    client.seal_queue(queue)
    assert (busy.wait(seconds + SOON), idle.wait()) == (0, 0)
    assert (busy.output + idle.output).count("started") == 3
    assert [(package.attempts, package.last_failure) for package in (h.get() for h in handles)] == [(1, None)] * 3


def test_a_worker_that_exceeds_max_silence_loses_its_package(node, client, queue, program, tmp_path):
    submitted = client.submit(queue, 3600)
    program(BUSY, node.addr, QUEUE=queue, HANDLER="blocking", MAX_SILENCE=1).expect("started")
    successor = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    assert submitted.result(SOON) == successor.process.pid


def test_sigterm_finishes_the_running_package_and_releases_the_rest(node, client, queue, program, tmp_path):
    running, waiting = client.submit(queue), client.submit(queue)
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "gate")
    worker.expect("started")
    for pid in (worker.process.pid, *children_of(worker.process.pid)):  # as systemd does
        os.kill(pid, signal.SIGTERM)
    until(lambda: waiting.get().state == "READY", "the release")
    (tmp_path / "gate").touch()
    assert worker.wait() == 0
    assert (running.get().state, waiting.get().state, waiting.get().attempts) == ("COMPLETED", "READY", 0)
    assert client.list_workers(queue) == []


def test_a_second_signal_releases_the_running_package(node, client, queue, program, tmp_path):
    running = client.submit(queue)
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path / "never")
    worker.expect("started")
    worker.process.terminate()
    until(lambda: client.list_workers(queue)[0].status == "DRAINING")
    # Signals in quick succession count as one.
    until(lambda: running.get().state == "READY" or worker.process.terminate(), "the release")
    assert worker.wait() == 0
    assert (running.get().state, running.get().attempts) == ("READY", 0)


def test_the_worker_stops_if_its_connection_process_dies(node, client, queue, program, tmp_path):
    worker = program(GATED, node.addr, QUEUE=queue, GATE=tmp_path)
    client.call(queue)
    [connection] = children_of(worker.process.pid)
    os.kill(connection, signal.SIGKILL)
    assert worker.wait() == 1
    assert "connection process exited" in worker.output


@pytest.mark.timeout(300)
@pytest.mark.parametrize("size", [750_000, pytest.param(4 << 20, marks=pytest.mark.full)])
def test_a_slow_link(node, client, new_queue, stack, size):
    queue, runs = new_queue(max_payload=size, max_result=size), []
    links = [stack.enter_context(Tunnel(node.addr, ONE_MEGABIT)).addr for _ in range(2)]
    worker = wharf.Worker(links, follow_leader=False)
    worker.handler(queue)(lambda package: runs.append(package.id) or package.payload)
    with worker.background():
        package = client.submit(queue, bytes(size)).wait(240)
    assert (len(package.result()), package.attempts, len(runs)) == (size, 1, 1)


def test_a_leader_hint_cannot_lead_to_another_cluster(node, client, queue):
    with Cluster(args=["--advertise-client", node.addr]) as intended, wharf.Client(intended.addr) as pinned:
        pinned.create_queue(queue)
        until(lambda: not pinned._context.nodes.verifying)
        pinned.delete_queue(queue)
        assert pinned.list_queues(queue) == []
    assert client.get_queue(queue).name == queue


def test_the_client_follows_a_verified_leader_hint(node, queue):
    with Tunnel(node.addr) as tunnel:
        client = wharf.Client(tunnel.addr)
        client.get_queue(queue)
        until(lambda: not client._context.nodes.verifying)
    assert client.get_queue(queue).name == queue


def test_proxy_errors_are_retried():
    response = proto.SubmitResponse(results=[{"id": "a"}])
    with ErrorPages([429, 502, 503, 504], response) as proxy:
        assert wharf.Client(proxy.addr).submit("jobs").id == "a"
        assert proxy.statuses == []


@pytest.mark.skipif(GRPCIO < (1, 60), reason="old versions of grpcio do not report the HTTP status")
def test_a_permanent_proxy_error_is_not_retried():
    with ErrorPages([404], proto.SubmitResponse()) as proxy, pytest.raises(wharf.Error, match="HTTP 404"):
        wharf.Client(proxy.addr).submit("jobs")


def test_a_call_that_is_not_idempotent_is_not_repeated():
    with ErrorPages([504], proto.PurgePackagesResponse()) as proxy, pytest.raises(wharf.Unavailable) as caught:
        wharf.Client(proxy.addr).purge("jobs")
    assert caught.value.outcome_unknown
