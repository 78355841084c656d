"""Times the single submits of one process: from one caller, and from many threads or asyncio tasks."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from reporting.protocol import in_new_process, serve

import wharf
from wharf.testing import Cluster

CALLERS = 64
CALLS = {"delay": "thread", "Client.submit": "thread", "delay_async": "task", "AsyncClient.submit": "task"}
SYSTEMS = {
    f"{call}, {callers} {unit}{'s' if callers > 1 else ''}": callers
    for call, unit in CALLS.items()
    for callers in (1, CALLERS)
}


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


def measure(_phase: str, jobs: int, system: str) -> float:
    callers = SYSTEMS[system]
    with Cluster() as cluster:
        app = wharf.App(cluster.addr)
        task = app.task(queue="noop")(noop)
        client, async_client = app.client, app.async_client
        calls: dict[str, Callable[[list[range]], None]] = {
            "delay": lambda shares: in_threads(task.delay, shares),
            "Client.submit": lambda shares: in_threads(lambda n: client.submit("noop", {"n": n}), shares),
            "delay_async": lambda shares: in_tasks(task.delay_async, shares),
            "AsyncClient.submit": lambda shares: in_tasks(lambda n: async_client.submit("noop", {"n": n}), shares),
        }
        submit = calls[system.partition(",")[0]]
        client.create_queue("noop")
        submit([range(1)])  # This one also connects.
        started, cpu_before = time.monotonic(), time.process_time()
        submit([range(first, jobs, callers) for first in range(callers)])
        seconds, cpu = time.monotonic() - started, time.process_time() - cpu_before
        if (stored := client.get_queue("noop").stats.ready) != jobs + 1:
            raise RuntimeError(f"the queue has {stored} jobs instead of {jobs + 1}")
    print(f"{system}: {1e6 * cpu / jobs:.0f} µs of the client's CPU time per call", file=sys.stderr)
    return seconds


if __name__ == "__main__":
    serve({"submit": SYSTEMS}, in_new_process(measure))
