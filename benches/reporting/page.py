"""Formats results as Markdown, and puts them between a page's markers."""

import statistics
from collections.abc import Iterable, Sequence


def number(value: float) -> str:
    """Rounds to three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def spread(values: Sequence[float]) -> str:
    """The median, followed by the range if the values differ."""
    median, low, high = (number(value) for value in (statistics.median(values), min(values), max(values)))
    return median if low == high else f"{median} ({low} to {high})"


def extent(values: Sequence[float]) -> str:
    """The range, or the value if all are alike."""
    low, high = number(min(values)), number(max(values))
    return low if low == high else f"{low} to {high}"


def ratio(values: Sequence[float], baseline: Sequence[float]) -> str:
    """Divides the results of each round, which cancels the host's drift between rounds."""
    return spread([value / base for value, base in zip(values, baseline, strict=True)])


def grid(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([head, "|---" * len(header) + "|", *body])


def table(command: str, runs: int, header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return f"`{command}`, {runs} {'run' if runs == 1 else 'runs'} per row:\n\n{grid(header, rows)}"


def replace_section(page: str, name: str, text: str) -> str:
    start, end = f"<!-- report: {name} -->", f"<!-- end: {name} -->"
    before, _, rest = page.partition(start)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"the page needs the markers {start} and {end}")
    return f"{before}{start}\n\n{text}\n\n{end}{after}"
