"""Runs stages at the same time, as far as their builds and the number of cores allow.

The stages that wait and those that compute may each fill all cores. The second kind runs at a low priority, so it gets
only the time that the first leaves, and does not starve a test that depends on a real clock.
"""

import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from stages import Duration, Mode, Stage

NICENESS = 15


@dataclass(frozen=True)
class Started:
    stage: Stage


@dataclass(frozen=True)
class Ended:
    stage: Stage
    has_passed: bool
    duration: Duration


def next_stage(pending: list[Stage], running: list[Stage], built: set[Stage], cores: int) -> Stage | None:
    """Returns the first pending stage that can start now."""
    if any(stage.mode is Mode.ALONE for stage in running):
        return None
    ready = [stage for stage in pending if built.issuperset(stage.needs)]
    for stage in ready:
        used = sum(other.cores for other in running if other.mode is stage.mode)
        if stage.mode is not Mode.ALONE and (not used or used + stage.cores <= cores):
            return stage
    return ready[0] if ready and not running else None


def run_all(stages: list[Stage], root: Path, env: dict[str, str], logs: Path) -> Iterator[Started | Ended]:
    """Runs the stages, each with its output in `logs`. A stage whose build has failed does not start."""
    logs.mkdir(parents=True, exist_ok=True)
    pending, built = list(stages), set[Stage]()
    running: dict[int, tuple[Stage, subprocess.Popen[bytes], float]] = {}
    while True:
        cores = os.process_cpu_count() or 1
        while stage := next_stage(pending, [each for each, _, _ in running.values()], built, cores):
            pending.remove(stage)
            yield Started(stage)
            process = start(stage, root, env, logs / f"{stage.name}.log")
            running[process.pid] = stage, process, time.monotonic()
        if not running:
            return
        pid, status, usage = os.wait4(-1, 0)
        stage, process, began = running.pop(pid)
        process.returncode = os.waitstatus_to_exitcode(status)
        if not process.returncode:
            built.add(stage)
        yield Ended(stage, not process.returncode, Duration(time.monotonic() - began, usage.ru_utime + usage.ru_stime))


def start(stage: Stage, root: Path, env: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    priority = ["nice", "-n", str(NICENESS)] if stage.mode is Mode.COMPUTES else []
    command = [*priority, "bash", "-euo", "pipefail", "-c", stage.run]
    with log.open("wb") as file:
        return subprocess.Popen(
            command, cwd=root, env=os.environ | env, stdin=subprocess.DEVNULL, stdout=file, stderr=file
        )
