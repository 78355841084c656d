"""Chooses each system's count, so that every reported run lasts at least the minimum time.

The systems in one table differ in speed by up to 40 times, so no count suits them all. Each run's count is therefore
predicted from the rate of that system's previous run, and a run that ends too early is discarded and repeated. Short
calibration runs provide the first prediction.
"""

import math
import os
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

from .runner import Runner

MARGIN = 1.25
"""A run aims at this multiple of the minimum, so that noise seldom forces a repeat."""
CALIBRATION = 0.15
"""The minimum of a calibration run, as a fraction of a reported run's."""
MAX_GROWTH = 20
"""A very short run predicts badly, so the next count is at most this many times larger."""
MIN_COUNT = 100
MAX_COUNT = 10_000_000
"""About as many waiting packages as fit in a node's default memory budget."""


class Run(NamedTuple):
    jobs: int
    seconds: float

    @property
    def rate(self) -> float:
        return self.jobs / self.seconds


class System(NamedTuple):
    name: str
    concurrency: str
    time: Callable[[int], float]
    """Runs that many jobs, and returns the seconds of the timed phase."""


Results = dict[System, list[Run]]
"""Each system's run of each round. The first system is the baseline."""


def bounded(count: float) -> int:
    """Rounds up to two significant digits, within the limits."""
    count = min(max(count, MIN_COUNT), MAX_COUNT)
    unit: int = 10 ** (int(math.log10(count)) - 1)
    return math.ceil(count / unit) * unit


def next_count(previous: Run, seconds: float) -> int:
    return bounded(min(previous.rate * seconds * MARGIN, previous.jobs * MAX_GROWTH))


def run_for(seconds: float, system: System, count: int) -> Run:
    """Raises the count until a run lasts at least `seconds`, and returns that run."""
    while True:
        os.sync()  # Otherwise this run would wait for the writes of the previous one.
        run = Run(count, system.time(count))
        print(f"{system.name}: {count:,} in {run.seconds:.2f} s, {run.rate:,.0f} per second", file=sys.stderr)
        if run.seconds >= seconds:
            return run
        if count >= MAX_COUNT:
            raise RuntimeError(f"{system.name} ran {count:,} jobs in less than {seconds:g} s; lower --seconds")
        count = next_count(run, seconds)


def take_turns(runner: Runner, systems: Sequence[System], first_rate: float) -> Results:
    """Measures the systems in rounds, and reverses their order in every other round.

    `first_rate` sizes the first calibration run. It only affects how long the calibration takes, which is shortest if
    it is about the rate of the slowest system.
    """
    calibration = runner.seconds * CALIBRATION
    first_count = bounded(first_rate * calibration * MARGIN)
    runs = {system: [run_for(calibration, system, first_count)] for system in systems}
    for number in range(runner.runs):
        for system in reversed(systems) if number % 2 else systems:
            runs[system].append(run_for(runner.seconds, system, next_count(runs[system][-1], runner.seconds)))
    return {system: each[1:] for system, each in runs.items()}
