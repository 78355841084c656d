"""Runs one Celery application on Wharf and on RabbitMQ quorum queues: throughput, countdown memory and idle cost."""

import argparse
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from wharf.testing import Cluster, free_port

HERE = Path(__file__).parent
POOLS = ("--pool=solo --concurrency=1", "--pool=prefork --concurrency=2")
TIMEOUT_SECONDS = 900
Process = subprocess.Popen[bytes]
Rates = dict[str, list[tuple[float, float]]]
"""For each broker, the worker's and the producer's tasks per second in each run."""


@contextmanager
def running(command: list[str], env: dict[str, str]) -> Iterator[Process]:
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            command, cwd=HERE, env=os.environ | env, stdout=log, stderr=log, start_new_session=True
        )
        try:
            yield process
        except Exception:
            log.seek(0)
            print(log.read().decode(errors="replace")[-3000:], file=sys.stderr)
            raise
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def wait_for(condition: Callable[[], bool], process: Process) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"{process.args!r} has exited or stalled")
        time.sleep(0.05)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def rabbitmq(directory: Path) -> Iterator[str]:
    port, epmd_port = free_port(), free_port()
    env = {
        "HOME": str(directory),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": str(port),
        "RABBITMQ_DIST_PORT": str(free_port()),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    for name in ("MNESIA_BASE", "LOG_BASE", "ENABLED_PLUGINS_FILE", "CONFIG_FILE", "CONF_ENV_FILE"):
        env[f"RABBITMQ_{name}"] = str(directory / name.lower())
    with running(["epmd"], env) as epmd:
        wait_for(lambda: is_listening(epmd_port), epmd)
        with running(["rabbitmq-server"], env) as server:
            wait_for(lambda: is_listening(port), server)
            yield f"amqp://127.0.0.1:{port}"


@contextmanager
def servers() -> Iterator[tuple[dict[str, str], Cluster, Path]]:
    with tempfile.TemporaryDirectory() as directory, Cluster() as cluster, rabbitmq(Path(directory)) as amqp:
        yield {"Wharf": f"wharf://{cluster.addr}", "RabbitMQ": amqp}, cluster, Path(directory)


class Run:
    """The application with a new queue."""

    def __init__(self, broker: str, directory: Path) -> None:
        self._progress = directory / uuid.uuid4().hex
        self._progress.touch()
        self._env = {"BENCH_BROKER": broker, "BENCH_QUEUE": self._progress.name, "BENCH_PROGRESS": str(self._progress)}

    def submit(self, tasks: int, countdown: int | None = None) -> float:
        command = [sys.executable, "-c", f"import application; print(application.submit({tasks}, {countdown}))"]
        return float(subprocess.check_output(command, cwd=HERE, env=os.environ | self._env))

    def worker(self, pool: str) -> AbstractContextManager[Process]:
        options = [*pool.split(), f"--hostname={self._progress.name}", "--without-gossip", "--without-mingle"]
        return running(
            [sys.executable, "-m", "celery", "-A", "application", "worker", *options, "--without-heartbeat"], self._env
        )

    def seconds(self, worker: Process) -> float:
        """Waits for the submitted tasks, and returns the time from the first to the last."""
        wait_for(lambda: self._progress.read_text().count("\n") >= 2, worker)
        first, last = map(float, self._progress.read_text().split())
        self._progress.write_text("")
        return last - first


def usage(pid: int) -> tuple[float, float]:
    """The resident MiB and CPU seconds of a process and its descendants."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    own = int(fields[21]) * os.sysconf("SC_PAGE_SIZE") / 2**20, sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")
    children = [child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]
    memory, cpu = zip(own, *(usage(int(child)) for child in children), strict=True)
    return sum(memory), sum(cpu)


def log_entries(cluster: Cluster) -> float:
    with urllib.request.urlopen(f"{cluster.admin_url(1)}/metrics") as response:
        return float(re.findall(r"^wharf_raft_committed_index\S* (\S+)$", response.read().decode(), re.M)[0])


def throughput(brokers: dict[str, str], directory: Path, tasks: int, runs: int) -> dict[str, Rates]:
    pools: dict[str, Rates] = {}
    print("| Broker | Worker | Worker, tasks/s | Range | Producer, tasks/s |\n|---|---|--:|--:|--:|")
    for pool in POOLS:
        rates = pools[pool] = {name: [] for name in brokers}
        for name in [*brokers] * runs:
            run = Run(brokers[name], directory)
            produced = run.submit(tasks)
            with run.worker(pool) as worker:
                rates[name].append(((tasks - 1) / run.seconds(worker), produced))
        for name, results in rates.items():
            work, submit = zip(*results, strict=True)
            cells = f"{statistics.median(work):,.0f} | {min(work):,.0f} to {max(work):,.0f}"
            print(f"| {name} | `{pool}` | {cells} | {statistics.median(submit):,.0f} |", flush=True)
    return pools


def waiting(brokers: dict[str, str], cluster: Cluster, directory: Path, countdowns: int, idle: float) -> None:
    print(f"\n| Broker | Worker, MiB | With {countdowns:,} countdowns | Idle CPU | Idle log entries |")
    print("|---|--:|--:|--:|--:|")
    logged = log_entries(cluster)
    time.sleep(idle)
    print(f"| Wharf without a worker | | | | {log_entries(cluster) - logged:.0f} |")
    for name, broker in brokers.items():
        run = Run(broker, directory)
        with run.worker(POOLS[1]) as worker:
            run.submit(2)
            run.seconds(worker)
            before, _ = usage(worker.pid)
            run.submit(countdowns, countdown=86400)
            (_, cpu), logged = usage(worker.pid), log_entries(cluster)
            time.sleep(idle)
            after, later_cpu = usage(worker.pid)
            entries = f"{log_entries(cluster) - logged:.0f}" if name == "Wharf" else ""
            print(f"| {name} | {before:.1f} | {after:.1f} | {(later_cpu - cpu) / idle:.1%} | {entries} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000, help="tasks per run")
    parser.add_argument("--runs", type=int, default=3, help="runs per broker and pool; the table shows the median")
    parser.add_argument("--countdowns", type=int, default=100_000, help="pending countdowns")
    parser.add_argument("--idle", type=float, default=20, help="seconds for which the idle worker is watched")
    parser.add_argument("--only-throughput", action="store_true", help="skip the countdowns and the idle worker")
    parser.add_argument("--json", type=Path, help="also write every throughput run to this file")
    args = parser.parse_args()
    if min(args.tasks, args.countdowns) < 2 or args.runs < 1 or args.idle <= 0:
        parser.error("--tasks and --countdowns must be at least 2, and --runs and --idle positive")
    with servers() as (brokers, _, directory):
        runs = throughput(brokers, directory, args.tasks, args.runs)
    if args.json:
        args.json.write_text(json.dumps({"tasks": args.tasks, "runs": runs}, indent=2) + "\n")
    if args.only_throughput:
        return
    with servers() as (brokers, cluster, directory):
        waiting(brokers, cluster, directory, args.countdowns, args.idle)


if __name__ == "__main__":
    main()
