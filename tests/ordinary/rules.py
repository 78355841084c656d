"""Finds out which of a release's Prometheus rules would fire if a node's metrics stayed as they are.

A rule waits for up to 15 minutes before it fires, so a real Prometheus would take too long. Instead, `promtool test
rules` evaluates the rules on a history that is made from one scrape: each gauge goes from zero to its value and stays
there, and each counter grows evenly to its value.
"""

import json
import re
import subprocess
from functools import cache
from pathlib import Path

STEPS = 10
STEP_MINUTES = 2
HOST_METRICS = re.compile(r"wharf_(disk|fsync|last_backup|memory|packages_bytes|process)")
"""These describe the machine, and not the application."""
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)


def firing(rules: Path, metrics: str) -> set[str]:
    text = rules.read_text()
    series = [('up{job="wharf"}', f"1x{STEPS}")]
    for name, labels, value in SAMPLE.findall(metrics):
        if name in text and not HOST_METRICS.match(name):
            is_counter = name.endswith("_total")
            values = f"0+{float(value) / STEPS}x{STEPS}" if is_counter else f"0 {value}x{STEPS}"
            series.append((f'{name}{{job="wharf",{labels}}}', values))
    return _evaluate(rules, tuple(series))


@cache
def _evaluate(rules: Path, series: tuple[tuple[str, str], ...]) -> set[str]:
    """promtool cannot print a query's result, so this expects an empty one and reads the mismatch."""
    query = {
        "expr": f'max_over_time(ALERTS{{alertstate="firing"}}[{STEPS * STEP_MINUTES}m])',
        "eval_time": f"{STEPS * STEP_MINUTES}m",
    }
    test = {
        "interval": f"{STEP_MINUTES}m",
        "input_series": [{"series": name, "values": values} for name, values in series],
        "promql_expr_test": [query],
    }
    file = {"rule_files": [str(rules)], "evaluation_interval": f"{STEP_MINUTES}m", "tests": [test]}
    command = ["promtool", "test", "rules", "/dev/stdin"]
    done = subprocess.run(command, input=json.dumps(file), capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    names = set(re.findall(r'alertname="(\w+)"', output))
    assert bool(names) == bool(done.returncode), f"promtool has failed:\n{output}"
    return names
