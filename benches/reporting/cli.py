"""Measures a Wharf binary, and rewrites each table of the benchmark page as soon as it is measured."""

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from . import cluster, peers, sdks
from .commands import commands
from .environment import environment
from .history import history
from .memory import memory
from .page import replace_section
from .runner import ROOT, Runner


class Section(NamedTuple):
    measure: Callable[[Runner], str]
    runs: int = 3


SECTIONS = {
    "environment": Section(environment),
    "typical": Section(peers.typical),
    "typical8": Section(peers.typical8),
    "typical1": Section(peers.typical1),
    "kafka": Section(peers.kafka, runs=2),
    "workers": Section(cluster.workers),
    "groups": Section(cluster.groups),
    "memory": Section(memory, runs=2),
    # Latency comes first, because the disk stalls for a while after a large backlog is deleted.
    "latency": Section(peers.latency),
    "network": Section(peers.network),
    "network-latency": Section(peers.network_latency),
    "backlog": Section(cluster.backlog, runs=1),
    "history": Section(history),
    "batched": Section(peers.batched),
    "failover": Section(cluster.failover),
    "tls": Section(cluster.tls),
    "commands": Section(commands),
    "python": Section(sdks.python, runs=2),
    "concurrent": Section(sdks.concurrent, runs=2),
    "batches": Section(sdks.batches),
    "typescript": Section(sdks.typescript, runs=2),
    "go": Section(sdks.go),
    "java": Section(sdks.java),
    "celery": Section(sdks.celery, runs=2),
    "steps": Section(sdks.steps, runs=2),
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("wharf", type=Path, help="the binary to measure")
    add("sections", nargs="*", default=list(SECTIONS), help=f"default: {' '.join(SECTIONS)}")
    add("--peers", type=Path, default="/var/tmp/peers", help="where compare/setup installed (default: %(default)s)")
    add("--page", type=Path, default=ROOT / "benches/README.md", help="page to rewrite (default: benches/README.md)")
    add("--runs", type=int, help="runs per row (default: 1 to 3, depending on the section)")
    add("--seconds", type=float, default=10, help="minimum duration of a throughput run (default: %(default)s)")
    add("--scale", type=float, default=1, help="multiply the package counts of memory and backlog by this factor")
    add("--timeout", type=float, default=1800, help="seconds after which a section fails (default: %(default)s)")
    add("--resume", action="store_true", help="skip sections already measured with this version and these options")
    add("--no-write", action="store_true", help="only print the tables")
    add("--base-port", type=int, default=24_000, help="first of 23 free loopback ports (default: %(default)s)")
    args = parser.parse_intermixed_args()
    if not (args.wharf.is_file() and os.access(args.wharf, os.X_OK)):
        parser.error(f"{args.wharf} is not an executable file")
    if min(args.seconds, args.scale, args.timeout) <= 0 or (args.runs is not None and args.runs <= 0):
        parser.error("--runs, --seconds, --scale and --timeout must be positive")
    for name in args.sections:
        if name not in SECTIONS:
            parser.error(f"unknown section `{name}`; choose from {', '.join(SECTIONS)}")
        try:
            replace_section(args.page.read_text(encoding="utf-8"), name, "")
        except (OSError, ValueError) as error:
            parser.error(str(error))
    return args


def update(args: argparse.Namespace, name: str) -> None:
    section, started = SECTIONS[name], time.monotonic()
    runs, deadline = args.runs or section.runs, started + args.timeout
    runner = Runner(
        args.wharf.resolve(), args.peers.resolve(), args.base_port, runs, args.seconds, args.scale, deadline
    )
    version = runner.output(runner.wharf, "--version").splitlines()[0]
    stamp = f"<!-- {name}: {version}, --runs {runs} --seconds {args.seconds:g} --scale {args.scale:g} -->"
    if args.resume and stamp in args.page.read_text(encoding="utf-8"):
        print(f"{name}: already measured\n", flush=True)
        return
    os.sync()
    text = section.measure(runner)
    print(f"{name} ({time.monotonic() - started:.0f} s): {text}\n", flush=True)
    if not args.no_write:
        page = replace_section(args.page.read_text(encoding="utf-8"), name, f"{stamp}\n\n{text}")
        args.page.write_text(page, encoding="utf-8")


def main() -> int:
    args = parse_arguments()
    for stop in (signal.SIGINT, signal.SIGTERM):
        signal.signal(stop, signal.default_int_handler)
    missing = list(args.sections)
    for name in args.sections:
        try:
            update(args, name)
            missing.remove(name)
        except KeyboardInterrupt:
            break
        except Exception as error:
            print(f"{name} failed: {type(error).__name__}: {error}", file=sys.stderr)
    if missing:
        print(f"not updated: {' '.join(missing)}", file=sys.stderr)
    return 1 if missing else 0
