"""Measures three-step jobs per second on one node with fsync: Wharf, DBOS and Restate."""

import argparse
import importlib
import json
import statistics
import sys
import time
from pathlib import Path

from harness import RunJobs

SYSTEMS = ("wharf", "dbos", "restate")


def rate(run: RunJobs, jobs: int) -> float:
    started = time.monotonic()
    run(jobs)
    return jobs / (time.monotonic() - started)


def measure(run: RunJobs, concurrency: int, seconds: float, runs: int) -> list[float]:
    """After a warm-up, each run has as many jobs as the one before it would finish in `seconds`."""
    run(1)
    rates = [rate(run, 2 * concurrency)]
    for _ in range(runs):
        rates.append(rate(run, max(concurrency, int(rates[-1] * seconds))))
    return rates[1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--seconds", type=float, default=4, help="approximate length of a run")
    parser.add_argument("--runs", type=int, default=3, help="runs per system and mode; the table shows the median")
    parser.add_argument("--concurrency", type=int, default=128, help="jobs that run at once")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="the first is the baseline")
    parser.add_argument("--json", type=Path, help="also write every run to this file")
    args = parser.parse_args()
    if min(args.seconds, args.runs, args.concurrency) <= 0:
        parser.error("--seconds, --runs and --concurrency must be positive")
    results: dict[str, dict[str, list[float]]] = {}
    for system in args.systems:
        with importlib.import_module(f"{system}_steps").start(args.concurrency) as modes:
            for mode, run in modes.items():
                print(f"measuring {system}, {mode}", file=sys.stderr)
                results.setdefault(mode, {})[system] = measure(run, args.concurrency, args.seconds, args.runs)
    print(f"| Mode | System | Jobs/s | Range | Ratio of {args.systems[0]} |\n|---|---|--:|--:|--:|")
    for mode, systems in results.items():
        baseline = statistics.median(systems[args.systems[0]])
        for system, rates in systems.items():
            median, spread = statistics.median(rates), f"{min(rates):,.0f} to {max(rates):,.0f}"
            print(f"| {mode} | {system} | {median:,.0f} | {spread} | {baseline / median:.1f}x |")
    if args.json:
        args.json.write_text(json.dumps({"concurrency": args.concurrency, "runs": results}, indent=2) + "\n")


if __name__ == "__main__":
    main()
