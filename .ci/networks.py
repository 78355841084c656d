#!/usr/bin/env python3
"""Tests docs/operations/networks.md with real processes and TLS, on loopback: long round trips, and load balancers.

Usage: networks.py BINARY. It needs haproxy and nginx, with its stream module, on PATH.
"""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from support import REPOSITORY, background, eventually, free_addresses, run

PAGE = (REPOSITORY / "docs/operations/networks.md").read_text()
NODES = (1, 2, 3)
ROUND_TRIP_SECONDS = 0.3


def main() -> int:
    for check in (check_distant_nodes, check_load_balancers):
        with tempfile.TemporaryDirectory(prefix="wharf-networks-") as directory, ExitStack() as stack:
            check(stack, Path(directory), Path(sys.argv[1]).resolve())
    return 0


async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    """Passes on data and the end of the stream, each half a round trip late."""
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await source.read(1 << 16):
            loop.call_later(ROUND_TRIP_SECONDS / 2, sink.write, data)
    await asyncio.sleep(ROUND_TRIP_SECONDS / 2)
    sink.close()


def delay(address: str, target: str) -> None:
    """Forwards connections as a distant network would, until the process ends."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(ROUND_TRIP_SECONDS)  # TCP's handshake
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port(target))
            await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))
        writer.close()

    async def serve() -> None:
        await (await asyncio.start_server(forward, "127.0.0.1", port(address))).serve_forever()

    threading.Thread(target=asyncio.run, args=(serve(),), daemon=True).start()


def port(address: str) -> int:
    return int(address.rpartition(":")[2])


class Cluster:
    """Nodes with TLS. They advertise the addresses in `public_clients` or `public_peers` instead of their own."""

    def __init__(self, stack: ExitStack, files: Path, binary: Path, hidden: str, size: int = len(NODES)) -> None:
        self.stack, self.files, self.binary = stack, files, binary
        addresses, nodes = iter(free_addresses(4 * size)), range(1, size + 1)
        self.clients, self.peers, self.admins, others = ({node: next(addresses) for node in nodes} for _ in range(4))
        self.public_clients = others if hidden == "clients" else dict(self.clients)
        self.public_peers = others if hidden == "peers" else dict(self.peers)
        self.env = {"PATH": os.environ["PATH"]}
        self.wharf("tls init" + " localhost" * size)
        (files / "admin.token").write_text(self.wharf("token generate"))
        (files / "wharf.toml").write_text('[limits]\nmemory = "1 GiB"\nlog_segment = "4 MiB"\n')
        self.env |= {
            "WHARF_ADDR": ",".join(self.clients[node] for node in NODES),
            "WHARF_CA": f"{files}/tls/ca.crt",
            "WHARF_TOKEN_FILE": f"{files}/admin.token",
        }
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, *nodes: int, join: bool = False) -> None:
        founders = [f"--cluster-node={node}={self.public_peers[node]}" for node in NODES]
        for node in nodes:
            command: list[Any] = [
                *(self.binary, "serve", "--config", self.files / "wharf.toml", f"--node={node}"),
                *(f"--data-dir={self.files}/data-{node}", f"--tls-dir={self.files}/tls/node-{node}"),
                *(f"--listen-client={self.clients[node]}", f"--advertise-client={self.public_clients[node]}"),
                *(f"--listen-peer={self.peers[node]}", f"--advertise-peer={self.public_peers[node]}"),
                *(f"--listen-admin={self.admins[node]}", f"--admin-token-file={self.files}/admin.token"),
                *(["--join"] if join else founders),
            ]
            log, env = self.files / f"node-{node}.log", {"PATH": self.env["PATH"]}
            self.processes[node] = self.stack.enter_context(background(command, log, env))
        if not join:
            self.wait_until_ready()

    def wait_until_ready(self) -> None:
        for node in NODES:
            self.wharf(f"health --admin {self.admins[node]} --wait 60s")

    def wharf(self, arguments: str, stdin: str = "") -> str:
        return run([self.binary, *arguments.split()], self.env, self.files, stdin)

    def fails(self, arguments: str) -> str:
        """Returns the output of a command if it fails."""
        done = subprocess.run([self.binary, *arguments.split()], env=self.env, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr if done.returncode else ""

    def status(self) -> list[dict[str, Any]]:
        return list(json.loads(self.wharf("cluster status -o json")))


def check_distant_nodes(stack: ExitStack, files: Path, binary: Path) -> None:
    cluster = Cluster(stack, files, binary, hidden="peers")
    for node in NODES:
        delay(cluster.public_peers[node], cluster.peers[node])
    cluster.start(*NODES)
    cluster.wharf("queue create jobs")
    for fault in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM):
        leader = cluster.status()[0]["leader"]
        eventually(lambda: cluster.fails(f"cluster safe-to-stop {leader}"))  # noqa: B023 (it is called at once)
        cluster.processes[leader].send_signal(fault)
        began = time.monotonic()
        cluster.wharf("submit jobs hello --timeout 30s")
        print(f"{fault.name} to the leader: a submit succeeds after {time.monotonic() - began:.1f} s")
        if fault == signal.SIGSTOP:
            cluster.processes[leader].send_signal(signal.SIGCONT)
            cluster.wait_until_ready()
        else:
            cluster.processes[leader].wait()
            cluster.start(leader)
    eventually(lambda: [node for node in cluster.status() if len(node["round_trips_ms"]) < 2])
    for status in cluster.status():
        assert min(status["round_trips_ms"].values()) >= 1000 * ROUND_TRIP_SECONDS, status
    cluster.wharf("doctor")
    cluster.wharf("check")


def configuration(language: str, cluster: Cluster, address: str) -> str:
    """The page's configuration for a load balancer, with only addresses and paths changed."""
    (text,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    for node in NODES:
        text = text.replace(f"node{node}:7411 port 7413", f"node{node}:7411 port {port(cluster.admins[node])}")
        text = text.replace(f"node{node}:7411", cluster.clients[node])
    text = text.replace("/etc/haproxy/wharf-ca.crt", f"{cluster.files}/tls/ca.crt")
    return str(re.sub(r"(bind|listen) :?7411", rf"\1 {address}", text))


def check_load_balancers(stack: ExitStack, files: Path, binary: Path) -> None:
    # Nothing listens at the client addresses that the nodes advertise.
    cluster = Cluster(stack, files, binary, hidden="clients")
    cluster.start(*NODES)
    (address,) = free_addresses(1)
    cluster.env["WHARF_ADDR"] = address
    modules = "include /etc/nginx/modules-enabled/*.conf;"
    nginx = f"{modules}\ndaemon off;\nmaster_process off;\npid {files}/nginx.pid;\nerror_log stderr;\nevents {{}}\n"
    for name, head, flags in (("haproxy", "", ["-f"]), ("nginx", nginx, ["-e", "stderr", "-c"])):
        (files / name).write_text(head + configuration(name, cluster, address))
        with background([name, *flags, files / name], files / f"{name}.log"):
            eventually(lambda: cluster.fails("queue list"))
            check_through_balancer(cluster, name)
        print(f"{name}: status, doctor, check, replacement and failover work")


def check_through_balancer(cluster: Cluster, queue: str) -> None:
    assert {status["node"]: status["addr"] for status in cluster.status()} == cluster.public_clients
    cluster.wharf("doctor")
    cluster.wharf("check")
    leader = cluster.status()[0]["leader"]
    # It waits until the leader reports the node as caught up.
    for node in NODES:
        cluster.wharf(f"cluster replace {node} --peer {cluster.peers[node]} --within 20s")

    cluster.wharf(f"queue create {queue}")
    with background([cluster.binary, "work", queue, "--exec", "cat"], cluster.files / "worker.log", cluster.env):
        assert cluster.wharf(f"call {queue} before").strip() == "before"
        cluster.processes[leader].kill()
        cluster.processes[leader].wait()
        assert cluster.wharf(f"call {queue} after").strip() == "after"
    for command in ("cluster status", "doctor", "check"):
        assert f"node {leader}" in cluster.fails(command), f"`wharf {command}` misses the dead node"
    cluster.start(leader)


if __name__ == "__main__":
    sys.exit(main())
