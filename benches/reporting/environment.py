"""Describes the binary and the machine."""

import os
import platform
import re
from pathlib import Path

from .runner import Runner


def environment(runner: Runner) -> str:
    version = runner.output(runner.wharf, "--version").splitlines()[0]
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cpus = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()})"
    gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE") / 2**30
    return f"Measured with `{version}` on {cpus}, {gib:.0f} GiB of memory and Linux {platform.release().split('-')[0]}."
