"""Times three-step jobs on one node with fsync: Wharf, DBOS and Restate."""

import argparse
import importlib
import time
from functools import partial

from harness import DBOS_MAX_CALLERS
from reporting.protocol import in_new_process, serve

SYSTEMS = ("Wharf", "DBOS", "Restate")


def measure(mode: str, jobs: int, system: str, concurrency: int) -> float:
    with importlib.import_module(f"{system.lower()}_steps").start(concurrency) as modes:
        modes[mode](concurrency)  # The warm-up, which also waits for the worker to start.
        started = time.monotonic()
        modes[mode](jobs)
        return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--concurrency", type=int, default=128, help="jobs that run at once")
    args = parser.parse_args()
    if args.concurrency < 1:
        parser.error("--concurrency must be positive")
    queued = dict.fromkeys(SYSTEMS, args.concurrency)
    called = queued | {"DBOS": min(args.concurrency, DBOS_MAX_CALLERS)}
    serve({"queued": queued, "called": called}, in_new_process(partial(measure, concurrency=args.concurrency)))


if __name__ == "__main__":
    main()
