"""Runs one Celery application on Wharf and on RabbitMQ quorum queues: throughput, countdown memory and idle cost."""

import argparse
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from reporting.protocol import serve

from wharf.testing import Cluster, free_port

HERE = Path(__file__).parent
POOLS = {"solo": 1, "prefork": 2}
"""The concurrency of each pool."""
TIMEOUT_SECONDS = 900
Process = subprocess.Popen[bytes]


@contextmanager
def running(command: list[str], env: dict[str, str]) -> Iterator[Process]:
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            command,
            cwd=HERE,
            env=os.environ | env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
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

    def purge(self) -> None:
        command = [sys.executable, "-c", "import application; application.app.control.purge()"]
        subprocess.run(command, cwd=HERE, env=os.environ | self._env, check=True)

    def worker(self, pool: str) -> AbstractContextManager[Process]:
        quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
        return self.worker_with(f"--pool={pool}", f"--concurrency={POOLS[pool]}", *quiet)

    def worker_with(self, *options: str) -> AbstractContextManager[Process]:
        command = [sys.executable, "-m", "celery", "-A", "application", "worker", f"--hostname={self._progress.name}"]
        return running([*command, *options], self._env)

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


def throughput(brokers: dict[str, str], directory: Path) -> None:
    def measure(phase: str, tasks: int, broker: str) -> float:
        run = Run(brokers[broker], directory)
        submit_seconds = run.submit(tasks)
        if phase == "submit":
            run.purge()
            return submit_seconds
        with run.worker(phase) as worker:
            return run.seconds(worker)

    phases = POOLS | {"submit": 1}
    serve({phase: dict.fromkeys(brokers, concurrency) for phase, concurrency in phases.items()}, measure)


def waiting(brokers: dict[str, str], cluster: Cluster, directory: Path, countdowns: int, idle: float) -> None:
    print(f"| Broker | Worker, MiB | With {countdowns:,} countdowns | Idle CPU | Idle log entries |")
    print("|---|--:|--:|--:|--:|")
    logged = log_entries(cluster)
    time.sleep(idle)
    print(f"| Wharf without a worker | | | | {log_entries(cluster) - logged:.0f} |")
    for name, broker in brokers.items():
        run = Run(broker, directory)
        with run.worker("prefork") as worker:
            run.submit(1)
            run.seconds(worker)
            before, _ = usage(worker.pid)
            run.submit(countdowns - 1, countdown=86400)
            (_, cpu), logged = usage(worker.pid), log_entries(cluster)
            time.sleep(idle)
            after, later_cpu = usage(worker.pid)
            entries = f"{log_entries(cluster) - logged:.0f}" if name == "Wharf" else ""
            print(f"| {name} | {before:.1f} | {after:.1f} | {(later_cpu - cpu) / idle:.1%} | {entries} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument(
        "what", nargs="?", choices=("throughput", "waiting"), default="throughput", help="what to measure"
    )
    parser.add_argument("--countdowns", type=int, default=100_000, help="pending countdowns")
    parser.add_argument("--idle", type=float, default=20, help="seconds for which the idle worker is watched")
    args = parser.parse_args()
    if args.countdowns < 2 or args.idle <= 0:
        parser.error("--countdowns must be at least 2, and --idle positive")
    with servers() as (brokers, cluster, directory):
        if args.what == "throughput":
            throughput(brokers, directory)
        else:
            waiting(brokers, cluster, directory, args.countdowns, args.idle)


if __name__ == "__main__":
    main()
