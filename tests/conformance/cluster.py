"""Real nodes, each with a fault proxy in front of its client port and, optionally, of its peer port."""

import os
import secrets
import signal
import socket
import struct
import subprocess
from contextlib import ExitStack, suppress

from adapter import until
from proxy import Proxy

import wharf

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1


class Cluster(ExitStack):
    """Nodes are numbered from 1, and node 1 leads at first. They advertise `links`, which `client` and `run` bypass."""

    def __init__(self, directory, size=1, secure=False, peer_links=False):
        super().__init__()
        self.directory, self.nodes, self.cut_off, self.processes = directory, range(1, size + 1), set(), {}
        self.direct, self._peers = ({node: f"127.0.0.1:{self.reserve_port()}" for node in self.nodes} for _ in range(2))
        self.links = {node: self.own(Proxy(self.direct[node])) for node in self.nodes}
        self.peer_links = {node: self.own(_PeerLink(self, node)) for node in self.nodes if peer_links}
        self.addr = ",".join(link.addr for link in self.links.values())
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("WHARF_")}
        self.credentials = {}
        if secure:
            self.run("tls", "init", *["127.0.0.1"] * size)
            (directory / "admin.token").write_text(secrets.token_hex(24))
            self.credentials = {"ca": f"{directory}/tls/ca.crt", "token_file": f"{directory}/admin.token"}
        self.client = self.own(wharf.Client(list(self.direct.values()), follow_leader=False, **self.credentials))

    def own(self, resource):
        self.callback(resource.close)
        return resource

    def reserve_port(self):
        """Keeps a port from other scenarios, also while no server listens on it."""
        holder = self.own(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return holder.getsockname()[1]

    def start_all(self):
        for node in self.nodes:
            self.start(node)
        self.client.list_queues()
        if len(self.nodes) > 1:
            until(lambda: self._try("cluster", "transfer", "--to", "1"), "node 1 to lead")
        return self

    def start(self, node):
        peers = self._peers | {each: link.addr for each, link in self.peer_links.items()}
        command = [os.environ["WHARF_BIN"], "serve", f"--node={node}", f"--data-dir={node}"]
        command += [f"--listen-client={self.direct[node]}", f"--advertise-client={self.links[node].addr}"]
        command += [f"--listen-peer={self._peers[node]}", f"--advertise-peer={peers[node]}"]
        command += [
            f"--listen-admin=127.0.0.1:{self.reserve_port()}",
            *(f"--cluster-node={n}={a}" for n, a in peers.items()),
        ]
        command += [f"--tls-dir=tls/node-{node}", "--admin-token-file=admin.token"] if self.credentials else []
        with open(self.directory / f"{node}.log", "ab") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=self.env, stdout=log, stderr=log)
        self.processes[node] = process
        self.callback(process.wait)
        self.callback(process.kill)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def freeze(self, node):
        self.processes[node].send_signal(signal.SIGSTOP)

    def isolate(self, node):
        """Silences the node's links to its peers, and waits until it knows no leader."""
        self.cut_off.add(node)
        with wharf.Client(self.direct[node], follow_leader=False) as client:
            request, response = wharf.proto.GetStatusRequest(), wharf.proto.GetStatusResponse
            until(lambda: not client.rpc(request, response, idempotent=True).leader, "the node to lose its leader")

    def variables(self):
        return {f"WHARF_{name.upper()}": value for name, value in self.credentials.items()}

    def run(self, *args):
        env = {**self.env, **self.variables(), "WHARF_ADDR": ",".join(self.direct.values())}
        command = [os.environ["WHARF_BIN"], *args]
        return subprocess.check_output(command, cwd=self.directory, env=env, text=True, stderr=subprocess.PIPE).strip()

    def _try(self, *args):
        with suppress(subprocess.CalledProcessError):
            self.run(*args)
            return True


class _PeerLink(Proxy):
    """It is silent if the node at either end is cut off."""

    def __init__(self, cluster, node):
        self._cluster, self._node, self._callers = cluster, node, {}
        super().__init__(cluster._peers[node])

    def is_blocked(self, near):
        if not (cut_off := set(self._cluster.cut_off)):
            return False
        if near not in self._callers:
            self._callers[near] = self._caller(near.get_extra_info("peername")[1])
        return not cut_off.isdisjoint((self._node, self._callers[near]))

    def _caller(self, port):
        """The node that has connected from this port."""
        link = f"socket:[{_inode(port, self.port)}]"
        for node, process in list(self._cluster.processes.items()):
            with suppress(OSError):
                for descriptor in os.scandir(f"/proc/{process.pid}/fd"):
                    with suppress(OSError):
                        if os.readlink(descriptor) == link:
                            return node


def _inode(source, destination):
    """Of the loopback socket with these ports, or None. See sock_diag(7); /proc/net/tcp skips rows while it changes."""
    ends = struct.pack(">HH", source, destination) + 2 * socket.inet_aton("127.0.0.1").ljust(16, b"\0")
    request = struct.pack("=BBxxi", socket.AF_INET, socket.IPPROTO_TCP, -1) + ends + struct.pack("=Iq", 0, -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as diag:
        diag.send(struct.pack("=IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + request)
        reply = diag.recv(4096)
    return (
        struct.unpack_from("=I", reply, 84)[0] if struct.unpack_from("=H", reply, 4)[0] == SOCK_DIAG_BY_FAMILY else None
    )
