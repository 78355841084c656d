"""The raw gRPC worker and client in examples/python, which do not use the SDK but must work where it is installed."""

import subprocess
import sys
import textwrap

import pytest

import wharf
from proxies import ONE_MEGABIT, ErrorPages, Tunnel
from support import ROOT, SOON, until
from wharf import NewPackage, proto

WORKER = """
    import asyncio, logging, os, sys, time
    from wharf_worker import Worker

    async def handle(delivery):
        print("started", delivery.package.id)
        match delivery.package.kind:
            case "block": time.sleep(float(delivery.package.payload))
            case "sleep": await asyncio.sleep(float(delivery.package.payload))
            case "exit": sys.exit(3)
            case "interrupt": raise KeyboardInterrupt
            case "cancel": asyncio.current_task().cancel(); await asyncio.sleep(1)
            case "huge": raise ValueError("x" * (20 << 20))
            case "none": return None
            case "large": return bytes(2 << 20)
            case "too-large": return bytes(17 << 20)
        return b"ok"

    logging.basicConfig(level=logging.INFO)
    asyncio.run(Worker(os.environ["WHARF_ADDR"].split(","), os.environ["QUEUE"], handle).run())
"""


@pytest.fixture(scope="module")
def stubs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("stubs")
    protos = [ROOT / "proto/google/rpc/status.proto", *ROOT.glob("proto/wharf/v1/*.proto")]
    flags = [f"-I{ROOT / 'proto'}", f"--python_out={directory}", f"--grpc_python_out={directory}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *flags, *protos], check=True)
    return directory


@pytest.fixture
def raw(program, stubs):
    path = f"{stubs}:{ROOT / 'examples/python'}"
    return lambda source, addr, **env: program(textwrap.dedent(source), addr, PYTHONPATH=path, **env)


@pytest.mark.parametrize("seconds", [11, 60])
@pytest.mark.full
def test_a_handler_that_blocks_the_loop_runs_once(node, client, new_queue, raw, seconds):
    queue = new_queue(lease=300)
    submitted = client.submit(queue, seconds, kind="block")
    worker = raw(WORKER, node.addr, QUEUE=queue)
    assert submitted.wait(seconds + SOON).attempts == 1
    assert client.call(queue) == b"ok"
    assert worker.output.count(f"started {submitted.id}") == 1
    assert client.list_workers(queue)[0].epoch == 1


def test_prefetch_follows_the_handler(node, client, queue, raw):
    client.submit_many(NewPackage(queue) for _ in range(300))
    worker = raw(WORKER, node.addr, QUEUE=queue)
    until(lambda: client.get_queue(queue).stats.completed == 300)
    # A stall lowers the credit until further packages have been quick.
    until(lambda: client.list_workers(queue)[0].max_in_flight > 3 or not client.call(queue), "a higher credit")
    started = worker.output.count("started")
    client.submit_many(NewPackage(queue, 3600, kind="sleep") for _ in range(100))
    worker.expect("started", started + 1)
    until(lambda: client.get_queue(queue).stats.leased <= 3, "the surplus to be released")


def test_every_ending_settles_the_package(node, client, new_queue, raw):
    queue = new_queue(max_attempts=1)
    raw(WORKER, node.addr, QUEUE=queue)
    for kind in ("exit", "interrupt", "cancel", "huge", "none", "large"):
        assert client.submit(queue, kind=kind).wait(SOON).last_failure.cause == "FAILED"
    assert client.call(queue) == b"ok"


def test_a_result_that_cannot_be_stored_is_not_retried(node, client, queue, raw):
    raw(WORKER, node.addr, QUEUE=queue)
    codes = {"none": "RESULT_NOT_SERIALIZABLE", "large": "RESULT_TOO_LARGE", "too-large": "RESULT_TOO_LARGE"}
    for kind, code in codes.items():
        package = client.submit(queue, kind=kind, max_attempts=2).wait(SOON)
        assert (package.attempts, package.last_failure.code) == (1, code)
        assert "work was done" in package.last_failure.message


@pytest.mark.full
def test_a_large_delivery_on_a_slow_link(node, client, queue, raw):
    with Tunnel(node.addr, ONE_MEGABIT) as link:
        submitted = client.submit(queue, bytes(1 << 20))
        raw(WORKER, link.addr, QUEUE=queue)
        assert submitted.wait(SOON).attempts == 1
        assert client.list_workers(queue)[0].epoch == 1


@pytest.mark.full
def test_the_worker_leaves_a_frozen_leader(cluster, raw):
    leader = cluster.leader()
    client = wharf.Client(cluster.addr)
    client.create_queue("jobs")
    worker = raw(WORKER, f"{cluster.address(leader)},{cluster.address(leader % 3 + 1)}", QUEUE="jobs")
    worker.expect("attached")
    cluster.freeze(leader)
    assert client.call("jobs") == b"ok"


CLIENT = """
    import asyncio, os
    from wharf_client import Client

    async def main():
        async with Client([os.environ["WHARF_ADDR"]], follow_leader=False) as client:
            print((await client.submit(os.environ["QUEUE"], bytes(int(os.environ["SIZE"])))).duplicate)

    asyncio.run(main())
"""


def test_the_client_retries_proxy_errors(raw):
    with ErrorPages([429, 502, 503, 504], proto.SubmitResponse(results=[{"duplicate": True}])) as proxy:
        raw(CLIENT, proxy.addr, QUEUE="jobs", SIZE=1).expect("True")
        assert proxy.statuses == []


@pytest.mark.full
def test_the_client_submits_a_large_package_on_a_slow_link(node, queue, raw):
    with Tunnel(node.addr, ONE_MEGABIT) as link:
        raw(CLIENT, link.addr, QUEUE=queue, SIZE=750_000).expect("False")
