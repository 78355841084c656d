"""Real Wharf nodes on loopback, which `wharf.pytest_plugin` wraps in fixtures, and handler calls without one."""

import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sysconfig
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Self

from . import proto
from ._clock import monotonic
from ._config import Config
from ._offline import AttemptOptions as AttemptOptions
from ._offline import Outcome as Outcome
from ._offline import run_batch_handler as run_batch_handler
from ._offline import run_batch_handler_async as run_batch_handler_async
from ._offline import run_handler as run_handler
from ._offline import run_handler_async as run_handler_async
from ._offline import run_task as run_task
from ._offline import run_task_async as run_task_async
from ._transport.call import Context, Repeat, invoke
from ._transport.nodes import Nodes
from ._transport.operation import run
from .errors import Error, UsageError

READY_SECONDS = 60
_START_ATTEMPTS = 3
# The first is short, because a frozen node never answers.
_FIRST_STATUS_SECONDS, _MAX_STATUS_SECONDS = 0.5, 8.0
# Below the range from which the kernel picks the ports of outgoing connections, so a stopped node's port stays free.
_PORTS = range(10_000, 32_000)


class Cluster:
    """Nodes numbered from 1, with their data in a temporary directory.

        with wharf.testing.Cluster(nodes=3) as cluster:
            client = wharf.Client(cluster.addr)
            cluster.kill(cluster.leader())

    Args:
        nodes: Number of nodes.
        binary: Path of `wharf`. Default: `WHARF_BIN`, or else `wharf` in this Python environment or on `PATH`.
        args: Further arguments for `wharf serve`.
        secure: Enable TLS and authentication. Connect with `ca=cluster.ca` and a token from `cluster.run("token",
            "create", ...)`, or with the admin token `cluster.token`.
    """

    def __init__(
        self,
        nodes: int = 1,
        *,
        binary: str | os.PathLike[str] | None = None,
        args: Sequence[str] = (),
        secure: bool = False,
    ) -> None:
        wanted = os.fspath(binary or os.environ.get("WHARF_BIN") or "wharf")
        # The server's wheel installs it beside Python, which is not on PATH unless the environment is activated.
        if (found := shutil.which(wanted, path=sysconfig.get_path("scripts")) or shutil.which(wanted)) is None:
            raise UsageError(f"cannot find the server binary {wanted!r}; set WHARF_BIN or add `wharf` to PATH")
        self.binary = os.path.abspath(found)
        self._count, self._args = nodes, list(args)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._directory: Path | None = None
        self.token = secrets.token_hex(24) if secure else ""
        self._choose_ports()

    @property
    def directory(self) -> Path:
        """The temporary directory. It has a data directory per node, named by its number, and the CA in `tls`."""
        if self._directory is None:
            self._directory = Path(tempfile.mkdtemp(prefix="wharf-"))
            if self.token:
                (self._directory / "admin.token").touch(0o600)
                (self._directory / "admin.token").write_text(self.token)
                self.run("tls", "init", *["127.0.0.1"] * self._count)
        return self._directory

    @property
    def ca(self) -> str:
        """The CA certificate's file. Empty unless the cluster is secure."""
        return str(self.directory / "tls" / "ca.crt") if self.token else ""

    @property
    def addr(self) -> str:
        """The client addresses of all nodes, in the form that `Client`, `Worker` and `WHARF_ADDR` take."""
        return ",".join(map(self.address, self._ports))

    def address(self, node: int) -> str:
        """The client address of one node."""
        return f"127.0.0.1:{self._ports[node][0]}"

    def admin_url(self, node: int) -> str:
        """The base URL of a node's health and metrics endpoints."""
        return f"{'https' if self.token else 'http'}://127.0.0.1:{self._ports[node][2]}"

    def run(self, *args: str) -> str:
        """Runs a `wharf` command in `directory` as the cluster's admin, and returns its standard output."""
        settings = {"WHARF_ADDR": self.addr, **({"WHARF_CA": self.ca, "WHARF_TOKEN": self.token} if self.token else {})}
        done = subprocess.run(
            [self.binary, *args], cwd=self.directory, env=_environment() | settings, capture_output=True, text=True
        )
        if done.returncode:
            raise Error(f"`wharf {' '.join(args)}` exited with status {done.returncode}: {done.stderr.strip()}")
        return done.stdout.strip()

    def start(self, node: int) -> None:
        """Starts a node that is not running, with the data that it had before."""
        if node in self._processes:
            raise UsageError(f"node {node} is already running")
        client, peer, admin = (f"127.0.0.1:{port}" for port in self._ports[node])
        command = [self.binary, "serve", "--node", str(node), "--data-dir", str(self.directory / str(node))]
        command += ["--listen-client", client, "--listen-peer", peer, "--listen-admin", admin, *self._args]
        for other, (_, port, _) in self._ports.items():
            command += ["--cluster-node", f"{other}=127.0.0.1:{port}"]
        if self.token:
            command += ["--tls-dir", str(self.directory / "tls" / f"node-{node}")]
            command += ["--admin-token-file", str(self.directory / "admin.token")]
        env = _environment() | {"WHARF_STANDALONE": "true"}  # A single node forms its cluster at once.
        with open(self.directory / f"{node}.log", "ab") as log:
            self._processes[node] = subprocess.Popen(
                _dying_with_parent(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
            )

    def kill(self, node: int) -> None:
        """Ends a node with SIGKILL."""
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def freeze(self, node: int) -> None:
        """Suspends a node. Its connections stay open."""
        self._processes[node].send_signal(signal.SIGSTOP)

    def thaw(self, node: int) -> None:
        """Resumes a frozen node."""
        self._processes[node].send_signal(signal.SIGCONT)

    def log(self, node: int) -> str:
        """What a node has logged."""
        return (self._directory / f"{node}.log").read_text(errors="replace") if self._directory else ""

    def leader(self) -> int:
        """Waits until a node leads, and returns its number."""
        deadline, timeout = monotonic() + READY_SECONDS, _FIRST_STATUS_SECONDS
        while monotonic() < deadline:
            statuses = {}
            for node, process in self._processes.items():
                if process.poll() is not None:
                    raise Error(f"node {node} exited with status {process.returncode}:\n{self.log(node)[-2000:]}")
                with suppress(Error):
                    statuses[node] = self._status(node, timeout)
            if terms := {status.term: node for node, status in statuses.items() if status.leader == node}:
                return terms[max(terms)]
            if not statuses:  # On a busy machine, a connection can take longer than the timeout.
                timeout = min(2 * timeout, _MAX_STATUS_SECONDS)
            time.sleep(0.02)
        raise Error(f"no node became the leader within {READY_SECONDS}s")

    def close(self) -> None:
        """Kills the nodes and deletes their data."""
        for node in list(self._processes):
            self.kill(node)
        if self._directory is not None:
            shutil.rmtree(self._directory, ignore_errors=True)
            self._directory = None

    def __enter__(self) -> Self:
        attempts = _START_ATTEMPTS
        while True:
            try:
                for node in self._ports:
                    self.start(node)
                self.leader()
                return self
            except BaseException as error:
                self.close()
                attempts -= 1
                # Another process can take a port between the check and the node's start.
                if not attempts or "in use" not in str(error):
                    raise
                self._choose_ports()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _status(self, node: int, timeout: float) -> proto.GetStatusResponse:
        # Not a Client, which would take credentials for another cluster from the environment.
        config = Config([self.address(node)], self.token, ca=self.ca, tls=bool(self.token), follow_leader=False)
        with closing(Nodes(config)) as nodes:
            context = Context(nodes, timeout)
            return run(invoke(context, proto.GetStatusRequest(), proto.GetStatusResponse, Repeat.READ))

    def _choose_ports(self) -> None:
        ports: set[int] = set()
        while len(ports) < 3 * self._count:
            ports.add(free_port())
        self._ports = {node: (ports.pop(), ports.pop(), ports.pop()) for node in range(1, self._count + 1)}


def free_port() -> int:
    """Returns a loopback port that nothing is listening on."""
    while True:
        port = random.SystemRandom().choice(_PORTS)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("WHARF_")}


def _dying_with_parent(command: list[str]) -> list[str]:
    """On Linux, ties the command's life to that of the calling thread, so only the main thread may do it."""
    setpriv = shutil.which("setpriv") if threading.current_thread() is threading.main_thread() else None
    return [setpriv, "--pdeathsig", "KILL", "--", *command] if setpriv else command
