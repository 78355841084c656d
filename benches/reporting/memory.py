"""Measures memory per waiting package, as the slope of one node's resident set size."""

import json
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from .page import spread, table
from .runner import HOST, Json, Runner

QUEUE = "waiting"
BATCH = 1_000
SETTLE_SECONDS = 2.5
"""A node returns free memory to the operating system after a whole idle second."""

Fields = Callable[[int], Json]
VARIANTS: dict[str, Fields] = {
    "Bare": lambda n: {},
    "Delayed, each until a different time": lambda n: {"delay": f"{86_400 + n}s"},
    "With its own `wharf.traceparent` label": lambda n: {"labels": {"wharf.traceparent": f"00-{n:032x}-{n:016x}-01"}},
    "In its own group": lambda n: {"group_key": f"group-{n}"},
}


def submit(runner: Runner, port: int, fields: Fields, numbers: range) -> None:
    with closing(HTTPConnection(HOST, port, timeout=runner.seconds_left())) as connection:
        for start in range(0, len(numbers), BATCH):
            packages = [{"queue": QUEUE, **fields(n)} for n in numbers[start : start + BATCH]]
            connection.request("POST", "/wharf.v1.PackageService/Submit", json.dumps({"packages": packages}))
            response = connection.getresponse()
            if response.status != 200:
                raise RuntimeError(f"Submit returned {response.status}: {response.read()!r}")
            for result in json.load(response)["results"]:
                if result.get("error"):
                    raise RuntimeError(f"a package was rejected: {result['error']}")


def resident_bytes(pid: int) -> int:
    time.sleep(SETTLE_SECONDS)
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


def slope(runner: Runner, port: int, fields: Fields, low: int, high: int) -> float:
    with runner.node(port, QUEUE) as node:
        submit(runner, port + 2, fields, range(1, low + 1))
        before = resident_bytes(node.pid)
        submit(runner, port + 2, fields, range(low + 1, high + 1))
        return (resident_bytes(node.pid) - before) / (high - low)


def memory(runner: Runner) -> str:
    low = runner.scaled(100_000)
    high = 5 * low

    def row(index: int, name: str) -> list[str]:
        port = runner.base_port + 3 * index
        return [name, spread([slope(runner, port, VARIANTS[name], low, high) for _ in range(runner.runs)])]

    # Nothing is timed, so the variants can share the CPUs.
    with ThreadPoolExecutor(len(VARIANTS)) as pool:
        rows = list(pool.map(row, range(len(VARIANTS)), VARIANTS))
    header = ["Package", f"Bytes per package, from {low:,} to {high:,} waiting"]
    return table("benches/report WHARF memory", runner.runs, header, rows)
