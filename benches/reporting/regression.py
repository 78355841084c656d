"""Runs `wharf bench`, a typed Python task and a Celery worker on two releases in turns, and prints the ratios.

A figure that is worse in every round, by more than the usual noise, gets a warning. The exit status stays 0.
"""

import argparse
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from .page import ratio, spread, table
from .program import program
from .runner import Json, Runner, values
from .sizing import System, take_turns
from .throughput import parameters, rates

NOISE = 1.1
TIMEOUT_SECONDS = 1800


class SdkBenchmark(NamedTuple):
    path: str
    system: str
    titles: dict[str, str]
    """The row of each phase."""
    first_rate: float


SDK_BENCHMARKS = {
    "tasks": SdkBenchmark(
        "benches/sdk/python/run",
        "Wharf, typed tasks",
        {"submit": "Typed `delay()` calls per second", "work": "Typed tasks per second"},
        first_rate=2_000,
    ),
    "celery": SdkBenchmark(
        "benches/sdk/celery/run-defaults",
        "Wharf",
        {"prefork": "Celery's tasks per second, at a round trip of 10 ms"},
        first_rate=200,
    ),
}


class Figure(NamedTuple):
    name: str
    path: tuple[str, ...]
    is_cost: bool = True


THROUGHPUT = [Figure("Cycles per second", ("cycle_per_s",), is_cost=False)]
LATENCY = [Figure(f"{name} to delivery, ms", ("e2e_ms", name)) for name in ("p50", "p99")]
ROLES = ("leader", "followers", "client")
CPU = [Figure(f"CPU per package of the {role}, µs", ("cpu_us_per_package", role)) for role in ROLES]
WORKLOADS = {
    "--count 400000": THROUGHPUT + CPU,
    "--count 100000 --payload 1KiB --consumers 256": THROUGHPUT + CPU,
    "--rate 1000 --duration 4s": LATENCY + CPU,
    "--rate 200 --duration 4s": LATENCY + CPU,
}


class Row(NamedTuple):
    name: str
    old: list[float]
    new: list[float]
    is_cost: bool


def report(command: str, rounds: int, rows: list[Row]) -> list[str]:
    """Prints one table, and returns its warnings."""
    cells, warnings = [], []
    for name, old, new, is_cost in rows:
        cells.append([name, spread(old), spread(new), ratio(new, old)])
        pairs = zip(new, old, strict=True) if is_cost else zip(old, new, strict=True)
        if all(larger > NOISE * smaller for larger, smaller in pairs):
            warnings.append(f"warning: worse in every round of `{command}`: {name}, ratio {ratio(new, old)}")
    print(table(command, rounds, ["Figure", "Earlier", "Later", "Ratio"], cells), end="\n\n", flush=True)
    return warnings


def compare_bench(earlier: Runner, later: Runner, arguments: str) -> list[str]:
    results: dict[Runner, list[Json]] = {earlier: [], later: []}
    for number in range(later.runs):
        for runner in (earlier, later) if number % 2 else (later, earlier):
            results[runner].append(runner.bench(arguments))
    rows = [
        Row(name, values(results[earlier], *path), values(results[later], *path), is_cost)
        for name, path, is_cost in WORKLOADS[arguments]
    ]
    return report(f"wharf bench {arguments}", later.runs, rows)


def compare_sdks(earlier: Runner, later: Runner, earlier_sdk: Path, benchmark: SdkBenchmark) -> list[str]:
    """Each binary runs with its own SDK, so that a slower SDK shows as well as a slower server."""

    def select(systems: list[System], name: str) -> System:
        return next(system for system in systems if system.name == benchmark.system)._replace(name=name)

    phases = {}
    with program(earlier, benchmark.path, PYTHONPATH=str(earlier_sdk)) as old, program(later, benchmark.path) as new:
        for phase, title in benchmark.titles.items():
            systems = [select(old[phase], "Earlier"), select(new[phase], "Later")]
            phases[title] = take_turns(later, systems, benchmark.first_rate)
    rows = []
    for title, results in phases.items():
        before, after = map(rates, results.values())
        rows.append(Row(title, before, after, is_cost=False))
    warnings = report(benchmark.path, later.runs, rows)
    print(parameters(phases), end="\n\n", flush=True)
    return warnings


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("earlier", type=Path, help="the binary to compare with")
    add("earlier_source", type=Path, help="the source tree of that binary, for its Python SDK")
    add("later", type=Path, help="the binary to measure, with this checkout's SDK")
    add("--rounds", type=int, default=3, help="runs of each binary per table (default: %(default)s)")
    add("--seconds", type=float, default=2, help="minimum duration of an SDK's run (default: %(default)s)")
    add("--only", choices=("bench", *SDK_BENCHMARKS), help="measure only `wharf bench`, or only one SDK's rows")
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds <= 0 or args.earlier.resolve() == args.later.resolve():
        parser.error("it needs two different files, and --rounds and --seconds must be positive")
    earlier_sdk = args.earlier_source.resolve() / "sdk/python/src"
    if not (earlier_sdk / "wharf").is_dir():
        parser.error(f"{args.earlier_source} is not a source tree of Wharf: it has no sdk/python/src/wharf")
    deadline = time.monotonic() + TIMEOUT_SECONDS
    earlier = Runner(
        args.earlier.resolve(), Path(), base_port=0, runs=args.rounds, seconds=args.seconds, scale=1, deadline=deadline
    )
    later = replace(earlier, wharf=args.later.resolve())
    warnings = []
    if args.only in (None, "bench"):
        for arguments in WORKLOADS:
            warnings += compare_bench(earlier, later, arguments)
    for name, benchmark in SDK_BENCHMARKS.items():
        if args.only in (None, name):
            warnings += compare_sdks(earlier, later, earlier_sdk, benchmark)
    print(*warnings or ["no figure is worse in every round"], sep="\n", file=sys.stderr)
