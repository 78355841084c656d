"""Restate: one server on loopback without telemetry, and one service process on Granian."""

import asyncio
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import restate
from harness import STEPS, RunJobs, check, for_each, increment, running, when_ready

from wharf.testing import free_port

CONFIG = """
disable-telemetry = true
log-filter = "warn"
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-address = "127.0.0.1:{node}"
advertised-address = "http://127.0.0.1:{node}"
default-num-partitions = {partitions}
[admin]
bind-address = "127.0.0.1:{admin}"
[ingress]
bind-address = "127.0.0.1:{ingress}"
[worker.invoker]
concurrent-invocations-limit = {concurrency}
"""

service = restate.Service("Jobs")


async def step(number: int) -> int:
    """A blocking function would be sent to a thread."""
    return increment(number)


@service.handler()
async def job(context: restate.Context, number: int) -> int:
    for name in STEPS:
        number = await context.run_typed(name, step, number=number)
    return number


app = restate.app([service])


def session(port: int) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(limit=0)
    return aiohttp.ClientSession(f"http://127.0.0.1:{port}", connector=connector, raise_for_status=True)


async def queued(port: int, concurrency: int, jobs: int) -> None:
    ids: dict[int, str] = {}

    async def send(number: int) -> None:
        async with http.post("/Jobs/job/send", json=number) as response:
            ids[number] = (await response.json())["invocationId"]

    async def attach(number: int) -> None:
        async with http.get(f"/restate/invocation/{ids[number]}/attach") as response:
            check(number, await response.json())

    async with session(port) as http:
        await for_each(range(jobs), concurrency, send)
        await for_each(range(jobs)[-concurrency:], concurrency, attach)


async def called(port: int, concurrency: int, jobs: int) -> None:
    async def call(number: int) -> None:
        async with http.post("/Jobs/job", json=number) as response:
            check(number, await response.json())

    async with session(port) as http:
        await for_each(range(jobs), concurrency, call)


async def register(admin: int, endpoint: int) -> None:
    async with session(admin) as http:
        await http.post("/deployments", json={"uri": f"http://127.0.0.1:{endpoint}"})


@contextmanager
def start(concurrency: int) -> Iterator[dict[str, RunJobs]]:
    node, admin, ingress, endpoint = (free_port() for _ in range(4))
    granian = [sys.executable, "-m", "granian", "--interface", "asginl", "--http", "2", "--workers-kill-timeout", "2"]
    granian += ["--host", "127.0.0.1", "--port", str(endpoint), "restate_steps:app"]
    config = CONFIG.format(node=node, admin=admin, ingress=ingress, partitions=os.cpu_count(), concurrency=concurrency)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "restate.toml").write_text(config)
        server = [os.environ["BENCH_RESTATE"], "--config-file", "restate.toml"]
        with running(granian), running(server, cwd=directory, env={"DO_NOT_TRACK": "1"}):
            when_ready(lambda: asyncio.run(register(admin, endpoint)))
            when_ready(lambda: asyncio.run(called(ingress, 1, 1)))
            yield {
                "queued": lambda jobs: asyncio.run(queued(ingress, concurrency, jobs)),
                "called": lambda jobs: asyncio.run(called(ingress, concurrency, jobs)),
            }
