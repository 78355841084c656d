#!/usr/bin/env python3
"""Upgrades a loaded three-node cluster, rolls it back, upgrades it again and finalizes the upgrade.

Usage: upgrade.py OLD_BINARY NEW_BINARY

The old binary's `submit` and `work` stay attached throughout. Every confirmed package must run exactly once.
Every node must also keep a growing backlog with published copies intact.
Two nodes also lose their data and are replaced while the versions are mixed.
After a failure, the logs and data directories are kept.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from nodes import Nodes

OLD_VERSION = 10
NEW_VERSION = 11
NEW_RELEASE = "0.7.0"
NODES = (1, 2, 3)
DEADLINE_SECONDS = 120
# Packages that are submitted but have not run yet.
WINDOW = 20


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


class Cluster(Nodes):
    """Three nodes, each of which runs the old or the new binary. Commands use the old binary by default."""

    def __init__(self, directory: Path, old: Path, new: Path) -> None:
        self.old, self.new = old, new
        config = """
            raft = { log_keep = "0 MiB", election_min = "1s", election_max = "2s" }
            limits = { log_segment = "4 MiB", payload_cache = "1 MiB" }
        """
        super().__init__(old, directory, len(NODES), config=config)

    def start_with(self, node: int, binary: Path, join: bool = False) -> None:
        self.start(node, join=join, binary=binary, config="upgrade.hold_version = true" if binary == self.new else "")

    def attempt(self, *args: str, binary: Path | None = None, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return super().attempt("--timeout", "60s", *args, binary=binary, stdin=stdin)

    def raft(self, node: int) -> Any:
        with closing(HTTPConnection(self.admins[node], timeout=DEADLINE_SECONDS)) as connection:
            connection.request("GET", "/stats.json")
            return json.load(connection.getresponse())["raft"]

    def check(self, version: int) -> None:
        self.run("check", binary=self.new)
        versions = [node["machine_version"] for node in self.query("cluster", "status")]
        assert versions == [version] * len(NODES), f"expected machine version {version}, found {versions}"

    def await_version(self, version: int) -> None:
        def reached() -> bool:
            return all(node["machine_version"] == version for node in self.query("cluster", "status"))

        wait_until(f"the machine version is {version}", reached)


class Backlog:
    """Packages that wait in payload files until the end: submitted ones, and the copies of published ones."""

    QUEUES = ("backlog", "copies", "thinned")

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.payloads: dict[str, dict[str, str]] = {queue: {} for queue in self.QUEUES}
        self.rounds = 0
        for queue in self.QUEUES:
            cluster.run("queue", "create", queue)
            cluster.run("route", "create", queue, "--exact", "news", "--queue", queue)
        for _ in range(3):
            self.grow()
        for node in NODES:
            self.check(node)

    def grow(self) -> None:
        """Adds more than the payload cache holds."""
        self.rounds += 1
        prefix = f"submitted{self.rounds}"
        lines = {f"{prefix}-{line}": os.urandom(40_000).hex() for line in range(1, 11)}
        self.cluster.run("submit", "backlog", "--lines", "--id-prefix", prefix, stdin="\n".join(lines.values()))
        self.payloads["backlog"] |= lines
        published = {f"published{self.rounds}-{number}": os.urandom(50_000).hex() for number in range(3)}
        for package, payload in published.items():
            self.cluster.run("publish", "news", "--id", package, "--file", "-", stdin=payload)
        for payloads in self.payloads.values():
            payloads.update(published)
        # Removing an old copy must not affect the others.
        oldest = next(iter(self.payloads["thinned"]))
        self.cluster.run("cancel", "thinned", oldest)
        del self.payloads["thinned"][oldest]

    def check(self, node: int, binary: Path | None = None) -> None:
        """The node has payload files, and can read every payload without repairing one from a peer."""
        cluster = self.cluster
        files = cluster.data(node) / "payloads"
        wait_until(f"node {node} has payload files", lambda: any(files.glob("*")))
        # A backup reads every payload. Until the upgrade is finalized, the old binary must accept it.
        backup = str(cluster.directory / "wharf.backup")
        cluster.run("--addr", cluster.clients[node], "backup", "create", backup, binary=binary)
        cluster.run("backup", "verify", backup, binary=binary)
        status = cluster.run("cluster", "status", "-o", "json")
        assert "PAYLOAD_" not in status, f"a node raised a payload alarm:\n{status}"

    def finish(self) -> None:
        """Drains each queue through another leader, and compares the payloads."""
        cluster = self.cluster
        for node, (queue, expected) in zip(NODES, self.payloads.items(), strict=True):
            self.check(node, cluster.new)
            cluster.run("cluster", "transfer", "--to", str(node))
            cluster.run("queue", "seal", queue)
            folder = cluster.directory / queue
            folder.mkdir()
            cluster.run("work", "--queue", queue, "--exec", f'cat >> {shlex.quote(str(folder))}/"$WHARF_ID"')
            received = {file.name: file.read_text() for file in folder.iterdir()}
            wrong = [package for package in expected | received if expected.get(package) != received.get(package)]
            assert not wrong, f"{queue}: lost, changed or repeated payloads: {wrong[:5]}"
        print(f"{sum(map(len, self.payloads.values())):,} waiting payloads were delivered intact")


class Load:
    """The old binary's clients: a producer, a worker, and a second worker that holds one lease until the end."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.backlog = Backlog(cluster)
        self.sent = 0
        self.stopping = threading.Event()
        self.confirmed: list[str] = []
        for queue in ("jobs", "held"):
            cluster.run("queue", "create", queue, "--keep-finished-count", "1000000")
            (cluster.directory / f"{queue}.runs").touch()
        os.mkfifo(cluster.directory / "release")
        # While this is open, the held package's command blocks on reading it.
        self.release = cluster.enter_context((cluster.directory / "release").open("r+b", buffering=0))
        cluster.run("submit", "held", "--id", "long", "--payload", "long")
        self.workers = [self.work("jobs", "read -r line; printf 'done %s' \"$line\""), self.work("held", "cat release")]
        wait_until("the held package runs", lambda: self.runs("held"))
        submit: list[str | Path] = [cluster.old, "submit", "jobs", "--lines", "--id-prefix", "job", "--timeout", "60s"]
        with (cluster.directory / "producer.log").open("w") as log:
            env, pipe = cluster.env | cluster.variables(), subprocess.PIPE
            self.producer = subprocess.Popen(submit, env=env, stdin=pipe, stdout=pipe, stderr=log, text=True)
        cluster.callback(self.producer.wait)
        cluster.callback(self.producer.kill)
        self.threads = [threading.Thread(target=task, daemon=True) for task in (self.feed, self.collect)]
        cluster.callback(self.stopping.set)
        for thread in self.threads:
            thread.start()

    def work(self, queue: str, command: str) -> subprocess.Popen[bytes]:
        script = f'echo "$WHARF_ID" >> {queue}.runs; {command}'
        worker: list[str | Path] = [self.cluster.old, "work", "--queue", queue, "--concurrency", "2", "--exec", script]
        return self.cluster.spawn(f"{queue}-worker", worker)

    def runs(self, queue: str = "jobs") -> list[str]:
        return (self.cluster.directory / f"{queue}.runs").read_text().split()

    def feed(self) -> None:
        assert self.producer.stdin
        # `advance` reports a producer that has exited.
        with suppress(BrokenPipeError), self.producer.stdin as lines:
            while not self.stopping.wait(0.05):
                for _ in range(len(self.runs()) + WINDOW - self.sent):
                    self.sent += 1
                    print(self.sent, file=lines, flush=True)

    def collect(self) -> None:
        assert self.producer.stdout
        self.confirmed = self.producer.stdout.read().split()

    def advance(self) -> None:
        """Waits until packages submitted after this call have run."""
        target = self.sent + WINDOW

        def advanced() -> bool:
            clients: list[subprocess.Popen[Any]] = [self.producer, *self.workers]
            for client in clients:
                assert client.poll() is None, f"a client exited with {client.returncode}: {client.args!r}"
            return len(self.runs()) >= target

        wait_until("more packages have run", advanced)

    def finish(self) -> None:
        self.stopping.set()
        assert self.producer.wait(DEADLINE_SECONDS) == 0, "the producer failed"
        for thread in self.threads:
            thread.join()
        self.release.close()
        for queue, worker in zip(("jobs", "held"), self.workers, strict=True):
            self.cluster.run("queue", "seal", queue)
            assert worker.wait(DEADLINE_SECONDS) == 0, f"the worker of {queue} failed"
        assert self.confirmed == [f"job-{line}" for line in range(1, self.sent + 1)], "some submits were not confirmed"
        for queue, ids in (("jobs", self.confirmed), ("held", ["long"])):
            expected, runs = Counter(ids), Counter(self.runs(queue))
            assert runs == expected, f"{queue}: lost {list(expected - runs)}, ran again {list(runs - expected)}"
            packages = self.cluster.query("list", queue, "--limit", "0")
            assert Counter(package["id"] for package in packages) == expected, f"{queue} holds other packages"
            wrong = [package for package in packages if (package["state"], package["attempts"]) != ("COMPLETED", 1)]
            assert not wrong, f"not completed on the first attempt: {wrong[:5]}"
        for line in (1, self.sent // 2, self.sent):
            assert self.cluster.run("wait", "jobs", f"job-{line}", "--result") == f"done {line}"


def replace(cluster: Cluster, load: Load, node: int, binary: Path, snapshot_from: int | None = None) -> None:
    """Restarts a node with `binary`. With `snapshot_from`, it has to catch up from that node's snapshot."""
    # Otherwise the node leads when it is stopped, so that the clients have to move.
    cluster.run("cluster", "transfer", "--to", str(snapshot_from or node))
    cluster.run("cluster", "snapshot", "--node", str(node))
    cluster.stop(node)
    load.advance()
    load.backlog.grow()
    if snapshot_from:
        missed = cluster.raft(snapshot_from)["last_log_index"] + 1
        # Enough to fill a log segment, so that the entries that the node needs are purged.
        cluster.run("submit", "ballast", "--lines", stdin=("x" * 100_000 + "\n") * 60)
        cluster.run("purge", "ballast", "--state", "ready", "--yes")
        cluster.run("cluster", "snapshot", "--node", str(snapshot_from))
        wait_until("the leader has purged its log", lambda: cluster.raft(snapshot_from)["purged_index"] >= missed)
    earlier = len(cluster.log(node))
    cluster.start_with(node, binary)
    cluster.await_ready(node)
    load.advance()
    cluster.check(OLD_VERSION)
    load.backlog.check(node)
    if snapshot_from:
        log = cluster.log(node)[earlier:]
        for line in (f"receiving a snapshot from={snapshot_from}", "installed a snapshot"):
            assert line in log, f"node {node} did not log {line!r}:\n{log}"
    source = f", from a snapshot of node {snapshot_from}" if snapshot_from else ""
    print(f"node {node} runs the {'old' if binary == cluster.old else 'new'} binary{source}", flush=True)


def wipe_and_replace(cluster: Cluster, load: Load, node: int, leader: int) -> None:
    """Kills a node and deletes its data. The new binary joins in its place, as in docs/operations/membership.md."""
    cluster.run("cluster", "transfer", "--to", str(leader))
    cluster.kill(node)
    shutil.rmtree(cluster.data(node))
    load.advance()
    load.backlog.grow()
    earlier = len(cluster.log(node))
    cluster.start_with(node, cluster.new, join=True)
    wait_until(f"node {node} waits to be replaced", lambda: f"cluster replace {node}" in cluster.log(node)[earlier:])
    cluster.run("cluster", "replace", str(node), "--peer", cluster.peers[node], binary=cluster.new)
    cluster.await_ready(node)
    load.advance()
    cluster.check(OLD_VERSION)
    load.backlog.check(node)
    # Only a voter can lead, and the clients then depend on what it has received.
    cluster.run("cluster", "transfer", "--to", str(node))
    load.advance()
    print(f"node {node} lost its data, and node {leader} admitted the new binary in its place", flush=True)


def mixed_elections(cluster: Cluster, load: Load, leader: int, binary: Path) -> None:
    """Freezes and then kills the leader, so that an old and a new node have to elect one of themselves."""
    for fault in (signal.SIGSTOP, signal.SIGKILL):
        cluster.run("cluster", "transfer", "--to", str(leader))
        process = cluster.processes[leader]
        process.send_signal(fault)
        wait_until("another node leads", lambda: any(cluster.raft(node)["leads"] for node in NODES if node != leader))
        process.kill()
        process.wait()
        load.advance()
        cluster.start_with(leader, binary)
        cluster.await_ready(leader)
        cluster.check(OLD_VERSION)
    print(f"an old and a new node replaced node {leader} as the leader", flush=True)


def old_binary_refuses(cluster: Cluster, load: Load, node: int) -> None:
    """The old binary exits with an error that names the versions, and leaves the data usable."""
    cluster.stop(node)
    earlier = len(cluster.log(node))
    cluster.start_with(node, cluster.old)
    code = cluster.processes[node].wait(DEADLINE_SECONDS)
    log = cluster.log(node)[earlier:]
    errors = [line for line in log.splitlines() if f"version {NEW_VERSION}" in line]
    assert code > 0 and errors and "panicked" not in log, f"the old binary exited with {code}:\n{log}"
    print(f"the old binary exits with {code}: {errors[-1]}", flush=True)
    cluster.start_with(node, cluster.new)
    cluster.await_ready(node)
    load.advance()
    cluster.check(NEW_VERSION)


def downgrade_from_backup(cluster: Cluster, backup: str) -> None:
    """The new binary restores a backup from before finalization, and the old binary then takes over."""
    for node in NODES:
        cluster.stop(node)
        cluster.data(node).rename(cluster.directory / f"finalized{node}")
    cluster.run("backup", "restore", backup, "--data-dir", str(cluster.data(1)), binary=cluster.new)
    for node in NODES:
        cluster.start_with(node, cluster.new)
    for node in NODES:
        cluster.await_ready(node)
    cluster.check(OLD_VERSION)
    for node in NODES:
        cluster.stop(node)
        cluster.start_with(node, cluster.old)
        cluster.await_ready(node)
    cluster.check(OLD_VERSION)
    assert cluster.run("get", "held", "long", "--payload") == "long"
    cluster.run("backup", "create", str(cluster.directory / "downgraded.backup"))
    print("the old binary runs on a backup from before finalization")


def kill_doomed(cluster: Cluster) -> None:
    """Fails both jobs of the queue `doomed`."""
    worker = cluster.spawn("doomed-worker", [cluster.old, "work", "--queue", "doomed", "--exec", "false"])
    wait_until("both are dead letters", lambda: len(cluster.query("list", "letters", "--state", "ready")) == 2)
    worker.terminate()
    worker.wait(DEADLINE_SECONDS)


def create_dead_letters(cluster: Cluster) -> None:
    cluster.run("queue", "create", "letters")
    cluster.run("queue", "create", "doomed", "--max-attempts", "1", "--dead-letter-queue", "letters")
    for name in ("a", "b"):
        cluster.run("submit", "doomed", "--id", name, "--payload", name)
    kill_doomed(cluster)
    cluster.run("queue", "redrive", "letters")
    kill_doomed(cluster)


def retry_dead_letters(cluster: Cluster) -> None:
    """The original ids find an old release's dead letters, however often their jobs die again."""
    alone, together = [["a"], ["b"]], [["a", "b", "--yes"]]
    for commands in (alone, alone, together):
        for arguments in commands:
            cluster.run("retry", "doomed", *arguments, binary=cluster.new)
        assert len(cluster.query("list", "doomed", "--state", "ready")) == 2, "a dead letter did not return"
        kill_doomed(cluster)


def scenario(cluster: Cluster) -> None:
    old, new = cluster.old, cluster.new
    assert NEW_RELEASE in cluster.run("--version", binary=new), f"the new binary is not version {NEW_RELEASE}"
    for node in NODES:
        cluster.start_with(node, old)
    for node in NODES:
        cluster.await_ready(node)
    cluster.await_version(OLD_VERSION)
    cluster.run("queue", "create", "ballast")
    create_dead_letters(cluster)
    load = Load(cluster)

    print("upgrade, holding the machine version")
    replace(cluster, load, 1, new, snapshot_from=2)
    mixed_elections(cluster, load, 2, old)
    # An old leader replaces an old node. Then a new leader replaces a new node, and needs the old one's vote.
    wipe_and_replace(cluster, load, 2, leader=3)
    wipe_and_replace(cluster, load, 1, leader=2)
    replace(cluster, load, 2, new)
    mixed_elections(cluster, load, 2, new)
    cluster.run("cluster", "transfer", "--to", "2")
    early = cluster.attempt("cluster", "finalize", binary=new)
    assert early.returncode == 3 and "node 3" in early.stderr, f"finalize did not wait for node 3: {early}"
    replace(cluster, load, 3, old, snapshot_from=1)
    # Node 3 is later rolled back on what a transfer between two new nodes has left.
    replace(cluster, load, 3, new, snapshot_from=2)

    print("roll back")
    replace(cluster, load, 1, old)
    replace(cluster, load, 2, old)
    replace(cluster, load, 3, old)

    print("upgrade again and finalize")
    for node in NODES:
        replace(cluster, load, node, new)
    backup = str(cluster.directory / "before-finalize.backup")
    cluster.run("backup", "create", backup, binary=new)
    cluster.run("cluster", "finalize", binary=new)
    cluster.await_version(NEW_VERSION)
    load.advance()
    load.backlog.grow()
    # The new version is only in node 1's log, but in node 2's snapshot.
    old_binary_refuses(cluster, load, 1)
    cluster.run("cluster", "snapshot", "--node", "2")
    old_binary_refuses(cluster, load, 2)

    retry_dead_letters(cluster)
    load.finish()
    load.backlog.finish()
    cluster.run("check")
    print(f"{load.sent:,} packages ran exactly once, and one lease lasted throughout")
    downgrade_from_backup(cluster, backup)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    old, new = (Path(argument).resolve(strict=True) for argument in sys.argv[1:])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    root = Path(tempfile.mkdtemp(prefix="wharf-upgrade-"))
    try:
        with Cluster(root, old, new) as cluster:
            scenario(cluster)
    except BaseException:
        print(f"the logs and data are in {root}", file=sys.stderr)
        raise
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
