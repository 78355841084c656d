#!/usr/bin/env python3
"""Runs the drill of docs/operations/standby.md with real processes and TLS, on loopback. The standby is 300 ms away.

Usage: standby.py BINARY.
"""

import json
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from networks import NODES, ROUND_TRIP_SECONDS, delay
from nodes import SMALL_LIMITS, Nodes
from support import REPOSITORY, eventually

PAGE = (REPOSITORY / "docs/operations/standby.md").read_text()
STANDBY = 4


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="wharf-standby-") as directory, ExitStack() as stack:
        binary = Path(sys.argv[1]).resolve()
        cluster = Nodes(binary, Path(directory), len(NODES), spares=1, secure=True, config=SMALL_LIMITS)
        drill = Drill(stack.enter_context(cluster))
        for step in (drill.add, drill.monitor, drill.replace, drill.take_over, drill.old_site_returns, drill.fail_back):
            step()
            print(f"{step.__name__}: passed", flush=True)
    return 0


class Drill:
    def __init__(self, cluster: Nodes) -> None:
        self.cluster = cluster
        # When each package was acknowledged, by id.
        self.acknowledged: dict[str, float] = {}

    def documented(self, heading: str) -> list[str]:
        """The arguments of the `wharf` commands in a section of the page, with this cluster's addresses."""
        section = PAGE.split(f"## {heading}\n")[1].split("\n## ")[0]
        text = section.replace("/var/lib/wharf", str(self.cluster.data(STANDBY)))
        for node, address in self.cluster.public_peers.items():
            text = text.replace(f"node{node}:7412", address)
        return re.findall(r"^(?:sudo -u wharf )?wharf (.*)", text, re.MULTILINE)

    def use(self, *nodes: int) -> None:
        self.cluster.seeds = [self.cluster.clients[node] for node in nodes]

    def stop(self, *nodes: int, how: signal.Signals = signal.SIGKILL) -> None:
        for node in nodes:
            self.cluster.processes[node].send_signal(how)
        for node in nodes:
            self.cluster.processes[node].wait()

    def start_empty(self, *nodes: int) -> None:
        for node in nodes:
            shutil.rmtree(self.cluster.data(node), ignore_errors=True)
            self.start_joining(node)

    def start_joining(self, node: int) -> None:
        self.cluster.start(node, join=True)
        eventually(lambda: "refused" in self.cluster.fails(f"health --admin {self.cluster.admins[node]}"))

    def status(self, node: int) -> dict[str, Any]:
        return next(status for status in self.cluster.status() if status["node"] == node)

    def leads(self, node: int) -> bool:
        """Unlike `status`, it accepts that the cluster is reported as unhealthy while leadership moves."""
        statuses = json.loads(self.cluster.attempt("cluster", "status", "-o", "json").stdout)
        return any(status["node"] == node and status["role"] == "leader" for status in statuses)

    def submit(self) -> None:
        package = self.cluster.wharf("submit jobs hello --timeout 30s")
        self.acknowledged[package] = time.monotonic()

    @contextmanager
    def load(self) -> Iterator[None]:
        """Submits throughout the block, and fails if a submit does."""
        done, failures = threading.Event(), []

        def produce() -> None:
            try:
                while not done.wait(0.02):
                    self.submit()
            except AssertionError as failure:
                failures.append(failure)

        producer = threading.Thread(target=produce)
        producer.start()
        try:
            yield
        finally:
            done.set()
            producer.join()
        assert not failures, failures

    def missing(self) -> set[str]:
        stored = json.loads(self.cluster.wharf("list jobs --limit 0 -o json"))
        return self.acknowledged.keys() - {package["id"] for package in stored}

    def add(self) -> None:
        cluster = self.cluster
        cluster.public_peers[STANDBY] = cluster.reserve_address()
        delay(cluster.public_peers[STANDBY], cluster.peers[STANDBY])
        cluster.start(*NODES)
        cluster.await_ready(*NODES)
        cluster.wharf("queue create jobs")
        cluster.wharf("cluster priority 2 10")
        self.start_empty(STANDBY)
        with self.load():
            (command,) = self.documented("Add a standby")
            cluster.wharf(command)
            eventually(lambda: not self.leads(2))
            eventually(lambda: cluster.fails("cluster status"))
        eventually(lambda: self.status(STANDBY)["standby_lag_seconds"] != 0)
        assert self.status(STANDBY)["role"] == "standby"
        cluster.wharf("doctor")

    def monitor(self) -> None:
        standby = self.cluster.processes[STANDBY]
        standby.send_signal(signal.SIGSTOP)
        self.submit()
        eventually(lambda: "STANDBY_BEHIND" not in self.cluster.fails("cluster status --timeout 1s"))
        standby.send_signal(signal.SIGCONT)
        eventually(lambda: self.cluster.fails("cluster status") or self.status(2)["alarms"])

    def replace(self) -> None:
        self.stop(STANDBY)
        time.sleep(ROUND_TRIP_SECONDS)  # Until then, the leader may use its connection to the old process.
        self.start_empty(STANDBY)
        self.cluster.wharf(f"cluster replace {STANDBY} --peer {self.cluster.public_peers[STANDBY]}")
        assert self.status(STANDBY)["role"] == "standby"

    def take_over(self) -> None:
        with self.load():
            time.sleep(3)
            asked, lag = time.monotonic(), self.status(STANDBY)["standby_lag_seconds"]
        self.stop(*NODES)
        self.stop(STANDBY, how=signal.SIGTERM)
        (command,) = self.documented("Take over")
        self.cluster.wharf(f"{command} --yes")
        self.start_joining(STANDBY)
        self.use(STANDBY)
        self.submit()
        for package in self.missing():
            assert self.acknowledged.pop(package) > asked - lag, f"{package} is older than the lag of {lag} s"
        assert self.status(STANDBY)["role"] == "leader"

    def old_site_returns(self) -> None:
        """The old site returns against the advice. It forms its own quorum, and the new cluster is unaffected."""
        self.cluster.start(*NODES)
        self.cluster.await_ready(*NODES)
        self.use(*NODES)
        stray = self.cluster.wharf("submit jobs stray")
        eventually(lambda: "STANDBY_BEHIND" not in self.cluster.fails("cluster status"))
        self.use(STANDBY)
        self.submit()
        assert self.cluster.fails(f"get jobs {stray}") and not self.missing()
        self.stop(*NODES)

    def fail_back(self) -> None:
        self.start_empty(*NODES)
        *move, remove, add_standby = self.documented("Fail back")
        with self.load():
            for command in move:
                self.cluster.wharf(command)
            self.use(*NODES)
            self.cluster.wharf(remove)
            self.stop(STANDBY)
            self.start_empty(STANDBY)
            self.cluster.wharf(add_standby)
        assert not self.missing()
        roles = [(status["role"], status["priority"]) for status in self.cluster.status()]
        assert sorted(roles) == [("follower", 0), ("follower", 0), ("leader", 0), ("standby", 0)], roles
        self.cluster.wharf("check")


if __name__ == "__main__":
    sys.exit(main())
