"""Sections that measure a three-node cluster with `wharf bench`."""

from .page import spread, table
from .runner import Json, Runner, values
from .sizing import System, run_for, take_turns
from .throughput import parameters, throughput_table

CONSUMERS = 4
TYPICAL_CONSUMERS = 256
PREFETCH = 256
FIRST_RATE = 60_000


def label(variant: str) -> str:
    return f"`{variant}`" if variant else "None"


def concurrency(consumers: int) -> str:
    return f"{consumers:,} workers of {PREFETCH}"


def bench(runner: Runner, count: int, consumers: int, arguments: str) -> Json:
    return runner.bench(f"--count {count} --consumers {consumers} --prefetch {PREFETCH} {arguments}")


def cycles(runner: Runner, name: str, consumers: int = CONSUMERS, arguments: str = "") -> System:
    def time(count: int) -> float:
        return count / values([bench(runner, count, consumers, arguments)], "cycle_per_s")[0]

    return System(name, concurrency(consumers), time)


def relative_throughput(runner: Runner, systems: list[System]) -> str:
    phases = {"Cycles per second": take_turns(runner, systems, FIRST_RATE)}
    return throughput_table(runner, "wharf bench", phases, "Added arguments", variants=True)


def workers(runner: Runner) -> str:
    return relative_throughput(runner, [cycles(runner, label(f"--consumers {n}"), n) for n in (CONSUMERS, 1_000)])


def groups(runner: Runner) -> str:
    variants = "", "--groups 100000"
    return relative_throughput(runner, [cycles(runner, label(each), arguments=each) for each in variants])


def tls(runner: Runner) -> str:
    variants = "--typical", "--typical --secure"
    return relative_throughput(runner, [cycles(runner, label(each), TYPICAL_CONSUMERS, each) for each in variants])


def backlog(runner: Runner) -> str:
    """Needs no calibration, because it starts from the size at which memory and disk use are of interest."""
    by_count: dict[int, Json] = {}

    def time(count: int) -> float:
        run = by_count[count] = bench(runner, count, CONSUMERS, "--backlog")
        return count / max(values([run], key)[0] for key in ("publish_per_s", "drain_per_s"))

    system = System("The faster of submit and drain", concurrency(CONSUMERS), time)
    timed, runs, count = [], [], runner.scaled(3_000_000)
    for _ in range(runner.runs):
        timed.append(run_for(runner.seconds, system, count))
        count = timed[-1].jobs
        runs.append(by_count[count])
    rows = [
        ["Memory of the largest node, MB", spread([max(run["rss_mb"]) for run in runs])],
        ["Disk per node, MB", spread([run["disk_mb"] / len(run["rss_mb"]) for run in runs])],
        ["Submitted per second", spread(values(runs, "publish_per_s"))],
        ["Drained per second", spread(values(runs, "drain_per_s"))],
    ]
    results = table("wharf bench --backlog", runner.runs, ["Metric", "Result"], rows)
    return f"{results}\n\n{parameters({'Backlog': {system: timed}})}"


def failover(runner: Runner) -> str:
    arguments = "--kill-leader --duration 2s"
    failures = {"": "Killed", "--kill-signal stop": "Frozen"}
    results: dict[str, list[Json]] = {variant: [] for variant in failures}
    for variant in [*failures] * runner.runs:
        results[variant].append(runner.bench(f"{arguments} {variant}"))
    rows = []
    for variant, runs in results.items():
        totals = (f"{sum(values(runs, 'kill', key)):,}" for key in ("lost", "duplicates"))
        rows.append([failures[variant], label(variant), spread(values(runs, "kill", "confirm_gap_ms")), *totals])
    header = ["Leader", "Added arguments", "Pause, ms", "Lost, all runs", "Delivered twice, all runs"]
    return table(f"wharf bench {arguments}", runner.runs, header, rows)
