"""Times a prefork worker with Celery's default settings, at a distance from its node."""

import os
import tempfile
from pathlib import Path

from brokers import Run
from cluster import Cluster
from reporting.protocol import serve

PROCESSES = 8
TASK_SECONDS = 0.02
ROUND_TRIP_SECONDS = 0.01


def measure(phase: str, tasks: int, system: str) -> float:
    """The node advertises the proxy's address, so following the leader does not avoid the delay."""
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory)) as cluster:
        run = Run(f"wharf://{cluster.start_all().addr}", Path(directory))
        run.submit(tasks)
        cluster.links[1].round_trip = ROUND_TRIP_SECONDS
        with run.worker_with(f"--concurrency={PROCESSES}") as worker:
            return run.seconds(worker)


if __name__ == "__main__":
    os.environ.update(BENCH_DEFAULTS="1", BENCH_TASK_SECONDS=str(TASK_SECONDS))
    serve({"prefork": {"Wharf": PROCESSES}}, measure)
