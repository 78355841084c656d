"""The benchmark program's side of the protocol in `benches/sdk/README.md`, for programs in Python."""

import json
import multiprocessing
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor

Measure = Callable[[str, int, str], float]
"""Takes a phase, a count and a system, and returns the seconds of one run."""


def serve(phases: Mapping[str, Mapping[str, int]], measure: Measure) -> None:
    """Answers requests until the input ends. `phases` has the systems of each phase, with their concurrency."""
    print(json.dumps(phases), flush=True)
    for line in sys.stdin:
        match line.strip().split(maxsplit=2):
            case [phase, count, system] if system in phases.get(phase, {}) and count.isdecimal() and int(count) >= 2:
                print(json.dumps({"seconds": measure(phase, int(count), system)}), flush=True)
            case _:
                sys.exit(f"expected PHASE COUNT SYSTEM with a count of at least 2, but got {line.strip()!r}")


def in_new_process(measure: Measure) -> Measure:
    """Gives each run its own process, for libraries that keep their connections in global state."""

    def isolated(phase: str, count: int, system: str) -> float:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            return process.submit(measure, phase, count, system).result()

    return isolated
