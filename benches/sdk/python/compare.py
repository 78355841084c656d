"""Times one worker and one producer: Wharf, and Celery and Dramatiq on Redis with `appendfsync always`."""

import argparse
import importlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType

from reporting.protocol import in_new_process, serve

import wharf
from wharf.testing import Cluster, free_port

SYSTEMS = {
    "Wharf": "wharf_app",
    "Wharf, typed tasks": "wharf_tasks_app",
    "Celery, solo pool": "celery_app --pool=solo --concurrency=1",
    "Celery, prefork pool": "celery_app --pool=prefork --concurrency=1",
    "Dramatiq": "dramatiq_app --threads=8",
}
"""Each has a module, followed by arguments for its worker."""
PHASES = {
    "work": dict.fromkeys(SYSTEMS, 1) | {"Dramatiq": 8},
    "submit": dict.fromkeys(("Wharf, typed tasks", "Celery, solo pool", "Dramatiq"), 1),
}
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
def server(module: str, nodes: int, directory: Path) -> Iterator[None]:
    """Starts an empty server, and puts its address in the environment."""
    if module.startswith("wharf"):
        with Cluster(nodes) as cluster:
            os.environ["WHARF_ADDR"] = cluster.addr
            yield
        return
    if not shutil.which("redis-server"):
        raise RuntimeError("redis-server is not on PATH")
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


def time_submits(app: ModuleType, jobs: int) -> float:
    app.submit(0)  # This one also connects.
    started = time.monotonic()
    for number in range(jobs):
        app.submit(number)
    return time.monotonic() - started


def time_worker(app: ModuleType, args: list[str], jobs: int, directory: Path) -> float:
    progress = directory / "progress"
    progress.touch()
    os.environ.update(BENCH_JOBS=str(jobs), BENCH_PROGRESS=str(progress))
    app.fill(jobs)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with running([*app.WORKER, *args], directory / "worker.log") as worker:
        while len(times := progress.read_text().split()) < 2:
            if worker.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the worker of {app.__name__} did not finish")
            time.sleep(0.005)
        app.wait_until_acknowledged()
        return time.time() - float(times[0])


def measure(phase: str, jobs: int, system: str, nodes: int) -> float:
    """One run. It needs a new process, because the applications read their addresses when they are imported."""
    module, *args = SYSTEMS[system].split()
    with tempfile.TemporaryDirectory() as path, server(module, nodes, directory := Path(path)):
        app = importlib.import_module(module)
        return time_submits(app, jobs) if phase == "submit" else time_worker(app, args, jobs, directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1, help="Wharf nodes; Redis always has one")
    args = parser.parse_args()
    if args.nodes < 1:
        parser.error("--nodes must be at least 1")
    print(f"using the SDK in {Path(wharf.__file__).parent}", file=sys.stderr)
    serve(PHASES, in_new_process(partial(measure, nodes=args.nodes)))


if __name__ == "__main__":
    main()
