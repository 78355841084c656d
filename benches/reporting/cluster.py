"""Sections that measure a three-node cluster with `wharf bench`."""

from .page import ratio, spread, table
from .runner import Runner, values


def label(variant: str) -> str:
    return f"`{variant}`" if variant else "None"


def relative_throughput(runner: Runner, count: int, baseline: str, variant: str) -> str:
    arguments = f"--count {runner.scaled(count)}"
    base, other = (values(runs, "cycle_per_s") for runs in runner.bench(arguments, baseline, variant).values())
    rows = [[label(baseline), spread(base), ""], [label(variant), spread(other), ratio(other, base)]]
    return table(f"wharf bench {arguments}", runner.runs, ["Added arguments", "Cycles per second", "Ratio"], rows)


def workers(runner: Runner) -> str:
    return relative_throughput(runner, 300_000, "--consumers 4", "--consumers 1000")


def groups(runner: Runner) -> str:
    return relative_throughput(runner, 500_000, "", "--groups 100000")


def tls(runner: Runner) -> str:
    return relative_throughput(runner, 300_000, "", "--secure")


def backlog(runner: Runner) -> str:
    arguments = f"--backlog --count {runner.scaled(3_000_000)}"
    runs = runner.bench(arguments, "")[""]
    rows = [
        ["Memory of the largest node, MB", spread([max(run["rss_mb"]) for run in runs])],
        ["Disk per node, MB", spread([run["disk_mb"] / len(run["rss_mb"]) for run in runs])],
        ["Submitted per second", spread(values(runs, "publish_per_s"))],
        ["Drained per second", spread(values(runs, "drain_per_s"))],
    ]
    return table(f"wharf bench {arguments}", runner.runs, ["Metric", "Result"], rows)


def failover(runner: Runner) -> str:
    arguments = "--kill-leader --duration 2s"
    failures = {"": "Killed", "--kill-signal stop": "Frozen"}
    rows = []
    for variant, runs in runner.bench(arguments, *failures).items():
        totals = (f"{sum(values(runs, 'kill', key)):,}" for key in ("lost", "duplicates"))
        rows.append([failures[variant], label(variant), spread(values(runs, "kill", "confirm_gap_ms")), *totals])
    header = ["Leader", "Added arguments", "Pause, ms", "Lost, all runs", "Delivered twice, all runs"]
    return table(f"wharf bench {arguments}", runner.runs, header, rows)
