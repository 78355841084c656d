"""Compares `wharf work --exec` with `xargs`, which only starts the same shell."""

import time
from functools import partial
from pathlib import Path

from .runner import HOST, Runner
from .sizing import System, take_turns
from .throughput import throughput_table

QUEUE = "commands"
CONCURRENCIES = (1, 8)
FIRST_RATE = 1_000


def lines(count: int) -> str:
    return "".join(f"{number}\n" for number in range(count))


def seconds_of(runner: Runner, *command: str | Path, stdin: str = "") -> float:
    began = time.monotonic()
    runner.output(*command, stdin=stdin)
    return time.monotonic() - began


def work(runner: Runner, concurrency: int, count: int) -> float:
    """The worker exits when it has emptied the sealed queue."""
    wharf = runner.wharf, f"--addr={HOST}:{runner.base_port}"
    with runner.node(runner.base_port, QUEUE):
        runner.output(*wharf, "submit", QUEUE, "--lines", stdin=lines(count))
        runner.output(*wharf, "queue", "seal", QUEUE)
        return seconds_of(runner, *wharf, "work", QUEUE, "--exec=true", f"--concurrency={concurrency}")


def xargs(runner: Runner, concurrency: int, count: int) -> float:
    return seconds_of(runner, "xargs", "-n1", f"-P{concurrency}", "sh", "-c", "true", stdin=lines(count))


def commands(runner: Runner) -> str:
    phases = {}
    for concurrency in CONCURRENCIES:
        systems = [
            System(name, str(concurrency), partial(run, runner, concurrency))
            for name, run in (("Wharf", work), ("xargs", xargs))
        ]
        phases[f"Jobs per second, {concurrency} at a time"] = take_turns(runner, systems, FIRST_RATE)
    return throughput_table(runner, "benches/report WHARF commands", phases)
