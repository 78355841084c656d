"""The worker processes of the life cycle, and the events of their handlers in the order in which they happened."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from adapter import GO, JAVA, TYPESCRIPT, Adapter
from cluster import Cluster

HERE = Path(__file__).parent
APPLICATIONS: dict[str, Sequence[str | Path]] = {
    "python": [sys.executable, HERE / "applications/python_tasks.py"],
    "typescript": ["node", TYPESCRIPT / "tests/conformance/applications/typescript_tasks.mjs"],
    "go": ["env", "GORACE=halt_on_error=1", GO / "application"],
    "java": ["java", f"@{JAVA}/options", "example.wharf.conformance.Application"],
}
LONG_DRAIN_SECONDS = 300

Event = dict[str, str]


class Fleet(Protocol):
    def start(self, name: str, version: int = 1, drain_seconds: int = LONG_DRAIN_SECONDS) -> None: ...

    def terminate(self, name: str) -> None: ...

    def status(self, name: str) -> int | None:
        """The worker's exit status, or None while it runs."""

    def submit(self, id: str, task: str, arguments: dict[str, Any]) -> None: ...

    def events(self) -> list[Event]: ...


class ApplicationFleet:
    """Runs the two-version application that README.md specifies."""

    def __init__(self, cluster: Cluster, command: Sequence[str | Path], env: dict[str, str]) -> None:
        self._cluster, self._command = cluster, command
        self._env = cluster.env | cluster.variables() | {"WHARF_ADDR": cluster.addr} | env
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._journal = cluster.directory / "events"
        self._journal.touch()

    def start(self, name: str, version: int = 1, drain_seconds: int = LONG_DRAIN_SECONDS) -> None:
        command = [*self._command, str(version), name, str(drain_seconds)]
        with self._journal.open("ab") as journal:  # All workers append to one file, which orders their events.
            process = subprocess.Popen(command, env=self._env, stdin=subprocess.DEVNULL, stdout=journal)
        self._processes[name] = process
        self._cluster.callback(process.wait)
        self._cluster.callback(process.kill)

    def terminate(self, name: str) -> None:
        self._processes[name].send_signal(signal.SIGTERM)

    def status(self, name: str) -> int | None:
        return self._processes[name].poll()

    def submit(self, id: str, task: str, arguments: dict[str, Any]) -> None:
        self._cluster.client.submit("jobs", arguments, id=id, kind=task)

    def events(self) -> list[Event]:
        lines = self._journal.read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if line.startswith("{")]


class AdapterFleet:
    """Runs the adapter of a client without typed tasks. It has one version, and reports only `started`."""

    def __init__(self, cluster: Cluster, connect: Callable[..., Adapter], env: dict[str, str]) -> None:
        self._cluster, self._connect, self._env = cluster, connect, env
        self._producer = connect(cluster)
        self._workers: dict[str, Adapter] = {}

    def start(self, name: str, version: int = 1, drain_seconds: int = LONG_DRAIN_SECONDS) -> None:
        self._workers[name] = self._connect(self._cluster, env=self._env).work("jobs", name, concurrency=4)

    def terminate(self, name: str) -> None:
        self._workers[name].terminate()

    def status(self, name: str) -> int | None:
        ended = self._workers[name].ended
        return int(ended.exception() is not None) if ended.done() else None

    def submit(self, id: str, task: str, arguments: dict[str, Any]) -> None:
        self._producer.submit("jobs", id, **{key: value for key, value in arguments.items() if value})

    def events(self) -> list[Event]:
        started = ((name, id) for name, worker in self._workers.items() for id in worker.ids("started"))
        return [{"event": "started", "id": id, "worker": name} for name, id in started]
