"""The job that every system runs. It only reports when the first and the last job start."""

import itertools
import os
import time

_jobs = int(os.environ.get("BENCH_JOBS", 0))
_started = itertools.count(1)


def record() -> None:
    if (number := next(_started)) == 1 or number == _jobs:
        with open(os.environ["BENCH_PROGRESS"], "a") as progress:
            print(time.time(), file=progress)
