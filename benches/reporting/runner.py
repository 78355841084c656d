"""Runs benchmark commands and reads their results."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
STOP_SECONDS = 10
Json = dict[str, Any]


def values(runs: Sequence[Json], *path: str) -> list[float]:
    """One figure of each run."""
    found: list[Any] = list(runs)
    for key in path:
        found = [each[key] for each in found]
        if None in found:
            raise ValueError(f"a run did not report {'.'.join(path)}")
    return found


@dataclass(frozen=True)
class Runner:
    """The settings of one section."""

    wharf: Path
    peers: Path
    base_port: int
    runs: int
    seconds: float
    """The minimum duration of a throughput run."""
    scale: float
    deadline: float

    def scaled(self, count: int) -> int:
        return max(100, round(count * self.scale))

    def seconds_left(self) -> float:
        if (left := self.deadline - time.monotonic()) <= 0:
            raise TimeoutError("the section exceeded --timeout")
        return left

    @contextmanager
    def started(self, *command: str | Path, **variables: str) -> Iterator[subprocess.Popen[str]]:
        """Starts a process group without the caller's Wharf settings, and stops it at the end."""
        print("+", shlex.join(map(str, command)), file=sys.stderr)
        env = {name: value for name, value in os.environ.items() if not name.startswith("WHARF_")}
        env.update(variables, WHARF_BIN=str(self.wharf))
        with subprocess.Popen(
            command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        ) as process:
            try:
                yield process
            finally:
                # SIGINT lets the benchmarks stop their servers and remove their data.
                for stop in (signal.SIGINT, signal.SIGKILL):
                    with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                        os.killpg(process.pid, stop)
                        process.wait(STOP_SECONDS)

    def output(self, *command: str | Path) -> str:
        with self.started(*command) as process:
            output, _ = process.communicate(timeout=self.seconds_left())
        if process.returncode:
            raise RuntimeError(f"{command[0]} exited with status {process.returncode}\n{output}".strip())
        return output

    def bench(self, arguments: str) -> Json:
        """Runs `wharf bench` once."""
        results: Json = json.loads(self.output(self.wharf, "bench", "--json", *arguments.split()))
        return results
