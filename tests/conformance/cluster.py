"""Real nodes, each with a fault proxy in front of its client port and, optionally, of its peer port."""

import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

from adapter import SOON, until
from proxy import Proxy

import wharf

sys.path.append(str(Path(__file__).resolve().parents[2] / ".ci"))

from nodes import Nodes

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
STEADY_LEADER = 'raft = { election_min = "5s", election_max = "6s" }'
"""A `config` for scenarios in which node 1 must keep leading. By default, a stall of a second causes an election."""


class Cluster(Nodes):
    """Node 1 leads at first. The nodes advertise `links`, which `client` and `run` bypass."""

    def __init__(self, directory, size=1, secure=False, peer_links=False, config=""):
        super().__init__(Path(os.environ["WHARF_BIN"]), directory, size, secure=secure, config=config)
        self.nodes, self.direct, self.cut_off = self.founders, self.clients, set()
        self.links = {node: self.own(Proxy(self.direct[node])) for node in self.nodes}
        self.peer_links = {node: self.own(_PeerLink(self, node)) for node in self.nodes if peer_links}
        self.public_clients |= {node: link.addr for node, link in self.links.items()}
        self.public_peers |= {node: link.addr for node, link in self.peer_links.items()}
        self.addr = ",".join(self.public_clients.values())
        self.client = self.own(wharf.Client(self.seeds, follow_leader=False, timeout=2 * SOON, **self.credentials))

    def own(self, resource):
        self.callback(resource.close)
        return resource

    def start_all(self):
        self.start(*self.nodes)
        self.client.list_queues()
        if len(self.nodes) > 1:
            until(lambda: not self.fails("cluster transfer --to 1"), "node 1 to lead")
        return self

    def token_file(self, name, permissions):
        """Creates a token, and returns the path of a file that contains it."""
        path = self.directory / f"{name}.token"
        path.write_text(self.run("token", "create", name, "--allow", permissions))
        return str(path)

    def isolate(self, node):
        """Silences the node's links to its peers, and waits until it knows no leader."""
        self.cut_off.add(node)
        with wharf.Client(self.direct[node], follow_leader=False) as client:
            request, response = wharf.proto.GetStatusRequest(), wharf.proto.GetStatusResponse
            until(lambda: not client.rpc(request, response, idempotent=True).leader, "the node to lose its leader")


class _PeerLink(Proxy):
    """It is silent if the node at either end is cut off."""

    def __init__(self, cluster, node):
        self._cluster, self._node, self._callers = cluster, node, {}
        super().__init__(cluster.peers[node])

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
