"""Measures no-op jobs per second with one worker: Wharf, and Celery and Dramatiq on Redis with `appendfsync always`."""

import argparse
import importlib
import json
import multiprocessing
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

from wharf.testing import Cluster, free_port

SYSTEMS = ("wharf", "wharf_tasks", "celery --pool=solo", "celery --pool=prefork", "dramatiq")
"""Each is the name of a module without its suffix `_app`, followed by arguments for its worker."""
TIMEOUT_SECONDS = 900


@contextmanager
def running(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=output, stderr=output)
    try:
        yield process
    except Exception:
        print(log.read_text(errors="replace")[-2000:], file=sys.stderr)
        raise
    finally:
        process.terminate()
        process.wait()


@contextmanager
def server(system: str, nodes: int, directory: Path) -> Iterator[None]:
    """Starts an empty server, and puts its address in the environment."""
    if system.startswith("wharf"):
        with Cluster(nodes) as cluster:
            os.environ["WHARF_ADDR"] = cluster.addr
            yield
        return
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""]
    with running([*command, "--appendonly", "yes", "--appendfsync", "always"], directory / "redis.log") as redis:
        while not is_listening(port):
            if redis.poll() is not None:
                raise RuntimeError("redis-server exited")
            time.sleep(0.05)
        os.environ["REDIS_URL"] = f"redis://127.0.0.1:{port}"
        yield


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def measure(system: str, jobs: int, nodes: int) -> dict[str, float]:
    """One run. It needs a new process, because the applications read their addresses when they are imported."""
    name, *args = system.split()
    with tempfile.TemporaryDirectory() as path, server(name, nodes, directory := Path(path)):
        progress = directory / "progress"
        progress.touch()
        os.environ.update(BENCH_JOBS=str(jobs), BENCH_PROGRESS=str(progress))
        app = importlib.import_module(f"{name}_app")
        started = time.time()
        app.submit(jobs)
        submitted = time.time()
        with running([*app.WORKER, *args], directory / "worker.log") as worker:
            while len(times := progress.read_text().split()) < 2:
                if worker.poll() is not None or time.time() - submitted > TIMEOUT_SECONDS:
                    raise RuntimeError(f"the {system} worker did not finish")
                time.sleep(0.005)
            app.wait_until_acknowledged()
            return {"submit": jobs / (submitted - started), "work": jobs / (time.time() - float(times[0]))}


def print_table(runs: dict[str, list[dict[str, float]]]) -> None:
    print("| System | Worker, jobs/s | Range | Wharf's ratio | Producer, jobs/s |\n|---|--:|--:|--:|--:|")
    baseline = statistics.median(run["work"] for run in runs["wharf"])
    for system, results in runs.items():
        rates = [run["work"] for run in results]
        work, submit = statistics.median(rates), statistics.median(run["submit"] for run in results)
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        label = f"`{system}` {version(system.split()[0].partition('_')[0])}"
        print(f"| {label} | {work:,.0f} | {spread} | {baseline / work:.1f}x | {submit:,.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--jobs", type=int, default=20_000, help="jobs per run")
    parser.add_argument("--runs", type=int, default=3, help="runs per system; the table shows the median")
    parser.add_argument("--nodes", type=int, default=1, help="Wharf nodes; Redis always has one")
    parser.add_argument("--json", type=Path, help="also write every run to this file")
    args = parser.parse_args()
    if args.jobs < 2 or args.runs < 1 or args.nodes < 1:
        parser.error("--jobs must be at least 2, and --runs and --nodes at least 1")
    if not shutil.which("redis-server"):
        parser.error("redis-server is not on PATH")
    runs: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
    for system in SYSTEMS * args.runs:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            runs[system].append(process.submit(measure, system, args.jobs, args.nodes).result())
        print(f"{system}: {runs[system][-1]['work']:,.0f} jobs/s", file=sys.stderr)
    print_table(runs)
    if args.json:
        args.json.write_text(json.dumps({"jobs": args.jobs, "nodes": args.nodes, "runs": runs}, indent=2) + "\n")


if __name__ == "__main__":
    main()
