"""Puts a million jobs to sleep, and shows what they cost while one worker slot serves other jobs of their queue."""

import argparse
import asyncio
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import wharf
from wharf import proto
from wharf.testing import Cluster

SLEEP_SECONDS = 86400
SDK_JOBS = 10_000
CONNECTIONS = 200
IDLE_SECONDS = 5
REQUEST = b"POST /wharf.v1.StepService/SuspendPackage HTTP/1.1\r\nHost: %b\r\nContent-Length: %d\r\n\r\n%b"


def job(package: wharf.Delivery) -> None:
    package.sleep("pause", package.json())


def submit(client: wharf.Client, jobs: int) -> None:
    client.submit_many(wharf.NewPackage("jobs", SLEEP_SECONDS) for _ in range(jobs))


def leases(client: wharf.Client, jobs: int) -> Iterator[dict[str, object]]:
    request = proto.LeasePackagesRequest(queues=["jobs"], session="loader", worker="loader", max=500)
    for done in range(0, jobs, SDK_JOBS):
        submit(client, left := min(SDK_JOBS, jobs - done))
        while left:
            for each in client.rpc(request, proto.LeasePackagesResponse).deliveries:
                left -= 1
                yield {"queue": "jobs", "id": each.package.id, "fence": each.fence}


async def suspend_all(url: str, held: Iterator[dict[str, object]]) -> None:
    """Sends the handler's request over plain sockets, which takes a fraction of grpcio's CPU time per call."""
    address, waits = urlsplit(url), [{"name": "pause", "sleep": f"{SLEEP_SECONDS}s"}]

    async def connection() -> None:
        reader, writer = await asyncio.open_connection(address.hostname, address.port)
        for lease in held:
            body = json.dumps({"held": lease, "waits": waits}).encode()
            writer.write(REQUEST % (address.netloc.encode(), len(body), body))
            head = await reader.readuntil(b"\r\n\r\n")
            answer = await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
            if not head.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"SuspendPackage failed: {answer!r}")
        writer.close()

    await asyncio.gather(*(connection() for _ in range(CONNECTIONS)))


def round_trip_ms(client: wharf.Client) -> float:
    """The median time of a job that is suspended once and woken at once."""
    times = []
    for _ in range(50):
        started = time.monotonic()
        client.call("jobs", 0)
        times.append(time.monotonic() - started)
    return 1000 * statistics.median(times)


def usage(cluster: Cluster) -> tuple[float, int]:
    """The node's CPU seconds and resident bytes."""
    fields = Path(f"/proc/{cluster._processes[1].pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), int(fields[21]) * os.sysconf("SC_PAGESIZE")


def measure(cluster: Cluster, client: wharf.Client, jobs: int) -> dict[str, float]:
    worker = wharf.Worker(cluster.addr)
    worker.handler("jobs")(job)
    by_sdk = min(SDK_JOBS, jobs // 2)
    with worker.background():
        results = {"round trip without sleepers, ms": round_trip_ms(client)}
        empty, started = usage(cluster)[1], time.monotonic()
        submit(client, by_sdk)
        while (stats := client.get_queue("jobs").stats).ready + stats.leased:
            time.sleep(0.05)
        results["suspensions per second, one SDK worker slot"] = by_sdk / (time.monotonic() - started)
    started = time.monotonic()
    asyncio.run(suspend_all(cluster.admin_url(1), leases(client, jobs - by_sdk)))
    results["suspensions per second, loader"] = (jobs - by_sdk) / (time.monotonic() - started)
    with worker.background():
        results["round trip with sleepers, ms"] = round_trip_ms(client)
        before = usage(cluster)[0]
        time.sleep(IDLE_SECONDS)
        (cpu, memory), stats = usage(cluster), client.get_queue("jobs").stats
    return results | {
        "suspended": stats.suspended,
        "leased": stats.leased,
        "node's idle CPU, %": 100 * (cpu - before) / IDLE_SECONDS,
        "node's resident bytes per sleeper": (memory - empty) / jobs,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments are passed to `wharf serve`.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="default: %(default)s")
    args, serve = parser.parse_known_args()
    with Cluster(args=serve) as cluster, wharf.Client(cluster.addr) as client:
        client.create_queue("jobs")
        results = measure(cluster, client, args.jobs)
    print(json.dumps({name: round(value, 1) for name, value in results.items()}, indent=2))
    if (results["suspended"], results["leased"]) != (args.jobs, 0):
        sys.exit("FAILED: not every job is sleeping")


if __name__ == "__main__":
    main()
