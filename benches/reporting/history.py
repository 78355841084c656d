"""Measures the history of a queue with `history_details`: its gaps, its size and its searches."""

import json
import re
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.request import urlopen

from .page import spread, table
from .runner import Runner, values

HOST = "127.0.0.1"
NODES = 3
RATES = (2_000, 4_000, 8_000, 16_000, 32_000)
JOBS = 200_000
"""More than a history of the default size holds, so that the runs include its trimming."""
SEARCHED = 100_000


@dataclass(frozen=True)
class Run:
    rate: float
    missed: float
    jobs_per_gb: float
    jobs_per_gb_on_disk: float
    search_seconds: list[float]


def metrics(port: int) -> dict[str, float]:
    with urlopen(f"http://{HOST}:{port}/metrics") as response:
        found = re.findall(r"^wharf_history_(\w+) (\S+)$", response.read().decode(), re.MULTILINE)
    return {name: float(value) for name, value in found}


def queue_of_bench(runner: Runner, addr: str) -> str:
    while runner.seconds_left():
        queues = json.loads(runner.output(runner.wharf, "queue", "list", addr, "-o", "json"))
        if names := [queue["name"] for queue in queues if queue["name"].startswith("bench-")]:
            break
        time.sleep(0.5)
    return str(names[0])


def search_seconds(runner: Runner, addr: str, queue: str) -> float:
    """The time of a search that matches nothing, scaled to `SEARCHED` jobs."""
    began = time.monotonic()
    command = [str(runner.wharf), "history", queue, "--contains", "no such text", addr]
    notes = subprocess.run(command, capture_output=True, text=True, check=True, timeout=runner.seconds_left()).stderr
    return (time.monotonic() - began) * SEARCHED / int(re.findall(r"packages searched: (\d+)", notes)[0])


def run(runner: Runner, rate: int) -> Run:
    port, count = runner.base_port, runner.scaled(JOBS)
    addr = f"--addr={HOST}:{port}"
    with (
        tempfile.TemporaryDirectory() as directory,
        runner.started(runner.wharf, "dev", f"--port={port}", f"--dir={directory}", "--log-level=error"),
        ThreadPoolExecutor(1) as pool,
    ):
        runner.output(runner.wharf, "queue", "list", addr, "--timeout=30s")
        queue = pool.submit(queue_of_bench, runner, addr)
        bench = runner.bench(f"--typical --history-details --rate {rate} --count {count} {addr}")
        # A search waits for the writes before it, so the first one only lets the history catch up.
        _, *searches = [search_seconds(runner, addr, queue.result()) for _ in range(runner.runs + 1)]
        nodes = [metrics(port + 10 * node + 2) for node in range(NODES)]
    return Run(
        values([bench], "cycle_per_s")[0],
        max(node["dropped_revisions_total"] + node["dropped_details_total"] for node in nodes),
        1e9 * nodes[0]["rows"] / nodes[0]["bytes"],
        1e9 * nodes[0]["rows"] / nodes[0]["disk_bytes"],
        searches,
    )


def history(runner: Runner) -> str:
    runs: list[Run] = []
    for rate in RATES:
        runs.append(run(runner, rate))
        if runs[-1].missed:
            break
    first = runs[0]
    rows = [
        *([f"Gaps at {round(each.rate, -2):,.0f} jobs per second", "Yes" if each.missed else "None"] for each in runs),
        ["Jobs per GB of `history.max_size`", spread([first.jobs_per_gb])],
        ["Jobs per GB of disk", spread([first.jobs_per_gb_on_disk])],
        [f"Search of {SEARCHED:,} jobs, seconds", spread(first.search_seconds)],
    ]
    command = f"wharf bench --typical --history-details --count {runner.scaled(JOBS)} --rate N"
    return table(command, 1, ["Metric", "Result"], rows)
