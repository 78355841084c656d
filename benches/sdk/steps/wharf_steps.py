"""Wharf: one node and one asyncio worker."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from harness import STEPS, RunJobs, check, for_each, increment, running

import wharf
from wharf.testing import Cluster


async def job(package: wharf.AsyncDelivery) -> int:
    number: int = package.json()
    for name in STEPS:
        number = await package.step(name, increment, number)
    return number


@contextmanager
def start(concurrency: int) -> Iterator[dict[str, RunJobs]]:
    def queued(jobs: int) -> None:
        before = client.get_queue("jobs").stats.completed
        handles = client.submit_many(wharf.NewPackage("jobs", number) for number in range(jobs))
        client.seal_queue("jobs")
        if client.wait_queue("jobs", timeout=600).stats.completed != before + jobs:
            raise RuntimeError("some jobs were not completed")
        client.unseal_queue("jobs")
        check(jobs - 1, handles[-1].result())

    async def called(jobs: int) -> None:
        async def call(number: int) -> None:
            check(number, await caller.call("jobs", number))

        async with wharf.AsyncClient(cluster.addr) as caller:
            await for_each(range(jobs), concurrency, call)

    with Cluster() as cluster, wharf.Client(cluster.addr) as client:
        client.create_queue("jobs")
        with running([sys.executable, __file__, cluster.addr, str(concurrency)]):
            yield {"queued": queued, "called": lambda jobs: asyncio.run(called(jobs))}


if __name__ == "__main__":
    worker = wharf.Worker(sys.argv[1], concurrency=int(sys.argv[2]), exit_when_ended=False)
    worker.handler("jobs")(job)
    worker.run()
