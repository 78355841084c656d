"""Formats a throughput table, followed by the parameters of its runs."""

from collections.abc import Sequence

from .page import extent, grid, ratio, spread, table
from .runner import Runner
from .sizing import Results, Run


def rates(runs: Sequence[Run]) -> list[float]:
    return [run.rate for run in runs]


def parameters(phases: dict[str, Results]) -> str:
    """Lists the count, concurrency and duration of each system's runs."""
    rows = []
    for phase, results in phases.items():
        for system, runs in results.items():
            counts, seconds = zip(*runs, strict=True)
            rows.append([phase, system.name, extent(counts), system.concurrency, extent(seconds)])
    return grid(["Parameters of", "Row", "Count per run", "Concurrency", "Seconds per run"], rows)


def throughput_table(
    runner: Runner, command: str, phases: dict[str, Results], subject: str = "System", variants: bool = False
) -> str:
    """Has a row for each system, and a rate and a ratio for each phase.

    The ratio divides the rate of the phase's first system by that of the row, or the reverse if the rows are `variants`
    of one system.
    """
    names = dict.fromkeys(system.name for results in phases.values() for system in results)
    header, rows = [subject], [[name] for name in names]
    for phase, results in phases.items():
        header += [phase, "Ratio" if variants else "Wharf's ratio"]
        (first, baseline), *others = ((system.name, rates(runs)) for system, runs in results.items())
        cells = {first: [spread(baseline), ""]}
        for name, other in others:
            cells[name] = [spread(other), ratio(other, baseline) if variants else ratio(baseline, other)]
        for row in rows:
            row += cells.get(row[0], ["", ""])
    return f"{table(command, runner.runs, header, rows)}\n\n{parameters(phases)}"
