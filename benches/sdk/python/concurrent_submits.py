"""Times the single submits of one process: from one caller, and from many threads or asyncio tasks."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from reporting.protocol import in_new_process, serve

import wharf
from wharf.testing import Cluster

SYSTEMS = {"1": 1, "64": 64}


def noop(n: int) -> None:
    pass


def in_threads(submit: Callable[[int], object], shares: list[range]) -> None:
    def call(numbers: range) -> None:
        for number in numbers:
            submit(number)

    with ThreadPoolExecutor(len(shares)) as threads:
        list(threads.map(call, shares))


def in_tasks(submit: Callable[[int], Awaitable[object]], shares: list[range]) -> None:
    async def call(numbers: range) -> None:
        for number in numbers:
            await submit(number)

    async def main() -> None:
        await asyncio.gather(*map(call, shares))

    asyncio.run(main())


def measure(phase: str, jobs: int, system: str) -> float:
    callers = SYSTEMS[system]
    with Cluster() as cluster:
        app = wharf.App(cluster.addr)
        task = app.task(queue="noop")(noop)
        client = app.client
        submit = partial(in_threads, task.delay) if phase == "threads" else partial(in_tasks, task.delay_async)
        client.create_queue("noop")
        submit([range(1)])  # This one also connects.
        started, cpu_before = time.monotonic(), time.process_time()
        submit([range(first, jobs, callers) for first in range(callers)])
        seconds, cpu = time.monotonic() - started, time.process_time() - cpu_before
        if (stored := client.get_queue("noop").stats.ready) != jobs + 1:
            raise RuntimeError(f"the queue has {stored} jobs instead of {jobs + 1}")
    print(f"{1e6 * cpu / jobs:.0f} µs of the client's CPU time per call", file=sys.stderr)
    return seconds


if __name__ == "__main__":
    serve({"threads": SYSTEMS, "tasks": SYSTEMS}, in_new_process(measure))
