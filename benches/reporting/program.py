"""Drives a benchmark program through the protocol in `benches/sdk/README.md`."""

import json
import os
import select
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from .runner import ROOT, Json, Runner
from .sizing import System


def messages(runner: Runner, name: str, pipe: int) -> Iterator[Json]:
    """Yields the program's lines of JSON, and passes on what its libraries log."""
    partial_line = b""
    while True:
        if not select.select([pipe], [], [], runner.seconds_left())[0]:
            continue
        if not (data := os.read(pipe, 4096)):
            raise RuntimeError(f"{name} exited without an answer")
        *lines, partial_line = (partial_line + data).split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                yield json.loads(line)
            else:
                print(line.decode(errors="replace"), file=sys.stderr)


@contextmanager
def program(runner: Runner, path: str, **env: str) -> Iterator[dict[str, list[System]]]:
    """Starts the program at `path` in the repository, and yields the systems of each of its phases."""
    with runner.started(ROOT / path, **env) as process:
        assert process.stdin and process.stdout
        answers = messages(runner, path, process.stdout.fileno())

        def time(phase: str, system: str, count: int) -> float:
            print(phase, count, system, file=process.stdin, flush=True)
            return float(next(answers)["seconds"])

        with closing(process.stdin):
            yield {
                phase: [System(name, f"{each:,}", partial(time, phase, name)) for name, each in concurrencies.items()]
                for phase, concurrencies in next(answers).items()
            }
        if status := process.wait(runner.seconds_left()):
            raise RuntimeError(f"{path} exited with status {status}")
