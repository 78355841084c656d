"""Runs benchmark commands and reads their results."""

import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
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

    @contextmanager
    def node(self, port: int, queue: str) -> Iterator[subprocess.Popen[str]]:
        """Runs one new node with a queue. Its client, peer and admin ports start at `port`."""
        listen = [f"--listen-{name}={HOST}:{port + offset}" for offset, name in enumerate(("client", "peer", "admin"))]
        with tempfile.TemporaryDirectory() as directory:
            config = Path(directory, "wharf.toml")
            config.touch()  # Overrides the machine's /etc/wharf/wharf.toml.
            options = [f"--config={config}", f"--data-dir={directory}/data", "--log-level=error", *listen]
            with self.started(self.wharf, "serve", *options) as node:
                self.output(self.wharf, "queue", "create", queue, f"--addr={HOST}:{port}", "--timeout=30s")
                if node.poll() is not None:
                    raise RuntimeError(f"the node on port {port} exited; if the port is in use, set --base-port")
                yield node

    def output(self, *command: str | Path, stdin: str = "") -> str:
        with self.started(*command) as process:
            output, _ = process.communicate(stdin, timeout=self.seconds_left())
        if process.returncode:
            raise RuntimeError(f"{command[0]} exited with status {process.returncode}\n{output}".strip())
        return output

    def bench(self, arguments: str) -> Json:
        """Runs `wharf bench` once."""
        results: Json = json.loads(self.output(self.wharf, "bench", "--json", *arguments.split()))
        return results
